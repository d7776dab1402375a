"""A small OpenID issuer on loopback: discovery, key set, and tokens for client credentials.

The role is the client id; every client's secret is "secret". In tests/python, `python3 -m helpers.oidc_issuer [LIFETIME]`
prints its URL and serves until standard input is closed.
"""

import base64
import json
import ssl
import sys
import tempfile
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl

from tokens import KeyPair

AUDIENCE = "vela"


class Issuer(ThreadingHTTPServer):
    """Serves inside a `with`. `arguments` are the OpenID settings of a broker that trusts it."""

    def __init__(self, lifetime: int = 3600, tls: ssl.SSLContext | None = None) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.url = f"{'https://localhost' if tls else 'http://127.0.0.1'}:{self.server_port}"
        self.arguments = (
            *("--open-id-allowed-token-issuers", self.url),
            *("--open-id-allowed-audiences", AUDIENCE),
            *("--open-id-require-issuers-use-https", "true" if tls else "false"),
        )
        self.lifetime = lifetime
        self.available = True
        self.requests: list[str] = []
        self._directory = tempfile.TemporaryDirectory()
        self.rotate("RS256")

    def __enter__(self) -> "Issuer":
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()
        self._directory.cleanup()

    def rotate(self, algorithm: str) -> None:
        """Replaces the key."""
        self.key = KeyPair(Path(self._directory.name), algorithm)

    def key_set(self) -> dict[str, Any]:
        return {"keys": [{"kty": "OKP", "use": "enc", "kid": "not for tokens"}, self.key.jwk()]}

    def token(self, role: str, **claims: Any) -> str:
        now = int(time.time())
        usual = {"iss": self.url, "aud": AUDIENCE, "sub": role, "iat": now, "exp": now + self.lifetime}
        return self.key.token(**usual | claims)


class Handler(BaseHTTPRequestHandler):
    server: Issuer

    def do_GET(self) -> None:
        url = self.server.url
        if not self.server.available:
            self.answer(503, {})
        elif self.path.endswith("/.well-known/openid-configuration"):
            self.answer(200, {"issuer": url, "jwks_uri": f"{url}/keys", "token_endpoint": f"{url}/token"})
        elif self.path == "/keys":
            self.answer(200, self.server.key_set())
        else:
            self.answer(404, {})

    def do_POST(self) -> None:
        form = dict(parse_qsl(self.rfile.read(int(self.headers["Content-Length"])).decode()))
        if basic := self.headers.get("Authorization"):
            form["client_id"], form["client_secret"] = base64.b64decode(basic.split()[1]).decode().split(":")
        if form.get("client_secret") == "secret":
            token = self.server.token(form["client_id"])
            self.answer(200, {"access_token": token, "token_type": "Bearer", "expires_in": self.server.lifetime})
        else:
            self.answer(401, {"error": "invalid_client"})

    def answer(self, status: int, document: dict[str, Any]) -> None:
        self.server.requests.append(self.path)
        body = json.dumps(document).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: Any) -> None:
        pass


if __name__ == "__main__":
    with Issuer(int(sys.argv[1]) if sys.argv[1:] else 3600) as issuer:
        print(issuer.url, flush=True)
        sys.stdin.read()
