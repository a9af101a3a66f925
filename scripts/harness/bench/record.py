"""One run of measurements: its time, machine and versions, its results, and the page that shows them.

Each result is immediately appended to a file as a line of JSON, so that tables can also be made later.
"""

import json
import os
import platform
import re
import resource
import subprocess
import sys
import time

from harness.nodes import program
from harness.process import ROOT, TICKS, Trouble

# The machine counts as busy if other programs take more than this share of the processors' time.
BUSY = 0.05


class Others:
    """Measures the processor time used by other programs than this one and its children, since this object was created."""

    def __init__(self):
        self.began = self.times()

    @staticmethod
    def times():
        """Returns the seconds of all processors, their busy seconds, and ours. Interrupts count only in the first."""
        with open("/proc/stat") as stat:
            user, nice, system, *rest, stolen = [int(field) / TICKS for field in stat.readline().split()[1:9]]
        usages = [resource.getrusage(who) for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN)]
        busy = user + nice + system + stolen
        return busy + sum(rest), busy, sum(usage.ru_utime + usage.ru_stime for usage in usages)

    def share(self):
        """Returns the share. Only correct once our children have exited; until then, their time counts as that of others."""
        every, busy, own = (now - then for now, then in zip(self.times(), self.began))
        return max(0.0, (busy - own) / every)


def machine(folder):
    """Returns what all results of a run have in common."""
    before = Others()
    time.sleep(1)
    built = subprocess.run([program(folder, "p2pctl"), "--version"], capture_output=True, text=True, timeout=10).stdout.split()
    words = [word for word in sys.argv[1:] if word != "--no-build"]
    with open("/proc/cpuinfo") as info:
        models = [line.split(":")[1].strip() for line in info if line.startswith("model name")]
    return {
        "kind": "machine",
        "at": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
        "command": " ".join([os.path.relpath(os.path.abspath(sys.argv[0]), ROOT), *words]),
        "build": f"P2P Core {built[1]}",
        "cores": len(os.sched_getaffinity(0)),
        "processor": models[0] if models else platform.machine(),
        "kernel": platform.release(),
        "load_average": os.getloadavg()[0],
        "others": before.share(),
    }


class Run:
    """The results of a run, in progress or read from its file. `parts`: name → the object that makes tables of its results."""

    def __init__(self, parts):
        self.parts, self.machine, self.versions, self.others = parts, None, {}, None
        # Whether everything could be measured.
        self.whole = True

    def take(self, result):
        """Adds a result, and returns text about it."""
        kind = result["kind"]
        if kind == "machine":
            self.machine = result
            return self.conditions()
        if kind == "versions":
            self.versions[result["part"]] = result["versions"]
            return f"compared with {', '.join(result['versions']) or 'nothing'}"
        if kind == "end":
            self.others = result["others"]
            return f"Other programs took {self.others:.0%} of the processors' time meanwhile."
        self.whole = self.whole and "trouble" not in result
        return self.parts[result["part"]].add(result)

    def measure(self, folder, path, measurements):
        """Adds what each part's generator yields, and appends it to the file."""
        others = Others()
        with open(path, "a") as file:

            def keep(result):
                print(json.dumps(result), file=file, flush=True)
                print(self.take(result), flush=True)

            keep(machine(folder))
            for part, results in measurements.items():
                for result in results:
                    keep({"part": part, **result})
            keep({"kind": "end", "others": others.share()})
        print(f"The results are in {path}, one per line.")

    def read(self, path):
        """Reads the last run in a file."""
        try:
            with open(path) as file:
                results = [json.loads(line) for line in file]
            starts = [at for at, result in enumerate(results) if result["kind"] == "machine"]
        except (OSError, ValueError) as error:
            raise Trouble(f"{path} cannot be read: {error}") from None
        if not starts:
            raise Trouble(f"{path} contains no run")
        for result in results[starts[-1] :]:
            if result.get("part") in (None, *self.parts):
                self.take(result)

    def conditions(self, part=None):
        """Describes the time, machine and versions."""
        at = self.machine
        where = f"{at['cores']} cores ({at['processor']})"
        text = f"{at['at'][:10]}, {where}; {', '.join([at['build'], *self.versions.get(part, [])])}."
        if max(at["others"], self.others or 0) > BUSY:
            meanwhile = "" if self.others is None else f", and {self.others:.0%} meanwhile"
            text += f" **The machine was busy: other programs took {at['others']:.0%} of its time just before{meanwhile}.**"
        return text

    def text(self, part, markdown):
        """Returns a part's tables, below a description of the run."""
        unfinished = [] if self.others is not None else ["**This run was not finished.**"]
        command = f"```\n{self.machine['command']}\n```" if markdown else self.machine["command"]
        return "\n\n".join([command, self.conditions(part), *unfinished, *self.parts[part].tables(markdown)])

    def measured(self):
        """Returns the parts that have results."""
        return [part for part, found in self.parts.items() if found.tables(markdown=True)]

    def write(self, pages):
        """Replaces the text between the marks of each measured part. `pages`: part → the page that shows it."""
        for part in self.measured():
            before, _, after = place(pages[part], part)
            with open(pages[part], "w") as file:
                file.write(f"{before}\n{self.text(part, markdown=True)}\n\n{after}")


def place(page, part):
    """Returns the page's text before, between and after the marks of a part."""
    with open(page) as file:
        text = file.read()
    found = re.fullmatch(rf"(.*<!-- {part}: [^\n]* -->\n)(.*)(<!-- end of {part} -->.*)", text, re.DOTALL)
    if found is None:
        raise Trouble(f"{page} has no place for these tables: lines <!-- {part}: ... --> and <!-- end of {part} -->")
    return found.groups()
