"""A headless Firefox. Debian has no driver for it, so its pages must drive themselves."""

import json
import os
import shutil
import signal
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from harness.process import Trouble

PREFERENCES = {
    "app.normandy.enabled": False,
    "browser.newtabpage.enabled": False,
    "browser.region.network.url": "",
    "browser.safebrowsing.malware.enabled": False,
    "browser.safebrowsing.phishing.enabled": False,
    "browser.startup.homepage_override.mstone": "ignore",
    "datareporting.healthreport.uploadEnabled": False,
    "datareporting.policy.dataSubmissionEnabled": False,
    "dom.push.connection.enabled": False,
    "dom.security.https_first": False,
    "extensions.update.enabled": False,
    "network.captive-portal-service.enabled": False,
    "network.connectivity-service.enabled": False,
    "network.dns.forceResolve": "127.0.0.1",
    "network.dns.native_https_query": False,
    # No DNS over HTTPS.
    "network.trr.mode": 5,
    "network.websocket.delay-failed-reconnects": False,
    # Background requests that have no switch end at a proxy port that refuses them.
    "network.proxy.type": 1,
    "network.proxy.http": "127.0.0.1",
    "network.proxy.ssl": "127.0.0.1",
    "network.proxy.no_proxies_on": ".example",
    "network.proxy.allow_bypass": False,
    "network.proxy.failover_direct": False,
}


@contextmanager
def showing(url: str) -> Iterator[None]:
    """Opens `url` with a new profile, in which names under .example mean loopback."""
    if not shutil.which("firefox-esr"):
        raise Trouble("Firefox is missing (Debian: apt-get install firefox-esr)")
    with (
        tempfile.TemporaryDirectory(prefix="p2p-firefox-", ignore_cleanup_errors=True) as home,
        socket.socket() as proxy,
    ):
        proxy.bind(("127.0.0.1", 0))
        ports = {f"network.proxy.{kind}_port": proxy.getsockname()[1] for kind in ("http", "ssl")}
        lines = (f'user_pref("{name}", {json.dumps(value)});\n' for name, value in (PREFERENCES | ports).items())
        Path(home, "user.js").write_text("".join(lines))
        command = ["firefox-esr", "--headless", "--no-remote", "--profile", home, url]
        environment = {"PATH": os.environ["PATH"], "HOME": home, "MOZ_CRASHREPORTER_DISABLE": "1"}
        with subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL, start_new_session=True) as browser:
            try:
                yield
            finally:
                os.killpg(browser.pid, signal.SIGKILL)
