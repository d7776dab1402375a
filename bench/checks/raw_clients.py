"""The clients that overload a broker in the scenarios of `scripts/overload`."""

import selectors
import socket
import ssl
import struct
from collections.abc import Iterator
from multiprocessing.synchronize import Event
from typing import Any

from harness.broker import Broker
from rawpulsar import frames


class At:
    """Where a broker is."""

    def __init__(self, host: str, port: int) -> None:
        self.host, self.port = host, port


class Peer:
    """A raw connection with a producer; `out` is what it still has to send."""

    def __init__(self, broker: Broker | At, topic: str | None, nonblocking: bool = True,
                 login: tuple[ssl.SSLContext, str] | None = None) -> None:
        self.socket = socket.create_connection((broker.host, broker.port), 30)
        self.socket.settimeout(30)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.input, self.sent, self.receipts = bytearray(), 0, 0
        self.out: list[memoryview] = []
        credentials = {}
        if login:
            context, token = login
            self.socket = context.wrap_socket(self.socket, server_hostname="localhost")
            credentials = {"auth_method_name": "token", "auth_data": token.encode()}
        self.socket.sendall(frames.command_frame("CONNECT", client_version="overload", protocol_version=21,
                                                 **credentials))
        self.expect("CONNECTED")
        if topic:
            self.socket.sendall(frames.command_frame("PRODUCER", topic=topic, producer_id=1, request_id=1))
            self.expect("PRODUCER_SUCCESS")
        self.socket.setblocking(not nonblocking)

    def commands(self) -> Iterator[int]:
        """The type numbers of the whole frames that have come."""
        while len(self.input) >= 4:
            (size,) = struct.unpack_from(">I", self.input)
            if len(self.input) < 4 + size:
                return
            # BaseCommand begins with its type: tag 0x08 and one byte, for all that matter here.
            number = self.input[9]
            del self.input[: 4 + size]
            yield number

    def expect(self, name: str) -> None:
        wanted = frames.wire.COMMANDS[name][0]
        while True:
            for number in self.commands():
                if number == wanted:
                    return
                if number == frames.wire.COMMANDS["PING"][0]:
                    self.socket.sendall(frames.command_frame("PONG"))
            data = self.socket.recv(65536)
            if not data:
                raise ConnectionError(f"closed before {name}")
            self.input += data


class Publisher(Peer):
    def __init__(self, broker: Broker, topic: str, entry: memoryview) -> None:
        super().__init__(broker, topic)
        # What waits in this kernel is nothing that the broker could have limited.
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 256 * 1024)
        self.entry, self.stopped = entry, False

    def on_ready(self, events: int) -> None:
        if events & selectors.EVENT_READ:
            data = self.socket.recv(65536)
            if not data:
                raise ConnectionError("a publisher was closed")
            self.input += data
            for number in self.commands():
                if number == frames.wire.COMMANDS["SEND_RECEIPT"][0]:
                    self.receipts += 1
                elif number == frames.wire.COMMANDS["PING"][0]:
                    self.out.append(memoryview(frames.command_frame("PONG")))
                elif number == frames.wire.COMMANDS["SEND_ERROR"][0]:
                    raise ConnectionError("a SEND was refused")
        if events & selectors.EVENT_WRITE:
            if not self.out and not self.stopped:
                command = frames.base_command("SEND", {"producer_id": 1, "sequence_id": self.sent})
                head = struct.pack(">II", len(command) + len(self.entry) + 4, len(command)) + command
                self.out = [memoryview(head), self.entry]
                self.sent += 1
            if self.out:
                n = self.socket.sendmsg(self.out)
                while n and self.out:
                    step = min(n, len(self.out[0]))
                    self.out[0] = self.out[0][step:]
                    n -= step
                    if not self.out[0]:
                        self.out.pop(0)


def unfinished(broker: Broker, count: int, sent: int, announced: int = 5 << 20) -> list[list[Any]]:
    """Connections that say CONNECT, announce a frame and send a part of it; written without waiting for the broker to read."""
    hello = frames.command_frame("CONNECT", client_version="overload", protocol_version=21)
    start = hello + struct.pack(">II", announced, 100) + bytes(sent)
    peers = []
    for _ in range(count):
        peer = socket.create_connection((broker.host, broker.port), 30)
        peer.setblocking(False)
        peers.append([peer, memoryview(start)])
    return peers


def push(peers: list[list[Any]]) -> None:
    """Sends what the sockets take. Those that the broker has closed leave."""
    left = []
    for each in peers:
        try:
            if each[1]:
                each[1] = each[1][each[0].send(each[1][: 256 * 1024]):]
            elif each[0].recv(1) == b"":
                raise ConnectionError
        except BlockingIOError:
            pass
        except OSError:
            each[0].close()
            continue
        left.append(each)
    peers[:] = left


def flood(host: str, port: int, entry: bytes, count: int, go: Event, end: Event) -> None:
    """A client without a window: whole blocks of `count` SENDs, as fast as the socket takes them, receipts thrown away."""
    block = memoryview(frames.send_frame(entry, producer_id=1, sequence_id=1) * count)
    while not end.is_set():
        go.wait(1)
        if not go.is_set():
            continue
        peer = Peer(At(host, port), "persistent://public/default/flood")
        left = memoryview(b"")
        with selectors.DefaultSelector() as selector:
            selector.register(peer.socket, selectors.EVENT_READ | selectors.EVENT_WRITE)
            while go.is_set():
                for _, events in selector.select(0.1):
                    if events & selectors.EVENT_READ and not peer.socket.recv(1 << 20):
                        raise ConnectionError("the flooding client was closed")
                    if events & selectors.EVENT_WRITE:
                        left = left or block
                        try:
                            # Little at a time: the kernel lets nobody else run on this core while it copies, the quiet client neither.
                            left = left[peer.socket.send(left[: 256 << 10]):]
                        except BlockingIOError:
                            pass
        peer.socket.close()
