"""Blocking connections to a broker. Each raises `Refused` if the broker answers with an error, and never times out."""

import functools
import http.client
import itertools
import json
import socket
import ssl
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from urllib.parse import urlparse

from compare.pipeline import PONG, TYPE_AT, TYPES, Refused, connect, require_accepted
from helpers import raw_websocket
from rawpulsar.frames import crc32c, frame
from tokens import bearer

from ..link import CHUNK, Commands


def shard_of(topic: str, shards: int) -> int:
    return int(crc32c(topic.encode())) % shards


@functools.cache
def trusting(authority: str) -> ssl.SSLContext:
    return ssl.create_default_context(cafile=authority)


@dataclass(frozen=True)
class Target:
    """A broker, and how its clients reach it."""

    url: str
    admin: str
    #: The number of all shards, and those of this broker.
    shards: int = 1
    owned: tuple[int, ...] = (0,)
    token: str = ""
    #: The file of the certificate authority, if the ports use TLS.
    authority: str = ""
    #: The clients' own address. Without authentication, the broker shares its memory for connections between addresses.
    source: str = ""

    @property
    def tls(self) -> ssl.SSLContext | None:
        return trusting(self.authority) if self.authority else None

    @property
    def headers(self) -> dict[str, str]:
        return bearer(self.token) if self.token else {}

    @property
    def bound(self) -> tuple[str, int] | None:
        return (self.source, 0) if self.source else None

    def owns(self, topic: str) -> bool:
        return shard_of(topic, self.shards) in self.owned

    def topics(self, start: str) -> Iterator[str]:
        """Names that begin with `start`, which includes the namespace: one in each of the broker's shards, again and again."""
        names = (f"persistent://{start}{number}" for number in itertools.count())
        for shard in itertools.cycle(self.owned):
            yield next(name for name in names if shard_of(name, self.shards) == shard)


class Connection:
    """Of the binary protocol. It skips payloads, so that a large message costs little CPU time."""

    def __init__(self, target: Target) -> None:
        address = urlparse(target.url)
        self.socket = socket.create_connection((address.hostname, address.port or 0), source_address=target.bound)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if target.tls:
            self.socket = target.tls.wrap_socket(self.socket, server_hostname="localhost")
        self._commands, self._answers = Commands(), deque[bytes]()
        self.ask(connect("healthy", target.token))

    def write(self, *frames: bytes) -> None:
        self.socket.sendall(b"".join(frames))

    def take(self, count: int = 1) -> list[bytes]:
        """The next frames, each without its total size and its payload."""
        while len(self._answers) < count:
            if not (data := self.socket.recv(CHUNK)):
                raise ConnectionError("the broker has closed the connection")
            for answer in (frame(command)[4:] for command in self._commands.feed(data)):
                if answer[TYPE_AT] == TYPES["PING"]:
                    self.write(PONG)
                elif answer[TYPE_AT] in (TYPES["CLOSE_PRODUCER"], TYPES["CLOSE_CONSUMER"]):
                    raise ConnectionError("the broker has closed a producer or consumer")
                else:
                    self._answers.append(answer)
        answers = [self._answers.popleft() for _ in range(count)]
        require_accepted(answers)
        return answers

    def ask(self, *commands: bytes) -> list[bytes]:
        """Commands that have one answer each."""
        self.write(*commands)
        return self.take(len(commands))


def web_socket(target: Target, kind: str, topic: str, rest: str = "") -> raw_websocket.WebSocket:
    url = f"{target.admin}/ws/v2/{kind}/{topic.replace('://', '/')}{rest}"
    try:
        opened = raw_websocket.WebSocket(url, target.headers, target.tls, target.source)
    except raw_websocket.Refused as error:
        raise Refused(f"{error.status}: {error.text}") from None
    opened.socket.settimeout(None)
    return opened


class Admin:
    """An HTTP connection, which stays open between calls."""

    def __init__(self, target: Target) -> None:
        self._headers, port = {"Content-Type": "application/json", **target.headers}, urlparse(target.admin).port
        self._connection = (http.client.HTTPSConnection("localhost", port, context=target.tls, source_address=target.bound) if target.tls
                            else http.client.HTTPConnection(urlparse(target.admin).netloc, source_address=target.bound))

    def call(self, method: str, path: str, body: object = None, allowed: tuple[int, ...] = ()) -> bytes:
        """`path` may begin with the full name of a topic."""
        data = None if body is None else json.dumps(body).encode()
        self._connection.request(method, f"/admin/v2/{path.replace('://', '/')}", data, self._headers)
        answer = self._connection.getresponse()
        text = answer.read()
        if answer.status >= 300 and answer.status not in allowed:
            raise Refused(f"{answer.status}: {text.decode()}")
        return text

    def close(self) -> None:
        self._connection.close()
