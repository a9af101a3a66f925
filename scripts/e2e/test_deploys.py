"""`services deploy`, and drains that last."""

import json
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path

import pytest

from harness.process import TIMEOUT, wait_for

from .support.fleet import POLICY, Fleet
from .support.server import serve_http
from .support.web_client import get

# Writes its process id, and runs until the test removes that file.
HOLD = ["sh", "-c", "echo $$ >pid.new; mv pid.new pid; while [ -e pid ]; do sleep 0.1; done"]


@pytest.fixture
def fleet(new_cluster, stack):
    return Fleet(new_cluster, stack)


def start_held_deploy(fleet, *flags, at="c"):
    deploy = fleet.cluster.run("deploy", fleet.line(*flags, command=HOLD, at=at))
    wait_for(Path("pid").exists, "the command runs")
    return deploy


def test_no_call_fails_with_a_good_release_a_leftover_drain_or_a_broken_release(new_cluster, stack):
    fleet = Fleet(new_cluster, stack, "abd")
    finish = fleet.load()
    assert "restarted a, b, d" in fleet.deploy(0)
    fleet.services("b", "drain", "api")
    fleet.deploy(0)
    assert fleet.restarted == ["b", "a", "d"]
    fleet.is_broken = True
    output = fleet.deploy(8, "api", "--all", "--wait=2s")
    assert "HTTP 503" in output and "Deployed: none\nFailed or interrupted: a\nUntouched: b, d\n" in output
    finish()


def test_the_last_instance_is_drained_only_if_its_calls_wait_or_may_fail(fleet):
    fleet.services("b", "drain", "api")
    fleet.awaits("a,b(draining)")
    output = fleet.deploy(1, "api", at="a")
    assert "without a, api would have no healthy instance" in output and "--allow-outage" in output
    assert not fleet.restarted and "a,b(draining)" in fleet.services("a", "list")
    fleet.deploy(0, "api", "--allow-outage", at="a")

    fleet.cluster.apply(POLICY + 'routes: [{methods: ["api/*"], queue_timeout: 20s}]')
    finish = fleet.load()
    fleet.deploy(0, "api", "--node=a")
    finish()
    fleet.awaits("a,b(draining)")


def test_an_instance_without_weight_is_no_substitute(fleet):
    fleet.register("a", "--label=release=blue")
    fleet.cluster.apply(POLICY + 'routes: [{methods: ["api/*"], split: [{labels: {release: blue}, weight: 1}]}]')
    wait_for(lambda: "release=blue" in fleet.services("c", "list", "-owide"), "the label")
    assert "without a," in fleet.deploy(1)
    assert not fleet.restarted
    fleet.deploy(0, "api", "--node=b")


def test_a_primary_stops_a_deploy_before_its_standby_is_touched(fleet):
    fleet.back_at["b"] += time.monotonic() + 999
    for host in "ab":
        fleet.register(host, "--standby", "--health-interval=200ms")
    fleet.awaits("a,b(not_serving)")
    assert "without a," in fleet.deploy(1)
    assert not fleet.restarted


def test_all_names_the_hosts_that_it_leaves_out(new_cluster, stack):
    fleet = Fleet(new_cluster, stack, "abdef")
    fleet.register("a", "--instance=old")
    fleet.services("a", "disable", "api", "--instance=old", "--yes")
    fleet.services("d", "disable", "api", "--yes")
    fleet.cluster.apply(POLICY + "providers: [{services: [api], nodes: [a, b, d, f]}]")
    report = json.loads(fleet.deploy(0, "api", "--all", "-ojson", command=["echo", "{node}"]).partition("\n}")[0] + "}")
    assert report["restarted"] == ["a", "b", "f"]
    assert {entry["node_id"]: entry["reason"] for entry in report["left_out"]} == {"d": "disabled", "e": "excluded"}
    assert "a/old(disabled)" in fleet.services("a", "list")

    fleet.nodes["f"].stop()
    wait_for(lambda: fleet.nodes["c"].states()["f"] == "left", "f has left")
    assert "f is left out: it is down" in fleet.deploy(6)
    assert fleet.restarted == ["a", "b"]


def test_the_services_of_one_process_are_drained_together(fleet):
    for host in "ab":
        fleet.services(host, "register", "raw", f"--upstream=tcp://127.0.0.1:{fleet.ports[host]}")
    wait_for(lambda: fleet.services("c", "list").count(" a,b ") == 2, "both services")
    listing = [*fleet.cluster.as_admin(fleet.nodes["a"].address), "services", "list"]
    assert fleet.deploy(0, "api", "raw", "--node=a", command=listing).count("a(draining),b") == 2
    assert "no node provides typo" in fleet.deploy(3, "api", "typo", "--all")


def test_a_command_for_several_hosts_must_name_each(fleet):
    assert "has no {node}" in fleet.deploy(2, command=["true"])
    fleet.deploy(0, "api", "--node=a", command=["true"])


def test_a_release_that_crashes_after_its_first_check_stops_the_deploy(new_cluster, stack):
    fleet = Fleet(new_cluster, stack, "abd")
    fleet.register("a", "--health-interval=200ms")
    listing = shlex.join([*map(str, fleet.cluster.as_admin()), "services", "list"])
    crash = f"curl -sS http://127.0.0.1:{fleet.ports['a']}/restart/a"
    crash_at_b = f"test {{node}} != b || {{ {crash}; until {listing} | grep not_serving; do sleep 0.2; done; }}"
    fleet.is_broken = True
    output = fleet.deploy(1, command=["sh", "-c", crash_at_b])
    assert "a was healthy after its restart, but serves no longer" in output
    assert "Deployed: b\nFailed or interrupted: a\nUntouched: d" in output


def test_a_restart_that_outlasts_the_queue_timeout_gets_a_warning(new_cluster, stack):
    fleet = Fleet(new_cluster, stack, "a")
    fleet.cluster.apply(POLICY + 'routes: [{methods: ["api/*"], queue_timeout: 1s}]')
    assert "calls can wait for only 1s" in fleet.deploy(0, command=["sleep", "1"])
    fleet.cluster.apply(POLICY + 'routes: [{methods: ["api/*"], queue_timeout: 4s}]')
    assert "warning" not in fleet.deploy(0, "api", "--all", "--min-healthy=4s", command=["true"])


def test_a_command_that_fails_leaves_its_host_enabled_for_a_rollback(fleet):
    output = fleet.deploy(1, command=["false", "{node}"])
    assert "no longer drains a." in output and "\nUntouched: b\n" in output and "To roll back" in output
    assert "restarted a, b" in fleet.deploy(0)


def test_a_command_that_hangs_is_reported_and_stopped(fleet):
    output = fleet.deploy(8, "api", "--all", "--command-timeout=11s", command=["env", "N={node}", "sleep", "600"])
    assert "a: still running the command" in output and "stopped after 11s (--command-timeout)" in output
    assert "Failed or interrupted: a\n" in output
    fleet.awaits("a,b")


def test_under_nohup_a_deploy_and_its_command_ignore_sighup(fleet):
    line = fleet.line("api", "--node=a", command=["sh", "-c", "kill -HUP $PPID $$; sleep 0.5"])
    assert subprocess.check_output(["nohup", *line], text=True, timeout=TIMEOUT) == "restarted a\n"


def test_a_dry_run_prints_the_plan_and_changes_nothing(fleet):
    upstream = f"--upstream=http://127.0.0.1:{fleet.ports['b']}"
    fleet.services("b", "register", "api", upstream, "--protocol=http", "--health=tcp", "--yes")
    fleet.services("b", "drain", "api", "--wait=0")
    output = fleet.deploy(0, "api", "--all", "--dry-run")
    assert "Plan:\n  1. b: api (not serving, or its calls fail)\n  2. a: api\n" in output
    assert "on b, an open port is the only health check" in output and "would restart b, a" in output
    assert "without a," in fleet.deploy(1, "api", "--node=a", "--dry-run")
    assert not fleet.restarted and "a,b(draining)" in fleet.services("c", "list")


def test_every_host_gets_the_same_input(fleet):
    line = fleet.line(command=["sh", "-c", "head -c 300000 >{node}.in"])
    data = os.urandom(300_000)
    Path("input").write_bytes(b"read before" + data)
    with open("input", "rb", buffering=0) as file:
        file.seek(len("read before"))
        subprocess.run(line, stdin=file, check=True, timeout=TIMEOUT)
    assert [Path(f"{host}.in").read_bytes() for host in "ab"] == [data] * 2

    # Neither of these ends while the deploy runs.
    for reader, writer in os.pipe(), [end.detach() for end in socket.socketpair()]:
        data = os.urandom(300_000)
        with open(reader, "rb") as source, open(writer, "wb") as sink:
            deploy = subprocess.Popen(line, stdin=source)
            sink.write(data)
            sink.flush()
            assert deploy.wait(TIMEOUT) == 0
        assert [Path(f"{host}.in").read_bytes() for host in "ab"] == [data] * 2


def test_a_pipe_is_read_only_if_the_command_reads_it_and_is_buffered_within_a_limit(fleet):
    def piped(source, command):
        script = f"{source} | {{ {shlex.join(fleet.line(command=['sh', '-c', command]))}; cat; }} 2>&1"
        return subprocess.check_output(script, shell=True, text=True, timeout=90)

    assert piped("echo the rest of a script", ": {node}").endswith("restarted a, b\nthe rest of a script\n")
    # This command may have ended before p2pctl offers it the input.
    line = shlex.join(fleet.line(command=["true", "{node}"]))
    loop = f"seq 5 | while read number; do {line} >/dev/null; echo $number; done"
    assert subprocess.check_output(loop, shell=True, text=True, timeout=90).split() == list("12345")
    output = piped("head -c 65M /dev/zero", "wc -c # {node}")
    assert str(65 << 20) in output and "more than 64 MiB" in output
    assert "Deployed: a\nFailed or interrupted: none\nUntouched: b" in output


def test_no_host_is_drained_with_a_token_that_is_about_to_expire(fleet):
    def deploy(ttl, *flags):
        token = fleet.cluster.p2pctl("token", "issue", "--subject=ci", "--deploy=api", f"--ttl={ttl}")
        line = ["p2pctl", f"--endpoint={fleet.nodes['c'].address}", "--ca=certs/ca_cert.pem", f"--token={token}"]
        line += ["services", "deploy", "api", "--all", "--min-healthy=0", *flags, "--", "env", "N={node}", "sleep", "5"]
        done = subprocess.run(line, capture_output=True, text=True, timeout=90)
        assert done.returncode == 4 and "your token expires" in done.stderr, done.stderr
        return done.stderr

    assert "Nothing was changed" in deploy("1m")
    for flag in "--drain-wait=5m", "--command-timeout=5m":
        assert "Nothing was changed" in deploy("5m", flag)
    assert "Deployed: a\nFailed or interrupted: none\nUntouched: b" in deploy("19s", "--wait=5s", "--drain-wait=1s")

    fleet.services("b", "disable", "api", "--yes")
    fleet.awaits("a,b(disabled)")
    fleet.cluster.apply(POLICY + 'routes: [{methods: ["api/*"], queue_timeout: 30s}]')
    assert "a step may take 20s" in deploy("19s", "--wait=10s")


def test_a_deploy_of_many_services_stays_within_the_default_rate_limits(new_cluster, stack):
    cluster = new_cluster("c", "a", rate_limit_default_requests=200)
    names = [f"api{number}" for number in range(16)]
    upstream = f"tcp://127.0.0.1:{stack.enter_context(socket.create_server(('127.0.0.1', 0))).getsockname()[1]}"
    coordinator = cluster.start("c").await_ready()
    host = cluster.start("a", settings={"services": [{"name": name, "upstream": upstream} for name in names]})
    cluster.await_serving(len(names))
    token = cluster.p2pctl("token", "issue", "--subject=ci", *(f"--deploy={name}" for name in names))
    flags = ["--allow-outage", "--min-healthy=1s", "--", "true"]
    cluster.p2pctl("--token", token, "services", "deploy", *names, "--all", *flags)
    cluster.p2pctl("services", "deploy", *names, *flags, at=host.address)
    for node in coordinator, host:
        assert not any(count for name, count in node.metrics().items() if "rate_limited_requests" in name)


@pytest.mark.parametrize("how", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_a_signal_ends_the_command_and_enables_its_host(fleet, how):
    command = ["services", "deploy", "api", "--all", "--", "sh", "-c", "echo $$ >pid; exec sleep 600", "{node}"]
    # The tests themselves may run under nohup.
    line = ["env", "--default-signal", *fleet.cluster.as_admin(), *command]
    deploy = subprocess.Popen(line, stderr=subprocess.PIPE, text=True)
    pid = wait_for(lambda: Path("pid").exists() and Path("pid").read_text().strip(), "the command runs")
    deploy.send_signal(how)
    assert "no longer drains a." in deploy.communicate(timeout=TIMEOUT)[1] and deploy.returncode == 1
    assert not Path("/proc", pid).exists()
    fleet.awaits("a,b")


def test_the_command_ends_with_a_deploy_that_is_killed(fleet):
    deploy = start_held_deploy(fleet, "api", "--node=a")
    # Only a running process has a program; a zombie does not.
    program = Path("/proc", Path("pid").read_text().strip(), "exe")
    assert program.exists()
    deploy.child.kill()
    wait_for(lambda: not program.exists(), "the command has ended")


def test_a_deploy_waits_for_a_silent_node(fleet, stack):
    deploy = start_held_deploy(fleet, "api", "--node=a", "--timeout=2s")
    node = fleet.nodes["a"].child
    node.send_signal(signal.SIGSTOP)
    stack.callback(node.send_signal, signal.SIGCONT)
    Path("pid").unlink()
    deploy.await_output("still waiting until it is healthy", timeout=2 * TIMEOUT)
    node.send_signal(signal.SIGCONT)
    assert deploy.child.wait(TIMEOUT) == 0, deploy.output()


def test_a_drain_waits_for_a_silent_node(new_cluster, stack):
    fleet = Fleet(new_cluster, stack, "a")
    client = stack.enter_context(socket.create_connection(("127.0.0.1", fleet.port), TIMEOUT))
    client.sendall(b"GET /download HTTP/1.1\r\nhost: localhost\r\n\r\n")
    assert client.recv(12) == b"HTTP/1.1 200"
    line = [*fleet.cluster.as_admin(), "services", "drain", "api", "--node=a", "--wait=2m", "--timeout=3s"]
    drain = fleet.cluster.run("drain", line).await_output("the last healthy instance")
    node = fleet.nodes["a"].child
    node.send_signal(signal.SIGSTOP)
    stack.callback(node.send_signal, signal.SIGCONT)
    wait_for(lambda: fleet.nodes["c"].states()["a"] == "down", "a is down", 2 * TIMEOUT)
    node.send_signal(signal.SIGCONT)
    client.close()
    assert drain.child.wait(2 * TIMEOUT) == 0, drain.output()


@pytest.mark.parametrize(("flags", "at"), [(["--node=a"], "c"), ([], "a")], ids=["coordinator", "own-host"])
def test_a_deploy_of_one_host_names_an_instance_that_arrives_there(fleet, flags, at):
    deploy = start_held_deploy(fleet, "api", *flags, at=at)
    for host in "ab":
        fleet.mesh.register(host, "api", serve_http(fleet.stack), "http", "--instance=new")
    wait_for(lambda: fleet.services(at, "list").count("/new") >= 2, "the new instances")
    Path("pid").unlink()
    assert deploy.child.wait(TIMEOUT) == 6, deploy.output()
    assert "a is left out: it has an instance that arrived" in deploy.output()
    assert "b is left out" not in deploy.output()


def test_with_a_queue_requests_outlast_streams_and_a_cut_one_is_a_warning(new_cluster, stack, pool):
    arrived, stream_has_ended = threading.Semaphore(0), threading.Event()

    def respond(request):
        if request.path != "/up":
            arrived.release()
        if request.path == "/stream":
            with suppress(ConnectionError):
                request.respond_without_end({})
            stream_has_ended.set()
        elif request.path == "/never":
            request.await_close()
        elif request.path == "/up" or stream_has_ended.wait(TIMEOUT):
            request.respond(200)

    fleet = Fleet(new_cluster, stack, "a")
    fleet.ports["a"] = serve_http(stack, respond)
    fleet.register("a")
    fleet.services("a", "enable", "api", "--wait=20s")
    fleet.cluster.apply(POLICY + 'routes: [{methods: ["api/*"], queue_timeout: 24s}]')
    client = stack.enter_context(socket.create_connection(("127.0.0.1", fleet.port), TIMEOUT))
    client.sendall(b"GET /stream HTTP/1.1\r\nhost: localhost\r\n\r\n")
    slow = pool.submit(get, fleet.port, "/slow")
    pool.submit(get, fleet.port, "/never")
    for _ in range(3):
        assert arrived.acquire(timeout=TIMEOUT)

    output = fleet.deploy(0, "api", "--all", "--min-healthy=0", command=["true"])
    assert "ended 1 of the streams and connections of api after 5s" in output
    assert "warning: cut 1 call of api" in output
    assert slow.result() == 200


def test_a_deploy_waits_for_a_service_that_was_deregistered(fleet):
    deregister = [*fleet.cluster.as_admin(fleet.nodes["a"].address), "services", "deregister", "api", "--yes"]
    output = fleet.deploy(8, "api", "--all", "--wait=2s", command=["env", "HOST={node}", *deregister])
    assert "on a, it is not back after 2s" in output and "Failed or interrupted: a\nUntouched: b" in output


def test_a_deployer_needs_only_its_token_which_its_command_never_sees(new_cluster, stack):
    fleet = Fleet(new_cluster, stack)
    token = fleet.cluster.p2pctl("token", "issue", "--subject=ci", "--deploy=api")
    line = ["p2pctl", f"--endpoint={fleet.nodes['c'].address}", "--ca=certs/ca_cert.pem", "services", "deploy", "api"]
    command = ["--all", "--", sys.executable, "-c", "import os; print(os.environ)", "{node}"]
    output = subprocess.check_output([*line, *command], env=os.environ | {"P2PCTL_TOKEN": token}, text=True)
    assert output.count("PATH") >= 2 and token not in output and "restarted a, b" in output


def test_a_slow_download_is_named_and_does_not_stop_a_deploy(new_cluster, stack):
    fleet = Fleet(new_cluster, stack, "a")
    fleet.cluster.apply(POLICY + 'routes: [{methods: ["api/*"], queue_timeout: 20s}]')
    client = stack.enter_context(socket.create_connection(("127.0.0.1", fleet.port), TIMEOUT))
    client.sendall(b"GET /download HTTP/1.1\r\nhost: localhost\r\n\r\n")
    assert client.recv(12) == b"HTTP/1.1 200"
    assert "api still has 1 call in flight" in fleet.deploy(0, "api", "--all", "--drain-wait=1s")
    fleet.awaits("a")


def test_a_coordinator_of_the_latest_release_deploys_new_hosts(new_cluster, stack, released_binaries):
    fleet = Fleet(new_cluster, stack, binary=released_binaries / "p2p-node")
    finish = fleet.load()
    fleet.deploy(0)
    finish()
    assert fleet.restarted == ["a", "b"]


@pytest.mark.smoke
def test_either_releases_p2pctl_deploys_hosts_of_both_releases(new_cluster, stack, binaries, released_binaries):
    fleet = Fleet(new_cluster, stack, "a", spares=["b"])
    fleet.add("b", released_binaries / "p2p-node")
    fleet.awaits("a,b")
    finish = fleet.load()
    for folder in binaries, released_binaries:
        subprocess.run([folder / "p2pctl", *fleet.line()[1:]], check=True, timeout=TIMEOUT)
    finish()
    assert fleet.restarted == ["a", "b", "a", "b"]


def test_a_drain_of_half_an_hour_is_a_warning_also_after_a_restart(fleet):
    def findings():
        items = json.loads(fleet.cluster.attempt("doctor", "-ojson").stdout)["items"]
        return [item for item in items if item["check"] == "instance_drained"]

    fleet.services("b", "drain", "api")
    assert not findings() and fleet.cluster.attempt("cluster", "status").returncode == 0
    fleet.nodes["b"].stop()
    path = Path("b/service_state.json")
    stored = json.loads(path.read_text())
    stored["services"]["api"]["since"] -= 31 * 60
    path.write_text(json.dumps(stored))
    fleet.nodes["b"] = fleet.cluster.start("b", port=fleet.nodes["b"].port).await_ready()
    fleet.services("b", "drain", "api", "--wait=0")

    [finding] = wait_for(findings, "the finding", interval=0.5)
    assert (finding["what"], finding["severity"]) == ("the instance b has been drained for 31 minutes", "warning")
    assert fleet.cluster.attempt("cluster", "status").returncode == 6
    assert "31m ago" in fleet.services("b", "list")
    assert "draining for 31m" in fleet.services("c", "stats", "--by=instance")
    [enable] = re.findall(r"as root on b, run `p2pctl services ([^`]+)`", finding["fix"])
    fleet.services("b", *enable.split())
    wait_for(lambda: not findings(), "the finding has cleared", interval=0.5)
