"""A broker with TLS and every authentication provider, and credentials for each, shared by the suites of all clients.

As a program, `secure_broker.py VELA [expiring]` prints `facts` as lines NAME=VALUE and an empty line, and serves until
standard input is closed. It answers each line of input with "refreshed" once a connection has refreshed its token.
"""

import json
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from certificates import Authority
from harness.broker import BrokerProcess
from harness.polling import eventually
from helpers.oidc_issuer import AUDIENCE, Issuer
from tokens import SecretKey, bearer, openssl

# It may produce and consume in public/default and no more, so whatever works shows that an ordinary role can do it.
ROLE, PASSWORD = "app", "open sesame"
METHODS = ("tls", "token", "basic", "oauth2")


class ExpiringIssuer(Issuer):
    """Tokens last longer than clients are told, so that none expires on its way even on a busy machine."""

    def token(self, role: str, **claims: Any) -> str:
        return super().token(role, exp=int(time.time()) + 5, **claims)


class SecureBroker(BrokerProcess):
    def __init__(self, binary: str, directory: Path, issuer: Issuer) -> None:
        self.authority, self.issuer, key = Authority(directory), issuer, SecretKey(directory)
        passwords, key_file = directory / "passwords", directory / "oauth2.json"
        passwords.write_bytes(f"{ROLE}:".encode() + openssl("passwd", "-apr1", PASSWORD))
        key_file.write_text(json.dumps(
            {"type": "client_credentials", "client_id": ROLE, "client_secret": "secret", "issuer_url": issuer.url}))
        super().__init__(binary, directory / "data", directory / "broker.log", arguments=[
            *self.authority.broker_arguments(), *key.arguments, *issuer.arguments, "--basic-auth-conf", str(passwords),
            "--authentication-providers", "token,tls,basic,openid",
            "--authorization-enabled", "true", "--super-user-roles", "super",
        ])
        certificate, private_key = self.authority.issue(ROLE)
        self.start()
        # Over HTTPS, so that this authentication has its handshake too: see `await_refresh`.
        grant = urllib.request.Request(
            f"{self.admin_tls}/admin/v2/namespaces/public/default/permissions/{ROLE}", b'["produce", "consume"]',
            bearer(key.token("super")) | {"Content-Type": "application/json"})
        urllib.request.urlopen(grant, context=self.authority.context(), timeout=60).close()
        assert self.url_tls and self.admin_tls
        self.facts = {
            "url": self.url_tls.replace("127.0.0.1", "localhost"),
            "admin": self.admin_tls.replace("127.0.0.1", "localhost"),
            "ca": self.authority.pem, "certificate": certificate, "key": private_key, "token": key.token(ROLE),
            "user": ROLE, "password": PASSWORD, "issuer": issuer.url, "audience": AUDIENCE, "keyFile": str(key_file),
        }
        # The same as the Java clients and tools take it.
        for method, plugin, parameters in [
            ("tls", "AuthenticationTls", {"tlsCertFile": certificate, "tlsKeyFile": private_key}),
            ("token", "AuthenticationToken", {"token": self.facts["token"]}),
            ("basic", "AuthenticationBasic", {"userId": ROLE, "password": PASSWORD}),
            ("wrong", "AuthenticationBasic", {"userId": ROLE, "password": "wrong"}),
            ("oauth2", "oauth2.AuthenticationOAuth2",
             {"issuerUrl": issuer.url, "privateKey": f"file://{key_file}", "audience": AUDIENCE}),
        ]:
            self.facts[f"{method}.plugin"] = f"org.apache.pulsar.client.impl.auth.{plugin}"
            self.facts[f"{method}.params"] = json.dumps(parameters)

    def await_refresh(self) -> None:
        """Where all clients use the binary TLS port, an authentication without a handshake is a refresh."""

        def has_refreshed() -> bool:
            successes, handshakes = self.metric("pulsar_authentication_success_total"), self.metric("vela_tls_handshakes_total")
            assert handshakes is not None, "the broker does not count handshakes"
            return (successes or 0) > handshakes

        eventually(has_refreshed, lambda: f"a token is refreshed\n{self.log()}", pause=0.2)


@contextmanager
def secure_broker(binary: str, expiring: bool = False) -> Iterator[SecureBroker]:
    with tempfile.TemporaryDirectory() as directory, ExpiringIssuer(1) if expiring else Issuer() as issuer:
        broker = SecureBroker(binary, Path(directory), issuer)
        try:
            yield broker
        finally:
            broker.kill()


if __name__ == "__main__":
    with secure_broker(sys.argv[1], "expiring" in sys.argv[2:]) as running:
        print("".join(f"{name}={value}\n" for name, value in running.facts.items()), flush=True)
        for _ in sys.stdin:
            running.await_refresh()
            print("refreshed", flush=True)
