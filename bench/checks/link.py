"""A connection with a speed. It decodes only the ids of receipts and messages, and skips payloads.

`Pipeline` blocks its thread and keeps whole frames, so it cannot serve the hundreds of paced connections that share one event loop here.
"""

import asyncio
import functools
import re
import socket
import struct
import sys
import threading
import time
from collections.abc import Callable, Mapping
from typing import cast

from compare.pipeline import PONG, TYPES, ack_ids, connect
from rawpulsar import wire
from rawpulsar.connection import Frame
from rawpulsar.frames import base_command, frame

CONNECT = connect("mixed")
MESSAGE, RECEIPT, SUCCESS, PRODUCER_SUCCESS = (TYPES[name] for name in ("MESSAGE", "SEND_RECEIPT", "SUCCESS", "PRODUCER_SUCCESS"))
SIZES = struct.Struct(">II")
#: In a MESSAGE or SEND_RECEIPT: the client's number, and the ledger and entry as an encoded MessageIdData.
IDS = re.compile(rb"\x08..V\x08(V)(?:\x12|\x10V\x1a)V(\x08V\x10V)".replace(b"V", rb"[\x80-\xff]*[\x00-\x7f]"), re.DOTALL)
#: The first field of a command, which in an answer is the id of the request.
FIRST_FIELD = re.compile(rb"\x08.VV\x08".replace(b"V", rb"[\x80-\xff]*[\x00-\x7f]"), re.DOTALL)
CHUNK = 256 << 10

#: Positions by the encoded number of their producer or consumer.
Arrivals = dict[bytes, list[bytes]]


def acknowledgment(consumer: bytes, positions: list[bytes]) -> bytes:
    return ack_ids([b"%c%b" % (len(each), each) for each in positions], consumer=consumer)


def permits(consumer: bytes, count: int) -> bytes:
    return frame(base_command("FLOW", b"\x08%b\x10%b" % (consumer, wire.varint(count))))


class Commands:
    """Finds the commands in a stream. One counts when the last byte of its frame has come."""

    def __init__(self) -> None:
        self._rest, self._unfinished, self._missing = b"", b"", 0

    def feed(self, data: bytes) -> list[bytes]:
        if self._missing > len(data):
            self._missing -= len(data)
            return []
        commands = [self._unfinished] if self._missing else []
        data, at = self._rest + data, self._missing
        end = len(data)
        while at + 8 <= end:
            total, size = SIZES.unpack_from(data, at)
            if at + 8 + size > end:
                break
            commands.append(data[at + 8 : at + 8 + size])
            at += 4 + total
        self._rest, self._missing = data[at:], max(0, at - end)
        if self._missing:
            self._unfinished = commands.pop()
        return commands


class Pace:
    """A speed that ends after some seconds."""

    def __init__(self, bytes_a_second: int = 0, seconds: float = 0) -> None:
        self._speed, self._end = bytes_a_second, time.monotonic() + seconds

    def pause(self, size: int) -> float:
        return max(0, min(size / self._speed, self._end - time.monotonic())) if self._speed else 0


async def dial(host: str, port: int, is_slow: bool) -> socket.socket:
    """Loopback would buffer tens of megabytes, and so hide a slow reader. A slow link also makes its progress in small steps."""
    link = socket.socket()
    try:
        link.setblocking(False)
        link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        link.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 8192 if is_slow else CHUNK)
        if is_slow:
            link.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1460)
        await asyncio.get_running_loop().sock_connect(link, (host, port))
    except BaseException:
        link.close()
        raise
    return link


@functools.cache
def own_loop() -> asyncio.AbstractEventLoop:
    """An event loop in another thread. It needs the interpreter's lock after each system call, so that changes hands more often."""
    sys.setswitchinterval(0.0002)
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()
    return loop


class Link(asyncio.Protocol):
    """`ending` says why it has ended. A wait then raises ConnectionError. `consumers` counts the accepted SUBSCRIBEs."""

    transport: asyncio.Transport

    def __init__(self) -> None:
        self.on_arrivals: Callable[[Arrivals], None] = lambda _: None
        self.ending, self.is_connected, self.consumers = "", False, 0
        self._commands, self._changed, self._reading = Commands(), asyncio.Event(), Pace()
        self._is_writable, self._is_within_frame, self._owes_pong = True, False, False
        self._answers: dict[int, str] = {}
        self._is_apart = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        if not self.is_connected:
            self.write(CONNECT)

    def connection_lost(self, error: Exception | None) -> None:
        self.ending = self.ending or f"the broker has closed the connection ({error or 'in good order'})"
        self._changed.set()

    def pause_writing(self) -> None:
        self._is_writable = False

    def resume_writing(self) -> None:
        self._is_writable = True
        self._changed.set()

    def data_received(self, data: bytes) -> None:
        arrivals: Arrivals = {}
        for command in self._commands.feed(data):
            if command[1] in (MESSAGE, RECEIPT) and (found := IDS.match(command)):
                arrivals.setdefault(found[1], []).append(found[2])
            elif command[1] in (SUCCESS, PRODUCER_SUCCESS) and (found := FIRST_FIELD.match(command)):
                self._answers[wire.read_varint(command, found.end())[0]] = ""
                self.consumers += command[1] == SUCCESS
            else:
                self._handle(Frame(frame(command)[4:]))
        if arrivals:
            self.on_arrivals(arrivals)
        self._changed.set()
        if not self.ending and (pause := self._reading.pause(len(data))):
            self.transport.pause_reading()
            asyncio.get_running_loop().call_later(pause, self._resume_reading)

    def _resume_reading(self) -> None:
        if not self.ending:
            self.transport.resume_reading()

    def _handle(self, command: Frame) -> None:
        if command.type == "CONNECTED":
            self.is_connected = True
        elif command.type == "ERROR" and self.is_connected:
            self._answers[command["request_id"]] = f"{command['error']}: {command['message']}"
        elif command.type not in ("PING", "ACTIVE_CONSUMER_CHANGE"):
            self.close(repr(command))
        elif command.type == "PING":
            self._owes_pong = True
            self._answer_ping()

    def _answer_ping(self) -> None:
        if self._owes_pong and not self._is_within_frame:
            self._owes_pong = False
            self.write(PONG)

    def close(self, reason: str = "closed by the client") -> None:
        if not self.ending:
            self.ending = reason
            if self._is_apart:
                own_loop().call_soon_threadsafe(self.transport.abort)
            else:
                self.transport.abort()

    async def read_apart(self) -> None:
        """Goes on in `own_loop`, and can only be closed from now on. One turn of a loaded event loop can take five seconds, after which
        a broker rightly takes a reader for stalled."""
        peer, self._is_apart = self.transport.get_extra_info("socket").dup(), True
        self.transport.set_protocol(asyncio.Protocol())
        self.transport.abort()
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(own_loop().create_connection(lambda: self, sock=peer), own_loop()))

    def read_at(self, pace: Pace) -> None:
        self._reading = pace

    def write(self, data: bytes) -> None:
        if not self.ending and not self.transport.is_closing():
            self.transport.write(data)

    async def until(self, condition: Callable[[], object]) -> None:
        while not condition():
            if self.ending:
                raise ConnectionError(self.ending)
            self._changed.clear()
            await self._changed.wait()

    async def send(self, frames: bytes, pace: Pace) -> None:
        self._is_within_frame, step = True, CHUNK // 8 if pace.pause(1) else CHUNK
        for at in range(0, len(frames), step):
            await self.until(lambda: self._is_writable and not self.ending)
            self.write(part := frames[at : at + step])
            await asyncio.sleep(pace.pause(len(part)))
        self._is_within_frame = False
        self._answer_ping()

    async def ask(self, requests: Mapping[int, bytes]) -> dict[int, str]:
        """The errors, by the ids of their requests."""
        self._answers = {}
        self.write(b"".join(requests.values()))
        await self.until(lambda: len(self._answers) == len(requests))
        return {number: error for number, error in self._answers.items() if error}
