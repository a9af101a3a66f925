"""Programs with a wrong wall clock, by libfaketime.

The library is preloaded without the faketime(1) wrapper. Both keep files in /dev/shm that are named by their process
id and outlast SIGKILL, but only the wrapper fails when it gets the id of such a file.
"""

import glob

from harness.process import Trouble


def prefix(**settings: str) -> list[str]:
    """Returns what to put before a command. The monotonic clock stays real, as it does when somebody sets a clock."""
    # The build for programs with threads. The other one returns the real time if two threads read the clock at once.
    libraries = glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1")
    if not libraries:
        raise Trouble("libfaketime is missing: apt-get install faketime")
    settings |= {"LD_PRELOAD": libraries[0], "FAKETIME_DONT_FAKE_MONOTONIC": "1", "DONT_FAKE_MONOTONIC": "1"}
    return ["env", *(f"{key}={value}" for key, value in settings.items())]
