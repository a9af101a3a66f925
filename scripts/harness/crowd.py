"""Simulates a node of a large cluster for the page `/ui`. The page, its policy, and the data about the node itself come from a
real node; the members are made up."""

import http.client
import http.server
import json
import threading
import time
from urllib.parse import parse_qs, urlsplit

MEMBERS = 1000
# The number of members in a page of the list.
PAGE = 400
DOWN, SUSPECT, LEFT = (77, 512), (300,), (41,)
ZONES = ["eu-1", "eu-2", "us-1", "ap-1"]
SERVICES = ["shop.Orders", "shop.Stock", "shop.Prices", "shop.Mail", "search.Index", "billing.Invoices", "auth.Sessions"]
DAY = 86_400
# Headers of the real node that are passed on.
KEPT = ["content-type", "content-security-policy"]


def member(at):
    state = "down" if at in DOWN else "suspect" if at in SUSPECT else "left" if at in LEFT else "alive"
    said = lambda seconds: time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + seconds))  # noqa: E731
    return {
        "node_id": f"api-{at:04}" if at >= 5 else f"coordinator-{at + 1}",
        "role": "worker" if at >= 5 else "coordinator",
        "state": state,
        "addresses": [f"10.0.{at // 250}.{at % 250 + 1}:8001"],
        "zone": ZONES[at % len(ZONES)],
        "labels": {"rack": f"r{at % 12}"},
        "epoch": 1_797_511_657_224 + at,
        "version": "0.10.0",
        "services": [SERVICES[at % len(SERVICES)]] if at % 3 else [],
        "rtt_ms": 0.3 + at % 17 / 10 if at % 9 == 0 else None,
        "last_change": said(-60 if state != "alive" else -DAY * (at % 9 + 1)),
        "cert_expires_at": said(DAY * (30 - at % 20) + 60),
    }


class Crowd:
    """Serves the page at the URL that its `with` block gets, until the block ends."""

    def __init__(self, node):
        members = sorted(map(member, range(MEMBERS)), key=lambda member: member["node_id"])
        ids = [member["node_id"] for member in members]

        class Answers(http.server.BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def log_message(self, *_):
                """Disables logging."""

            def do_GET(self):
                url = urlsplit(self.path)
                if url.path == "/cluster/nodes":
                    after = parse_qs(url.query).get("after", [""])[0]
                    start = sum(id <= after for id in ids)
                    page = {"items": members[start : start + PAGE]}
                    if start + PAGE < MEMBERS:
                        page["next"] = page["items"][-1]["node_id"]
                    return self.send(200, {"content-type": "application/json"}, json.dumps(page))
                connection = http.client.HTTPSConnection("127.0.0.1", node.port, timeout=10, context=node.cluster.tls)
                connection.request("GET", self.path)
                answer = connection.getresponse()
                headers = {name: answer.headers[name] for name in KEPT if name in answer.headers}
                self.send(answer.status, headers, answer.read().decode())
                connection.close()

            def send(self, status, headers, body):
                body = body.encode()
                self.send_response(status)
                for name, value in {**headers, "content-length": len(body)}.items():
                    self.send_header(name, str(value))
                self.end_headers()
                self.wfile.write(body)

        self.server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Answers)

    def __enter__(self):
        threading.Thread(target=self.server.serve_forever, daemon=True).start()
        return f"http://127.0.0.1:{self.server.server_port}/ui"

    def __exit__(self, *_):
        self.server.shutdown()
        self.server.server_close()
