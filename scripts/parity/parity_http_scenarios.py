"""Seeded plans for the HTTP exchanges of one client, or of several that take turns."""

from dataclasses import dataclass, field
from enum import StrEnum, auto
from random import Random

from parity_tcp_scenarios import SIZES

Headers = list[tuple[str, str]]
SAFE_VERBS = ["GET", "HEAD", "OPTIONS", "TRACE"]
BODY_VERBS = ["POST", "PUT", "PATCH", "DELETE", "PROPFIND", "M-SEARCH"]
# The node's own routes, and what a proxy might normalize.
PATHS = ["/", "/health", "/rpc", "/metrics", "/ui", "/p2p.v1.SystemService/Echo", "//a//b/", "/a/../b/.", "/%2f%2E%zz"]
PATHS += ["/a;v=1/@:,=+", "/[a]|{b}^", "/th\xc3\xa9", "/" + "long" * 1500]
QUERIES = ["", "", "?", "?a=1&a=2&b", "?q=a+b%20c?/", "?f[a]={b}|c", "?connect=v1&encoding=json"]
STATUSES = [200, 200, 201, 204, 206, 299, 301, 304, 400, 401, 403, 404, 418, 429, 431, 500, 502, 503, 504, 599]
CONTENT_TYPES = ["application/json", "application/proto", "application/grpc", "application/grpc-web", "text/plain"]
HEADERS = [("X-Tag", "b"), ("X-Tag", "a, c"), ("x-tag", "b"), ("X-Empty", ""), ("X-Name", "th\xe9"), ("x_y", "a\t b")]
HEADERS += [("X-Large", "x" * 7000), ("X-Key-Bin", "not base64!"), ("Content-Encoding", "gzip")]
HEADERS += [("Grpc-Status", "14"), ("Grpc-Timeout", "1n"), ("Grpc-Encoding", "other")]
REQUEST_HEADERS = [("Authorization", "Bearer the.servers.own"), ("Cookie", "a=1; b=2"), ("Cookie", "c=3")]
REQUEST_HEADERS += [("User-Agent", "parity"), ("Accept-Encoding", "gzip"), ("X-Forwarded-For", "192.0.2.1")]
RESPONSE_HEADERS = [("Set-Cookie", "a=1; Path=/"), ("Set-Cookie", "b=2"), ("Location", "/b"), ("Server", "parity")]
RESPONSE_HEADERS += [("WWW-Authenticate", "Basic"), ("Retry-After", "1"), ("Access-Control-Allow-Origin", "*")]
# Above the default limit for a gRPC message.
LARGE_SIZE = 6_000_000


class Theme(StrEnum):
    PLAIN = auto()
    LARGE = auto()
    HTTP_1_0 = auto()
    CONTINUE = auto()
    REFUSED_UPLOAD = auto()
    EVENTS = auto()
    WEBSOCKET = auto()
    LATE_HEAD = auto()
    LATE_BODY = auto()
    CUT_REQUEST = auto()
    CUT_RESPONSE = auto()
    NO_RESPONSE = auto()
    ABANDONED = auto()
    EARLY_SUCCESS = auto()
    SEVERAL_CLIENTS = auto()


class Framing(StrEnum):
    LENGTH = auto()
    CHUNKED = auto()
    # A request then has no body, and a response ends with the connection.
    NONE = auto()


FRAMED = [Framing.LENGTH, Framing.CHUNKED]


@dataclass
class Message:
    headers: Headers = field(repr=False)
    framing: Framing
    size: int


@dataclass
class Plan:
    theme: Theme
    verb: str
    target: str = field(repr=False)
    status: int
    request: Message
    response: Message
    # Whether a cut is a reset rather than a close.
    resets: bool
    version: str = "HTTP/1.1"
    # Each client has a connection of its own.
    client: int = 0
    # Whether the client reads an early response before it sends the rest of its body.
    awaits_response: bool = False


def message(rng: Random, headers: Headers, framings: list[Framing], sizes: list[int]) -> Message:
    chosen = rng.sample([*HEADERS, *headers, ("Content-Type", rng.choice(CONTENT_TYPES))], rng.randint(0, 12))
    return Message(chosen, rng.choice(framings), rng.choice(sizes))


def generate_plan(rng: Random, theme: Theme) -> Plan:
    needs_bodies = theme not in (Theme.PLAIN, Theme.HTTP_1_0, Theme.NO_RESPONSE)
    sizes = [LARGE_SIZE] if theme is Theme.LARGE else SIZES if needs_bodies else [0, 0, *SIZES]
    plan = Plan(
        theme,
        verb=rng.choice([*BODY_VERBS, "GET"] if needs_bodies else BODY_VERBS + SAFE_VERBS),
        target=rng.choice(PATHS) + rng.choice(QUERIES),
        status=200 if needs_bodies else rng.choice(STATUSES),
        request=message(rng, REQUEST_HEADERS, FRAMED, sizes),
        response=message(rng, RESPONSE_HEADERS, list(Framing), sizes),
        resets=rng.random() < 0.5,
    )
    if theme is Theme.HTTP_1_0 or (theme is Theme.CUT_RESPONSE and rng.random() < 0.3):
        plan.version = "HTTP/1.0"
        plan.request.framing = Framing.LENGTH
    if theme in (Theme.CONTINUE, Theme.REFUSED_UPLOAD):
        plan.request.headers.append(("Expect", "100-continue"))
    elif theme is Theme.WEBSOCKET or (theme not in (Theme.CUT_REQUEST, Theme.LARGE) and rng.random() < 0.4):
        plan.request = Message(plan.request.headers, Framing.NONE, 0)
    if plan.verb == "OPTIONS" and rng.random() < 0.3:
        plan.target = "*"
    match theme:
        case Theme.REFUSED_UPLOAD:
            plan.status = 413
            plan.response = Message([("Connection", "close")], Framing.LENGTH, 100)
        case Theme.EVENTS:
            plan.response = Message([("Content-Type", "text/event-stream")], plan.response.framing, 20)
        case Theme.WEBSOCKET:
            plan.verb = "GET"
            plan.status = 101
            plan.response.framing = Framing.NONE
            for side in plan.request, plan.response:
                side.headers += [("Connection", "Upgrade"), ("Upgrade", "websocket")]
        case Theme.EARLY_SUCCESS:
            plan.verb = rng.choice(BODY_VERBS)
            plan.status = rng.choice([200, 202, 204])
            plan.request = message(rng, REQUEST_HEADERS, FRAMED, [400_000, LARGE_SIZE])
            plan.response = message(rng, RESPONSE_HEADERS, FRAMED, [0, 100])
            plan.awaits_response = rng.random() < 0.5
        case Theme.SEVERAL_CLIENTS:
            # Nothing here is a reason to close the server's connection.
            plan.client = rng.randrange(4)
            plan.status = rng.choice([200, 401])
            plan.request = Message(plan.request.headers, Framing.NONE, 0)
            plan.response = message(rng, RESPONSE_HEADERS, FRAMED, [0, 100])
        case Theme.CUT_RESPONSE:
            # Without framing, only a reset tells a cut from the end.
            plan.resets |= plan.response.framing is Framing.NONE or plan.version == "HTTP/1.0"
    return plan


def generate(seed: int) -> list[Plan]:
    """The seed's theme comes second, so that it uses a connection again, and leaves it to further exchanges."""
    rng = Random(seed)
    theme = list(Theme)[seed % len(Theme)]
    if theme is Theme.SEVERAL_CLIENTS:
        return [generate_plan(rng, theme) for _ in range(30)]
    return [generate_plan(rng, each_theme) for each_theme in (Theme.PLAIN, theme, Theme.PLAIN, Theme.PLAIN)]
