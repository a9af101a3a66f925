"""An ASGI application for e2e/test_http.py, with the routes of rest_server.cjs and a WebSocket echo."""

from collections.abc import Awaitable, Callable
from typing import Any

Event = dict[str, Any]
FILES: dict[str, bytes] = {}


async def app(scope: Event, receive: Callable[[], Awaitable[Event]], send: Callable[[Event], Awaitable[None]]) -> None:
    if scope["type"] == "websocket":
        await receive()
        await send({"type": "websocket.accept"})
        while (event := await receive())["type"] == "websocket.receive":
            await send(event | {"type": "websocket.send"})
        return

    async def respond(content_type: bytes, body: bytes, more: bool = False) -> None:
        headers = [(b"content-type", content_type), (b"set-cookie", b"a=1"), (b"set-cookie", b"b=2")]
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        await send({"type": "http.response.body", "body": body, "more_body": more})

    events = [await receive()]
    while events[-1].get("more_body"):
        events.append(await receive())
    path = scope["path"]
    if path == "/events":
        await respond(b"text/event-stream", b"data: first\n\n", more=True)
        await receive()
    elif path.startswith("/files/") and scope["method"] == "PUT":
        FILES[path] = b"".join(event["body"] for event in events)
        await respond(b"text/plain", b"")
    elif path in FILES:
        await respond(b"application/octet-stream", FILES[path])
    else:
        target = b"?".join(filter(None, [scope["raw_path"], scope["query_string"]]))
        names = b"host", b"p2p-principal", b"authorization", b"cookie"
        values = (b", ".join(value for key, value in scope["headers"] if key == name) for name in names)
        await respond(b"text/html", b"|".join([b"uvicorn", scope["method"].encode(), target, *values]))
