"""A job queue with one producer and one worker, which moves between regions."""

import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Event

from harness.regions import Region
from rawpulsar.connection import Frame

from ..pipeline import Pipeline, ack, flow, producer, send, subscribe

JOBS_PER_SECOND, ROUNDS_PER_SECOND = 1000, 10
MONTH = 30 * 86_400
#: Replication is asynchronous, so no job is cancelled in the last seconds before a move.
NOTICE = 2


def job(name: bytes, delay: float = 0) -> bytes:
    now = time.time()
    return send(name, publish_time=round(now * 1000), deliver_at_time=round((now + delay) * 1000) if delay else None)


class JobQueue:
    def __init__(self, topic: str) -> None:
        self._topic = topic
        self._due = 0
        self._runs: Counter[bytes] = Counter()

    def schedule(self, region: Region, count: int) -> None:
        """Adds jobs that wait for a month."""
        with Pipeline(region.broker) as link:
            link.ask([producer(self._topic)])
            for first in range(0, count, 1000):
                link.ask([job(b"waits", MONTH)] * min(1000, count - first))

    def produce(self, region: Region, seconds: float) -> None:
        """Each round also has a job that waits, and a cancelled one that was due after the move."""
        with Pipeline(region.broker) as link:
            link.ask([producer(self._topic)])
            began = time.monotonic()
            for number in range(round(seconds * ROUNDS_PER_SECOND)):
                at = number / ROUNDS_PER_SECOND
                time.sleep(max(0, began + at - time.monotonic()))
                numbers = range(self._due, self._due + JOBS_PER_SECOND // ROUNDS_PER_SECOND)
                link.ask([job(b"waits", MONTH), *(job(b"%d" % each) for each in numbers)])
                self._due = numbers.stop
                if at < seconds - NOTICE:
                    ledger, entry = Frame(link.ask([job(b"cancelled", seconds - at + NOTICE)])[0]).position
                    region.admin("POST", f"{self._topic}/subscription/s/skipByMessageIds",
                                 {"type": "messageId", "messageIds": [{"ledgerId": ledger, "entryId": entry}]})

    @contextmanager
    def worker(self, region: Region) -> Iterator[None]:
        ends = Event()
        with Pipeline(region.broker) as link, ThreadPoolExecutor(1) as pool:
            link.ask([subscribe(self._topic, replicate_subscription_state=True)])
            work = pool.submit(self._work, link, ends)
            try:
                yield
            finally:
                ends.set()
                work.result()

    def _work(self, link: Pipeline, ends: Event) -> None:
        link.patience = 0.1
        link.queue(flow(1 << 30))
        while True:
            try:
                [message] = link.take(1)
                self._runs[Frame(message).payload] += 1
                link.queue(ack(message))
            except TimeoutError:
                if ends.is_set():
                    return
            except ConnectionError:
                return

    def missing(self) -> int:
        return sum(b"%d" % number not in self._runs for number in range(self._due))

    def wrongly_run(self) -> int:
        return self._runs[b"cancelled"] + self._runs[b"waits"]

    def repeats(self) -> int:
        return self._runs.total() - len(self._runs)
