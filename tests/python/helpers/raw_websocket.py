"""A WebSocket client that can also send frames that no library would."""

import base64
import hashlib
import http.client
import json
import os
import socket
import ssl
import struct
from collections.abc import Mapping
from typing import Any
from urllib.parse import urlparse

from harness.polling import LIMIT_SECONDS

CONTINUATION, TEXT, BINARY, CLOSE, PING, PONG = 0, 1, 2, 8, 9, 10
MASK = b"\x01\x02\x04\x08"


class Refused(Exception):
    """The broker has answered the upgrade with an error."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(status, text)
        self.status, self.text = status, text


class Closed(Exception):
    """The broker has closed the socket; `code` is None if it sent no close frame."""

    def __init__(self, code: int | None, reason: str = "") -> None:
        super().__init__(code, reason)
        self.code, self.reason = code, reason


def header(opcode: int, length: int, final: bool = True, masked: bool = True) -> bytes:
    first, bit = final << 7 | opcode, masked << 7
    if length < 126:
        start = struct.pack(">BB", first, bit | length)
    elif length < 1 << 16:
        start = struct.pack(">BBH", first, bit | 126, length)
    else:
        start = struct.pack(">BBQ", first, bit | 127, length)
    return start + MASK * masked


def frame(opcode: int, payload: bytes, final: bool = True) -> bytes:
    size = len(payload)
    key = int.from_bytes((MASK * (size // 4 + 1))[:size], "big")
    return header(opcode, size, final) + (int.from_bytes(payload, "big") ^ key).to_bytes(size, "big")


def encoded(data: bytes) -> str:
    return base64.b64encode(data).decode()


def payload_of(delivery: Mapping[str, Any]) -> bytes:
    return base64.b64decode(delivery["payload"], validate=True)


class WebSocket:
    """`url` is that of the web port followed by the path. `source` is the client's own address."""

    def __init__(self, url: str, headers: Mapping[str, str] | None = None, tls: ssl.SSLContext | None = None, source: str = "") -> None:
        parts, key = urlparse(url), encoded(os.urandom(16))
        self.socket = socket.create_connection((parts.hostname, parts.port), LIMIT_SECONDS, (source, 0) if source else None)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_hostname="localhost")
        self.unread = bytearray()
        sent = {
            "Host": parts.netloc, "Connection": "keep-alive, Upgrade", "Upgrade": "websocket",
            "Sec-WebSocket-Version": "13", "Sec-WebSocket-Key": key, **(headers or {}),
        }
        lines = "".join(f"{name}: {value}\r\n" for name, value in sent.items())
        self.socket.sendall(f"GET {url.split(parts.netloc, 1)[1]} HTTP/1.1\r\n{lines}\r\n".encode())
        # Unbuffered, so that no frame is read along with the headers.
        with self.socket.makefile("rb", buffering=0) as stream:
            status = int(stream.readline().split()[1])
            answer = http.client.parse_headers(stream)
        if status != 101:
            text = self.take(int(answer.get("Content-Length", 0))).decode()
            self.socket.close()
            raise Refused(status, text)
        proof = hashlib.sha1(f"{key}258EAFA5-E914-47DA-95CA-C5AB0DC85B11".encode()).digest()
        assert answer["Sec-WebSocket-Accept"] == encoded(proof)

    def fill(self, size: int) -> None:
        while len(self.unread) < size:
            try:
                data = self.socket.recv(1 << 16)
            except ConnectionResetError:
                data = b""
            if not data:
                raise Closed(None)
            self.unread += data

    def take(self, size: int) -> bytes:
        self.fill(size)
        data = bytes(self.unread[:size])
        del self.unread[:size]
        return data

    def next_frame(self) -> tuple[int, bytes]:
        first, length = self.take(2)
        assert first >> 4 == 8 and length < 128, "the broker's frames are whole and not masked"
        if length >= 126:
            length = int.from_bytes(self.take(2 if length == 126 else 8), "big")
        opcode, payload = first & 15, self.take(length)
        if opcode == CLOSE:
            raise Closed(int.from_bytes(payload[:2], "big"), payload[2:].decode())
        return opcode, payload

    def send(self, message: Any) -> None:
        """A string is sent as it is, anything else as JSON."""
        self.socket.sendall(frame(TEXT, (message if isinstance(message, str) else json.dumps(message)).encode()))

    def receive(self) -> Any:
        opcode, payload = self.next_frame()
        assert opcode == TEXT
        return json.loads(payload)

    def ask(self, message: Any) -> Any:
        self.send(message)
        return self.receive()

    def publish(self, *payloads: bytes, **fields: Any) -> list[str]:
        """Publishes without waiting in between, and returns the ids."""
        for payload in payloads:
            self.send({"payload": encoded(payload), **fields})
        answers = [self.receive() for _ in payloads]
        assert all(answer["result"] == "ok" for answer in answers), answers
        return [answer["messageId"] for answer in answers]

    def ack(self, delivery: Mapping[str, Any], **fields: Any) -> None:
        self.send({"messageId": delivery["messageId"], **fields})

    def is_quiet(self, seconds: float = 0.3) -> bool:
        self.socket.settimeout(seconds)
        try:
            self.fill(1)
            return False
        except TimeoutError:
            return True
        finally:
            self.socket.settimeout(LIMIT_SECONDS)

    def end(self) -> Closed:
        """Reads until the broker closes."""
        try:
            while True:
                self.next_frame()
        except Closed as closed:
            self.socket.close()
            return closed

    def close(self) -> None:
        self.socket.sendall(frame(CLOSE, struct.pack(">H", 1000)))
        assert self.end().code == 1000
