"""A real MinIO on loopback, and as much of an S3 client as it takes to look into its buckets and to damage them."""

import hashlib
import hmac
import http.client
import shutil
import time
import uuid
from pathlib import Path
from urllib.parse import quote
from xml.etree import ElementTree

from harness.children import START_LIMIT_SECONDS, spawn
from harness.polling import eventually
from harness.ports import HOST, free_port
from harness.programs import program

REGION = "us-east-1"
ACCESS_KEY, SECRET_KEY = "vela-tests", "only-for-loopback"


def credentials(port: int) -> dict[str, str]:
    """The variables for a bucket at this port of loopback. With all four, no client asks a metadata address for any."""
    return {
        "AWS_ACCESS_KEY_ID": ACCESS_KEY, "AWS_SECRET_ACCESS_KEY": SECRET_KEY, "AWS_REGION": REGION,
        "AWS_ENDPOINT_URL": f"http://{HOST}:{port}",
    }


def signed(method: str, port: int, path: str, query: str = "") -> dict[str, str]:
    """The headers of AWS Signature Version 4. Path and query are percent-encoded, and the query is sorted."""
    now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    headers = {"host": f"{HOST}:{port}", "x-amz-content-sha256": "UNSIGNED-PAYLOAD", "x-amz-date": now}
    names, scope = ";".join(headers), f"{now[:8]}/{REGION}/s3/aws4_request"
    request = "\n".join([method, path, query, *(f"{name}:{value}" for name, value in headers.items()), "", names, "UNSIGNED-PAYLOAD"])
    text = "\n".join(["AWS4-HMAC-SHA256", now, scope, hashlib.sha256(request.encode()).hexdigest()])
    key = f"AWS4{SECRET_KEY}".encode()
    for part in [*scope.split("/"), text]:
        key = hmac.digest(key, part.encode(), "sha256")
    return {**headers, "authorization": f"AWS4-HMAC-SHA256 Credential={ACCESS_KEY}/{scope}, SignedHeaders={names}, Signature={key.hex()}"}


class Bucket:
    """A new bucket. Its requests go to MinIO itself, past any proxy."""

    def __init__(self, port: int, name: str = "") -> None:
        self.port, self.name = port, name or f"vela-{uuid.uuid4().hex[:12]}"
        self.request("PUT")

    def path(self, key: str) -> str:
        return quote(f"/{self.name}/{key}")

    def request(self, method: str, key: str = "", query: str = "", body: bytes | None = None) -> bytes:
        """The body of an answer that must be a success."""
        connection, path = http.client.HTTPConnection(HOST, self.port, timeout=60), self.path(key)
        try:
            connection.request(method, f"{path}?{query}" if query else path, body, signed(method, self.port, path, query))
            answer = connection.getresponse()
            content = answer.read()
        finally:
            connection.close()
        if answer.status >= 300:
            raise OSError(f"MinIO answered {answer.status} to {method} {path}: {content!r}")
        return content

    def objects(self, prefix: str = "") -> dict[str, int]:
        """The sizes of objects, by their keys."""
        found: dict[str, int] = {}
        while True:
            query = f"list-type=2&prefix={quote(prefix, safe='')}&start-after={quote(max(found, default=''), safe='')}"
            page = ElementTree.fromstring(self.request("GET", query=query))
            found |= {item.findtext("{*}Key", ""): int(item.findtext("{*}Size", "")) for item in page.findall("{*}Contents")}
            if page.findtext("{*}IsTruncated") != "true":
                return found


class Minio:
    """Runs within `with`. It makes `folder` for its data, and removes it at its end."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.port = folder, free_port()

    def __enter__(self) -> "Minio":
        settings = {
            "HOME": self.folder, "MINIO_ROOT_USER": ACCESS_KEY, "MINIO_ROOT_PASSWORD": SECRET_KEY,
            "MINIO_UPDATE": "off", "MINIO_BROWSER": "off", "MINIO_CALLHOME_ENABLE": "off",
        }
        binary = program("minio", "minio")
        (self.folder / "data").mkdir(parents=True)
        command = [
            "env", "-i", "PATH=/usr/bin:/bin", *(f"{name}={value}" for name, value in settings.items()),
            binary, "server", "--quiet", "--address", f"{HOST}:{self.port}", str(self.folder / "data"),
        ]
        with open(self.folder / "log", "wb") as log:
            self.process = spawn(command, stdout=log, stderr=log)
        try:
            self.await_start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def await_start(self) -> None:
        """MinIO answers its health check before it serves, so a bucket is made instead."""
        log = self.folder / "log"

        def new_bucket() -> Bucket | None:
            try:
                return self.bucket()
            except OSError as error:
                if self.process.poll() is not None:
                    raise RuntimeError(f"MinIO did not start: {log.read_text()}") from error
                return None

        eventually(new_bucket, lambda: f"MinIO serves: {log.read_text()}", START_LIMIT_SECONDS, pause=0.05)

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.wait()
        shutil.rmtree(self.folder)

    def bucket(self) -> Bucket:
        return Bucket(self.port)
