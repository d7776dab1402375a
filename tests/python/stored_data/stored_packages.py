"""A client of the routes of packages, and the packages that the stored data from format 11 on has."""

import http.client
import json
from collections.abc import Iterable, Mapping
from contextlib import closing
from typing import Any

from harness.broker import Broker
from harness.polling import LIMIT_SECONDS, eventually

MIB = 1 << 20
BOUNDARY = "e1f3b0c44298fc1c"
FORM = {"Content-Type": f"multipart/form-data; boundary={BOUNDARY}"}
#: Three parts, which take little room in an archive.
STORED_FILE = b"a" * (MIB // 2) + b"b" * (MIB // 2) + b"c"


def form(**fields: bytes) -> bytes:
    heads = (f'--{BOUNDARY}\r\nContent-Disposition: form-data; name="{name}"\r\n\r\n'.encode() for name in fields)
    return b"".join(head + value + b"\r\n" for head, value in zip(heads, fields.values(), strict=True)) + f"--{BOUNDARY}--\r\n".encode()


def web_connection(broker: Broker) -> http.client.HTTPConnection:
    return http.client.HTTPConnection(broker.admin.removeprefix("http://"), timeout=LIMIT_SECONDS)


def file_topics(*brokers: Broker) -> dict[str, int]:
    """The bytes of the loaded topics that hold files."""
    lines = (line for broker in brokers for line in broker.http("/metrics").splitlines())
    sizes = (line.rsplit("} ", 1) for line in lines if line.startswith("pulsar_storage_size{") and "__vela_package_" in line)
    return {labels.split('topic="')[1].split('"')[0]: int(float(value.split()[0])) for labels, value in sizes}


class Packages:
    """Those of one type and namespace. A `name` is NAME/VERSION."""

    def __init__(self, broker: Broker, parent: str = "function/public/default", headers: Mapping[str, str] | None = None) -> None:
        self.broker, self.path, self.headers = broker, f"/admin/v3/packages/{parent}/", dict(headers or {})

    def call(self, method: str, name: str, body: bytes | Iterable[bytes] | None = None) -> tuple[int, bytes]:
        kind = FORM if method == "POST" else {"Content-Type": "application/json"}
        with closing(web_connection(self.broker)) as connection:
            connection.request(method, self.path + name, body, kind | self.headers)
            answer = connection.getresponse()
            return answer.status, answer.read()

    def try_upload(self, name: str, file: bytes, **metadata: object) -> tuple[int, bytes]:
        return self.call("POST", name, form(file=file, metadata=json.dumps(metadata).encode()))

    def upload(self, name: str, file: bytes, **metadata: object) -> None:
        answer = self.try_upload(name, file, **metadata)
        assert answer == (204, b""), answer

    def begin(self, name: str, file: bytes) -> "HalfUpload":
        return HalfUpload(self, name, form(file=file))

    def assert_file(self, name: str, file: bytes) -> None:
        status, body = self.call("GET", name)
        assert (status, body) == (200, file), (status, len(body), body[:300])

    def json(self, name: str = "") -> Any:
        status, body = self.call("GET", name)
        assert status == 200, (status, body)
        return json.loads(body)


class HalfUpload:
    """An upload that has sent the first half of its body."""

    def __init__(self, packages: Packages, name: str, body: bytes) -> None:
        self.connection, self.rest = web_connection(packages.broker), body[len(body) // 2:]
        headers = FORM | packages.headers | {"Content-Length": str(len(body))}
        self.connection.request("POST", packages.path + name, body[:len(body) // 2], headers)

    def finish(self) -> int:
        with closing(self.connection):
            self.connection.send(self.rest)
            return self.connection.getresponse().status


def await_parts(*brokers: Broker, topics: int = 1) -> None:
    eventually(lambda: sum(size > 0 for size in file_topics(*brokers).values()) == topics, f"{topics} files have parts", pause=0.05)


def store_packages(broker: Broker) -> None:
    Packages(broker).upload("stored/1", STORED_FILE, description="d", createTime=7, properties={"a": "b"})


def assert_packages(broker: Broker) -> None:
    packages = Packages(broker)
    packages.assert_file("stored/1", STORED_FILE)
    assert packages.json("stored/1/metadata") == {"description": "d", "createTime": 7, "modificationTime": 0, "properties": {"a": "b"}}
