"""`p2pctl services connect` where the kernel names no user of a connection, as on macOS."""

import ctypes
import errno
import socket
import subprocess

from harness.process import free_ports

ALLOW = 0x7FFF0000
FAIL_WITH = 0x00050000
EQUALS = 4


class Condition(ctypes.Structure):
    _fields_ = (("argument", ctypes.c_uint), ("operator", ctypes.c_int), ("values", ctypes.c_uint64 * 2))


def without_netlink():
    """Returns a function that denies netlink sockets to the process that calls it."""
    seccomp = ctypes.CDLL("libseccomp.so.2")
    seccomp.seccomp_init.restype = ctypes.c_void_p
    rules = ctypes.c_void_p(seccomp.seccomp_init(ALLOW))
    call = seccomp.seccomp_syscall_resolve_name(b"socket")
    netlink = ctypes.byref(Condition(0, EQUALS, (socket.AF_NETLINK, 0)))
    assert seccomp.seccomp_rule_add_array(rules, FAIL_WITH | errno.EAFNOSUPPORT, call, 1, netlink) == 0
    return lambda: seccomp.seccomp_load(rules)


def test_a_port_that_cannot_tell_users_apart_opens_only_by_a_flag(pair, stack):
    port = free_ports(1)[0]
    admin = pair.cluster.as_admin()
    connect = [*admin, "services", "connect", f"--listen={port}"]
    options = {"preexec_fn": without_netlink(), "stderr": subprocess.PIPE, "text": True}
    refused = subprocess.run(connect, timeout=30, **options)
    assert refused.returncode == 1
    assert "cannot tell which user" in refused.stderr and "--allow-all-users" in refused.stderr

    opened = stack.enter_context(subprocess.Popen([*connect, "--allow-all-users"], **options))
    stack.callback(opened.kill)
    assert "Listening" in opened.stderr.readline()
    assert "Every user" in opened.stderr.readline()
    echo = ["curl", "-sS", "--json", '{"message": "hello"}', f"http://127.0.0.1:{port}/p2p.v1.SystemService/Echo"]
    assert "hello" in subprocess.check_output(echo, text=True)
