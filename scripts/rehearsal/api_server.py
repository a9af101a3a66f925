"""shop-api, which logs each payment that it takes. Usage: api_server.py HOST SECONDS_TO_START

SIGTERM ends it at once, so only a drain protects running requests.
"""

import os
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

# Long enough that few requests keep one running at all times.
WORK_SECONDS = 0.3


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    # Closes idle connections as soon as gunicorn does.
    timeout = 2

    def respond(self, status: int, body: bytes) -> None:
        self.send_response_only(status)
        self.send_header("content-length", str(len(body)))
        self.send_header("served-by", sys.argv[1])
        self.end_headers()
        self.wfile.write(body)

    def do_GET(self) -> None:
        self.respond(200, b"")

    def do_POST(self) -> None:
        payment = self.rfile.read(int(self.headers["content-length"]))
        os.write(1, b"payment %b\n" % payment)
        time.sleep(WORK_SECONDS)
        self.respond(201, payment)


time.sleep(float(sys.argv[2]))
ThreadingHTTPServer.request_queue_size = 128
server = ThreadingHTTPServer(("127.0.0.1", 8080), Handler)
print("ready", flush=True)
server.serve_forever()
