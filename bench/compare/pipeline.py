"""Many commands at a time on one connection. Frames stay bytes, so that a load in Python costs less than the broker."""

import os
import select
import socket
import struct
import threading
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Self

from harness.broker import Broker
from rawpulsar import wire
from rawpulsar.connection import Frame
from rawpulsar.frames import base_command, command_frame, entry_bytes, frame, send_frame

from .processes import Unable

#: Where a frame without its total size has the type of its command.
TYPE_AT = 5
TYPES = {name: number for name, (number, _) in wire.COMMANDS.items()}
PONG = command_frame("PONG")
ERRORS = {TYPES["ERROR"], TYPES["SEND_ERROR"]}
NEVER_ERRORS = {TYPES[name] for name in ("SUCCESS", "PRODUCER_SUCCESS", "SEND_RECEIPT", "MESSAGE")}
#: An answer with only the ids of a request and a transaction is at most so long. The text of an error makes it longer.
IDS_ONLY_BYTES = 25
SIZE = struct.Struct(">I")
#: The encoded field with which an ACK asks for a response.
WITH_RESPONSE = wire.encode("CommandAck", {"request_id": 1})


class Refused(Unable):
    """The broker has answered with an error."""


def require_accepted(answers: Iterable[bytes]) -> None:
    for answer in answers:
        if answer[TYPE_AT] not in NEVER_ERRORS and (len(answer) > IDS_ONLY_BYTES or answer[TYPE_AT] in ERRORS):
            fields = Frame(answer)
            if error := fields.get("error") or fields.get("error_code"):
                raise Refused(f"{error}: {fields.get('message') or fields.get('error_message')}")


def connect(client_version: str, token: str | None = None) -> bytes:
    login = {"auth_method_name": "token", "auth_data": token.encode()} if token else {}
    return command_frame("CONNECT", client_version=client_version, protocol_version=21, **login)


def producer(topic: str, number: int = 1, **fields: object) -> bytes:
    return command_frame("PRODUCER", topic=topic, producer_id=number, request_id=number, **fields)


def subscribe(topic: str, number: int = 1, **fields: object) -> bytes:
    fields = {"subscription": "s", "subType": "Shared", "initialPosition": "Earliest", **fields}
    return command_frame("SUBSCRIBE", topic=topic, consumer_id=number, request_id=number, **fields)


def selecting(selector: str, action: str) -> list[dict[str, str]]:
    """The metadata of a consumer that has the other messages dropped, or kept."""
    pairs = {"jms.filtering": "true", "jms.selector": selector, "jms.selector.reject.action": action}
    return [{"key": key, "value": value} for key, value in pairs.items()]


def flow(permits: int, number: int = 1) -> bytes:
    return command_frame("FLOW", consumer_id=number, messagePermits=permits)


def send(payload: bytes, number: int = 1, **metadata: object) -> bytes:
    """Without a checksum, so that a part of the frame can be replaced."""
    entry = entry_bytes(payload, checksum="none", **metadata)
    names = {"num_messages_in_batch": "num_messages", "txnid_least_bits": "txnid_least_bits", "txnid_most_bits": "txnid_most_bits"}
    return send_frame(entry, producer_id=number, sequence_id=0, **{name: metadata.get(key) for key, name in names.items()})


def ack_ids(ids: Iterable[bytes], more: bytes = b"", consumer: bytes = b"\x01") -> bytes:
    """An individual ACK. `consumer` is a varint, each id an encoded MessageIdData after its length, and `more` further encoded fields."""
    return frame(base_command("ACK", b"\x1a".join([b"\x08%b\x10\x00" % consumer, *ids]) + more))


def consumer_and_id(message: bytes) -> tuple[bytes, bytes]:
    """The fields with which a MESSAGE begins, as `ack_ids` takes them."""
    end = 10 if message[9] < 0x80 else wire.read_varint(message, 9)[1]
    return message[9:end], message[end + 1 : end + 2 + message[end + 1]]


def ack(message: bytes, more: bytes = b"") -> bytes:
    """The individual ACK of a MESSAGE. `more` is further encoded fields."""
    consumer, message_id = consumer_and_id(message)
    return ack_ids([message_id], more, consumer)


class Pipeline:
    """A connection after its handshake. A wait raises TimeoutError after `patience` seconds without progress."""

    def __init__(self, broker: Broker, token: str | None = None, patience: float = 120, client_version: str = "compare") -> None:
        self.patience = patience
        self.socket = socket.create_connection((broker.host, broker.port), patience)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket.setblocking(False)
        self._poll = select.poll()
        self._output, self._input = bytearray(), b""
        self._frames: list[bytes] = []
        try:
            self.ask([connect(client_version, token)])
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self.socket.close()

    def queue(self, data: bytes) -> None:
        """It is sent while the next answers are awaited."""
        self._output += data

    def read(self) -> bytes:
        """The next bytes, for a caller that finds its frames by itself."""
        while True:
            self._poll.register(self.socket, select.POLLIN | (select.POLLOUT if self._output else 0))
            ready = self._poll.poll(self.patience * 1000)
            if not ready:
                raise TimeoutError(f"no answer for {self.patience:g} s")
            if ready[0][1] & select.POLLOUT:
                del self._output[: self.socket.send(self._output)]
            if ready[0][1] != select.POLLOUT:
                if not (data := self.socket.recv(1 << 18)):
                    raise ConnectionError("the broker has closed the connection")
                return data

    def take(self, count: int) -> list[bytes]:
        """The next frames, each without its total size. Raises Refused if one is an error."""
        frames, ping = self._frames, TYPES["PING"]
        while len(frames) < count:
            known, data, at = len(frames), self._input + self.read(), 0
            while at + 4 <= len(data) and (end := at + 4 + SIZE.unpack_from(data, at)[0]) <= len(data):
                if data[at + 4 + TYPE_AT] == ping:
                    self.queue(PONG)
                else:
                    frames.append(data[at + 4 : end])
                at = end
            self._input = data[at:]
            require_accepted(frames[known:])
        self._frames = frames[count:]
        return frames[:count]

    def exchange(self, data: bytes, answers: int) -> list[bytes]:
        self.queue(data)
        return self.take(answers)

    def ask(self, commands: Sequence[bytes]) -> list[bytes]:
        """Commands that have one answer each."""
        return self.exchange(b"".join(commands), len(commands))

    def acknowledge(self, messages: Sequence[bytes]) -> None:
        """Returns when the last of the acknowledgments is stored."""
        self.exchange(b"".join(map(ack, messages[:-1])) + ack(messages[-1], WITH_RESPONSE), 1)

    def await_ack_response(self, rest: bytes) -> None:
        """For a caller of `read`. `rest` is what it has read and not used."""
        while base_command("ACK_RESPONSE", b"")[:-1] not in rest:
            rest += self.read()


def push(links: list[Pipeline], stop: threading.Event) -> None:
    """Keeps the sockets full, a frame at a time. Fails if the broker closes one."""
    frame, sent = memoryview(send(bytes(100_000))), {link.socket.fileno(): 0 for link in links}
    with select.epoll() as writable:
        for number in sent:
            writable.register(number, select.EPOLLOUT)
        while not stop.is_set():
            for number, _ in writable.poll(0.5):
                with suppress(BlockingIOError):
                    sent[number] += os.write(number, frame[sent[number] % len(frame) :])
