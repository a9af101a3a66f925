"""Paths of a web server that succeed, fail, are slow or stream."""

import time
from http.client import HTTPConnection

from harness.process import TIMEOUT

from .server import Request


def respond_by_path(request: Request) -> None:
    if request.path == "/events":
        request.respond_without_end({"content-type": "text/event-stream"})
        return
    if request.path == "/slow":
        time.sleep(1.1)
    request.respond({"/missing": 404, "/broken": 500}.get(request.path, 200))


def open_events(port: int) -> HTTPConnection:
    client = HTTPConnection("127.0.0.1", port, timeout=TIMEOUT)
    client.request("GET", "/events")
    assert client.getresponse().status == 200
    return client
