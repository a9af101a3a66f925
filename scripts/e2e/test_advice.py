"""Causes a mistake, runs the command that we advise as it is printed, and sees the mistake gone."""

import json
import os
import re
import shlex
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from host import Host, prepare_hosts
from nodes import ROOT, Process, free_ports, wait_for
from released import run


def sh(line, code=0):
    done = subprocess.run(line, shell=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=60)
    assert done.returncode == code, done.stdout
    return done.stdout


def advice(text, start):
    return re.search(f"`({start}[^`]*)`", text)[1]


@pytest.fixture
def clone(binaries, stack, monkeypatch):
    """A folder with the repository's config/, and a function that starts a node there."""
    monkeypatch.chdir(stack.enter_context(tempfile.TemporaryDirectory()))
    os.chmod(".", 0o755)
    os.environ.update(PATH=f"{binaries}:{os.environ['PATH']}", XDG_CONFIG_HOME=os.getcwd())
    shutil.copytree(Path(ROOT, "config"), "config")
    run("install", "-D", Path(ROOT, "scripts/generate_certs.sh"), "scripts/generate_certs.sh")

    def start(line):
        node = Process(line, ["env", *shlex.split(line)], "node.log")
        stack.callback(node.stop)
        wait_for(lambda: node.alive() and " listening " in Path(node.log).read_text()[node.log_start :], "a start")
        return node

    return start


def await_members(count):
    wait_for(lambda: sh("p2pctl cluster nodes").count(" alive ") == count, f"{count} members", pause=0.5)


@pytest.mark.namespaces
def test_a_worker_is_not_sent_to_create_a_second_ca(clone):
    clone("p2p-node --config config/coordinator.yaml --set ssl_cert_file=cert.pem --set ssl_key_file=key.pem")
    generate = advice(sh("p2p-node --config config/worker.yaml", 1), "p2pctl certs")
    sh(f"{generate} {advice(sh(generate, 2), '--out')}")
    sh("mkdir certs && cp worker_cert.pem worker_key.pem ca_cert.pem certs")
    clone("p2p-node --config config/worker.yaml")
    await_members(2)


@pytest.mark.namespaces
def test_the_examples_of_the_daemon_work_after_a_refused_start(clone):
    first, *others, check = re.findall(r"(?m)^  (.*p2p-node --config config/.*)", sh("p2p-node --help"))
    clone(first)
    sh("scripts/generate_certs.sh")
    sh("p2p-node --config config/worker.yaml --set node_id=worker-2", 1)
    assert not Path("data/worker").exists()
    for example in others:
        worker = clone(example)
        await_members(2)
        worker.stop()
    sh(check)
    assert "belongs to node coordinator" in sh(f"{check} --set state_directory=data/coordinator", 78)
    assert "is for worker" in sh("p2pctl config diff --running --file config/worker.yaml", 2)
    assert "would not start" in sh("p2pctl config set node_id worker-2 --file config/worker.yaml")


@pytest.mark.namespaces
def test_a_reload_finds_the_cluster_at_new_addresses(clone):
    sh("p2pctl certs generate && p2pctl config set coordinator_addresses '[]' --file config/worker.yaml")
    clone("p2p-node --config config/coordinator.yaml")
    clone("p2p-node --config config/worker.yaml")
    said = sh("""p2pctl config set coordinator_addresses '["127.0.0.1:8001"]' --file config/worker.yaml""")
    sh(f"{advice(said, 'p2pctl')} --endpoint localhost:8002")
    await_members(2)


@pytest.mark.namespaces
def test_the_advice_on_a_host_removes_each_finding(clone, binaries):
    prepare_hosts(binaries)
    host = Host("c-1", 1)
    host.run(f"p2pctl init --node c-1 --advertise {host.address}")
    assert "systemctl start p2p-node" in host.attempt("p2pctl doctor").stderr
    host.run("install -D -m 600 /dev/null /etc/p2p/node.d/db.yaml")
    assert "db.yaml" in host.attempt("p2pctl config validate").stdout
    assert re.search("not running.*db.yaml", host.attempt("p2pctl doctor").stderr)
    host.run("chmod 644 /etc/p2p/node.d/db.yaml")
    host.start_node()

    def findings():
        return json.loads(host.attempt("p2pctl doctor -ojson").stdout)["items"]

    (host.folder / "passphrase").write_text("correct horse battery staple")
    for mistake, answer in {
        "true": "--passphrase-file passphrase",
        "rm /etc/p2p/certs/ca_key.pem": "--passphrase-file passphrase",
        "chmod 666 /etc/p2p/node.yaml": "",
        "chmod 755 /var/lib/p2p-node": "",
        "chown root /etc/p2p/certs/ca_key.pem && chmod 644 /etc/p2p/certs/ca_key.pem": "",
        "touch /var/lib/p2p-node/state.corrupt-1": "",
        "p2pctl config set zone b": "",
        "p2pctl services register db.old --upstream tcp://127.0.0.1:5432": "--yes",
    }.items():
        host.run(f"sh -c {shlex.quote(mistake)}")
        (finding,) = wait_for(findings, f"a finding after `{mistake}`", pause=0.5)
        host.run(shlex.join(["sh", "-c", f"{advice(finding['fix'], '')} {answer}"]))
        wait_for(lambda: not findings(), f"no finding after {finding['fix']}", pause=0.5)
    host.run("p2pctl certs issue --admin second")
    host.stop("node")
    host.start_node()
    host.run("p2pctl cluster join-token create")


@pytest.mark.namespaces
def test_a_registration_behind_a_configured_service_is_named_and_removed(clone):
    sh("p2pctl certs generate")
    clone("p2p-node --config config/coordinator.yaml")
    sh("p2pctl services register db.old --upstream tcp://127.0.0.1:5432 --health none")
    configure = "p2pctl config set services '%s' --file config/coordinator.yaml && p2pctl config reload"
    sh(configure % '[{name: db.old, upstream: "tcp://127.0.0.1:5433", health: none}]')
    assert "hides an earlier registration" in sh("! p2pctl services deregister db.old --yes")
    sh("p2pctl services disable db.old --yes")
    sh(configure % "[]")
    assert "disabled" in sh("p2pctl services list")
    sh("p2pctl services deregister db.old --yes")
    assert "5432" not in sh("p2pctl services list")


def test_an_edit_keeps_the_owner_and_the_acl(clone):
    sh("cp config/worker.yaml . && chown 4000:4002 worker.yaml && chmod 660 worker.yaml")
    sh("setfacl -m u:4001:r worker.yaml && cp $(which p2pctl) .")
    before = sh("getfacl worker.yaml")
    for zone, user in {"by-root": "", "b": "setpriv --reuid=4003 --regid=4002 --clear-groups"}.items():
        sh(f"{user} ./p2pctl config set zone {zone} --file worker.yaml")
        assert sh("p2pctl config get zone --file worker.yaml").strip() == zone
        assert sh("getfacl worker.yaml") == before


def test_ordinary_input_is_accepted(clone):
    service = "services:\n- name: db\n  upstream: tcp://127.0.0.1:5432\n  labels:\n"
    port = free_ports(1)[0]
    listener = f"listeners: [{{listen: {port}, service: db}}]\n"
    Path("node.yaml").write_text(f"node_id: a\ngossip_interval_min: 15\nlabels:\n{service}{listener}")
    Path("node.d").mkdir()
    Path("node.d/a.yaml").write_text(listener)
    Path("node.d/b.yaml").write_text(f'listeners: [{{service: db, listen: "localhost:{port}"}}]')
    sh("p2pctl config validate --file node.yaml")
    assert "a.yaml has the listener" in sh("p2pctl listeners remove db --no-reload --file node.yaml", 1)
    add = f"p2pctl listeners add --listen {free_ports(1)[0]} --no-reload --file node.yaml --host"
    assert "Replaced the name a.example" in sh(f"{add} a.example && {add} b.example")


def test_a_repeated_command_reports_no_change(pair):
    for line in (
        f"services register db.orders --upstream=tcp://127.0.0.1:{free_ports(1)[0]} --health=none",
        "services drain db.orders --wait=0",
        "services disable db.orders --yes",
        "services enable db.orders",
        "policy default deny",
        "policy allow db.orders --workload=shop --user=root --nodes=entry",
    ):
        changed = [json.loads(pair.cluster.p2pctl(*line.split(), "-ojson"))["changed"] for _ in range(2)]
        assert changed == [True, False], line


@pytest.mark.namespaces
def test_doctor_narrows_a_wide_rule_and_allow_widens_it_again(clone):
    sh("p2pctl certs generate")
    clone("p2p-node --config config/coordinator.yaml")
    wide = '{methods: ["db.orders/*"], allow: [admin, node, token, "workload:shop", "others:default"], via: ["*"]}'
    Path("policy.yaml").write_text(f"default: deny\nworkloads: {{shop: {{nodes: [coordinator]}}}}\naccess:\n- {wide}\n")
    sh("p2pctl policy apply policy.yaml")

    def fixes():
        findings = json.loads(sh("p2pctl doctor -ojson 2>/dev/null", 6))["items"]
        return [finding["fix"] for finding in findings if "0.3.0" in finding["what"]]

    (fix,) = fixes()
    sh(advice(fix, "p2pctl"))
    assert not fixes()
    assert "admin" not in sh("p2pctl policy who db.orders 2>/dev/null")
    sh("p2pctl policy allow db.orders --caller admin")
    assert "through any worker" in sh("p2pctl policy allow db.carts --caller admin")
    assert "admin" in sh("p2pctl policy who db.orders 2>/dev/null")


@pytest.mark.namespaces
def test_messages_name_the_cause(clone):
    sh("p2pctl certs generate")
    node = clone("p2p-node --config config/coordinator.yaml")
    assert "THP_enabled:\t0" in Path(f"/proc/{node.pid}/status").read_text()
    assert "larger than 1 MiB" in sh("p2pctl certs inspect /dev/zero", 1)
    register = "p2pctl services register db.orders --upstream tcp://127.0.0.1:5432 --health none --label a=1"
    assert "drops" not in sh(f"{register} --label b=2")
    assert "add --label b=2" in sh(register)
    sh("p2pctl rpc call p2p.v1.SystemService/Echo {}")
    assert "locked out" not in sh("p2pctl policy default deny")
    Path("node.yaml").write_text("node_id: a\nlabels:\n  team: search\n  release:\n")
    assert "no value for the label" in sh("p2p-node --config node.yaml --check", 78)
