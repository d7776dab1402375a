"""Measures the table of docs/sizing.md: the memory that one more thing of a kind takes.

Each row has a new broker with one core. The things are added in two equal halves, and the figure is the growth of RssAnon during the
second half, divided by its count; the first half fills the buffers. Names have about 40 bytes. Idle topics and holes are measured after
a stop and a start, because the load that makes them takes more memory than they do.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

from helpers.raw_websocket import WebSocket
from rawpulsar.frames import command_frame

from ..case import MIB, Case
from ..limited import LimitedBroker, limited_broker, limited_parser
from ..pipeline import Pipeline, flow, producer, send, subscribe
from ..processes import allow_open_files
from ..servers import memory_mib
from . import holes, idle_topics
from .idle_topics import topic

ROWS = ["connections", "topics", "subscriptions", "producers", "consumers", "deliveries", "producer-names", "transactions", "websockets",
        "idle-topics", "holes"]
#: So few at a time that the commands on their way take no memory to speak of.
STEP = 200


class Costs(Case):
    @contextmanager
    def started(self, *flags: str) -> Iterator[Pipeline]:
        self.broker: LimitedBroker
        flags = ("--managed-ledger-cache-size-mb=1", "--keep-alive-interval-seconds=3600", "--max-clients-per-connection=1000000", *flags)
        with limited_broker(self.args, *flags) as self.broker, Pipeline(self.broker) as link:
            yield link

    def cost(self, what: str, half: int, add: Callable[[range], object], step: int = STEP, restarts: bool = False) -> None:
        half, levels = max(1, round(half * self.args.scale / step)) * step, []
        for first in (0, half):
            for at in range(first, first + half, step):
                add(range(at, at + step))
            if restarts:
                self.broker.stop()
                self.broker.start()
            time.sleep(0.5)
            levels.append(memory_mib(self.broker))
        self.row(what, "", f"{(levels[1] - levels[0]) * MIB / half:,.1f} bytes, over {half:,}", None)

    def cost_of_commands(self, what: str, half: int, *commands: Callable[[int], bytes], flags: tuple[str, ...] = ()) -> None:
        with self.started(*flags) as link:
            self.cost(what, half, lambda numbers: [link.ask(list(map(command, numbers))) for command in commands])

    def connections(self) -> None:
        with self.started(), ExitStack() as stack:
            self.cost("an idle connection", 4000, lambda numbers: [stack.enter_context(Pipeline(self.broker)) for _ in numbers])

    def topics(self) -> None:
        self.cost_of_commands("a loaded topic with a message, a subscription, a producer and a consumer", 8000,
                              lambda n: subscribe(topic(n), n), lambda n: producer(topic(n), n), lambda n: send(b"x", n))

    def subscriptions(self) -> None:
        self.cost_of_commands("one more subscription", 8000, lambda n: subscribe(topic(n % STEP), n, subscription=f"{n:040}"),
                              lambda n: command_frame("CLOSE_CONSUMER", consumer_id=n, request_id=n))

    def producers(self) -> None:
        self.cost_of_commands("one more producer", 8000, lambda n: producer(topic(n % STEP), n))

    def consumers(self) -> None:
        self.cost_of_commands("one more consumer", 8000, lambda n: subscribe(topic(n % STEP), n))

    def deliveries(self) -> None:
        step = 10_000
        with self.started() as link:
            link.ask([subscribe(topic(0)), producer(topic(0))])
            link.ask([send(b"x")] * step)

            def deliver(numbers: range) -> None:
                link.ask([subscribe(topic(0), numbers.stop, subscription=str(numbers.stop))])
                link.exchange(flow(step, numbers.stop), step)

            self.cost("an unacknowledged message of a Shared consumer", 200_000, deliver, step)

    def producer_names(self) -> None:
        self.cost_of_commands("a producer's name, with deduplication", 20_000,
                              lambda n: producer(topic(n % STEP), n, producer_name=f"{n:040}"),
                              lambda n: send(b"x", n, producer_name=f"{n:040}"),
                              lambda n: command_frame("CLOSE_PRODUCER", producer_id=n, request_id=n),
                              flags=("--broker-deduplication-enabled=true",))

    def transactions(self) -> None:
        self.cost_of_commands("an open transaction, without topics", 20_000,
                              lambda n: command_frame("NEW_TXN", request_id=1, txn_ttl_millis=3_600_000, tc_id=n % 16))

    def websockets(self) -> None:
        with self.started(), ExitStack() as stack:
            def publish(_: range) -> None:
                peer = WebSocket(f"{self.broker.admin}/ws/v2/producer/persistent/public/default/t")
                stack.callback(peer.socket.close)
                peer.publish(b"x")

            self.cost("a WebSocket producer", 200, publish, 1)

    def idle_topics(self) -> None:
        step = idle_topics.BLOCK
        with self.started("--buffer-memory=64"):
            self.cost("an idle topic with a message and a subscription", 100_000,
                      lambda numbers: idle_topics.populate(self.broker, range(numbers.start // step, numbers.stop // step)), step, True)

    def holes(self) -> None:
        blocks = max(1, round(3000 * self.args.scale))
        with self.started(holes.WINDOW):
            self.cost("a hole in acknowledgments, at every second message", 1, lambda _: holes.make_holes(self.broker, blocks),
                      blocks * holes.BLOCK, True)


def main(arguments: list[str]) -> int:
    parser = limited_parser("costs", __doc__, 4096)
    parser.rows(ROWS)
    parser.scale()
    args = parser.parse_args(arguments)
    allow_open_files()
    return Costs(args).run()
