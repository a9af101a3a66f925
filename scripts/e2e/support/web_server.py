"""A web server in a thread of the test."""

import json
import threading


def serve(stack, kind, handler):
    server = stack.enter_context(kind(("127.0.0.1", 0), handler))
    server.socket.listen(128)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    stack.callback(server.shutdown)
    return server.server_address[1]


def stats(pair):
    return json.loads(pair.entry.get("/health?stats")[1])["stats"]
