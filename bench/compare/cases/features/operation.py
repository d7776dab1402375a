"""What an operation is, and what it has at hand while it runs."""

import argparse
import json
import random
import reprlib
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from enum import IntEnum
from pathlib import Path
from typing import Any

from harness.broker import Broker
from harness.polling import LIMIT_SECONDS, eventually
from rawpulsar import RawConnection

from ...pipeline import Pipeline, producer
from ...processes import Unable, cpu_seconds_of_ended, require
from .http import Http
from .messages import Messages, sent
from .report import Cost
from .sites import NAMESPACE, Site

#: Of the operations that have several clients at a time.
CLIENTS = 16
#: How often a quick request is made whose cost depends on the size of something else.
CALLS = 10
#: Between two questions for a state, in seconds. They add to the servers' CPU time.
POLL_PAUSE = 0.005


class Turn(IntEnum):
    #: Looks at the whole broker, so it runs before other operations have left topics.
    FIRST = 0
    ANY = 1
    #: Restarts the brokers.
    LAST = 2


@dataclass(frozen=True)
class Operation:
    name: str
    text: str
    size: int
    run: Callable[["Trial"], None]
    on_pulsar: bool
    is_bulk: bool
    turn: Turn

    def usual_size(self, seed: int, scale: float) -> int:
        """Operations that declare the same size get the same one, so that they can be compared."""
        return max(1, round(self.size * scale * random.Random(f"{seed}/{self.size}").uniform(0.8, 1.25)))


class Interface:
    """A decorator that collects the operations of an interface. The function's docstring says what is timed."""

    def __init__(self, name: str, on_pulsar: bool = True) -> None:
        self.name, self.on_pulsar = name, on_pulsar
        self.all: list[Operation] = []

    def __call__(self, size: int, *, on_pulsar: bool = True, is_bulk: bool = False,
                 turn: Turn = Turn.ANY) -> Callable[[Callable[["Trial"], None]], None]:
        """`is_bulk`: it writes so much that it also runs with the journal in the bucket."""
        def add(run: Callable[["Trial"], None]) -> None:
            name = f"{self.name}/{run.__name__.replace('_', '-')}"
            self.all.append(Operation(name, run.__doc__ or "", size, run, self.on_pulsar and on_pulsar, is_bulk, turn))

        return add


def expect(got: object, wanted: object, what: str) -> None:
    if got != wanted:
        raise Unable(f"{what}: expected {reprlib.repr(wanted)}, got {reprlib.repr(got)}")


def partitions_of(topic: str, count: int) -> list[str]:
    return [f"{topic}-partition-{number}" for number in range(count)]


class Trial:
    """One run of an operation at the size `n`. `draw` gives the same values at every size and site. A topic's subscription is `s`."""

    def __init__(self, site: Site, args: argparse.Namespace, operation: Operation, size: int) -> None:
        self.site, self.args, self.operation, self.n = site, args, operation, size
        self.draw = random.Random(f"{args.seed}/{operation.name}")
        self.messages = Messages(self.draw)
        self.namespace, self.stack, self.http = NAMESPACE, ExitStack(), Http(site.broker)
        self._cost: Cost | None = None

    def run(self) -> Cost:
        with self.stack:
            self.stack.callback(lambda: self.http.close())
            self.operation.run(self)
        assert self._cost, f"{self.operation.name} has timed nothing"
        return self._cost

    @contextmanager
    def timed(self) -> Iterator[None]:
        self.http.reconnect()
        self.site.await_rest()
        cpu = self.site.cpu_meter()
        client, began = time.thread_time() + cpu_seconds_of_ended(), time.perf_counter()
        yield
        wall, client = time.perf_counter() - began, time.thread_time() + cpu_seconds_of_ended() - client
        self._cost = Cost(1000 * wall, 1000 * cpu(), 1000 * client)

    def timed_calls(self, path: str) -> bytes:
        """Times CALLS requests, and returns the last answer."""
        with self.timed():
            answers = [self.http.ask("GET", path) for _ in range(CALLS)]
        return answers[-1]

    def concurrently(self, work: Callable[[Http, Any], object], items: Sequence[Any]) -> None:
        """CLIENTS clients share the items."""
        def client(number: int) -> None:
            with closing(Http(self.site.broker)) as http:
                for item in items[number::CLIENTS]:
                    work(http, item)

        with ThreadPoolExecutor(CLIENTS) as pool:
            list(pool.map(client, range(min(CLIENTS, len(items)))))

    def execute(self, *command: str | Path) -> str:
        """The output of a program that must succeed."""
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=3 * LIMIT_SECONDS, check=False)
        require(not done.returncode, f"{Path(command[0]).name} has ended with {done.returncode}: {done.stderr[-500:]}")
        return done.stdout

    def restart(self) -> None:
        self.http.close()
        self.site.restart()
        self.http = Http(self.site.broker)

    def new_namespace(self, is_deleted_later: bool = True) -> str:
        """Later topics are in it. For operations that set its policies, list it, or would leave many topics."""
        self.namespace = f"public/n{next(self.site.numbers)}"
        self.site.create_namespace(self.namespace)
        if is_deleted_later:
            self.stack.callback(self.site.delete_namespace, self.namespace)
        return self.namespace

    def name(self, domain: str = "persistent") -> str:
        """Of a topic that does not exist yet."""
        return f"{domain}://{self.namespace}/t{next(self.site.numbers)}"

    def names(self, count: int) -> list[str]:
        return [self.name() for _ in range(count)]

    def topic(self, partitions: int = 0) -> str:
        """A new topic with its subscription."""
        topic = self.name()
        if partitions:
            self.http.ask("PUT", f"{topic}/partitions", partitions)
        self.add_subscriptions(topic, ["s"])
        return topic

    def add_subscriptions(self, topic: str, names: Sequence[str]) -> None:
        self.concurrently(lambda http, name: http.ask("PUT", f"{topic}/subscription/{name}"), names)

    def subscribed(self, count: int) -> str:
        """A new topic with so many subscriptions."""
        topic = self.topic()
        self.add_subscriptions(topic, [f"s{number}" for number in range(1, count)])
        return topic

    def filled(self, frames: Sequence[bytes] | None = None, topic: str | None = None) -> str:
        """A topic, by default a new one, that has these entries, by default n single messages."""
        topic = topic or self.topic()
        with self.producer(topic) as link:
            link.ask(self.messages.singles(self.n) if frames is None else frames)
        return topic

    def spread(self, partitions: int) -> str:
        """A new partitioned topic with one message in each partition."""
        topic = self.topic(partitions)
        for link, own in self.links(partitions_of(topic, partitions)).items():
            with link:
                link.ask([producer(name, number) for number, name in enumerate(own)])
                link.ask([sent(self.messages.payload(0), 0, number) for number in range(len(own))])
        return topic

    def owner(self, topic: str) -> Broker:
        return Broker(self.http.get(f"/lookup/v2/topic/{topic}")["brokerUrl"], "")

    def connect(self, broker: Broker) -> Pipeline:
        return self.stack.enter_context(Pipeline(broker, patience=LIMIT_SECONDS))

    def link(self, topic: str) -> Pipeline:
        return self.connect(self.owner(topic))

    def links(self, topics: Sequence[str]) -> dict[Pipeline, list[str]]:
        """A connection to each broker that owns some of these topics."""
        owned: dict[str, list[str]] = {}
        for topic in topics:
            owned.setdefault(self.owner(topic).url, []).append(topic)
        return {self.connect(Broker(url, "")): own for url, own in owned.items()}

    def producer(self, topic: str, **fields: Any) -> Pipeline:
        link = self.link(topic)
        link.ask([producer(topic, **fields)])
        return link

    def raw(self, topic: str) -> RawConnection:
        """A connection that decodes its frames, for single requests."""
        owner = self.owner(topic)
        connection = self.stack.enter_context(RawConnection(owner.host, owner.port))
        connection.connect()
        return connection

    def compact(self, topic: str) -> None:
        self.http.ask("PUT", f"{topic}/compaction")
        status = eventually(lambda: (found := self.http.get(f"{topic}/compaction"))["status"] != "RUNNING" and found, "compaction ends",
                            3 * LIMIT_SECONDS, POLL_PAUSE)
        expect(status["status"], "SUCCESS", f"compaction ({json.dumps(status)})")

    def listed(self) -> set[str]:
        """The topics and partitions of the namespace, without system topics."""
        return {name for name in self.http.get(f"persistent/{self.namespace}") if "/__" not in name}

    def await_value(self, value: Callable[[], object], wanted: object, what: str) -> None:
        """For a state that may follow its cause a little later."""
        eventually(lambda: value() == wanted, lambda: f"{what}: expected {wanted}, got {value()}", 10)

    def expect_backlog(self, topic: str, entries: int, stats: str = "stats") -> None:
        path = f"{topic}/{stats}?getPreciseBacklog=true"
        self.await_value(lambda: self.http.get(path)["subscriptions"]["s"]["msgBacklog"], entries, "the backlog")
