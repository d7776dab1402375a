"""Measures the broker's CPU time for a backlog of which a Shared consumer selects every hundredth message.

Messages have 1 KiB and one property, and are not batched. Each way of reading has its own subscription on the same topic. The consumer
acknowledges what it gets. After the last way, which keeps the other messages, it stays connected for ten seconds.
"""

import statistics
import time

from .. import options
from ..limited import LimitedBroker, LimitedCase, limited_broker, limited_parser
from ..pipeline import PONG, WITH_RESPONSE, Pipeline, ack_ids, flow, producer, selecting, send, subscribe
from ..processes import cpu_seconds, require
from ..servers import call
from .holes import BLOCK, MESSAGE_ID

TOPIC = "persistent://public/default/selected"
STATS = f"{TOPIC.replace('://', '/')}/stats"
WAYS, RUNS, REST_SECONDS = ("all", "drop", "keep"), 5, 10
END = b"<end>"


def cpu_at_rest(broker: LimitedBroker) -> float:
    before = cpu_seconds(broker.child.pid)
    time.sleep(REST_SECONDS)
    return cpu_seconds(broker.child.pid) - before


def consume(link: Pipeline, count: int) -> None:
    rest = b""
    link.queue(flow(BLOCK))
    while count > 0:
        whole, _, rest = (rest + link.read()).rpartition(END)
        if ids := MESSAGE_ID.findall(whole):
            count -= len(ids)
            link.queue(ack_ids(ids, b"" if count > 0 else WITH_RESPONSE) + flow(len(ids)) + PONG)
    link.await_ack_response(rest)


class Selectors(LimitedCase):
    def measure(self) -> None:
        count = -(-self.args.messages // BLOCK) * BLOCK
        block = b"".join(send(END.rjust(1024), properties=[{"key": "n", "value": str(n % 100)}]) for n in range(BLOCK))
        with limited_broker(self.args, "--entry-filter-names=jms") as broker:
            with Pipeline(broker) as link:
                link.ask([subscribe(TOPIC), producer(TOPIC)])
                for _ in range(count // BLOCK):
                    link.exchange(block, BLOCK)
            runs = [[self.read(broker, way, run, count) for way in WAYS] for run in range(RUNS)]
            whole, *selected = map(statistics.median, zip(*runs, strict=True))
            self.row("at rest without a consumer", "", f"{cpu_at_rest(broker):.3f} CPU s", None)
            self.row(f"delivering all {count:,}", "", f"{whole:.2f} CPU s", None)
            for way, used in zip(WAYS[1:], selected, strict=True):
                self.row(f"selecting 1 of 100, {way}", "less", f"{used:.2f} CPU s, {used / whole:.2f} x", used < whole)
            self.limit_rows(broker, "in all")

    def read(self, broker: LimitedBroker, way: str, run: int, count: int) -> float:
        name, wanted = f"{way}{run}", count if way == "all" else count // 100
        with Pipeline(broker) as link:
            metadata = [] if way == "all" else selecting("n = 99", way)
            link.ask([subscribe(TOPIC, subscription=name, initialPosition="Earliest", metadata=metadata)])
            before = cpu_seconds(broker.child.pid)
            consume(link, wanted)
            used = cpu_seconds(broker.child.pid) - before
            stats, kept = call(broker, "GET", STATS)["subscriptions"][name], count - wanted if way == "keep" else 0
            require((stats["msgOutCounter"], stats["msgBacklog"]) == (wanted, kept), f"{name} has got the wrong messages")
            if kept and run == RUNS - 1:
                self.row(f"at rest while {kept:,} wait", "", f"{cpu_at_rest(broker):.3f} CPU s", None)
        return used


def main(arguments: list[str]) -> int:
    parser = limited_parser("selectors", __doc__, 128)
    parser.add_argument("--messages", type=options.positive, default=1_000_000, help=f"rounded up to a multiple of {BLOCK}")
    return Selectors(parser.parse_args(arguments)).run()
