"""OpenID Connect issuers on loopback: a real provider, and mocks of GitHub Actions and GitLab."""

import base64
import json
import os
import ssl
import subprocess
import threading
import time
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

from harness.process import free_ports, is_open, run, wait_for

SHA = "1f0c7e3a9b2d4c5e8f7a00112233445566778899"
# The claims follow the documentation of both products.
GITHUB = {
    "sub": "repo:acme@12/shop@34:ref:refs/heads/main",
    "repository": "acme/shop",
    "repository_id": "34",
    "repository_owner_id": "12",
    "ref": "refs/heads/main",
    "event_name": "push",
    "run_id": "9001",
    "sha": SHA,
}
GITLAB = {
    "sub": "project_path:acme/shop:ref_type:branch:ref:main",
    "project_id": "34",
    "project_path": "acme/shop",
    "pipeline_id": "574",
    "job_id": "302",
    "ref": "main",
    "ref_protected": "true",
    "runner_id": 1,
    "ci_config_sha": None,
    "user_identities": [{"provider": "github", "extern_uid": "2435223452345"}],
    "sha": SHA,
}
REQUEST_TOKEN = "token-of-the-runner"
CA, CERT, KEY = (f"issuer/{name}.pem" for name in ("ca_cert", "issuer_cert", "issuer_key"))


def encode(data):
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def make_certificates():
    """Writes CA, CERT and KEY. The CA is not the cluster's."""
    if not Path(CA).exists():
        environment = os.environ | {"XDG_CONFIG_HOME": os.path.abspath("issuer")}
        command = ["p2pctl", "certs", "generate", "--out=issuer", "--node=issuer"]
        subprocess.run(command, env=environment, capture_output=True, check=True)


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        status, document = self.server.respond(urlsplit(self.path), self.headers)
        body = json.dumps(document).encode()
        self.send_response(status)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


class Mock(ThreadingHTTPServer):
    """Signs `claims` with RS256, and hands out tokens as the runner of GitHub Actions does."""

    def __init__(self, stack, claims):
        make_certificates()
        super().__init__(("127.0.0.1", 0), Handler)
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(CERT, KEY)
        self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.url, self.claims = f"https://127.0.0.1:{self.server_port}", dict(claims)
        self.key = f"issuer/{self.server_port}.pem"
        run("openssl", "genrsa", "-out", self.key, "2048")
        modulus = bytes.fromhex(run("openssl", "rsa", "-in", self.key, "-noout", "-modulus").split("=")[1])
        self.keys = [{"kty": "RSA", "alg": "RS256", "use": "sig", "kid": "k1", "n": encode(modulus), "e": "AQAB"}]
        self.discovery = {"issuer": self.url, "jwks_uri": f"{self.url}/.well-known/jwks"}
        self.paths, self.signed, self.failures = [], [], 0
        threading.Thread(target=self.serve_forever, args=[0.05], daemon=True).start()
        stack.callback(self.server_close)
        stack.callback(self.shutdown)

    def respond(self, url, headers):
        self.paths.append(url.path)
        if url.path == "/.well-known/openid-configuration":
            return 200, self.discovery
        if url.path == "/.well-known/jwks":
            return 200, {"keys": self.keys}
        query = parse_qs(url.query)
        if headers["authorization"].lower() != f"bearer {REQUEST_TOKEN}" or query["api-version"] != ["2.0"]:
            return 401, {}
        if self.failures > 0:
            self.failures -= 1
            return 503, {}
        return 200, {"count": 1, "value": self.sign(aud=query["audience"][0])}

    def runner_environment(self):
        return {
            "ACTIONS_ID_TOKEN_REQUEST_URL": f"{self.url}/idtoken?api-version=2.0",
            "ACTIONS_ID_TOKEN_REQUEST_TOKEN": REQUEST_TOKEN,
            "SSL_CERT_FILE": os.path.abspath(CA),
        }

    def sign(self, **changes):
        now = int(time.time())
        times = {"iat": now, "nbf": now - 5, "exp": now + 300}
        claims = {"iss": self.url, "aud": "shop-prod-deploy", "jti": str(uuid.uuid4())} | times | self.claims | changes
        header = {"typ": "JWT", "alg": "RS256", "x5t": "eBZ_cn3sXYAd0ch4THBKHIgOwOE", "kid": "k1"}
        text = ".".join(encode(json.dumps(part).encode()) for part in (header, claims))
        command = ["openssl", "dgst", "-sha256", "-sign", self.key]
        signature = subprocess.run(command, input=text.encode(), capture_output=True, check=True).stdout
        self.signed.append(f"{text}.{encode(signature)}")
        return self.signed[-1]


class Provider:
    """npm's oidc-provider, which has a new key at each start."""

    def __init__(self, cluster):
        make_certificates()
        self.cluster = cluster
        [self.port] = free_ports(1)
        self.url = f"https://127.0.0.1:{self.port}"

    def start(self):
        script = Path(__file__).with_name("oidc_provider.cjs")
        self.process = self.cluster.run("provider", ["node", script, str(self.port), CERT, KEY])
        wait_for(lambda: self.process.alive() and is_open(self.port), "the provider listens")

    def stop(self):
        self.process.child.kill()
        self.process.child.wait()

    def id_token(self, account):
        """Runs the authorization code flow for the client `shop-prod-deploy`."""
        curl = ["curl", "--silent", "--fail", "--cacert", CA]
        query = f"client_id=shop-prod-deploy&response_type=code&scope=openid&login_hint={account}"
        follow = ["--location", "--cookie", "", "--output", os.devnull, "--write-out", "%{url_effective}"]
        callback = run(*curl, *follow, f"{self.url}/auth?{query}")
        [code] = parse_qs(urlsplit(callback).query)["code"]
        form = f"grant_type=authorization_code&code={code}"
        response = run(*curl, "--user", "shop-prod-deploy:secret", "--data", form, f"{self.url}/token")
        return json.loads(response)["id_token"]
