"""A healthy application beside an overload: a producer and a consumer of the official Python client, in a process of their own."""

import itertools
import multiprocessing
import struct
import time
from collections.abc import Iterator
from contextlib import contextmanager
from multiprocessing.connection import Connection
from typing import Any

from .processes import require

TOPIC = "persistent://public/default/healthy"
#: The sizes of each second's messages, in bytes. Their sum is below an equal share of the slow disk, or the client would flood too.
SIZES = (200_000, *[1000] * 9)
INTERVAL_SECONDS = 0.1
NUMBER = struct.Struct(">Q")
#: How long the process may take to connect, or to answer.
PATIENCE = 60


def application(url: str, parent: Connection) -> None:
    """Sends on a fixed schedule, whatever the broker does, until the parent names a number of seconds. Waits so long for the messages
    that are under way, and answers when each was due and when it was delivered."""
    import pulsar

    due: list[float] = []
    delivered: dict[int, float] = {}

    def on_message(consumer: Any, message: Any) -> None:
        delivered.setdefault(NUMBER.unpack_from(message.data())[0], time.monotonic())
        consumer.acknowledge(message)

    client = pulsar.Client(url, logger=pulsar.FileLogger(pulsar.LoggerLevel.Error, "/dev/null"))
    client.subscribe(TOPIC, "healthy", message_listener=on_message)
    producer = client.create_producer(TOPIC, send_timeout_millis=0)
    parent.send("connected")
    began = time.monotonic()
    for number, size in enumerate(itertools.cycle(SIZES)):
        moment = began + number * INTERVAL_SECONDS
        if parent.poll(max(0, moment - time.monotonic())):
            break
        due.append(moment)
        producer.send_async(NUMBER.pack(number).ljust(size, b"\0"), lambda *_: None)
    end = time.monotonic() + parent.recv()
    while len(delivered) < len(due) and time.monotonic() < end:
        time.sleep(0.05)
    parent.send([(moment, delivered.get(number)) for number, moment in enumerate(due)])
    # The parent kills this process, because closing a client waits for a broker that may be gone.
    parent.poll(PATIENCE)


class Bystander:
    def __init__(self, child: Connection) -> None:
        self._child = child
        self._answer()

    def finish(self, seconds: float) -> list[tuple[float, float | None]]:
        """For each message, the monotonic times at which it was due and delivered; None if it is still missing after `seconds`."""
        self._child.send(seconds)
        return list(self._answer())

    def _answer(self) -> Any:
        require(self._child.poll(PATIENCE), f"the healthy client has not answered for {PATIENCE} s")
        return self._child.recv()


@contextmanager
def bystander(url: str) -> Iterator[Bystander]:
    """Enter it before other connections are opened, which its process would inherit and keep open."""
    ours, theirs = multiprocessing.Pipe()
    process = multiprocessing.get_context("fork").Process(target=application, args=(url, theirs), daemon=True)
    process.start()
    theirs.close()
    try:
        yield Bystander(ours)
    finally:
        process.kill()
        process.join()
        ours.close()
