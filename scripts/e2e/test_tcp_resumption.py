"""TCP connections outlast the restart of a node. Whatever they cannot outlast resets them."""

import signal
import socket
import struct
import threading
from pathlib import Path
from queue import SimpleQueue

import grpc
import pytest

from harness.process import free_ports, wait_for

from .support.server import serve_http
from .support.tcp_mesh import (
    RESETS,
    TIMEOUT,
    TcpMesh,
    Transfer,
    assert_carries,
    assert_reset,
    post_during_restart,
    read,
    stalled,
)


def reset(connection):
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    connection.close()


@pytest.mark.parametrize(
    ("restarted", "layout"),
    [
        (["entry"], {}),
        (["provider"], {}),
        (["entry", "provider"], {}),
        (["entry"], {"provider": "entry"}),
        (["hub"], {"is_relayed": True}),
        (["provider"], {"is_relayed": True}),
        (["hub", "entry", "provider"], {"is_relayed": True}),
    ],
    ids=["entry", "provider", "both", "one_host", "relay", "relayed_provider", "all"],
)
def test_every_byte_arrives_once_and_in_order(new_cluster, stack, restarted, layout):
    site = TcpMesh(new_cluster, stack, **layout)
    idle = site.connect()
    half_closed = [site.connect(), site.connect()[::-1]]
    for ended, _ in half_closed:
        ended.shutdown(socket.SHUT_WR)
    transfers = [stalled(site, is_upload=True), stalled(site, is_upload=False)]
    busy = site.connect()
    transfers += [Transfer(*busy), Transfer(*reversed(busy))]
    for transfer in transfers:
        stack.callback(transfer.is_ending.set)
    for _ in range(2):
        site.restart(*restarted)
        assert_carries(*idle)
    for transfer in transfers:
        transfer.finish()
    for ended, other in half_closed:
        assert other.recv(1) == b""
        other.sendall(b"the rest")
        other.close()
        assert read(ended, 100) == b"the rest"


@pytest.mark.parametrize(("restarted", "is_relayed"), [("provider", False), ("hub", True)])
def test_a_restart_is_quiet_and_adds_no_connection(new_cluster, stack, restarted, is_relayed):
    site = TcpMesh(new_cluster, stack, is_relayed, access_log="access.log")
    client, server = site.connect()
    site.restart(restarted)
    assert_carries(client, server)
    assert site.nodes["entry"].metric("p2p_tcp_connections") == 1
    client.close()
    server.close()
    wait_for(lambda: site.stats()["in_flight"] == 0, "the end of the connection")
    assert site.stats()["calls"] == 1
    assert site.stats()["errors"] == {}
    wait_for(lambda: "DETACHED" in Path("access.log").read_text(), "the record of the first call")
    assert site.complaints() == []


def test_no_limit_refuses_a_connection_that_was_admitted(new_cluster, stack):
    limit = [{"methods": ["db/*"], "requests": 1, "burst": 20}]
    site = TcpMesh(new_cluster, stack, service={"health": "none", "max_concurrent": 20}, rate_limit_overrides=limit)
    connections = [site.connect() for _ in range(20)]
    site.restart("provider")
    for connection in connections:
        assert_carries(*connection)
    # The reset may come before `connect` has returned.
    with pytest.raises(ConnectionResetError), socket.create_connection(("127.0.0.1", site.port), TIMEOUT) as refused:
        refused.recv(1)


def test_more_connections_than_one_batch_are_resumed(new_cluster, stack):
    site = TcpMesh(new_cluster, stack, provider="entry")
    connections = [site.connect() for _ in range(150)]
    site.restart("entry")
    for number, (client, _) in enumerate(connections):
        client.sendall(number.to_bytes(4))
    assert [int.from_bytes(read(server, 4)) for _, server in connections] == list(range(150))


@pytest.mark.parametrize("restarted", ["entry", "provider"])
def test_a_program_that_resets_meanwhile_ends_nothing_cleanly(new_cluster, stack, restarted):
    site = TcpMesh(new_cluster, stack)
    quiet = [site.connect(), site.connect()[::-1]]
    written_to = [site.connect(), site.connect()[::-1]]
    with site.away(restarted):
        for gone, _ in quiet + written_to:
            reset(gone)
        for _, other in written_to:
            other.sendall(b"a write consumes the error")
    assert_reset(*(other for _, other in quiet + written_to))


@pytest.mark.parametrize("change", ["policy", "eviction", "listener", "upstream", "removal"])
def test_a_connection_whose_access_is_withdrawn_meanwhile_carries_no_more_data(new_cluster, stack, change):
    site = TcpMesh(new_cluster, stack)
    client, server = site.connect()
    restarted = "entry" if change in ("listener", "policy") else "provider"
    with site.away(restarted):
        client.sendall(b"late")
        if change == "policy":
            site.apply("")
        elif change == "eviction":
            site.cluster.p2pctl("cluster", "evict", "provider", "--yes")
        elif change == "listener":
            site.configure("entry", listeners=[{"listen": site.port, "service": "db", "workload": "app"}])
        else:
            moved = site.service | {"upstream": f"tcp://127.0.0.1:{free_ports(1)[0]}", "health": "none"}
            site.configure("provider", services=[moved] * (change == "upstream"))
    assert_reset(client)
    # A provider that is not notified keeps its socket until the socket expires.
    server.setblocking(False)
    with pytest.raises((ConnectionResetError, BlockingIOError)):
        server.recv(1)


def test_a_drained_instance_resumes_until_its_streams_are_ended(new_cluster, stack):
    site = TcpMesh(new_cluster, stack)
    client, server = site.connect()
    site.p2pctl("provider", "services", "drain", "db", "--wait=0s")
    site.restart("provider", "entry")
    assert_carries(client, server)
    with site.away("entry"):
        site.p2pctl("provider", "services", "drain", "db", "--wait=1s", "--end-streams")
        assert_reset(server)
    assert_reset(client)


def test_a_server_that_has_closed_its_port_keeps_its_sessions(new_cluster, stack):
    site = TcpMesh(new_cluster, stack, service={"health": "tcp"})
    client, server = site.connect()
    site.server.close()
    site.restart("provider")
    assert_carries(client, server)


def test_a_primary_that_is_demoted_meanwhile_gets_nothing_more(new_cluster, stack):
    status = 200
    role = serve_http(stack, lambda request: request.respond(status))
    url = f"http://127.0.0.1:{role}/primary"
    site = TcpMesh(new_cluster, stack, service={"health_url": url})
    client, server = site.connect()
    site.restart("provider")
    assert_carries(client, server)
    with site.away("provider"):
        client.sendall(b"late")
        status = 503
    assert_reset(client, server)


@pytest.mark.parametrize("stopped", ["entry", "provider"])
def test_a_stop_parks_nothing(new_cluster, stack, stopped):
    site = TcpMesh(new_cluster, stack)
    client, server = site.connect()
    site.nodes[stopped].stop()
    for connection in client, server:
        connection.settimeout(5)
    assert_reset(client, server)


def test_nobody_waits_for_a_node_that_does_not_return(new_cluster, stack):
    sites = {name: TcpMesh(new_cluster, stack) for name in ("entry", "provider")}
    connections = [end for site in sites.values() for end in site.connect()]
    for name, site in sites.items():
        site.managers[name].stop_for_restart(site.nodes[name])
        site.managers[name].close()
    assert_reset(*connections)
    sites["entry"].nodes["provider"].await_output("not resumed in time")
    sites["provider"].nodes["entry"].await_output("provider has not come back")


@pytest.mark.smoke
@pytest.mark.parametrize("old", ["entry", "provider"])
def test_a_peer_of_the_latest_release_resumes_a_connection(new_cluster, stack, released_binaries, old):
    site = TcpMesh(new_cluster, stack, old={old: str(released_binaries / "p2p-node")})
    client, server = site.connect()
    site.restart("provider" if old == "entry" else "entry")
    assert_carries(client, server)


def test_a_rollback_delivers_the_bytes_sent_meanwhile(new_cluster, stack, released_binaries):
    site = TcpMesh(new_cluster, stack)
    client, server = site.connect()
    with site.away("provider", released_binaries / "p2p-node"):
        client.sendall(b"late")
    assert read(server, 4) == b"late"
    assert_carries(client, server)


@pytest.mark.parametrize("is_entry_old", [False, True])
def test_a_client_cannot_request_resumption(new_cluster, stack, released_binaries, is_entry_old):
    site = TcpMesh(new_cluster, stack, old={"entry": str(released_binaries / "p2p-node")} if is_entry_old else None)
    token = site.cluster.p2pctl("token", "issue", "--subject=ann", "--scope=db/*")
    metadata = [("authorization", f"Bearer {token}"), ("p2p-tcp-resume", "1")]
    tls = grpc.ssl_channel_credentials(Path(site.cluster.certificate("ca")).read_bytes())
    channel = grpc.secure_channel(site.nodes["entry"].address, tls, [("grpc.enable_http_proxy", 0)])
    stack.enter_context(channel)
    messages = SimpleQueue()
    stack.callback(messages.put, None)
    call = channel.stream_stream("/db/Connect")(iter(messages.get, None), TIMEOUT, metadata)
    headers = dict(call.initial_metadata())
    assert headers.get("p2p-served-by") == "provider", call.details()
    assert "p2p-tcp-resume" not in headers


@pytest.mark.parametrize("invalid", [{"ssl_key_file": "lost.pem"}, {"no_such_key": 1}])
def test_clients_of_a_node_that_cannot_start_are_refused(new_cluster, stack, invalid):
    site = TcpMesh(new_cluster, stack)
    with site.away("entry"):
        site.configure("entry", **invalid)
    assert site.nodes["entry"].child.wait(TIMEOUT) != 0
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", site.port))
    site.managers["entry"].read()
    assert site.managers["entry"].stored == {}


def test_a_slow_reader_detaches_once_while_a_restart_waits(new_cluster, stack):
    site = TcpMesh(new_cluster, stack, access_log="access.log")
    transfers = [stalled(site, is_upload) for is_upload in (True, False)]
    post_during_restart(site, "entry", "provider", lambda: threading.Event().wait(3))
    wait_for(lambda: Path("access.log").read_text().count("DETACHED") >= len(transfers), "the records")
    assert Path("access.log").read_text().count("DETACHED") == len(transfers)
    for transfer in transfers:
        transfer.finish()


@pytest.mark.parametrize("cause", ["did not detach in time", "listener has changed"])
def test_connections_that_a_restart_resets_are_counted_and_logged_once(new_cluster, stack, cause):
    site = TcpMesh(new_cluster, stack)
    client, _ = site.connect()
    if "listener" in cause:
        site.configure("entry", listeners=[])
    else:
        site.nodes["provider"].child.send_signal(signal.SIGSTOP)
    site.restart("entry")
    assert_reset(client)
    wait_for(lambda: site.nodes["entry"].metric(RESETS) == 1, "the count", interval=1)
    # Either process may log the reset.
    wait_for(lambda: cause in Path(site.nodes["entry"].log).read_text(), "the cause in the log")
    assert len([line for line in site.complaints() if "resets TCP" in line or "connection has failed" in line]) == 1
