"""Keeps a node's sockets across its restarts, as systemd does (sd_notify(3), sd_listen_fds(3))."""

import fcntl
import os
import select
import signal
import socket
import subprocess
import threading
from contextlib import suppress
from pathlib import Path
from typing import cast

from harness.nodes import Node
from harness.process import Process

# Where sd_listen_fds expects the first socket.
FIRST_FD = 3
# Above every target, so that moving one socket overwrites no other.
PARKED_FD = 500
# As in the unit.
RESTART_SIGNAL = signal.SIGINT


class ServiceManager:
    """The manager of one node, which must be started with `environment` before its command."""

    def __init__(self, path: str | Path = "notify") -> None:
        self.stored: dict[str, int] = {}
        self.command: list[str] = []
        self.lock = threading.Lock()
        self.notifications = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self.notifications.bind(os.path.abspath(path))
        os.chmod(path, 0o666)
        self.environment = ["env", "--default-signal=INT", f"NOTIFY_SOCKET={self.notifications.getsockname()}"]
        threading.Thread(target=self.keep_reading, daemon=True).start()

    def keep_reading(self) -> None:
        waiting = select.poll()
        waiting.register(self.notifications, select.POLLIN)
        while waiting.poll():
            self.read()

    def read(self) -> None:
        with self.lock, suppress(BlockingIOError):
            while True:
                message, sockets, *_ = socket.recv_fds(self.notifications, 4096, 1)
                fields = dict(line.split("=", 1) for line in message.decode().splitlines())
                if "FDSTOREREMOVE" in fields and fields["FDNAME"] in self.stored:
                    os.close(self.stored.pop(fields["FDNAME"]))
                for received in sockets:
                    self.stored[fields["FDNAME"]] = fcntl.fcntl(received, fcntl.F_DUPFD_CLOEXEC, PARKED_FD)
                    os.close(received)

    def close(self) -> None:
        """Releases the sockets, as a stop of the unit does."""
        self.read()
        while self.stored:
            os.close(self.stored.popitem()[1])

    def stop_for_restart(self, node: Process) -> None:
        node.stop(RESTART_SIGNAL, timeout=60)
        assert node.child.returncode == 0, f"the exit code of {node.name}"

    def start_again(self, node: Process, binary: Path | None = None) -> None:
        """Gives `node` a new process with the stored sockets. `binary` replaces its program."""
        self.read()
        self.command = self.command or cast(list[str], node.child.args)
        command = [
            str(binary) if binary and argument.endswith("/p2p-node") else argument
            for argument in map(str, self.command)
        ]
        sockets = list(self.stored.values())
        moves = " ".join(f"{to}<&{descriptor}-" for to, descriptor in enumerate(sockets, FIRST_FD))
        variables = [f"LISTEN_FDS={len(sockets)}", f"LISTEN_FDNAMES={':'.join(self.stored)}"]
        launch = ["env", *variables, "bash", "-c", f'LISTEN_PID=$$ exec "$@" {moves}', "bash", *command]
        with open(node.log, "ab") as log:
            node.log_start = log.tell()
            node.child = subprocess.Popen(launch, stdin=subprocess.DEVNULL, stdout=log, stderr=log, pass_fds=sockets)
        node.pid = node.child.pid

    def restart(self, node: Node, binary: Path | None = None) -> None:
        node.forget_connection()
        self.stop_for_restart(node)
        self.start_again(node, binary)
        node.await_ready()
