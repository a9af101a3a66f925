"""The role in deploy/ansible, over SSH to Debian hosts that run systemd."""

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from p2p_plan import SERVICE_FIELDS, p2p_plan

from harness import machine, released
from harness.process import ROOT, Process, run, wait_for

WORK = released.TARGET / "ansible"
TOOLS = ["ansible-core==2.19.15", "ansible-lint==26.11.1"]
PG_HBA = "host all all 127.0.0.1/32 trust\nhost all all samehost scram-sha-256\n"
PACKAGES = "systemd-sysv,dbus,nftables,iproute2,openssh-server,sudo,python3-apt,xz-utils,postgresql,rpm"
HOSTS = {name: f"{machine.SUBNET}.{number}" for number, name in enumerate(["c-1", "db-1", "web-1"], 1)}
SSH = "-i key -oStrictHostKeyChecking=accept-new -oUserKnownHostsFile=known_hosts -oLogLevel=ERROR"


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(released.install_from_pypi(WORK / "venv", *TOOLS)), prepend=":")
    monkeypatch.setenv("ANSIBLE_HOME", str(tmp_path / "home"))
    monkeypatch.setenv("LC_ALL", "C.UTF-8")
    monkeypatch.chdir(shutil.copytree(Path(ROOT, "deploy/ansible"), tmp_path / "project"))


@pytest.fixture(scope="session")
def debian():
    run(Path(ROOT, "scripts/lib/debian.sh"), WORK / "debian", "bookworm", *PACKAGES.split(","))
    return WORK / "debian"


def on(host, line):
    return subprocess.run(["ssh", *SSH.split(), HOSTS[host], line], capture_output=True, text=True)


def boot(host, number, debian, stack):
    root = Path("/run", host)
    machine.make(debian, root, number)
    run("install", "-D", "key.pub", root / "root/.ssh/authorized_keys")
    (root / "etc/postgresql/15/main/pg_hba.conf").write_text(PG_HBA)
    if host != "db-1":
        (root / "etc/postgresql/15/main/start.conf").write_text("disabled\n")
    (root / "etc/hosts").write_text(f"127.0.0.1 localhost {host}\n")
    booted = Process(host, machine.boot_command(root), f"{host}.log")
    stack.callback(booted.stop)
    wait_for(lambda: booted.alive() and on(host, "true").returncode == 0, f"{host} boots", 90, interval=1)
    if host == "db-1":
        set_password = "psql -h 127.0.0.1 -U postgres -c \"alter user postgres password 'secret'\""
        wait_for(lambda: on(host, set_password).returncode == 0, "PostgreSQL has a password", 90, interval=1)


def play(*arguments, succeeds=True):
    """Returns the number of changes on each host that it has reached, and leaves its output in play.log."""
    options = ["-vvv", "--diff", "--inventory=inventory.yml", f"--ssh-common-args={SSH}", "-ep2p_node_package=p2p.deb"]
    environment = os.environ | {"ANSIBLE_PIPELINING": "1", "ANSIBLE_SSH_CONTROL_PATH_DIR": "/run"}
    command = ["ansible-playbook", *options, *arguments, "site.yml"]
    done = subprocess.run(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    Path("play.log").write_text(done.stdout)
    assert "p2pjoin1." not in done.stdout
    assert (done.returncode == 0) == succeeds, done.stdout[-5000:]
    return [int(count) for count in re.findall(r": ok=\d+ +changed=(\d+)", done.stdout)]


def advice(start):
    return re.search(f"`({start}[^`]*)`", Path("play.log").read_text())[1]


def wipe(host):
    assert on(host, "systemctl stop p2p-node").returncode == 0
    assert on(host, "find /etc/p2p /var/lib/p2p-node -mindepth 1 -delete").returncode == 0


def query(user):
    psql = "env PGPASSWORD=secret psql -h orders.internal -U postgres"
    return on("web-1", f"runuser -u {user} -- {psql} -XAtc 'select 6 * 7'").stdout


@pytest.mark.smoke
def test_the_role_passes_ansible_lint(project):
    assert subprocess.call(["ansible-lint", "--offline", "--strict", "--profile=production", "site.yml"]) == 0


@pytest.mark.namespaces
def test_the_playbook_stops_at_an_unreachable_host(project, binaries):
    run("sed", "-i", "s/10.0.0./127.0.0./", "inventory.yml")
    play(succeeds=False)
    assert re.findall(r"\[(\S+)\]: UNREACHABLE", Path("play.log").read_text()) == ["c-1"]


GROUPS = {"all": ["db-1", "db-2", "web-1"], "db": ["db-1", "db-2"]}
ROW = {"service": "api", "address": "127.77.0.1:8080", "name": "API.internal", "servers": ["db-1"], "clients": "db"}


def test_a_host_gets_no_listener_at_the_address_of_its_own_server():
    own, other, outside = (p2p_plan([ROW | {"protocol": "http"}], GROUPS, host) for host in GROUPS["all"])
    names = ["127.77.0.1 api.internal"]
    service = {"name": "api", "upstream": "http://127.77.0.1:8080", "protocol": "http"}
    listener = {"listen": "127.77.0.1:8080", "service": "api", "protocol": "http", "hosts": ["api.internal"]}
    assert own == {"services": [service], "listeners": [], "names": names}
    assert other == {"services": [], "listeners": [listener], "names": names}
    assert not any(outside.values())
    assert p2p_plan([ROW | {"upstream": "tcp://127.0.0.1:8080"}], GROUPS, "db-1")["listeners"]
    plan = p2p_plan([ROW | {"upstream": "postgres://127.0.0.1"}], GROUPS, "db-1")
    assert (plan["services"][0]["upstream"], plan["listeners"][0]["protocol"]) == ("postgres://127.0.0.1:5432", "tcp")


@pytest.mark.parametrize(
    ("invalid", "cause"),
    [
        ({"address": ROW["address"]}, "already the address of api"),
        ({"name": "api.internal"}, "already the name"),
        *(({"name": name}, "no host name") for name in ["a_b", "a b", "a\n", "-a", "10.0.0.1", "a..b", "ä", "a" * 64]),
        ({"name": "api.localhost"}, "by themselves"),
        ({"address": 5432}, "is not like"),
        ({"address": "10.0.0.1:5432"}, "not on loopback"),
        ({"address": "127.77.0.2:8001"}, "the node itself"),
        ({"address": "127.0.0.1:9000"}, "would share"),
        ({"upstream": "tcp://127.77.0.1:8080", "servers": ["db-2"]}, "would share"),
        ({"clients": ["web"]}, "no host or group 'web'"),
        ({"helth_url": "/"}, "unknown field"),
        ({"service": "api"}, "each replica needs its own"),
        ({"name": "db-2"}, "would hide"),
        ({"upstream": None}, "upstream is missing"),
        ({"upstream": "127.0.0.1:80"}, "begins with"),
        ({"protocol": "HTTP"}, "protocol is"),
    ],
)
def test_an_error_in_the_table_is_named(invalid, cause):
    second = ROW | {"service": "other", "address": "127.77.0.2:8080", "name": None}
    with pytest.raises(ValueError, match=cause):
        p2p_plan([ROW, second | invalid], GROUPS, "db-2", listeners=[{"listen": 9000}])


def test_a_row_takes_every_documented_field_of_a_service():
    table = Path(ROOT, "docs/service-settings.md").read_text().partition("| field |")[2].partition("\n\n")[0]
    documented = {field for line in table.splitlines() for field in re.findall(r"`(\w+)`", line.split("|")[1])}
    assert documented == SERVICE_FIELDS | {"name"}


@pytest.mark.namespaces
def test_a_clash_at_the_last_host_stops_the_playbook_before_the_first(project, binaries):
    Path("host_vars").mkdir()
    Path("host_vars/web-1.yml").write_text('p2p_node_listeners: [{listen: "127.77.0.1:5432"}]')
    assert play(succeeds=False) == [0]
    assert "on web-1, a listener would share 127.77.0.1:5432" in Path("play.log").read_text()


@pytest.mark.heavy
@pytest.mark.namespaces
def test_one_run_leads_to_a_working_psql_and_a_second_changes_nothing(project, debian, binaries, stack):
    released.pack(Path(ROOT), binaries, Path("p2p.deb"))
    run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", "key")
    run("mount", "-t", "tmpfs", "tmpfs", "/run")
    for number, host in enumerate(HOSTS, 1):
        boot(host, number, debian, stack)
    # The coordinator's address for SSH is not the address that it advertises.
    assert on("c-1", f"ip address add {machine.SUBNET}.101/32 dev lo").returncode == 0
    run("sed", "-i", f"s/{HOSTS['c-1']}$/{machine.SUBNET}.101/", "inventory.yml")
    assert all(play("--check"))
    assert all(play())
    assert (query("www-data"), query("nobody")) == ("42\n", "")
    assert play() == [0, 0, 0]
    assert all("p2pjoin1." not in on(host, "journalctl").stdout for host in HOSTS)

    def coordinators():
        return json.loads(on("web-1", "p2pctl config get coordinator_addresses -ojson").stdout)["value"]

    assert coordinators() == [f"{HOSTS['c-1']}:8001"]
    play("--limit=web-1", '-e{"p2p_node_coordinator_addresses": ["127.0.0.1:1"]}')
    assert "lead to no coordinator" in on("web-1", "p2pctl doctor -ojson").stdout
    play("--limit=web-1")
    assert coordinators() == ["127.0.0.1:1", f"{HOSTS['c-1']}:8001"]

    # A node starts without a listener that it cannot open.
    on_port_80 = ["--limit=web-1", '-e{"p2p_node_listeners": [{"listen": 80}]}']
    assert on("web-1", "systemctl stop p2p-node").returncode == 0
    play(*on_port_80, succeeds=False)
    settings = re.search(r"Not all listeners are open.* set (\S+) and (\S+)", Path("play.log").read_text())
    override = "install -D /dev/stdin /etc/systemd/system/p2p-node.service.d/override.conf && systemctl daemon-reload"
    lines = f"[Service]\n{settings[1]}\n{settings[2]}"
    assert on("web-1", f"echo '{lines}' | {override} && systemctl restart p2p-node").returncode == 0
    play(*on_port_80)
    added = on("web-1", "p2pctl listeners add --listen 81")
    assert added.returncode == 0 and "capability" not in added.stderr
    play("--limit=web-1")

    # An invalid setting stops at the first host, and leaves it as it was.
    assert len(play('-e{"p2p_node_listeners": [{"listen": "nowhere"}]}', succeeds=False)) == 1
    assert on("c-1", "p2pctl config validate").returncode == 0

    assert on("web-1", "systemctl stop p2p-node && sed -i s/listen:/lsten:/ /etc/p2p/*.d/*.yaml").returncode == 0
    assert play("--limit=web-1") == [2]

    processes = {host: on(host, "pidof p2p-node").stdout for host in HOSTS}
    run("sh", "-ec", "dpkg-deb -R p2p.deb next; sed -i 's/^Version: .*/&.1/' next/DEBIAN/control")
    run("dpkg-deb", "-Znone", "--build", "next", "p2p.deb")
    assert play() == [2, 2, 2]
    assert all(on(host, "pidof p2p-node").stdout not in (before, "") for host, before in processes.items())
    assert query("www-data") == "42\n"

    # A service moves to a later host, and is listed all the time.
    Path("host_vars").mkdir()
    Path("host_vars/c-1.yml").write_text('p2p_node_services: [{name: db.moved, upstream: "tcp://127.0.0.1:22"}]')
    play()
    Path("host_vars/c-1.yml").rename("host_vars/web-1.yml")
    play()
    written = re.findall(r"(?m)^([-+])[- ]+name: db.moved$", Path("play.log").read_text())
    assert written == ["+", "-"]

    # A withdrawn grant ends, whichever hosts are played.
    granted = Path("policy.yaml").read_text()
    Path("policy.yaml").write_text("default: deny\n")
    play("--limit=db-1")
    assert query("www-data") == ""
    Path("policy.yaml").write_text(granted)

    wipe("web-1")
    play("--limit=web-1", succeeds=False)
    play(*advice("--limit=web-1").split())
    assert query("www-data") == "42\n"

    # A first coordinator with an empty disk must not begin another cluster.
    secret = "--passphrase-file passphrase"
    assert on("c-1", f"echo correct horse battery >passphrase; p2pctl ca backup --out BACKUP {secret}").returncode == 0
    wipe("c-1")
    play("--limit=c-1", succeeds=False)
    assert on("c-1", "find /etc/p2p /var/lib/p2p-node -type f").stdout == ""
    assert on("c-1", f"{advice('p2pctl ca restore')} {secret}").returncode == 0
    play()
    wait_for(lambda: on("c-1", "p2pctl cluster nodes").stdout.count(" alive ") == 3, "one cluster", 60, interval=1)

    # The package names an installation by hand, and stays enabled when it is removed and installed again.
    install = "dpkg --install /var/cache/p2p-node.deb"
    by_hand = "cp /usr/bin/p2p-node /usr/local/bin && cp /lib/systemd/system/p2p-node.service /etc/systemd/system"
    remedy = re.search("run: (rm .*)", on("db-1", f"{by_hand} && {install}").stderr)[1]
    assert remedy in on("db-1", "p2pctl doctor -ojson").stdout
    assert on("db-1", remedy).returncode == 0
    assert "precedence" not in on("db-1", f"dpkg --remove p2p-node && {install}").stderr
    assert on("db-1", "systemctl is-enabled p2p-node").returncode == 0

    # The manual's unit joins a new host.
    wipe("db-1")
    unit = re.search("```ini\n(.*?)```", Path(ROOT, "docs/joining.md").read_text(), re.DOTALL)[1]
    token = on("c-1", "p2pctl cluster join-token create --node db-1 --replace").stdout
    files = f"echo '{unit}' >/etc/systemd/system/join.service && echo '{token}' >/root/join-token"
    assert on("db-1", f"{files} && timeout 90 systemctl start join").returncode == 0
    assert on("db-1", "systemctl is-active p2p-node && ! test -e /root/join-token").returncode == 0


@pytest.mark.heavy
@pytest.mark.namespaces
@pytest.mark.usefixtures("binaries")
def test_the_role_sets_up_hosts_with_the_rpm_or_the_archive(project, debian, stack):
    (rpm,) = Path(released.TARGET, "dist").glob("p2p-node-*.rpm")
    (archive,) = Path(released.TARGET, "dist").glob("p2p-core-*.tar.gz")
    run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", "key")
    run("mount", "-t", "tmpfs", "tmpfs", "/run")
    for number, host in enumerate(HOSTS, 1):
        boot(host, number, debian, stack)
        # Ansible skips sudo for root, so the shell gets the path of RHEL's sudo.
        Path("/run", host, "root/.bashrc").write_text("PATH=/sbin:/bin:/usr/sbin:/usr/bin\n")
    for host in "c-1", "web-1":
        run("tar", "-xzf", archive, "--strip-components=1", "-C", f"/run/{host}/usr/local", "--wildcards", "*/bin")
    assert on("c-1", "command -v p2pctl || id p2p").returncode != 0
    run(Path(ROOT, "scripts/lib/rpm_requirements.sh"), rpm, "/run/db-1/root/requirements.rpm")
    assert on("db-1", "rpm --install requirements.rpm").returncode == 0
    package = json.dumps({"p2p_node_package": f"{{{{ '{rpm}' if inventory_hostname == 'db-1' else '' }}}}"})

    assert all(play("-e", package))
    assert query("www-data") == "42\n"
    assert on("db-1", "rpm --query p2p-node").returncode == 0
    assert play("-e", package) == [0, 0, 0]
