"""`services deploy` of real gunicorn servers: a bad release reaches one host, and a good one raises no alarm."""

import json
import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from http.client import HTTPException
from pathlib import Path
from urllib.request import urlopen

import pytest

from harness.process import TIMEOUT, free_ports, wait_for

from .support.mesh import Mesh

APP = """
import itertools, os, signal, threading, time
release, numbers = os.environ["RELEASE"], itertools.count(1)
if release == "cannot-load":
    time.sleep(3)
    import no_such_module
if release == "loads-slowly":
    time.sleep(20)
if release == "crashes":
    threading.Timer(3, os.killpg, [0, signal.SIGKILL]).start()

def app(request, respond):
    path = request["PATH_INFO"]
    if release == "hangs" and os.path.exists("hang"):
        time.sleep(600)
    if release == "calls-hang" and path != "/up":
        time.sleep(600)
    if release == "returns-404" and path != "/up":
        respond("404 Not Found", [])
        return []
    is_bad = release == "returns-500" or (release == "flaky" and next(numbers) % 20 == 0) or os.path.exists(release)
    respond("500 Error" if is_bad and path != "/up" else "200 OK", [])
    return []
"""
# Returns once the port is open, which is before the application has loaded.
RESTART = """
import os, signal, socket, subprocess, sys, time
server, release = sys.argv[1:]
port = int(open(f"{server}.port").read())
def is_open():
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
if is_open():
    os.killpg(int(open(f"{server}.pid").read()), signal.SIGKILL)
while is_open():
    time.sleep(0.02)
print(server, file=open("restarted", "a"))
command = [sys.executable, "-m", "gunicorn", f"--bind=127.0.0.1:{port}", "--no-control-socket", "app:app"]
command += ["--threads=50"] if release == "calls-hang" else []
log = open(f"{server}.log", "a")
child = subprocess.Popen(command, env=os.environ | {"RELEASE": release}, stdout=log, stderr=log, start_new_session=True)
print(child.pid, file=open(f"{server}.pid", "w"))
while not is_open():
    time.sleep(0.02)
"""


class Gunicorns(Mesh):
    """The coordinator c with a listener for `api`, and a gunicorn for each `HOST-INSTANCE` of `servers`."""

    def __init__(self, new_cluster, stack, *servers, check=("--health-url=/up",), release="good"):
        hosts = sorted({server[0] for server in servers} - {"c"})
        super().__init__(new_cluster("c", *hosts))
        self.stack = stack
        Path("app.py").write_text(APP)
        Path("restart.py").write_text(RESTART)
        self.port, *ports = free_ports(1 + len(servers))
        listeners = [{"listen": self.port, "service": "api", "protocol": "http"}]
        self.start("c", {"listeners": listeners})
        for host in hosts:
            self.start(host)
        for server, port in zip(servers, ports, strict=True):
            Path(f"{server}.port").write_text(str(port))
            stack.callback(self.kill, Path(f"{server}.pid").resolve())
            self.install(server, release)
            host, instance = server.split("-")
            self.register(host, "api", port, "http", f"--instance={instance}", *check)
        self.await_instances("c", "api", len(servers))
        providers = ",".join(sorted({server[0] for server in servers}))
        self.allow("api", ["c"], f"--providers={providers}")

    def providers(self):
        return self.instances("c", "api")

    def install(self, server, release):
        subprocess.run([sys.executable, "restart.py", server, release], check=True)

    def kill(self, pid_file):
        with suppress(ProcessLookupError):
            os.killpg(int(pid_file.read_text()), 9)

    def deploy(self, code, release, *flags, server="{node}-default"):
        """Returns what the deploy has printed, and the servers that it has restarted."""
        Path("restarted").write_text("")
        line = ["services", "deploy", "api", "--all", *flags, "--", sys.executable, "restart.py", server, release]
        done = subprocess.run([*self.cluster.as_admin(), *line], capture_output=True, text=True, timeout=3 * TIMEOUT)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr, Path("restarted").read_text().split()

    def load(self, interval=0.03, timeout=5, until=None):
        """Calls until the test ends, or the event `until`. Returns a list that gains an entry for each failed call."""
        done, failures = until or threading.Event(), []

        def call():
            while not done.wait(interval):
                try:
                    urlopen(f"http://127.0.0.1:{self.port}/", timeout=timeout).close()
                except (OSError, HTTPException) as error:
                    failures.append(error)

        self.stack.enter_context(ThreadPoolExecutor()).submit(call)
        self.stack.callback(done.set)
        return failures


HOSTS = ["a-default", "b-default", "d-default"]


@pytest.mark.parametrize(
    ("release", "check", "reason"),
    [
        ("crashes", ["--health-url=/up"], "was healthy, but failed within"),
        ("cannot-load", [], "is enabled, but not ready after 5s"),
        ("returns-500", ["--health-url=/up"], "passes its health check, but"),
        ("returns-404", ["--health-url=/up"], "responses are 4xx"),
    ],
    ids=["crashes", "cannot-load", "returns-500", "returns-404"],
)
def test_a_bad_release_reaches_one_host_and_is_rolled_back_at_once(new_cluster, stack, release, check, reason):
    site = Gunicorns(new_cluster, stack, *HOSTS, check=check)
    site.load()
    # A server that never responds does not become healthy, so the deploy runs out of time.
    output, restarted = site.deploy(8, release, "--wait=5s") if release == "cannot-load" else site.deploy(1, release)
    assert restarted == HOSTS[:1] and reason in output
    assert "\nDeployed: none\nFailed or interrupted: a\nUntouched: b, d\n" in output
    if release.startswith("returns-"):
        assert "a stays drained" in output and "p2pctl services enable api --instance default --node a" in output
        wait_for(lambda: site.providers()[0]["state"] == "draining", "the lasting drain")
    assert site.deploy(0, "good", "--min-healthy=1s")[1] == HOSTS
    wait_for(lambda: {provider["state"] for provider in site.providers()} == {"serving"}, "all serve")


@pytest.mark.parametrize(("release", "interval"), [("returns-500", 0.15), ("calls-hang", 0.03)])
def test_a_bad_release_reaches_one_host_even_if_few_of_its_calls_end(new_cluster, stack, release, interval):
    site = Gunicorns(new_cluster, stack, *HOSTS)
    site.load(interval, timeout=1)
    output, restarted = site.deploy(1, release)
    assert restarted == HOSTS[:1] and "calls have failed" in output


def test_without_traffic_an_application_that_never_loads_reaches_one_host(new_cluster, stack):
    site = Gunicorns(new_cluster, stack, *HOSTS[:2], check=[])
    output, restarted = site.deploy(8, "cannot-load", "--wait=5s")
    assert restarted == HOSTS[:1] and "only health check" not in output


def test_a_release_that_leaves_its_requests_open_reaches_one_host(new_cluster, stack):
    site = Gunicorns(new_cluster, stack, *HOSTS[:2])
    site.load(timeout=TIMEOUT)
    output, restarted = site.deploy(1, "calls-hang", "--min-healthy=2s", "--wait=5s")
    assert restarted == HOSTS[:1] and "has answered none of its open requests" in output
    # Ends the open request, for which the client's thread would wait.
    site.install(HOSTS[0], "good")


@pytest.mark.parametrize("release", ["returns-500", "returns-404"])
def test_a_rejected_release_stays_drained_on_a_quiet_rerun_after_its_node_restarts(new_cluster, stack, release):
    site = Gunicorns(new_cluster, stack, *HOSTS[:2])
    quiet = threading.Event()
    site.load(until=quiet)
    assert site.deploy(1, release)[1] == HOSTS[:1]
    quiet.set()
    site.nodes["a"].stop()
    site.start_again("a")
    wait_for(lambda: [each["state"] for each in site.providers()] == ["draining", "serving"], "a is back")

    output, restarted = site.deploy(1, release, "--min-healthy=1s")
    assert restarted == HOSTS[:1] and "failed in its last deploy" in output
    assert "a stays drained" in output and "--min-healthy 0" in output
    assert site.deploy(0, "good", "--min-healthy=0")[1] == HOSTS[:2]
    assert sorted(site.deploy(0, "good", "--min-healthy=1s")[1]) == HOSTS[:2]


def test_a_single_instance_is_judged_by_its_responses_before_the_drain(new_cluster, stack):
    site = Gunicorns(new_cluster, stack, HOSTS[0])
    for _ in range(10):
        urlopen(f"http://127.0.0.1:{site.port}/", timeout=TIMEOUT).close()
    site.load()
    flags = ["--allow-outage", "--min-healthy=2s"]
    # The 404s since the first deploy do not make them usual for the second.
    for _ in range(2):
        assert "responses are 4xx" in site.deploy(1, "returns-404", *flags)[0]
    site.deploy(0, "good", *flags)


@pytest.mark.parametrize("history", ["known", "none"])
def test_a_single_instance_whose_usual_response_is_404_passes(new_cluster, stack, history):
    site = Gunicorns(new_cluster, stack, HOSTS[0], release="returns-404")
    if history == "known":
        failures = site.load()
        wait_for(lambda: len(failures) >= 10, "ten responses")
    command = ["services", "deploy", "api", "--all", "--allow-outage", "--min-healthy=3s", "--", "true"]
    with subprocess.Popen([*site.cluster.as_admin(), *command], stderr=subprocess.PIPE, text=True) as deploy:
        assert any("watching it" in line for line in deploy.stderr)
        site.load()
        assert "of which 0 failed" in deploy.stderr.read() and deploy.wait() == 0


@pytest.mark.heavy
@pytest.mark.parametrize("health", ["auto", "tcp"])
def test_a_server_that_loads_for_20_seconds_passes(new_cluster, stack, health):
    site = Gunicorns(new_cluster, stack, *HOSTS[:2], check=[f"--health={health}"])
    failures = site.load(timeout=TIMEOUT)
    assert sorted(site.deploy(0, "loads-slowly")[1]) == HOSTS[:2] and not failures


def test_without_traffic_the_last_check_finds_a_crash_or_a_hang(new_cluster, stack):
    site = Gunicorns(new_cluster, stack, *HOSTS[:2], check=["--health-url=/up", "--health-interval=1h"])
    output, restarted = site.deploy(1, "crashes", "-ojson")
    report = json.loads(output.partition("\n}")[0] + "}")
    assert restarted == HOSTS[:1] and (report["deployed"], report["failed"]) == ([], [{"node_id": "a"}])
    assert (report["untouched"], report["restarted"]) == ([{"node_id": "b"}], ["a"])

    command = ["services", "deploy", "api", "--node=a", "--", sys.executable, "restart.py", "a-default", "hangs"]
    with subprocess.Popen([*site.cluster.as_admin(), *command], stderr=subprocess.PIPE, text=True) as deploy:
        assert any("watching it" in line for line in deploy.stderr)
        Path("hang").touch()
        assert "was healthy, but failed" in deploy.stderr.read() and deploy.wait() == 1


@pytest.mark.parametrize("servers", [HOSTS[:2], ["c-blue", "c-green"]], ids=["hosts", "replicas"])
def test_a_fix_goes_first_to_the_instance_whose_calls_fail(new_cluster, stack, servers):
    site = Gunicorns(new_cluster, stack, *servers)
    site.install(servers[1], "returns-500")
    failures = site.load()
    wait_for(lambda: "calls fail with" in site.providers()[1].get("ejection", ""), "the ejection", interval=0.3)
    assert site.deploy(0, "good", "--min-healthy=1s", server="{node}-{instance}")[1] == servers[::-1]
    assert len(failures) < 20


@pytest.mark.smoke
def test_replicas_on_one_host_are_deployed_one_at_a_time(new_cluster, stack):
    site = Gunicorns(new_cluster, stack, "a-blue", "a-default")
    assert "put {instance} in the command" in site.deploy(1, "good")[0]
    failures = site.load()
    output, restarted = site.deploy(0, "good", "--min-healthy=1s", server="a-{instance}")
    assert sorted(restarted) == ["a-blue", "a-default"] and "a/blue: ready after" in output and not failures


def test_the_last_good_server_stays_if_the_host_before_fails_during_its_drain(new_cluster, stack):
    site = Gunicorns(new_cluster, stack, *HOSTS[:2])
    site.load()
    Path("restarted").write_text("")
    command = ["services", "deploy", "api", "--all", "--min-healthy=1s", "--"]
    command += [sys.executable, "restart.py", "{node}-default", "breaks-later"]
    with subprocess.Popen([*site.cluster.as_admin(), *command], stderr=subprocess.PIPE, text=True) as deploy:
        assert any("b: draining" in line for line in deploy.stderr)
        Path("breaks-later").touch()
        output = deploy.stderr.read()
    assert "a was healthy after its restart, but its calls fail now" in output and "no longer drains b." in output
    assert "Failed or interrupted: a\nUntouched: b" in output and Path("restarted").read_text() == "a-default\n"


@pytest.mark.parametrize("count", [1, pytest.param(20, marks=pytest.mark.heavy)])
@pytest.mark.parametrize("release", ["flaky", "idle", "returns-404"])
def test_good_releases_raise_no_alarm(new_cluster, stack, release, count):
    site = Gunicorns(new_cluster, stack, *HOSTS, release=release)
    if release != "idle":
        site.load()
    for _ in range(count):
        output, restarted = site.deploy(0, release, *(["--min-healthy=1s"] if count == 1 else []))
        assert sorted(restarted) == HOSTS and "warning" not in output
        assert release != "idle" or "No call arrived on a, b, d" in output
