"""A replica's registration: its health URL over TLS, and what registering again drops."""

import os
import re
import shlex
import signal
import socket
import ssl
import subprocess
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from harness import servers

from .support.server import serve

PIPES = {"stdin": subprocess.DEVNULL, "capture_output": True}


@pytest.fixture
def register(pair, stack):
    server = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    command = [*pair.cluster.as_admin(pair.provider.address), "services"]
    command += ["register", "db", f"--upstream=tcp://127.0.0.1:{server.getsockname()[1]}"]
    return lambda *flags, **streams: subprocess.run([*command, *flags], text=True, **streams or PIPES).stderr


def test_registering_again_names_the_flags_that_restore_dropped_settings(register):
    flags = ["--lease=1h", "--health-url=http://127.0.0.1:9/primary", "--health-interval=7s", "--max-concurrent=9"]
    flags += ["--source-address=127.0.0.6", "--standby", "--stream-idle-timeout=1h", "--label=site=a b"]
    assert "sees all clients as 127.0.0.6" in register(*flags)
    stored = Path("provider/service_state.json").read_text()
    advice = re.findall("register again and add (.*)", register("--yes"))
    assert "Dropped" not in register(*shlex.split(" ".join(advice)))
    assert Path("provider/service_state.json").read_text() == stored
    register("--health-url=http://127.0.0.1:9/primary?key=Secret")
    assert "Secret" not in register() + register("--yes")


def test_dropping_a_health_url_prompts_at_a_terminal(register, stack):
    keyboard, terminal = (stack.enter_context(os.fdopen(descriptor, "wb", buffering=0)) for descriptor in os.openpty())

    def has_url_after(typed, *flags):
        register("--health-url=http://127.0.0.1:9/primary")
        keyboard.write(typed)
        register(*flags, stdin=terminal, stderr=terminal, timeout=20)
        return "/primary" in Path("provider/service_state.json").read_text()

    assert has_url_after(b"n\n") and has_url_after(b"", "--instance=other")
    assert not has_url_after(b"y\n") and not has_url_after(b"", "--yes")


def test_a_script_drops_a_setting_only_with_yes(pair, register):
    state = Path("provider/service_state.json")
    for flag in "--health-url=http://127.0.0.1:9/primary", "--label=release=v 1", "--standby", "--max-concurrent=9":
        assert "nothing was changed" not in register(flag) + register(flag)
        stored = state.read_text()
        stop = register()
        assert "add --yes" in stop and state.read_text() == stored
        (offered,) = re.findall("^  p2pctl (.*)", stop, re.MULTILINE)
        subprocess.run([pair.cluster.as_admin()[0], *shlex.split(offered)], check=True, **PIPES)
        assert state.read_text() == stored
        assert "to restore it" in register("--yes") and state.read_text() != stored


def test_a_new_value_needs_no_consent(register):
    register("--label=release=v1", "--health=none", "--health-timeout=3s")
    assert "Replaced db" in register("--label=release=v2", "--health=auto", "--health-timeout=2s")


def test_a_source_address_outlasts_a_rollback(pair, register, released_binaries):
    register("--source-address=127.0.0.6")
    pair.provider.stop()
    pair.provider = pair.cluster.start("provider", released_binaries / "p2p-node", port=pair.provider.port)
    pair.provider.await_ready()
    pair.awaits("db", "serving")
    assert pair.mesh.listed("provider", "db")["upstreams"][0]["source_address"] == "127.0.0.6"
    pair.services("drain", "db")
    pair.provider = pair.restart(pair.provider, signal.SIGTERM)
    assert "--source-address 127.0.0.6" in register()


def test_the_log_names_who_has_changed_a_registration(pair, register):
    register()
    register("--max-concurrent=9")
    pair.services("drain", "db")
    pair.services("disable", "db", "--yes")
    pair.cluster.p2pctl("services", "enable", "db", "--node=provider", at=pair.entry.address)
    pair.services("deregister", "db", "--yes")
    pair.provider.await_output("service deregistered")
    pair.entry.await_output("at a member")
    lines = (Path(pair.provider.log).read_text() + Path(pair.entry.log).read_text()).splitlines()
    by_admin = "\n".join(line for line in lines if re.search(r"by=\S*admin", line))
    for change in "registered service", "changed=true", "draining", "disabled", "at a member", "deregistered":
        assert change in by_admin


@pytest.mark.smoke
def test_switches_outlast_a_restart_and_are_refused_where_they_do_not_apply(pair, register, released_binaries):
    assert "check_bodies is for `protocol: http`" in register("--no-check-bodies")
    register("--standby")
    pair.provider = pair.restart(pair.provider, signal.SIGTERM)
    assert "drop the setting standby" in register()
    pair.provider.stop()
    pair.cluster.start("provider", released_binaries / "p2p-node", port=pair.provider.port).await_ready()
    # That release only warns of the loss, which shows that it has read the setting.
    assert "drops the setting standby" in register()


def test_a_disallow_that_removes_nothing_ends_with_a_suggestion(pair, register):
    def last_line(*arguments):
        command = [*pair.cluster.as_admin(), "policy"]
        return subprocess.run([*command, *arguments], text=True, check=True, **PIPES).stderr.splitlines()[-1:]

    last_line("default", "deny")
    last_line("allow", "db.orders", "--caller=billing", "--providers=provider")
    assert last_line("disallow", "db.order", "--caller=billing") == ["Nothing was taken away; did you mean db.orders?"]
    assert last_line("disallow", "db.orders", "--caller=biling") == [
        "Nothing was taken away from biling; did you mean billing?"
    ]
    register()
    pair.awaits("db", "serving")
    last_line("allow", "db", "--caller=billing")
    assert last_line("disallow", "db/Conect", "--caller=billing")[0].endswith("db/Conect; did you mean db/Connect?")
    assert "Nothing" not in str(last_line("disallow", "db.orders", "--caller=billing"))
    assert last_line("disallow", "db.orders", "--caller=billing") == ["Nothing was taken away."]


def test_an_https_health_url_is_verified_also_after_a_rollback(pair, register, stack, released_binaries):
    cluster = pair.cluster
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=cluster.certificate("ca"))
    tls.load_cert_chain(cluster.certificate("entry"), cluster.key("entry"))
    tls.verify_mode = ssl.CERT_REQUIRED

    class Secure(ThreadingHTTPServer):
        def get_request(self):
            connection, address = super().get_request()
            return tls.wrap_socket(connection, server_side=True), address

    class Role(BaseHTTPRequestHandler):
        status = 200

        def do_GET(self):
            self.send_response_only(self.status)
            self.end_headers()

    url = f"--health-url=https://localhost:{serve(stack, Secure, Role)}/primary"
    ca = f"--tls-ca={cluster.certificate('ca')}"
    servers.self_sign(Path("other"))
    assert "--tls-ca" in register(url)
    assert "UnknownIssuer" in register(url, "--tls-ca=other.crt")
    assert "client certificate" in register(url, ca)
    credentials = f"--tls-cert={cluster.certificate('admin')}", f"--tls-key={cluster.key('admin')}"
    assert "not serving" not in register(url, ca, *credentials)
    assert "UnknownIssuer" in register(url, "--tls-ca=other.crt", *credentials)
    register(url, ca, *credentials)
    pair.awaits("db", "serving")
    Role.status = 503
    pair.awaits("db", "not_serving")
    pair.provider.stop()
    cluster.start("provider", released_binaries / "p2p-node").await_ready()
    pair.awaits("db", "not_serving")
    Role.status = 200
    pair.awaits("db", "serving")


@pytest.mark.parametrize("protocol", ["tcp", "http"])
def test_the_hints_name_only_the_usual_ways_to_connect(pair, stack, protocol):
    server = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    upstream = f"{protocol}://127.0.0.1:{server.getsockname()[1]}"
    command = [*pair.cluster.as_admin(pair.provider.address), "services", "register", "app", "--health=tcp"]
    done = subprocess.run([*command, f"--upstream={upstream}", f"--protocol={protocol}"], text=True, **PIPES)
    assert done.stderr.splitlines()[-2:] == [
        "Reach it without a node: p2pctl services connect app --listen ADDRESS",
        "Next, as an admin: p2pctl policy allow app --workload NAME --user USER --nodes NODES --by-name",
    ]
