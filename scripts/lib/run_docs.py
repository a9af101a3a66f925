#!/usr/bin/env python3
"""Follows pages of documentation like a reader, one after the other in one folder, and compares the output. A page may use what
the pages before it have started. PAGE#HEADING, as in a link, is the text between this heading and the next. pages.py says which
blocks run, and how.

Except on hosts and in a real clone, the ports in PORTS are replaced by free ones everywhere on the pages. Exits with 1
at the first block that does not behave as the page says."""

import argparse
import contextlib
import os
import pty
import random
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from pages import anchor, options, special, steps

PATIENCE = 30
# Maximum seconds for a block: one builds a program with its dependencies, and one in a new clone builds everything.
BLOCK_TIMEOUT = 1200
CLONE_TIMEOUT = 3600
PORTS = ("8001", "8002", "8003", "8004", "50051", "50052", "50053", "50054", "4318", "6380", "8080", "8081", "9090", "16379", "18080")
ON_HOST = os.path.join(os.path.dirname(os.path.abspath(__file__)), "on_host.sh")
# A command of a session on hosts, with its output.
SESSION = re.compile(r"^(\S+)\$ +(.+)\n((?:(?!\S+\$ ).*\n)*)", re.MULTILINE)
# What a program prints before it waits for an answer.
QUESTION = re.compile(r"[:?\]] $")


def free_ports(count):
    """Returns the first of `count` consecutive free ports, as `p2pctl dev` needs them."""
    # At random, because another run may have chosen ports on which it does not listen yet.
    # Below the ports of `cargo test`, whose servers would get the dials of these nodes.
    # Among the ports that a policy may open.
    bases = range(19001, 19981, 20)
    for base in random.sample(bases, len(bases)):
        sockets = []
        try:
            for port in range(base, base + count):
                sockets.append(socket.socket())
                sockets[-1].bind(("127.0.0.1", port))
            return base
        except OSError:
            continue
        finally:
            for each in sockets:
                each.close()
    sys.exit("no free ports")


def is_possible(page, heading, needs):
    """Returns whether this machine has the programs that a section needs."""
    missing = [program for program in needs.split() if shutil.which(program) is None]
    if missing and os.environ.get("CI"):
        sys.exit(f'{page}, "{heading}": {", ".join(missing)} is missing')
    if missing:
        print(f'{page}, "{heading}": skipped, because of missing {", ".join(missing)}')
    return not missing


def squeezed(text):
    """Returns the text without whitespace that only aligns it."""
    return "".join(" ".join(line.split()) + "\n" for line in text.strip().splitlines())


def pattern(expected):
    """Returns a regular expression that matches squeezed output against the page."""
    lines = squeezed(expected).splitlines()
    return re.compile("".join(r"(?:.*\n)*?" if line == "…" else re.escape(line).replace("…", ".*") + "\n" for line in lines))


def converse(command, answer):
    """Runs a command in a terminal, and answers its questions. Returns its exit code and what the terminal showed."""
    process, terminal = pty.fork()
    if process == 0:
        os.execvp(command[0], command)
    shown = ""
    signal.alarm(BLOCK_TIMEOUT)
    while True:
        try:
            shown += os.read(terminal, 4096).decode(errors="replace")
        except OSError:
            # The command has ended.
            break
        if QUESTION.search(shown):
            os.write(terminal, f"{answer}\n".encode())
    signal.alarm(0)
    os.close(terminal)
    return os.waitstatus_to_exitcode(os.waitpid(process, 0)[1]), shown


class Reader:
    """A reader who follows the pages."""

    def __init__(self, only, hosts, keeps_ports):
        self.only = "host" if hosts else only
        self.hosts = hosts
        self.base = None if keeps_ports else free_ports(len(PORTS))
        # The file that keeps the directory and variables of the reader's shell.
        self.state = "/run/docs-shell" if hosts else os.path.abspath(".docs-shell")
        self.background = {}
        # The process groups of the blocks, whose jobs may outlive them.
        self.groups = []
        self.answer = ""
        self.shown = ""

    def here(self, text):
        """Returns the text with this run's ports."""
        if self.base is None:
            return text
        for offset, port in enumerate(PORTS):
            text = re.sub(rf"\b{port}\b", str(self.base + offset), text)
        # `p2pctl dev` starts at 8001 by default.
        return re.sub(r"(p2pctl (?:-- )?dev)(?=\n| > | -->)", rf"\1 --base-port {self.base}", text)

    def follow(self, root, page):
        path, _, section = page.partition("#")
        with open(os.path.join(root, path), encoding="utf-8") as file:
            text = self.here(file.read())
        done, skipped = 0, None
        for heading, step, expected in steps(text):
            if section not in ("", anchor(heading)) or heading == skipped:
                continue
            if step["action"] == "needs":
                skipped = None if self.only or is_possible(page, heading, step["what"]) else heading
            elif step["action"]:
                self.act(step["action"], step["what"])
                done += step["action"] == "running" and not self.only
            elif step["language"] in ("sh", "console"):
                if special(step) == self.only:
                    self.run(step, expected)
                    done += 1
            elif step["language"] != "text" and step["info"] and not self.only:
                with open(os.path.join(self.folder(), step["info"].strip()), "w", encoding="utf-8") as file:
                    file.write(step["body"])
        if not done:
            sys.exit(f"{page}: there is nothing to run")
        print(f"{page}: {done} blocks behaved as it says", flush=True)

    def act(self, action, what):
        if action == "type":
            self.answer = what
        elif action == "stop" and not self.hosts:
            self.interrupt(self.background.pop(what))
        elif not self.only:
            self.start(what, "Ctrl-C stops all nodes." if action == "running" else None)

    def run(self, block, expected):
        if block["language"] == "console":
            for host, command, output in SESSION.findall(block["body"]):
                self.execute(self.recalled(command), output, host=host)
        elif "background" in options(block):
            self.start(block["body"], expected)
        else:
            self.execute(block["body"], expected, int(options(block).get("exit", 0)), options(block).get("host"))
        self.answer = ""

    def recalled(self, command):
        """Returns the command with what was printed in place of words with `…`."""
        return re.sub(r"\S*…\S*", lambda word: re.findall(re.escape(word[0]).replace("…", r"\S+"), self.shown)[-1], command)

    def folder(self):
        if not os.path.exists(self.state):
            return "."
        with open(self.state, encoding="utf-8") as file:
            return re.search(r'^declare -x PWD="(.*)"$', file.read(), re.MULTILINE)[1]

    def enter(self):
        """Returns the commands that restore the folder and variables of the previous block."""
        return f'if [ -e "{self.state}" ]; then . "{self.state}"; cd "$PWD"; fi\n'

    def execute(self, body, expected, wanted=0, host=None):
        leave = f"trap '__code=$?; export -p >\"{self.state}\"; exit $__code' EXIT\n"
        command = ["bash", "-c", f"{self.enter()}set -e\n{leave}{body}"]
        if host:
            command = [ON_HOST, self.hosts, host, *command]
        if self.only == "host":
            code, printed = converse(command, self.answer)
            self.shown += printed
        else:
            timeout = CLONE_TIMEOUT if self.only else BLOCK_TIMEOUT
            shell = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, start_new_session=True)
            self.groups.append(shell.pid)
            printed = shell.communicate(timeout=timeout)[0]
            code = shell.returncode
        if code != wanted:
            self.fail(body, f"exited with {code} instead of {wanted}", printed)
        if expected is not None:
            compare = re.Pattern.search if host else re.Pattern.fullmatch
            if not compare(pattern(expected), squeezed(printed)):
                self.fail(body, "printed something else", printed, expected)

    def start(self, body, expected):
        log = tempfile.NamedTemporaryFile("w", prefix="p2p-docs-")
        # In a clone, this is a new terminal, which lacks the variables of the reader's shell.
        enter = "" if self.only == "clone" else self.enter()
        process = subprocess.Popen(["bash", "-c", enter + "exec env " + body.strip()], stdin=subprocess.DEVNULL, stdout=log, stderr=subprocess.STDOUT, start_new_session=True)
        self.background[body.strip()] = process
        deadline = time.monotonic() + (CLONE_TIMEOUT if self.only else PATIENCE)
        while expected is not None:
            with open(log.name, encoding="utf-8") as file:
                printed = file.read()
            if pattern(expected).search(squeezed(printed)):
                return
            if time.monotonic() > deadline or process.poll() is not None:
                self.fail(body, "did not print this in time", printed, expected)
            time.sleep(0.1)

    def fail(self, body, why, printed, expected=None):
        text = f"--- the block\n{body}\n--- {why}\n{printed}"
        raise SystemExit(text + (f"--- instead of\n{expected}" if expected is not None else ""))

    @staticmethod
    def interrupt(process):
        if process.poll() is None:
            process.send_signal(signal.SIGINT)
            try:
                process.wait(PATIENCE)
            except subprocess.TimeoutExpired:
                os.killpg(process.pid, signal.SIGKILL)

    def stop(self):
        for process in reversed(self.background.values()):
            self.interrupt(process)
        for group in self.groups:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(group, signal.SIGTERM)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--folder", default=".", help="where to work")
    parser.add_argument("--only", choices=["clone"], help="run only blocks of this kind")
    parser.add_argument("--hosts", metavar="DIRECTORY", help="run only blocks for the hosts whose files scripts/checks/check_hosts.sh has there")
    parser.add_argument("--with-files", action="store_true", help="copy config/ and proto/ into the folder, as in a clone")
    parser.add_argument("pages", nargs="+", metavar="PAGE")
    arguments = parser.parse_args()
    # A process started in the background ignores Ctrl-C, and so would its children.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    root = os.getcwd()
    os.chdir(arguments.folder)
    is_real_clone = arguments.only == "clone" and not arguments.with_files
    reader = Reader(arguments.only, arguments.hosts, keeps_ports=arguments.hosts or is_real_clone)
    if arguments.with_files:
        for name in "config", "proto":
            shutil.copytree(os.path.join(root, name), name)
        for file in Path("config").glob("*.yaml"):
            file.write_text(reader.here(file.read_text()).replace("0.0.0.0", "127.0.0.1"))
    try:
        for page in arguments.pages:
            reader.follow(root, page)
    finally:
        reader.stop()


if __name__ == "__main__":
    main()
