"""An HTTP proxy on loopback in front of MinIO, which makes a bucket slow, away or wrong.

It leaves headers as they are, so signatures hold. Bodies that it does not alter stay in the kernel (splice)."""

import fcntl
import os
import random
import socket
import ssl
import threading
import time
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import Self

from harness.ports import HOST, free_port

PIPE_BYTES = 1 << 20


class Head:
    """The first line and the headers of a request or an answer."""

    def __init__(self, raw: bytes) -> None:
        first, *lines = raw.decode("latin-1").split("\r\n")
        self.raw, self.words = raw, first.split(" ")
        self.headers = {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in lines)}
        self.length = int(self.headers.get("content-length", 0))
        self.is_chunked = self.headers.get("transfer-encoding") == "chunked"


class Wire:
    """The reading side of a connection. Each method raises ConnectionError if the connection ends early."""

    def __init__(self, connection: socket.socket) -> None:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket, self.buffer = connection, bytearray()

    def close(self) -> None:
        self.socket.close()

    def fill(self, most: int) -> None:
        if not (more := self.socket.recv(most)):
            raise ConnectionError("the connection has ended")
        self.buffer += more

    def read(self, length: int) -> bytes:
        while len(self.buffer) < length:
            self.fill(PIPE_BYTES)
        taken = bytes(self.buffer[:length])
        del self.buffer[:length]
        return taken

    def through(self, end: bytes) -> bytes:
        while end not in self.buffer:
            self.fill(4096)
        return self.read(self.buffer.index(end) + len(end))

    def head(self) -> Head:
        return Head(self.through(b"\r\n\r\n"))

    def body(self, head: Head) -> bytes:
        """The body as it was sent, with the sizes of its chunks."""
        if not head.is_chunked:
            return self.read(head.length)
        chunks = b""
        while size := int((line := self.through(b"\r\n")).split(b";")[0], 16):
            chunks += line + self.read(size + 2)
        return chunks + line + self.through(b"\r\n")

    def pass_on(self, head: Head, to: socket.socket) -> None:
        """Sends the head, and the body that follows it here."""
        if head.is_chunked or head.length <= len(self.buffer) or any(isinstance(it, ssl.SSLSocket) for it in (self.socket, to)):
            return to.sendall(head.raw + self.body(head))
        left = head.length - len(self.buffer)
        to.sendall(head.raw + self.read(len(self.buffer)))
        out, into = os.pipe()
        try:
            # A user's pipes have a limit in sum; a small one is only slower.
            with suppress(PermissionError):
                fcntl.fcntl(into, fcntl.F_SETPIPE_SZ, PIPE_BYTES)
            while left:
                if not (piped := os.splice(self.socket.fileno(), into, min(left, PIPE_BYTES))):
                    raise ConnectionError("the connection has ended")
                left -= piped
                while piped:
                    piped -= os.splice(out, to.fileno(), piped)
        finally:
            os.close(out)
            os.close(into)


@dataclass
class Hold:
    """A PUT that has left its sender whole, and that MinIO gets later or never."""

    part_of_key: str
    is_late: bool = False
    caught: threading.Event = field(default_factory=threading.Event)
    decided: threading.Event = field(default_factory=threading.Event)
    ended: threading.Event = field(default_factory=threading.Event)

    def end(self, arrives: bool) -> None:
        """Returns when MinIO has answered the request, or when it is dropped."""
        self.is_late = arrives
        self.decided.set()
        if self.caught.is_set() and not self.ended.wait(60):
            raise TimeoutError("MinIO has not answered the PUT that was held")


class Proxy:
    """Runs within `with`. The attributes that make faults may be set at any time."""

    def __init__(self, upstream: int) -> None:
        self.upstream, self.port = upstream, free_port()
        #: Seconds that each request waits.
        self.delay = 0.0
        #: If set, it chooses one bit to flip in each answer to a GET of an object.
        self.flips: random.Random | None = None
        #: Whether the first PUT of each key is carried out, and its connection closed instead of an answer.
        self.loses_answers = False
        #: What has happened: connections, the method and target of each request, altered answers, keys of lost answers.
        self.connections, self.flipped = 0, 0
        self.requests: list[tuple[str, str]] = []
        self.lost: set[str] = set()
        self.holds: list[Hold] = []
        self.clients: set[socket.socket] = set()
        self.lock, self.answering = threading.Lock(), threading.Event()
        self.acceptor: threading.Thread | None = None
        self.listener = socket.socket()
        self.listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self.listener.bind((HOST, self.port))

    def __enter__(self) -> Self:
        self.come_back()
        return self

    def __exit__(self, *_: object) -> None:
        self.refuse()
        self.answering.set()
        for hold in self.holds:
            hold.decided.set()
        self.listener.close()

    def refuse(self) -> None:
        """Cuts all connections, and refuses new ones. The port stays bound."""
        if self.acceptor:
            self.listener.shutdown(socket.SHUT_RD)
            self.acceptor.join()
            self.acceptor = None
        with self.lock:
            for client in self.clients:
                with suppress(OSError):
                    client.shutdown(socket.SHUT_RDWR)

    def hang(self) -> None:
        """New requests get no answer. They are carried out late, after `come_back`."""
        self.answering.clear()
        self.listen()

    def come_back(self) -> None:
        self.answering.set()
        self.listen()

    def listen(self) -> None:
        if not self.acceptor:
            self.listener.listen(256)
            self.acceptor = threading.Thread(target=self.accept, daemon=True)
            self.acceptor.start()

    def hold(self, part_of_key: str) -> Hold:
        """Holds the next PUT whose key contains this text."""
        self.holds.append(Hold(part_of_key))
        return self.holds[-1]

    def accept(self) -> None:
        # The shutdown of the listener ends `accept` with an error.
        with suppress(OSError):
            while True:
                client = self.listener.accept()[0]
                with self.lock:
                    self.connections += 1
                    self.clients.add(client)
                threading.Thread(target=self.serve, args=(client,), daemon=True).start()

    def serve(self, connection: socket.socket) -> None:
        # When either side goes away, the client sees its connection end.
        with connection:
            with suppress(OSError):
                client = Wire(connection)
                while self.exchange(client):
                    pass
            with self.lock:
                self.clients.remove(connection)

    def connect(self) -> closing[Wire]:
        return closing(Wire(socket.create_connection((HOST, self.upstream))))

    def catch(self, target: str) -> Hold | None:
        with self.lock:
            for hold in self.holds:
                if hold.part_of_key in target and not hold.caught.is_set() and not hold.decided.is_set():
                    hold.caught.set()
                    return hold
        return None

    def exchange(self, client: Wire) -> bool:
        """One request and its answer. False if the connection is to end."""
        request = client.head()
        method, target = request.words[:2]
        self.requests.append((method, target))
        self.answering.wait()
        time.sleep(self.delay)
        return self.carry_out(client, request)

    def carry_out(self, client: Wire, request: Head) -> bool:
        if request.words[0] == "PUT" and any(not hold.caught.is_set() for hold in self.holds):
            return self.put_or_hold(client, request)
        with self.connect() as server:
            client.pass_on(request, server.socket)
            return self.answer(request, server, client)

    def put_or_hold(self, client: Wire, request: Head) -> bool:
        whole = request.raw + client.body(request)
        hold = self.catch(request.words[1])
        try:
            if hold and hold.decided.wait() and not hold.is_late:
                return False
            with self.connect() as server:
                server.socket.sendall(whole)
                return self.answer(request, server, client)
        finally:
            if hold:
                hold.ended.set()

    def answer(self, request: Head, server: Wire, client: Wire) -> bool:
        (method, target), answer, flips = request.words[:2], server.head(), self.flips
        is_success = answer.words[1].startswith("2")
        if method == "PUT" and is_success and self.loses_answers and target not in self.lost:
            self.lost.add(target)
            return False
        if method == "HEAD":
            client.socket.sendall(answer.raw)
        elif flips and method == "GET" and is_success and "?" not in target and answer.length:
            body = bytearray(server.body(answer))
            body[flips.randrange(len(body))] ^= 1 << flips.randrange(8)
            self.flipped += 1
            client.socket.sendall(answer.raw + body)
        else:
            server.pass_on(answer, client.socket)
        return answer.headers.get("connection") != "close"
