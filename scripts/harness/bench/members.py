"""The cluster as seen by each node, read from the nodes' logs without sending them requests.

A node logs every change of a member's state with a timestamp in microseconds. With `log_format: json`, that is the complete
course of a join or a failure, and reading it costs the nodes nothing.
"""

import datetime
import json

MARK = b'"member changed state"'


class MemberLog:
    """The members as seen by one node since its start, according to its log."""

    def __init__(self, node):
        self.node, self.states, self.counts = node, {}, {}
        # When each member entered its state, in Unix time.
        self.since = {}
        self.position = node.log_start

    def read(self):
        """Reads what was logged since the last call."""
        self.node.alive()
        with open(self.node.log, "rb") as log:
            log.seek(self.position)
            lines = log.read()
        end = lines.rfind(b"\n") + 1
        self.position += end
        for line in lines[:end].splitlines():
            if MARK in line:
                event = json.loads(line)
                at = datetime.datetime.fromisoformat(event["timestamp"]).timestamp()
                self.states[event["member"]], self.since[event["member"]] = event["to"], at
                self.counts[event["to"]] = self.counts.get(event["to"], 0) + 1

    def seen(self, names, state):
        """Returns when the last of `names` entered `state`, or None unless all of them are in it."""
        if all(self.states.get(name) == state for name in names):
            return max(self.since[name] for name in names)
        return None


def count(logs, state):
    """Returns how often members entered `state`, over all logs."""
    return sum(log.counts.get(state, 0) for log in logs)
