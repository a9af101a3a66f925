"""Single HTTP requests to a port on loopback. Each returns the status."""

from contextlib import closing
from http.client import HTTPConnection

from harness.process import TIMEOUT


def get(port: int, path: str, timeout: float = TIMEOUT, **headers: str) -> int:
    with closing(HTTPConnection("127.0.0.1", port, timeout=timeout)) as client:
        client.request("GET", path, headers=headers)
        return client.getresponse().status


def post(port: int, size: int = 4) -> int:
    with closing(HTTPConnection("127.0.0.1", port, timeout=2 * TIMEOUT)) as client:
        client.request("POST", "/", bytes(size))
        return client.getresponse().status
