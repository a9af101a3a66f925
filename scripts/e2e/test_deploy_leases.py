"""The lease of `services deploy`: it ends by itself, orders deploys, and covers a whole process."""

import signal
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from harness.nodes import Cluster, await_alive
from harness.process import TIMEOUT, Process, wait_for

from .support.fleet import POLICY, Fleet

NewCluster = Callable[..., Cluster]
# Runs until the test removes its file.
HOLD = ["sh", "-c", "touch {node}.held; while [ -e {node}.held ]; do sleep 0.1; done"]


@pytest.fixture
def fleet(new_cluster: NewCluster, stack: ExitStack) -> Fleet:
    return Fleet(new_cluster, stack)


def await_command(host: str) -> None:
    wait_for(Path(f"{host}.held").exists, f"the command runs for {host}")


def end_command(host: str) -> None:
    await_command(host)
    Path(f"{host}.held").unlink()


def hold_at_a(fleet: Fleet, *flags: str, at: str = "c") -> Process:
    deploy = fleet.cluster.run("deploy", fleet.line(*flags, command=HOLD, at=at))
    await_command("a")
    return deploy


def exits(code: int, deploy: Process) -> str:
    assert deploy.child.wait(2 * TIMEOUT) == code, deploy.output()
    return deploy.output()


def call(fleet: Fleet) -> int:
    with closing(HTTPConnection("127.0.0.1", fleet.port, timeout=TIMEOUT)) as connection:
        connection.request("GET", "/")
        return connection.getresponse().status


def test_calls_return_after_a_deploy_is_killed(new_cluster: NewCluster, stack: ExitStack) -> None:
    fleet = Fleet(new_cluster, stack, "a")
    deploy = hold_at_a(fleet, "api", "--all", "--allow-outage")
    assert call(fleet) == 503
    deploy.stop(signal.SIGKILL)
    wait_for(lambda: call(fleet) == 200, "calls return", timeout=20, interval=0.2)


def test_an_instance_that_is_disabled_during_the_command_stays_so(fleet: Fleet) -> None:
    deploy = hold_at_a(fleet, "api", "--node=a")
    fleet.services("a", "disable", "api", "--yes")
    end_command("a")
    assert "api was set to disabled meanwhile, and stays so" in exits(0, deploy)
    assert "a(disabled)" in fleet.services("a", "list")


@pytest.mark.smoke
def test_deploys_on_two_hosts_at_once_take_turns(fleet: Fleet) -> None:
    finish = fleet.load()
    deploys = [fleet.cluster.run(f"deploy-{host}", fleet.line("api", at=host)) for host in "ab"]
    output = "".join(exits(0, deploy) for deploy in deploys)
    finish()
    assert sorted(fleet.restarted) == ["a", "b"] and "waiting for the deploy at" in output


def test_a_waiting_deploy_stops_if_the_first_fails_its_watch(fleet: Fleet) -> None:
    first = hold_at_a(fleet, "api", "--min-healthy=3s", at="a")
    second = fleet.cluster.run("second", fleet.line("api", at="b")).await_output("waiting for the deploy at a")
    fleet.failing.add("a")
    end_command("a")
    wait_for(lambda: call(fleet) and first.child.poll() is not None, "the verdict", 3 * TIMEOUT)
    assert "a stays drained" in exits(1, first)
    assert "the deploy at a, for which this one has waited, has failed" in exits(1, second)
    assert not fleet.restarted
    fleet.awaits("a(draining),b")


def test_a_waiting_deploy_stops_if_the_first_is_cancelled_after_its_command_has_started(fleet: Fleet) -> None:
    first = hold_at_a(fleet, "api", at="a")
    second = fleet.cluster.run("second", fleet.line("api", at="b")).await_output("waiting for the deploy at a")
    first.stop(signal.SIGTERM)
    assert "the deploy at a, for which this one has waited, has failed" in exits(1, second)
    assert not fleet.restarted


@pytest.mark.parametrize(("flags", "at"), [(["--node=b"], "c"), ([], "b")], ids=["coordinator", "own-host"])
def test_the_last_host_whose_calls_succeed_is_not_drained(fleet: Fleet, flags: list[str], at: str) -> None:
    fleet.failing.add("a")
    statuses: list[int] = []

    def have_three_failed() -> bool:
        # After its first error, `a` gets only one call in about 25.
        statuses.extend(call(fleet) for _ in range(25))
        return statuses.count(500) >= 3 and 200 in statuses

    wait_for(have_three_failed, "a fails three calls")
    assert "would have only instances whose calls fail, at a" in fleet.deploy(1, "api", *flags, at=at)
    assert not fleet.restarted


@pytest.mark.parametrize("caller", ["admin", "token"])
def test_a_second_name_of_the_process_is_checked_and_drained(fleet: Fleet, caller: str) -> None:
    flags = ["api", "--node=a"]
    if caller == "token":
        flags.append("--token=" + fleet.cluster.p2pctl("token", "issue", "--subject=ci", "--deploy=api"))

    def register(host: str) -> None:
        fleet.services(host, "register", "raw", f"--upstream=tcp://127.0.0.1:{fleet.ports[host]}")

    register("a")
    assert "without a, raw" in fleet.deploy(1, *flags)
    register("b")
    wait_for(lambda: fleet.services("a", "list").count(" a,b ") == 2, "both services")
    deploy = hold_at_a(fleet, *flags)
    assert fleet.services("a", "list").count("a(draining),b") == 2
    end_command("a")
    assert "1. a: api, and in the same process raw" in exits(0, deploy)
    wait_for(lambda: fleet.services("a", "list").count(" a,b ") == 2, "both serve again")


def test_a_drain_outlasts_a_restart_of_its_node_and_the_deploy_waits_for_that(fleet: Fleet) -> None:
    def start() -> None:
        fleet.nodes["a"] = fleet.cluster.start("a", port=fleet.nodes["a"].port).await_ready()

    deploy = hold_at_a(fleet, "api", "--node=a")
    fleet.nodes["a"].stop()
    start()
    assert "a(draining)" in fleet.services("a", "list")
    fleet.nodes["a"].stop()
    end_command("a")
    # Longer than a lease lasts.
    deploy.await_output("still waiting until it is healthy", times=2, timeout=2 * TIMEOUT)
    start()
    assert "the lease had ended" not in exits(0, deploy)
    fleet.awaits("a,b")


def test_a_rollback_does_not_hide_the_failure_from_a_waiting_deploy(fleet: Fleet) -> None:
    first = hold_at_a(fleet, "api", at="a")
    second = fleet.cluster.run("second", fleet.line("api", at="b")).await_output("waiting for the deploy at a")
    second.child.send_signal(signal.SIGSTOP)
    try:
        first.stop(signal.SIGTERM)
        fleet.deploy(0, "api", at="a")
    finally:
        second.child.send_signal(signal.SIGCONT)
    assert "the deploy at a, for which this one has waited, has failed" in exits(1, second)
    assert fleet.restarted == ["a"]


def test_a_deploy_keeps_waiting_while_the_node_of_the_first_restarts(fleet: Fleet) -> None:
    first = hold_at_a(fleet, "api", at="a")
    second = fleet.cluster.run("second", fleet.line("api", at="b")).await_output("waiting for the deploy at a")
    fleet.nodes["a"].stop()
    end_command("a")
    # Meanwhile, the second deploy asks for its turn several times.
    first.await_output("still waiting until it is healthy", timeout=2 * TIMEOUT)
    assert second.child.poll() is None and "draining" not in second.output()
    fleet.nodes["a"] = fleet.cluster.start("a", port=fleet.nodes["a"].port).await_ready()
    exits(0, first)
    exits(0, second)
    assert fleet.restarted == ["b"]


def test_a_lease_that_is_taken_again_during_the_command_drains(fleet: Fleet) -> None:
    deploy = hold_at_a(fleet, "api", "--node=a")
    fleet.nodes["a"].stop(signal.SIGKILL)
    fleet.nodes["a"] = fleet.cluster.start("a", port=fleet.nodes["a"].port).await_ready()
    deploy.await_output("it is taken again", timeout=2 * TIMEOUT)
    assert "a(draining)" in fleet.services("a", "list")
    end_command("a")
    exits(0, deploy)


def test_a_deploy_ends_only_the_drain_that_it_has_found(fleet: Fleet) -> None:
    fleet.services("a", "drain", "api")
    assert "was drained before, and is enabled now" in fleet.deploy(0, "api", "--node=a")
    deploy = hold_at_a(fleet, "api", "--node=a")
    fleet.services("a", "drain", "api")
    end_command("a")
    assert "api was set to draining meanwhile, and stays so" in exits(0, deploy)


def test_a_name_at_localhost_is_the_same_process(fleet: Fleet) -> None:
    for host in "ab":
        fleet.services(host, "register", "raw", f"--upstream=tcp://localhost:{fleet.ports[host]}")
    wait_for(lambda: fleet.services("a", "list").count(" a,b ") == 2, "both services")
    deploy = hold_at_a(fleet, "api", "--node=a")
    assert fleet.services("a", "list").count("a(draining),b") == 2
    end_command("a")
    exits(0, deploy)


def test_a_host_that_arrives_is_deployed(new_cluster: NewCluster, stack: ExitStack) -> None:
    fleet = Fleet(new_cluster, stack, spares=["d"])
    deploy = hold_at_a(fleet)
    fleet.add("d")
    fleet.awaits("a(draining),b,d")
    for host in "abd":
        end_command(host)
    assert "restarted a, b, d" in exits(0, deploy)


def test_a_dead_ephemeral_host_fails_no_deploy(new_cluster: NewCluster, stack: ExitStack) -> None:
    fleet = Fleet(new_cluster, stack, spares=["d"])
    fleet.add("d", settings={"ephemeral": True})
    fleet.awaits("a,b,d")
    fleet.nodes["d"].stop(signal.SIGKILL)
    assert "d is left out: it is ephemeral, and is down" in fleet.deploy(0)
    assert fleet.restarted == ["a", "b"]


def test_a_second_coordinator_deploys_while_the_first_is_down(new_cluster: NewCluster, stack: ExitStack) -> None:
    fleet = Fleet(new_cluster, stack, spares=["d:coordinator"])
    fleet.nodes["d"] = fleet.cluster.start("d")
    await_alive(fleet.nodes.values())
    wait_for(lambda: " a,b " in fleet.services("d", "list"), "d knows the providers")
    fleet.nodes["c"].stop(signal.SIGKILL)
    assert "restarted a, b" in fleet.deploy(0, at="cd")


def test_a_command_timeout_ends_a_grandchild(fleet: Fleet) -> None:
    command = ["sh", "-c", "sleep 100 & echo $! >pid; wait"]
    assert "(--command-timeout)" in fleet.deploy(8, "api", "--node=a", "--command-timeout=1s", command=command)
    # Only a running process has a program; a zombie does not.
    assert not Path("/proc", Path("pid").read_text().strip(), "exe").exists()


@pytest.mark.parametrize("flags", [["--dry-run"], []], ids=["dry-run", "real"])
def test_a_missing_program_is_refused_before_anything_changes(fleet: Fleet, flags: list[str]) -> None:
    output = fleet.deploy(1, "api", "--all", *flags, command=["no-such-program", "{node}"])
    assert "cannot run no-such-program" in output and "draining" not in output


def test_the_plan_has_the_real_wait_and_the_report_the_failed_calls(new_cluster: NewCluster, stack: ExitStack) -> None:
    fleet = Fleet(new_cluster, stack, "a")
    fleet.cluster.apply(POLICY + 'routes: [{methods: ["api/*"], queue_timeout: 30s, timeout: 2s}]')
    deploy = hold_at_a(fleet, "api", "--all", "-ojson")
    with ThreadPoolExecutor(3) as pool:
        assert min(pool.map(call, [fleet] * 3)) >= 500
    end_command("a")
    output = exits(0, deploy)
    assert "While a restarts, its calls wait for at most 2s" in output
    assert "3 calls found no instance" in output and '"unserved_calls": 3' in output
