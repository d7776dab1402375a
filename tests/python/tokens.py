"""JSON Web Tokens for tests, made without Vela: HMAC by the standard library, RSA and ECDSA by `openssl`."""

import base64
import hmac
import json
import os
import subprocess
import time
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any

TOKEN_PROVIDER = ("--authentication-enabled", "true", "--authentication-providers", "token")


def base64url(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def bearer(token: str) -> dict[str, str]:
    """The header that presents a token over HTTP."""
    return {"Authorization": f"Bearer {token}"}


def openssl(*arguments: str | Path, stdin: bytes = b"") -> bytes:
    return subprocess.run(["openssl", *arguments], input=stdin, capture_output=True, check=True).stdout


def encode(header: dict[str, Any], claims: dict[str, Any], sign: Callable[[bytes], bytes]) -> str:
    """A token. Claims that are None are left out."""
    claims = {name: value for name, value in claims.items() if value is not None}
    message = ".".join(base64url(json.dumps(part).encode()) for part in (header, claims))
    return f"{message}.{base64url(sign(message.encode()))}"


class SecretKey:
    """An HMAC key in a file. `arguments` start a broker that accepts its tokens."""

    def __init__(self, directory: Path, bits: int = 256) -> None:
        self.bits, self.secret = bits, os.urandom(bits // 8)
        self.path = directory / f"{uuid.uuid4().hex}.key"
        self.path.write_bytes(self.secret)
        self.arguments = (*TOKEN_PROVIDER, "--token-secret-key", f"file://{self.path}")

    def sign(self, message: bytes) -> bytes:
        return hmac.digest(self.secret, message, f"sha{self.bits}")

    def token(self, role: str, expires_in: float | None = None, **claims: Any) -> str:
        expiry = None if expires_in is None else int(time.time() + expires_in)
        return encode({"alg": f"HS{self.bits}"}, {"sub": role, "exp": expiry, **claims}, self.sign)


# The curve of an algorithm, and the bytes of its numbers.
CURVES = {"ES256": ("P-256", 32), "ES384": ("P-384", 48), "ES512": ("P-521", 66)}


class KeyPair:
    """A private key in a PEM file, and its public key in DER, for one of RS, PS or ES with 256, 384 or 512."""

    def __init__(self, directory: Path, algorithm: str = "RS256") -> None:
        self.algorithm, self.id = algorithm, uuid.uuid4().hex
        self.path = directory / f"{self.id}.pem"
        self.curve, self.width = CURVES.get(algorithm, ("", 0))
        kind = ["EC", "-pkeyopt", f"ec_paramgen_curve:{self.curve}"] if self.curve else ["RSA"]
        openssl("genpkey", "-out", self.path, "-algorithm", *kind)
        self.public = openssl("pkey", "-in", self.path, "-pubout", "-outform", "DER")

    def sign(self, message: bytes) -> bytes:
        bits = int(self.algorithm[2:])
        pss = ["-sigopt", "rsa_padding_mode:pss", "-sigopt", "rsa_pss_saltlen:digest"]
        options = pss if self.algorithm.startswith("PS") else []
        signature = openssl("dgst", f"-sha{bits}", "-sign", self.path, *options, stdin=message)
        if not self.curve:
            return signature
        # openssl writes SEQUENCE { r, s }; a token has both numbers at a fixed width.
        pair = signature[3 if signature[1] == 0x81 else 2 :]
        end = 2 + pair[1]
        return b"".join(int.from_bytes(n).to_bytes(self.width) for n in (pair[2:end], pair[end + 2 :]))

    def token(self, **claims: Any) -> str:
        return encode({"alg": self.algorithm, "kid": self.id}, claims, self.sign)

    def jwk(self) -> dict[str, str]:
        """The public key as a member of a key set. Its numbers are at the end of the DER."""
        if not self.curve:
            return {"kid": self.id, "kty": "RSA", "n": base64url(self.public[-261:-5]), "e": "AQAB"}
        x, y = self.public[-2 * self.width : -self.width], self.public[-self.width :]
        return {"kid": self.id, "kty": "EC", "crv": self.curve, "x": base64url(x), "y": base64url(y)}
