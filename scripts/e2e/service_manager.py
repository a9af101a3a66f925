"""Keeps a node's sockets across its restarts, as systemd does (sd_notify(3), sd_listen_fds(3))."""

import fcntl
import os
import socket
import subprocess
import threading
from contextlib import ExitStack
from typing import cast

from nodes import Node, wait_for

# Where sd_listen_fds expects the first socket.
FIRST_FD = 3
# Above every target, so that moving one socket overwrites no other.
PARKED_FD = 500


class ServiceManager:
    def __init__(self, stack: ExitStack) -> None:
        self.stack = stack
        self.stored: dict[str, int] = {}
        self.notifications = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.notifications.bind(os.path.abspath("notify"))
        self.environment = ["env", f"NOTIFY_SOCKET={self.notifications.getsockname()}", "FDSTORE=64"]
        threading.Thread(target=self.keep_storing, daemon=True).start()

    def keep_storing(self) -> None:
        while True:
            message, sockets, *_ = socket.recv_fds(self.notifications, 4096, 1)
            for received in sockets:
                name = message.decode().partition("FDNAME=")[2].split()[0]
                self.stored[name] = fcntl.fcntl(received, fcntl.F_DUPFD_CLOEXEC, PARKED_FD)
                self.stack.callback(os.close, self.stored[name])
                os.close(received)

    def restart(self, node: Node) -> None:
        """`node` must have been started with `environment` before its command."""
        node.forget_connection()
        node.stop()
        assert node.child.returncode == 0
        sockets = list(self.stored.values())
        moves = " ".join(f"{to}<&{it}-" for to, it in enumerate(sockets, FIRST_FD))
        variables = [f"LISTEN_FDS={len(sockets)}", f"LISTEN_FDNAMES={':'.join(self.stored)}"]
        command = [
            "env",
            *variables,
            "bash",
            "-c",
            f'LISTEN_PID=$$ exec "$@" {moves}',
            "bash",
            *cast(list[str], node.child.args),
        ]
        with open(node.log, "ab") as log:
            node.child = subprocess.Popen(command, stdout=log, stderr=log, pass_fds=sockets)
        wait_for(node.ready, f"{node.name} is ready")
