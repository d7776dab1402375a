"""The quiet tenant. It is a process of its own, so that the delays of the load's event loop are not counted."""

import asyncio
import itertools
import os
import subprocess
import sys
import threading
import time

from compare.pipeline import Pipeline, ack, flow, producer, send, subscribe
from compare.processes import Unable
from harness.broker import Broker
from harness.children import spawn

PAUSE_SECONDS = 0.05


class Probe(threading.Thread):
    """`longest` is the longest time from a send to its receipt and delivery, also of one that still waits."""

    def __init__(self, broker: Broker, topics: list[str], size: int) -> None:
        super().__init__(daemon=True)
        self.rounds, self.longest, self.error = 0, 0.0, ""
        #: "served", or what was awaited for another 0.2 s.
        self.states: list[str] = []
        self._child = spawn([sys.executable, "-m", __name__, broker.url, str(size), *topics], stdout=subprocess.PIPE, text=True,
                            env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)})
        self.start()

    def run(self) -> None:
        assert self._child.stdout
        with self._child.stdout as lines:
            for state, _, rest in (line.strip().partition(" ") for line in lines):
                if state == "failed":
                    self.error = rest
                else:
                    self.longest = max(self.longest, float(rest))
                    self.states.append(state)
                    self.rounds += state == "served"

    async def next_round(self, limit_seconds: float) -> None:
        """Returns after a round that begins from now on, or when one has taken longer than the limit."""
        goal = self.rounds + 2
        while self.rounds < goal and self.longest <= limit_seconds and self.is_alive():
            await asyncio.sleep(PAUSE_SECONDS)

    def stop(self) -> None:
        if self._child.poll() is not None:
            self.error = self.error or f"its process has ended with {self._child.returncode}"
        self._child.kill()
        self._child.wait()
        self.join()


def report(state: str, value: object) -> None:
    """In one write, so that a kill cannot cut the line."""
    os.write(sys.stdout.fileno(), f"{state} {value}\n".encode())


def take(link: Pipeline, count: int, began: float, what: str) -> list[bytes]:
    while True:
        try:
            return link.take(count)
        except TimeoutError:
            report(what, time.monotonic() - began)


def main(url: str, size: str, *topics: str) -> None:
    sender, receiver = Pipeline(Broker(url, "")), Pipeline(Broker(url, ""))
    # A message that an earlier probe has left would be taken for the delivery of a later one.
    receiver.ask([subscribe(topic, number, subscription=str(os.getpid()), initialPosition="Latest") for number, topic in enumerate(topics)])
    sender.ask([producer(topic, number) for number, topic in enumerate(topics)])
    receiver.queue(b"".join(flow(1 << 20, number) for number in range(len(topics))))
    # One topic after the other gets the message of that size.
    rounds = [b"".join(send(bytes(int(size) if number == large else 8), number) for number in range(len(topics)))
              for large in range(len(topics))]
    sender.patience = receiver.patience = 0.2
    for sends in itertools.cycle(rounds):
        began = time.monotonic()
        sender.queue(sends)
        take(sender, len(topics), began, "receipts")
        receiver.queue(b"".join(map(ack, take(receiver, len(topics), began, "deliveries"))))
        report("served", time.monotonic() - began)
        time.sleep(PAUSE_SECONDS)


if __name__ == "__main__":
    try:
        main(*sys.argv[1:])
    except (OSError, Unable) as error:
        report("failed", error)
