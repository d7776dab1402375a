"""The healthy clients of two tenants: that of the offenders, and another. They have namespaces of their own, without rates or quotas.

    create_namespaces(target, "public")
    with HealthyClients(target, "public") as healthy:
        ...
    holds, evidence = judge([healthy], MOST_SECONDS)
"""

import functools
import itertools
import json
import math
import os
import re
import socket
import time
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from http import HTTPStatus

from compare.pipeline import Refused, ack, flow, producer, send, subscribe
from helpers import raw_websocket
from rawpulsar.frames import command_frame

from .connections import Admin, Connection, Target, web_socket
from .process import ClientProcess, Script, Timer, Wait

#: The longest that a healthy client may wait.
MOST_SECONDS = 1.0
OTHER_TENANT, OTHER_ADDRESS, NAMESPACE = "quiet", "127.0.1.1", "healthy"
TINY, STEADY_PAUSE = 8, 0.05
#: The sizes of each class in bytes, and the seconds between two of its messages.
SIZE_CLASSES = {(TINY,): 0.2, (100_000,): 0.5, (200_000, 1_000_000, 500_000): 1.5, (5_000_000,): 8.0}
#: What the clients of both tenants publish in a second, and in a tour.
BYTES_A_SECOND = int(2 * sum(sum(sizes) / len(sizes) / pause for sizes, pause in SIZE_CLASSES.items()))
TOUR_BYTES = 2 * 4 * sum(map(max, SIZE_CLASSES))
#: A larger payload does not fit into the default `webSocketMaxTextFrameSize`.
LARGEST_WEB_SOCKET_SEND = 786_000
MESSAGE_ID = re.compile(rb'"messageId":"(.*?)"')


@functools.cache
def send_frame(size: int, number: int) -> bytes:
    return send(bytes(size), number)


@functools.cache
def send_text(size: int) -> bytes:
    return raw_websocket.frame(raw_websocket.TEXT, json.dumps({"payload": raw_websocket.encoded(bytes(size))}).encode())


def next_message_id(consumer: raw_websocket.WebSocket) -> str:
    found = MESSAGE_ID.search(text := consumer.next_frame()[1])
    assert found, text[:200]
    return found[1].decode()


@dataclass
class Pair:
    """A producer and a consumer of the same topics, each with a connection. Those that are not long-lived serve one message."""

    target: Target
    topics: list[str]
    is_long_lived: bool
    is_open: bool = False
    sockets: list[socket.socket] = field(default_factory=list)

    PROTOCOL = "binary"

    def subscription(self) -> str:
        """Not that of an earlier client, whose last message would be taken for a delivery."""
        return str(os.getpid()) if self.is_long_lived else os.urandom(6).hex()

    def open(self, timer: Timer) -> None:
        self.close()
        self.open_consumer(timer)
        self.open_producer(timer)
        self.is_open = True

    def close(self) -> None:
        self.is_open = False
        while self.sockets:
            self.sockets.pop().close()

    def connect(self, timer: Timer) -> Connection:
        with timer.waiting_for("a connection"):
            connection = Connection(self.target)
        self.sockets.append(connection.socket)
        with timer.waiting_for("a lookup"):
            connection.ask(*(command_frame("LOOKUP", topic=topic, request_id=number) for number, topic in enumerate(self.topics)))
        return connection

    def open_consumer(self, timer: Timer) -> None:
        self.consumer = self.connect(timer)
        options = {"subscription": self.subscription(), "subType": "Shared" if self.is_long_lived else "Exclusive",
                   "durable": self.is_long_lived, "initialPosition": "Latest"}
        with timer.waiting_for("its subscription"):
            self.consumer.ask(*(subscribe(topic, number, **options) for number, topic in enumerate(self.topics)))
        self.consumer.write(*(flow(1 << 20, number) for number in range(len(self.topics))))

    def open_producer(self, timer: Timer) -> None:
        self.producer = self.connect(timer)
        with timer.waiting_for("its producer"):
            self.producer.ask(*(producer(topic, number) for number, topic in enumerate(self.topics)))

    def publish(self, size: int) -> None:
        self.producer.ask(*(send_frame(size, number) for number in range(len(self.topics))))

    def receive(self) -> None:
        self.consumer.write(*map(ack, self.consumer.take(len(self.topics))))

    def exchange(self, size: int, timer: Timer) -> None:
        """The wait for the delivery includes that for the receipt."""
        if not self.is_open:
            self.open(timer)
        began = time.monotonic()
        with timer.waiting_for(f"the receipt of {size:,} bytes", began):
            self.publish(size)
        receipt = time.monotonic() - began
        with timer.waiting_for(f"the delivery of {size:,} bytes (the receipt took {receipt:.2f} s)", began):
            self.receive()
        if not self.is_long_lived:
            self.close()


@dataclass
class WebSocketPair(Pair):
    """Of one topic. A message that is too large for a WebSocket producer comes from a binary one."""

    largest: int = 0

    PROTOCOL = "WebSocket"

    def open_consumer(self, timer: Timer) -> None:
        options = f"/{self.subscription()}?subscriptionMode={'Durable' if self.is_long_lived else 'NonDurable'}"
        with timer.waiting_for("its subscription"):
            self.web_consumer = web_socket(self.target, "consumer", self.topics[0], options)
        self.sockets.append(self.web_consumer.socket)

    def open_producer(self, timer: Timer) -> None:
        with timer.waiting_for("its producer"):
            self.web_producer = web_socket(self.target, "producer", self.topics[0])
        self.sockets.append(self.web_producer.socket)
        if self.largest > LARGEST_WEB_SOCKET_SEND:
            super().open_producer(timer)

    def publish(self, size: int) -> None:
        if size > LARGEST_WEB_SOCKET_SEND:
            return super().publish(size)
        self.web_producer.socket.sendall(send_text(size))
        answer = self.web_producer.receive()
        if answer["result"] != "ok":
            raise Refused(str(answer))

    def receive(self) -> None:
        self.web_consumer.send({"messageId": next_message_id(self.web_consumer)})


class Messages(Script):
    """The pairs take turns, and so do the sizes."""

    def __init__(self, tenant: str, pairs: Sequence[Pair], sizes: Sequence[int], pause: float) -> None:
        self.name, self.pause, self.tour_steps = f"a client of {tenant}", pause, len(pairs)
        self._tenant, self.pairs, self.sizes = tenant, pairs, sizes

    def prepare(self) -> None:
        for pair in self.pairs:
            pair.open(Timer(self.name))
            if not pair.is_long_lived:
                pair.close()

    def step(self, number: int, timer: Timer) -> None:
        pair = self.pairs[number % len(self.pairs)]
        timer.client = f"a {'long-lived' if pair.is_long_lived else 'new'} {pair.PROTOCOL} client of {self._tenant}"
        timer.topics = pair.topics
        pair.exchange(self.sizes[number % len(self.sizes)], timer)


class AdminCalls(Script):
    """On a long-lived and on a new connection, by turns."""

    pause, tour_steps = 0.5, 2

    def __init__(self, tenant: str, target: Target, namespace: str, topic: str) -> None:
        self.name, self._tenant, self._target, self._namespace, self._topic = f"an admin of {tenant}", tenant, target, namespace, topic

    def prepare(self) -> None:
        self._long_lived = Admin(self._target)
        self._long_lived.call("PUT", self._topic, allowed=(HTTPStatus.CONFLICT,))

    def step(self, number: int, timer: Timer) -> None:
        timer.client = f"a {'new' if number % 2 else 'long-lived'} admin client of {self._tenant}"
        with closing(Admin(self._target)) as new:
            admin = new if number % 2 else self._long_lived
            with timer.waiting_for("a topic's statistics"):
                admin.call("GET", f"{self._topic}/stats")
            with timer.waiting_for("a list of topics"):
                admin.call("GET", f"persistent/{self._namespace}")
            with timer.waiting_for("the change of a policy"):
                admin.call("POST", f"namespaces/{self._namespace}/maxConsumersPerTopic", 100 + number % 2)


def scripts(target: Target, tenant: str, called: str) -> list[Script]:
    namespace = f"{tenant}/{NAMESPACE}"
    topics = target.topics(f"{namespace}/t")
    in_each_shard = Pair(target, list(itertools.islice(topics, len(target.owned))), True)
    result: list[Script] = [Messages(called, [in_each_shard], [TINY], STEADY_PAUSE), AdminCalls(called, target, namespace, next(topics))]
    for sizes, pause in SIZE_CLASSES.items():
        pairs = [Pair(target, [next(topics)], is_long_lived) for is_long_lived in (True, False)]
        pairs += [WebSocketPair(target, [next(topics)], is_long_lived, largest=max(sizes)) for is_long_lived in (True, False)]
        result.append(Messages(called, pairs, sizes, pause))
    return result


def create_namespaces(target: Target, offenders_tenant: str) -> None:
    """Also creates the tenants that are missing."""
    with closing(Admin(target)) as admin:
        for tenant in (offenders_tenant, OTHER_TENANT):
            admin.call("PUT", f"tenants/{tenant}", {"allowedClusters": ["standalone"]}, allowed=(HTTPStatus.CONFLICT,))
            admin.call("PUT", f"namespaces/{tenant}/{NAMESPACE}")


class HealthyClients(ClientProcess):
    """`expected_refusals` has the `Script.expected_refusal` of the offenders' tenant, and that of the other."""

    def __init__(self, target: Target, offenders_tenant: str, expected_refusals: tuple[str | None, str | None] = (None, None)) -> None:
        tenants = (scripts(target, offenders_tenant, "the offenders' tenant"),
                   scripts(replace(target, source=OTHER_ADDRESS), OTHER_TENANT, "another tenant"))
        for tenant, expected in zip(tenants, expected_refusals, strict=True):
            for script in tenant:
                script.expected_refusal = expected
        super().__init__(list(itertools.chain(*tenants)))


def longest_waits(processes: Sequence[ClientProcess]) -> list[Wait]:
    """That of each client, with the longest last."""
    return sorted({wait.client: wait for wait in sorted(wait for each in processes for wait in each.waits)}.values())


def judge(processes: Sequence[ClientProcess], most_seconds: float) -> tuple[bool, str]:
    """Whether the clients were served, none was closed and none waited longer, and the evidence."""
    longest = max((each.longest for each in processes if each.longest), default=None)
    failures, refusals = [failure for each in processes for failure in each.failures], sum(each.refusals for each in processes)
    waits = [wait for each in processes for wait in each.waits]
    evidence = [f"{longest}" if longest else "no client was served",
                f"{sum(wait.seconds > MOST_SECONDS for wait in waits)} of {len(waits)} waits took over {MOST_SECONDS:g} s"
                + (f", and {most_seconds:g} s are allowed" if MOST_SECONDS < most_seconds < math.inf else ""),
                *[f"{refusals} expected refusals"] * bool(refusals), *failures]
    return bool(longest and longest.seconds <= most_seconds and not failures), "; ".join(evidence)
