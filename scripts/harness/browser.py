"""A headless Chromium, driven by chromedriver over WebDriver (W3C). Standard library only.

A `Browser` has its own profile in a temporary directory, and exits at the end of its `with` block.
"""

import base64
import http.client
import json
import os
import shutil
import subprocess
import tempfile

from harness.process import Trouble, free_ports, wait_for

# With these, Chromium sends requests only for the page.
FLAGS = [
    "--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking",
    "--disable-component-update", "--disable-sync", "--hide-scrollbars", "--force-device-scale-factor=1",
]  # fmt: skip
# The key of element references in WebDriver.
ELEMENT = "element-6066-11e4-a52e-4f735466cecf"


def needs():
    """Returns a message about missing programs; empty if there are none."""
    missing = [name for name in ("chromium", "chromedriver") if not shutil.which(name)]
    return f"{' and '.join(missing)} missing; on Debian: apt-get install chromium chromium-driver" if missing else ""


class Browser:
    def __init__(self, *flags):
        if needs():
            raise Trouble(needs())
        self.profile = tempfile.mkdtemp(prefix="p2p-browser-")
        self.port = free_ports(1)[0]
        self.driver = subprocess.Popen(
            ["chromedriver", f"--port={self.port}"], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )
        self.session = None
        # Chromium's sandbox does not work for root.
        flags = [*FLAGS, *flags, f"--user-data-dir={self.profile}", *(["--no-sandbox"] if os.geteuid() == 0 else [])]
        wanted = {
            "browserName": "chrome",
            # The CA of the cluster is new, so no browser trusts it.
            "acceptInsecureCerts": True,
            "goog:chromeOptions": {"args": flags, "binary": shutil.which("chromium")},
            "goog:loggingPrefs": {"browser": "ALL"},
        }
        try:
            wait_for(self.ready, "chromedriver answers")
            self.session = self.ask("POST", "/session", {"capabilities": {"alwaysMatch": wanted}})["sessionId"]
        except BaseException:
            self.__exit__()
            raise

    def ready(self):
        try:
            return self.ask("GET", "/status")["ready"]
        except OSError:
            return False

    def ask(self, method, path, body=None):
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=60)
        path = f"/session/{self.session}{path}" if self.session else path
        connection.request(method, path, json.dumps(body or {}) if method == "POST" else None)
        value = json.loads(connection.getresponse().read())["value"]
        connection.close()
        if isinstance(value, dict) and "error" in value:
            raise Trouble(f"the browser refuses {path.rsplit('/', 1)[-1]}: {value['message'].splitlines()[0]}")
        return value

    def open(self, url):
        self.ask("POST", "/url", {"url": url})

    def run(self, script, *arguments):
        """Runs JavaScript and returns its result. The page's content security policy does not apply to it."""
        return self.ask("POST", "/execute/sync", {"script": script, "args": arguments})

    def devtools(self, command, **parameters):
        return self.ask("POST", "/goog/cdp/execute", {"cmd": command, "params": parameters})

    def look(self, width, height, dark=False, phone=False):
        """Sets the window's size and the preferred colour scheme."""
        self.devtools(
            "Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=2 if phone else 1, mobile=phone
        )
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        self.devtools("Emulation.setEmulatedMedia", features=[scheme])

    def text(self, selector):
        """Returns the visible text of an element; None if it is hidden."""
        script = "const e = document.querySelector(arguments[0]); return e && e.checkVisibility() ? e.innerText : null"
        return self.run(script, selector)

    def type(self, selector, text):
        """Types text with key events, like a user."""
        element = self.ask("POST", "/element", {"using": "css selector", "value": selector})[ELEMENT]
        self.ask("POST", f"/element/{element}/value", {"text": text})

    def click(self, selector):
        element = self.ask("POST", "/element", {"using": "css selector", "value": selector})[ELEMENT]
        self.ask("POST", f"/element/{element}/click")

    def picture(self, path, whole=False):
        """Saves the visible part, or the whole page, as PNG."""
        shot = self.devtools("Page.captureScreenshot", captureBeyondViewport=whole)
        with open(path, "wb") as file:
            file.write(base64.b64decode(shot["data"]))

    def complaints(self):
        """Returns the console's messages since the last call: errors, and violations of the page's policy."""
        messages = [entry["message"] for entry in self.ask("POST", "/se/log", {"type": "browser"}) if entry["level"] != "DEBUG"]
        # Chromium's own start page complains on a machine without a network.
        return [message for message in messages if not message.startswith("chrome://")]

    def __enter__(self):
        return self

    def __exit__(self, *_):
        if self.session:
            try:
                self.ask("DELETE", "")
            except (OSError, Trouble):
                # It has exited already.
                pass
        self.driver.terminate()
        self.driver.wait()
        shutil.rmtree(self.profile, ignore_errors=True)
