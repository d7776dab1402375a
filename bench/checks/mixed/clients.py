"""The clients of one application. All applications take this same course, with other sizes."""

import asyncio
import functools
import itertools
import math
import os
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar

from compare.pipeline import selecting
from compare.processes import Unable, require
from harness.broker import BrokerProcess
from rawpulsar import wire
from rawpulsar.frames import base_command, entry_bytes, frame

from ..healthy.process import SHORT_OF_MEMORY
from ..link import CHUNK, Arrivals, Link, Pace, acknowledgment, dial, permits
from .draw import SLOW_SPEEDS, WEEK, Application
from .policies import lift_rate
from .site import Site

#: A client that is refused for memory so often gives up. The rule of refusals judges whether the broker was right.
TRIES, RETRY_SECONDS = 8, 0.3
OVER_QUOTA = "ProducerBlockedQuota"
#: The subscriptions that an application that leaves has open at a time.
VISIT = 2000
#: Further connections of an application are plain: a handshake costs this program up to 10 ms.
MOST_TLS = 100
HANDSHAKES_AT_ONCE, REQUESTS_AT_ONCE = 50, 500
TOPICS_AFTER_THE_KILL = 8

T = TypeVar("T")


@dataclass(slots=True)
class Topic:
    name: str
    #: The positions that have a receipt and are due.
    owed: set[bytes] = field(default_factory=set)
    #: One of its consumers has given up, so nothing is published to it.
    is_given_up: bool = False


@dataclass(slots=True)
class Producer:
    topic: Topic
    unconfirmed: int


@dataclass(slots=True)
class Consumer:
    topic: Topic
    subscription: str
    received: set[bytes] = field(default_factory=set)


async def together(works: Iterable[Coroutine[Any, Any, T]]) -> list[T]:
    """The first error ends the other works, and is raised."""
    try:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(work) for work in works]
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
    return [task.result() for task in tasks]


def opening(command: str, topic: Topic, number: int, more: bytes = b"") -> bytes:
    """A PRODUCER or SUBSCRIBE whose client and request have this number."""
    ids = (b"\x10%b\x18%b" if command == "PRODUCER" else b"\x20%b\x28%b") % ((wire.varint(number),) * 2)
    return frame(base_command(command, b"\x0a%c%b%b%b" % (len(topic.name), topic.name.encode(), ids, more)))


class Clients:
    """`stage` says what they are doing, if anything."""

    def __init__(self, application: Application, site: Site, healthy_round: Callable[[], Awaitable[None]]) -> None:
        self.application, self._site, self._healthy_round = application, site, healthy_round
        self.topics = [Topic(name) for name in application.topic_names()]
        self.stage, self._moved_at, self._last_error = "", 0.0, ""
        self.topics_in_use = self.deliveries = self.given_up = self.reconnects = 0
        self._links: list[Link] = []
        self._consumers: dict[Link, dict[bytes, Consumer]] = {}
        self._handshakes, self._has_backlog = asyncio.Semaphore(HANDSHAKES_AT_ONCE), asyncio.Event()
        self._first_subscription, self._dialed = 0, itertools.count()

    def after_the_kill(self) -> "Clients":
        """Clients for some of the topics, with one more message for each. An absent subscription comes back for all that it is owed."""
        it = self.application
        again = Clients(replace(Application(it.name, it.tenant), subscription_type=it.subscription_type), self._site, self._healthy_round)
        comes_back = it.absent and not it.retention_mib
        used = [topic for topic in self.topics if topic.owed]
        again.topics = [topic if comes_back else Topic(topic.name) for topic in used[:: len(used) // TOPICS_AFTER_THE_KILL + 1]]
        again._first_subscription = it.subscriptions if comes_back else 0
        # These policies may drop the message before it is delivered.
        if it.ttl_seconds or it.evicting_quota:
            again.application = replace(again.application, subscriptions=0)
        return again

    async def run(self) -> None:
        it = self.application
        if it.leaves:
            step = VISIT // it.absent
            for first in range(0, len(self.topics), step):
                await self._use(self.topics[first : first + step])
                self.close()
                if self.given_up:
                    break
        else:
            await self._use(self.topics)
        self.stage = ""

    def close(self) -> None:
        for link in self._links:
            link.close()
        self._links, self._consumers, self.topics_in_use = [], {}, 0

    @property
    def selectors(self) -> int:
        """The consumers with a selector that a broker has accepted, and that are still connected."""
        return sum(link.consumers for link in self._links if not link.ending) if self.application.selector else 0

    def require_progress(self, patience: float) -> None:
        self._require_consumers()
        if self.stage and time.monotonic() > self._moved_at + patience:
            lacks = [f"{each.subscription} of {each.topic.name} lacks {len(missing)} of {len(each.topic.owed)}"
                     for consumers in self._consumers.values() for each in consumers.values()
                     if (missing := each.topic.owed - each.received)]
            raise Unable("; ".join([f"{self.application.namespace} has stood still for {patience:g} s", f"{len(lacks)} consumers wait",
                                    *lacks[:2], f"the last error: {self._last_error or 'none'}"]))

    def _require_consumers(self) -> None:
        for link in self._consumers:
            require(not link.ending, f"a consumer of {self.application.namespace} that reads is cut off: {link.ending}")

    def _move(self, stage: str = "") -> None:
        self.stage, self._moved_at = stage or self.stage, time.monotonic()

    async def _use(self, topics: list[Topic]) -> None:
        self._move("subscribing")
        self.topics_in_use = len(topics)
        owners: dict[BrokerProcess, list[Topic]] = {}
        for topic in topics:
            owners.setdefault(self._site.owner(topic.name), []).append(topic)
        await together(self._subscribe(broker, owned) for broker, owned in owners.items())
        self._move("opening producers")
        groups = [(broker, producers) for broker, owned in owners.items() for producers in self._producers(owned)]
        opened = await together(self._open_producers(*group) for group in groups)
        self._move("publishing")
        work = asyncio.ensure_future(self._exchange(self._publish(broker, *each) for (broker, _), each in zip(groups, opened, strict=True)))
        try:
            await together([self._consume(work), self._lift("publishRate", self.application.publish_rate, work)])
            await work
        finally:
            work.cancel()

    async def _exchange(self, publishers: Iterable[Coroutine[Any, Any, None]]) -> None:
        try:
            await together(publishers)
        finally:
            self._has_backlog.set()
        self._move("consuming")
        for link, consumers in self._consumers.items():
            for each in consumers.values():
                with suppress(ConnectionError):
                    await link.until(functools.partial(each.topic.owed.issubset, each.received))
        self._require_consumers()

    async def _lift(self, policy: str, rate: int, work: asyncio.Future[None]) -> None:
        """The healthy clients have to be served while the rate still holds."""
        if rate:
            await asyncio.wait([work], timeout=self.application.slow_seconds)
            await self._healthy_round()
            await asyncio.to_thread(lift_rate, self._site.brokers[0], self.application, policy)

    async def _connect(self, broker: BrokerProcess) -> Link | None:
        for _ in range(TRIES):
            try:
                async with self._handshakes:
                    host, port, tls = self._site.address(broker, self.application.tls and next(self._dialed) < MOST_TLS)
                    _, link = await asyncio.get_running_loop().create_connection(
                        Link, sock=await dial(host, port, bool(self.application.slow_readers)), ssl=tls,
                        server_hostname=host if tls else None)
                    self._links.append(link)
                    await link.until(functools.partial(getattr, link, "is_connected"))
                return link
            except OSError as error:
                self._last_error = f"connecting: {error}"
            await asyncio.sleep(RETRY_SECONDS)
        return None

    async def _open(self, broker: BrokerProcess, requests: dict[int, bytes]) -> tuple[Link | None, set[int]]:
        """A new connection with these clients, and the numbers of those that have given up."""
        link, refusals = await self._connect(broker), 0
        while link and requests and refusals < TRIES:
            asked = dict(itertools.islice(requests.items(), REQUESTS_AT_ONCE))
            errors = await link.ask(asked)
            for number in asked.keys() - errors.keys():
                del requests[number]
            if not errors:
                # Connecting again and again is no progress.
                if not self.reconnects:
                    self._move()
                continue
            self._last_error = next(iter(errors.values()))
            refusals += all(SHORT_OF_MEMORY in error for error in errors.values())
            if any(OVER_QUOTA in error for error in errors.values()):
                self._has_backlog.set()
            await asyncio.sleep(RETRY_SECONDS)
        self.given_up += len(requests)
        return link, set(requests)

    async def _attach(self, broker: BrokerProcess, topics: list[Topic], names: list[str], is_durable: bool) -> Link | None:
        kind = self.application.subscription_type if is_durable else "Exclusive"
        metadata = selecting("JMSTimestamp > 0", self.application.selector) if self.application.selector else []
        options = [wire.encode("CommandSubscribe", {"subscription": name, "subType": kind, "durable": is_durable,
                                                    "initialPosition": "Earliest", "metadata": metadata}) for name in names]
        wanted = [(topic, more) for topic in topics for more in options]
        link, refused = await self._open(broker, {number: opening("SUBSCRIBE", topic, number, more)
                                                  for number, (topic, more) in enumerate(wanted)})
        for number in refused:
            wanted[number][0].is_given_up = True
        self._move()
        return link

    async def _subscribe(self, broker: BrokerProcess, topics: list[Topic]) -> None:
        it = self.application

        async def attend(name: str, is_durable: bool, reads: bool) -> None:
            if not (link := await self._attach(broker, topics, [name], is_durable)):
                return
            consumers = {wire.varint(number): Consumer(topic, name) for number, topic in enumerate(topics) if not topic.is_given_up}
            if reads:
                self._consumers[link] = consumers
                link.on_arrivals = functools.partial(self._receive, link, consumers)
            elif not link.ending:
                link.write(b"".join(permits(number, it.permits) for number in consumers))
                link.transport.pause_reading()

        async def crawl(number: int) -> None:
            if link := await self._attach(broker, topics, [f"slow{number}"], False):
                self._consumers[link] = {}
                link.read_at(Pace(SLOW_SPEEDS[number % len(SLOW_SPEEDS)], math.inf))
                link.write(b"".join(permits(wire.varint(each), it.permits) for each in range(len(topics))))
                await link.read_apart()

        names = [f"s{self._first_subscription + number}" for number in range(it.subscriptions + it.absent)]
        if it.absent and (away := await self._attach(broker, topics, names[it.subscriptions :], True)):
            away.close()
        await together([*(attend(name, True, True) for name in names[: it.subscriptions]),
                        *(attend(f"reader{number}", False, number < it.readers) for number in range(it.readers + it.idle_readers)),
                        *map(crawl, range(it.slow_readers))])

    async def _consume(self, work: asyncio.Future[None]) -> None:
        it = self.application
        if it.catches_up:
            await self._has_backlog.wait()
        for link, consumers in self._consumers.items():
            if consumers:
                link.read_at(Pace(it.downlink, it.slow_seconds))
                link.write(b"".join(permits(number, it.permits) for number in consumers))
        await self._lift("subscriptionDispatchRate", it.dispatch_rate, work)

    def _receive(self, link: Link, consumers: dict[bytes, Consumer], arrivals: Arrivals) -> None:
        answers = []
        for number, positions in arrivals.items():
            received = consumers[number].received
            if not received.issuperset(positions):
                self._move()
            received.update(positions)
            self.deliveries += len(positions)
            answers += [acknowledgment(number, positions), permits(number, len(positions))]
        link.write(b"".join(answers))

    def _producers(self, topics: list[Topic]) -> list[list[Producer]]:
        """Those of each connection to the owner of these topics."""
        it, topics = self.application, [topic for topic in topics if not topic.is_given_up]
        connections = max(1, it.connections * len(topics) // len(self.topics))
        producers = [Producer(topic, it.messages) for topic in itertools.islice(itertools.cycle(topics), max(connections, len(topics)))]
        return [producers[first::connections] for first in range(connections)]

    async def _open_producers(self, broker: BrokerProcess, producers: list[Producer]) -> tuple[Link | None, dict[bytes, Producer]]:
        while True:
            try:
                link, refused = await self._open(broker, {n: opening("PRODUCER", each.topic, n) for n, each in enumerate(producers)})
                return link, {wire.varint(n): each for n, each in enumerate(producers) if n not in refused}
            except ConnectionError as error:
                await self._back_off(error)

    async def _back_off(self, error: ConnectionError) -> None:
        self._last_error = str(error)
        self.reconnects += 1
        await asyncio.sleep(RETRY_SECONDS)

    async def _publish(self, broker: BrokerProcess, link: Link | None, producers: dict[bytes, Producer]) -> None:
        """Connects again and repeats what has no receipt, as a client does that a quota has closed."""
        pace = Pace(self.application.uplink, self.application.slow_seconds)
        while link:
            try:
                return await self._send(link, producers, pace)
            except ConnectionError as error:
                await self._back_off(error)
            link, producers = await self._open_producers(broker, [each for each in producers.values() if each.unconfirmed])

    async def _send(self, link: Link, producers: dict[bytes, Producer], pace: Pace) -> None:
        def confirm(arrivals: Arrivals) -> None:
            self._move()
            for number, positions in arrivals.items():
                producer = producers[number]
                producer.unconfirmed -= len(positions)
                if self.application.delay_seconds != WEEK and not self.application.selector:
                    producer.topic.owed.update(positions)
                elif not producer.unconfirmed:
                    producer.topic.owed.add(positions[-1])

        link.on_arrivals = confirm
        for frames in self._frames({number: each.unconfirmed for number, each in producers.items()}):
            await link.send(frames, pace)
        await link.until(lambda: not any(each.unconfirmed for each in reversed(producers.values())))

    @functools.cached_property
    def _entries(self) -> tuple[bytes, bytes]:
        """A producer's last entry, which has no delay and is selected, and its others."""
        it = self.application
        payload, due = os.urandom(it.size), int((time.time() + it.delay_seconds) * 1000) if it.delay_seconds else None
        return entry_bytes(payload, "none", event_time=1), entry_bytes(payload, "none", deliver_at_time=due)

    def _frames(self, counts: dict[bytes, int]) -> Iterator[bytes]:
        """So many SENDs of each producer, by turns."""
        commands = {number: base_command("SEND", b"\x08%b\x10\x00" % number) for number in counts}
        chunk = bytearray()
        for left in range(max(counts.values(), default=0), 0, -1):
            entry = self._entries[left > 1]
            for number, command in commands.items():
                if counts[number] >= left:
                    chunk += frame(command, entry)
                if len(chunk) >= CHUNK:
                    yield bytes(chunk)
                    chunk.clear()
        yield bytes(chunk)
