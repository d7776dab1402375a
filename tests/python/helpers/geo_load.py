"""A steady load on the same topics in several regions, and the check of what each region has stored.

No producer sends a message again, so whatever is stored twice was repeated by replication."""

import functools
import itertools
import threading
import uuid
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Self

from harness.regions import Region
from helpers.bucket_rig import until
from helpers.cluster_load import BROKEN
from helpers.geo_topics import publish, read_until
from rawpulsar import RawConnection, frames

SIZES = [64, 64, 1024, 64, 64, 64, 8192]
#: Each producer sends so many messages at once, waits for their receipts, and pauses.
BURST, PAUSE_SECONDS = 4, 0.04


@dataclass
class Producer:
    region: Region
    topic: str
    name: str
    sent: int = 0
    confirmed: set[int] = field(default_factory=set)

    def payload(self, number: int) -> bytes:
        return f"{self.name} {number} ".encode().ljust(SIZES[number % len(SIZES)], b".")

    def send_burst(self, connection: RawConnection) -> None:
        numbers = range(self.sent, self.sent + BURST)
        self.sent = numbers.stop
        for number in numbers:
            entry = frames.entry_bytes(self.payload(number), producer_name=self.name, sequence_id=number)
            connection.write(frames.send_frame(entry, producer_id=1, sequence_id=number, num_messages=1))
        for number in numbers:
            connection.expect("SEND_RECEIPT", sequence_id=number)
            self.confirmed.add(number)

    def check(self, region: Region, log: list[bytes]) -> set[int]:
        """Checks its messages in a region's log, and returns their numbers."""
        where, own = f"{self.name} in {region.name}", [each for each in log if each.startswith(f"{self.name} ".encode())]
        numbers = [int(each.split()[1]) for each in own]
        assert own == list(map(self.payload, numbers)), f"{where}: a message has wrong bytes"
        for earlier, later in itertools.pairwise(numbers):
            assert earlier < later, f"{where}: message {later} follows {earlier}"
        lost = sorted(self.confirmed.difference(numbers))
        assert not lost, f"{where}: {len(lost)} confirmed messages are lost: {lost[:10]}"
        return set(numbers)


class Load:
    """Two producers and a reader for each topic in each region. Runs within `with`."""

    def __init__(self, regions: Sequence[Region], topics: Sequence[str]) -> None:
        self._regions, self._topics, self._places = regions, topics, list(itertools.product(regions, topics))
        self._producers = [Producer(region, topic, f"{region.name}-{number}") for number, (region, topic) in enumerate(self._places * 2)]
        #: The last number that was read, by the names of the region and the producer.
        self._read: dict[tuple[str, str], int] = {}
        self._stopping, self._pool = threading.Event(), ThreadPoolExecutor(3 * len(self._places))
        self._clients: list[Future[None]] = []

    def __enter__(self) -> Self:
        sessions = [functools.partial(self._produce, producer) for producer in self._producers]
        sessions += [functools.partial(self._follow, *place) for place in self._places]
        self._clients = [self._pool.submit(self._repeat, session) for session in sessions]
        return self

    def __exit__(self, *_: object) -> None:
        self._stopping.set()
        self._pool.shutdown()
        for client in self._clients:
            client.result()

    def _repeat(self, session: Callable[[], None]) -> None:
        while not self._stopping.wait(PAUSE_SECONDS):
            with suppress(*BROKEN):
                session()

    def _produce(self, producer: Producer) -> None:
        with producer.region.connect(producer.topic) as connection:
            connection.producer(producer.topic, producer_name=producer.name)
            while not self._stopping.wait(PAUSE_SECONDS):
                producer.send_burst(connection)

    def _follow(self, region: Region, topic: str) -> None:
        with region.connect(topic) as connection:
            connection.subscribe(topic, uuid.uuid4().hex, position="Latest", durable=False)
            connection.flow(1 << 30)
            while not self._stopping.is_set():
                with suppress(TimeoutError):
                    if (frame := connection.next(0.1)).type != "MESSAGE":
                        return
                    name, number, _ = frame.payload.decode().split()
                    self._read[region.name, name] = int(number)

    def await_progress(self) -> None:
        """Returns when a new message of each producer has been read in each region."""
        goals = {(region.name, producer.name): producer.sent for region in self._regions for producer in self._producers}

        def behind() -> list[str]:
            return [f"{key} is at {self._read.get(key)} of {goal}" for key, goal in goals.items() if self._read.get(key, -1) < goal]

        until(lambda: not behind(), lambda: f"replication goes on; {behind()}")

    def _logs(self, topic: str) -> dict[Region, list[bytes]] | None:
        """All that each region will ever have. None if a shard has moved meanwhile."""
        ends = {region: uuid.uuid4().hex.encode() for region in self._regions}
        with suppress(*BROKEN):
            for region, end in ends.items():
                publish(region, topic, end)
            return {region: read_until(region, topic, *ends.values()) for region in self._regions}
        return None

    def check(self) -> int:
        """Ends the load. Each region must have each producer's messages once and in order. Returns how many were confirmed."""
        self.await_progress()
        self.__exit__()
        for topic in self._topics:
            logs = until(functools.partial(self._logs, topic), f"all regions have the end of {topic}")
            for producer in (each for each in self._producers if each.topic == topic):
                stored = [producer.check(region, log) for region, log in logs.items()]
                partial = sorted(set.union(*stored) - set.intersection(*stored))
                assert not partial, f"{producer.name}: only some regions have the messages {partial[:10]}"
            for source, target in itertools.permutations(self._regions, 2):
                source.await_sent(topic, target)
        return sum(len(producer.confirmed) for producer in self._producers)
