"""Responds like Patroni's /primary: 200 if this host's PostgreSQL takes writes, else 503."""

from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import psycopg


def is_primary() -> bool:
    try:
        with psycopg.connect("postgresql://shop@127.0.0.1/postgres") as connection:
            return not connection.execute("select pg_is_in_recovery()").fetchone()[0]
    except psycopg.Error:
        return False


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response_only(200 if is_primary() else 503)
        self.end_headers()


server = ThreadingHTTPServer(("127.0.0.1", 8008), Handler)
print("ready", flush=True)
server.serve_forever()
