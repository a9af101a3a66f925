"""Servers that others wrote. Those that are missing are unpacked in cargo's target directory."""

import fcntl
import glob
import os
import re
import shutil
import signal
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from harness import released
from harness.nodes import Cluster
from harness.process import ROOT, Process, Trouble, free_ports, run

TOOLS = released.TARGET / "interop"
GRPC_JS = ["@grpc/grpc-js@1.14.7", "@grpc/proto-loader@0.8.1", "@grpc/reflection@1.0.4", "grpc-health-check@2.1.0"]
NGINX = """daemon off;
master_process off;
pid %s.pid;
events {}
http {
  access_log off;
  client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; uwsgi_temp_path tmp; scgi_temp_path tmp;
  server { listen 127.0.0.1:%d; %s }
}
"""
APACHE = """ServerName localhost
Listen 127.0.0.1:%d
PidFile apache.pid
ErrorLog apache.log
"""
# PostgreSQL and Apache refuse to serve as root.
AS_NOBODY = ["unshare", "--user", "--map-user=nobody"] if os.geteuid() == 0 else []


@contextmanager
def installing(source: str) -> Iterator[None]:
    """Waits for other installations from `source`, because checks run side by side."""
    TOOLS.mkdir(parents=True, exist_ok=True)
    with (TOOLS / f"{source}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


@installing("debian")
def install_from_debian(packages: list[str], programs: list[str]) -> None:
    """Unpacks Debian's packages: installing them would start a service."""
    folder = TOOLS / programs[0]
    os.environ["PATH"] += f":{folder}/usr/bin:{folder}/usr/sbin"
    if not all(map(shutil.which, programs)):
        unpack(packages, folder)


def unpack(packages: list[str], folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    download = f"apt-get download -q {' '.join(packages)}"
    # A new machine has no list of packages yet.
    run("sh", "-c", f"{download} || {{ apt-get update -q && {download}; }}", cwd=folder)
    for package in folder.glob("*.deb"):
        run("dpkg-deb", "-x", package, folder)
        package.unlink()


@installing("debian")
def unpack_with_dependencies(*packages: str) -> Path:
    """Unpacks Debian's packages and the dependencies that this machine lacks. Returns their /usr."""
    folder = TOOLS / packages[0]
    if not (folder / "complete").exists():
        unpack(list(packages), folder)
        plan = run("apt-get", "install", "--simulate", "--no-install-recommends", *packages)
        if missing := set(re.findall(r"^Inst (\S+)", plan, re.MULTILINE)) - set(packages):
            unpack(sorted(missing), folder)
        (folder / "complete").touch()
    libraries = [*glob.glob(f"{folder}/usr/lib/*-linux-gnu"), *glob.glob(f"{folder}/lib/*-linux-gnu")]
    os.environ["LD_LIBRARY_PATH"] = ":".join(filter(None, [*libraries, os.environ.get("LD_LIBRARY_PATH")]))
    return folder / "usr"


@installing("npm")
def install_from_npm(folder: Path, packages: list[str]) -> None:
    run("npm", "install", "--silent", "--no-audit", "--no-fund", "--prefix", folder, *packages)
    os.environ["NODE_PATH"] = f"{folder}/node_modules"


def install_grpc_go(work: Path) -> Path:
    """Returns a Go that builds without modules, from Debian's libraries and those in `work`."""
    libraries = ["golang-google-grpc-dev", "golang-github-golang-protobuf-1-5-dev"]
    usr = unpack_with_dependencies("golang-1.19-go", "golang-1.19-src", *libraries)
    os.environ.update(
        GO111MODULE="off",
        CGO_ENABLED="0",
        GOROOT=f"{usr}/lib/go-1.19",
        GOPATH=f"{work}:{usr}/share/gocode:/usr/share/gocode",
        GOCACHE=f"{work}/cache",
    )
    return usr / "lib/go-1.19/bin/go"


def install_etcd() -> None:
    os.environ["ETCDCTL_API"] = "3"
    install_from_debian(["etcd-server", "etcd-client"], ["etcd", "etcdctl"])


def start_nginx(
    cluster: Cluster, port: int, directives: str, name: str = "nginx", modules: Sequence[Path] = ()
) -> None:
    """Relative paths in the server's `directives` are in the cluster's directory."""
    install_from_debian(["nginx"], ["nginx"])
    loads = "".join(f"load_module {module};\n" for module in modules)
    Path(cluster.directory, f"{name}.conf").write_text(loads + NGINX % (name, port, directives))
    cluster.run(name, ["nginx", "-e", "stderr", "-p", cluster.directory, "-c", f"{name}.conf"]).await_port(port)


def start_webdav(cluster: Cluster, port: int) -> None:
    """Starts nginx as a WebDAV server for the folder `dav` in the cluster's directory."""
    install_from_debian(["nginx"], ["nginx"])
    usr = unpack_with_dependencies("libnginx-mod-http-dav-ext")
    Path(cluster.directory, "dav").mkdir()
    site = "root dav; dav_methods PUT DELETE MKCOL MOVE; dav_ext_methods PROPFIND; client_max_body_size 0;"
    start_nginx(cluster, port, site, modules=[usr / "lib/nginx/modules/ngx_http_dav_ext_module.so"])


def start_apache(cluster: Cluster, port: int, modules: list[str], directives: str) -> None:
    usr = unpack_with_dependencies("apache2-bin")
    modules = ["mpm_event", "authz_core", *modules]
    loads = "".join(f'LoadModule {module}_module "{usr}/lib/apache2/modules/mod_{module}.so"\n' for module in modules)
    Path(cluster.directory, "apache.conf").write_text(loads + APACHE % port + directives)
    # With -X, no worker outlives the test.
    command: list[str | Path] = [*AS_NOBODY, usr / "sbin/apache2", "-X", "-d", cluster.directory, "-f", "apache.conf"]
    cluster.run("apache", command).await_port(port)


@installing("conda")
def install_from_conda(package: str, program: str, *other_packages: str) -> None:
    folder = TOOLS / f"conda-{package}"
    os.environ["PATH"] += f":{folder}/bin"
    if shutil.which(program):
        return
    if not shutil.which("micromamba"):
        raise Trouble(f"{program} is missing; install {package}, or micromamba")
    run("micromamba", "create", "-q", "-y", "-p", folder, "-c", "conda-forge", package, *other_packages)


def install_postgresql() -> None:
    os.environ["PATH"] += "".join(f":{debians}" for debians in glob.glob("/usr/lib/postgresql/*/bin"))
    install_from_conda("postgresql", "initdb")


def create_postgresql(cluster: Cluster, port: str, tls: bool = False) -> list[str | Path]:
    """Creates a database that trusts the user `shop`, and returns the command of its server."""
    install_postgresql()
    data = Path(cluster.directory, "postgresql")
    run(*AS_NOBODY, "initdb", "--no-sync", "--auth=trust", "--username=shop", "--locale=C", "-EUTF8", data)
    command: list[str | Path] = [*AS_NOBODY, "postgres", "-D", data, "-p", port, "-h", "127.0.0.1", "-k", "", "-F"]
    if tls:
        self_sign(data / "server")
        command.append("--ssl=on")
    return command


def start_postgresql(cluster: Cluster, stack: ExitStack, tls: bool = False) -> int:
    """Returns the port of a server that trusts the user `shop`."""
    port: int = free_ports(1)[0]
    server = cluster.run("postgresql", create_postgresql(cluster, str(port), tls))
    # A kill would leave its shared memory behind.
    stack.callback(server.stop, signal.SIGINT)
    server.await_output("ready to accept connections")
    return port


def self_sign(stem: Path) -> None:
    """Writes STEM.crt and STEM.key, for the host that the files are named after."""
    key = "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", f"{stem}.key"
    run("openssl", "req", "-x509", *key, "-subj", f"/CN={stem.name}", "-out", f"{stem}.crt")


def install_redis() -> None:
    install_from_conda("redis-server", "redis-server")


def start_redis(cluster: Cluster) -> int:
    install_redis()
    port = free_ports(1)[0]
    options = ["--port", str(port), "--bind", "127.0.0.1", "--save", "", "--dir", cluster.directory]
    cluster.run("redis", ["redis-server", *options]).await_port(port)
    return port


def start_mariadb(cluster: Cluster, port: int, *options: str) -> Process:
    """Starts a server that admits the user `shop` without a password."""
    usr = unpack_with_dependencies("mariadb-server-core", "mariadb-client-core")
    os.environ["PATH"] += f":{usr}/bin:{usr}/sbin"
    data = Path(cluster.directory, "mariadb")
    # The machine may have the packages already.
    base = usr if (usr / "sbin/mariadbd").exists() else Path("/usr")
    common = ["--no-defaults", f"--basedir={base}", f"--datadir={data}", "--innodb-log-file-size=4M"]
    run(*AS_NOBODY, "mariadb-install-db", *common, "--force", "--skip-test-db")
    (data / "init.sql").write_text("create user shop@'%';\n")
    listen = ["--bind-address=127.0.0.1", f"--port={port}", f"--socket={data}/socket", f"--init-file={data}/init.sql"]
    server = cluster.run("mariadb", [*AS_NOBODY, "mariadbd", *common, *listen, *options])
    return server.await_output("ready for connections")


def start_rabbitmq(cluster: Cluster, stack: ExitStack, port: int) -> Process:
    install_from_conda("rabbitmq-server", "rabbitmq-server")
    folder = Path(cluster.directory, "rabbitmq")
    folder.mkdir()
    mapper, distribution = free_ports(2)
    settings = {"NODE_IP_ADDRESS": "127.0.0.1", "NODE_PORT": port, "DIST_PORT": distribution, "LOGS": "-"}
    settings |= {"NODENAME": "rabbit@localhost", "MNESIA_BASE": folder, "LOG_BASE": folder}
    settings["SERVER_ADDITIONAL_ERL_ARGS"] = "-start_epmd false -kernel inet_dist_use_interface {127,0,0,1}"
    environment = ["env", f"HOME={folder}", f"ERL_EPMD_PORT={mapper}"]
    environment += [f"RABBITMQ_{key}={value}" for key, value in settings.items()]
    cluster.run("epmd", [*environment, "epmd", "-address", "127.0.0.1"]).await_port(mapper)
    server = cluster.run("rabbitmq", [*environment, "rabbitmq-server"])
    # A kill would end only its script.
    stack.callback(server.stop)
    return server.await_output("Server startup complete", timeout=120)


@installing("debian")
def install_prometheus() -> None:
    find = '. ./programs.sh && prometheus_program prometheus "$0"'
    program = run("sh", "-c", find, TOOLS, cwd=Path(ROOT, "scripts/lib"))
    if not program:
        raise Trouble("Prometheus is missing (Debian: apt-get install prometheus)")
    os.environ["PATH"] += f":{os.path.dirname(program)}"
