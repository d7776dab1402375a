"""An S3 endpoint over https on loopback that keeps its objects in memory, and waits before each answer.

It checks no signature and computes no digest, so a broker beside it is not held back by the store's CPU time."""

import ssl
import threading
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Self
from urllib.parse import parse_qsl, unquote, urlsplit
from xml.etree import ElementTree
from xml.sax.saxutils import escape

from harness.ports import HOST


class WaitingStore(ThreadingHTTPServer):
    """One bucket, which is served within `with`."""

    request_queue_size = 256
    name = "waiting"

    def __init__(self, certificate: tuple[str, str]) -> None:
        super().__init__((HOST, 0), Request)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(*certificate)
        self.socket = context.wrap_socket(self.socket, server_side=True, do_handshake_on_connect=False)
        self.port, self.delay, self.received_bytes = self.server_port, 0.0, 0
        self.objects: dict[str, bytes] = {}
        self.lock = threading.Lock()

    def __enter__(self) -> Self:
        threading.Thread(target=self.serve_forever, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()
        self.objects.clear()

    def put(self, key: str, body: bytes, only_new: bool) -> bool:
        with self.lock:
            self.received_bytes += len(body)
            if only_new and key in self.objects:
                return False
            self.objects[key] = body
            return True

    def listing(self, prefix: str, after: str, delimiter: str) -> str:
        """Everything in one page."""
        items = []
        for key, body in sorted(self.objects.copy().items()):
            if not key.startswith(prefix) or key <= after:
                continue
            if delimiter and (at := key.find(delimiter, len(prefix))) >= 0:
                items.append(f"<CommonPrefixes><Prefix>{escape(key[:at + 1])}</Prefix></CommonPrefixes>")
            else:
                items.append(f"<Contents><Key>{escape(key)}</Key><Size>{len(body)}</Size>"
                             "<LastModified>2026-01-01T00:00:00Z</LastModified></Contents>")
        return f"<ListBucketResult>{''.join(dict.fromkeys(items))}</ListBucketResult>"


class Request(BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True
    server: WaitingStore

    def handle(self) -> None:
        # A broker may drop a request, or end.
        with suppress(ConnectionError, ssl.SSLEOFError):
            super().handle()

    def log_request(self, *_: object) -> None:
        pass

    @property
    def key(self) -> str:
        return unquote(urlsplit(self.path).path)[1:].partition("/")[2]

    def body(self) -> bytes:
        length = int(self.headers.get("content-length", 0))
        if len(body := self.rfile.read(length)) < length:
            raise ConnectionError("the request is not whole")
        return body

    def answer(self, status: int, body: bytes | memoryview = b"", *headers: tuple[str, str]) -> None:
        time.sleep(self.server.delay)
        self.send_response(status)
        for header in (("content-length", str(len(body))), ("etag", '"0"'), ("last-modified", self.date_time_string()), *headers):
            self.send_header(*header)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def do_PUT(self) -> None:
        self.answer(200 if self.server.put(self.key, self.body(), "if-none-match" in self.headers) else 412)

    def do_GET(self) -> None:
        if not self.key:
            query = dict(parse_qsl(urlsplit(self.path).query))
            self.answer(200, self.server.listing(*(query.get(name, "") for name in ("prefix", "start-after", "delimiter"))).encode())
        elif (body := self.server.objects.get(self.key)) is None:
            self.answer(404, b"<Error><Code>NoSuchKey</Code></Error>")
        elif "range" not in self.headers:
            self.answer(200, body)
        else:
            first, _, last = self.headers["range"].removeprefix("bytes=").partition("-")
            part = memoryview(body)[int(first):int(last or len(body)) + 1]
            self.answer(206 if part else 416, part, ("content-range", f"bytes {first}-{int(first) + len(part) - 1}/{len(body)}"))

    do_HEAD = do_GET

    def do_DELETE(self) -> None:
        self.server.objects.pop(self.key, None)
        self.answer(204)

    def do_POST(self) -> None:
        """Deletes several objects."""
        keys = [item.text or "" for item in ElementTree.fromstring(self.body()).findall(".//{*}Key")]
        for key in keys:
            self.server.objects.pop(key, None)
        self.answer(200, f"<DeleteResult>{''.join(f'<Deleted><Key>{escape(key)}</Key></Deleted>' for key in keys)}</DeleteResult>".encode())
