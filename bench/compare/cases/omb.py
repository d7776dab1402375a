"""Measures the shapes of the OpenMessaging Benchmark with vela-bench, by turns with the bare loop.

  1, 16, 100   so many partitions at 20,000 messages a second, with one subscription
  16x5         16 partitions at 10,000 a second, with five subscriptions

Messages have 1 KiB and no key, and are synced. A partition is a topic of its own, with one consumer for each subscription. One
connection publishes to the partitions in turn, and a batch has the messages of one millisecond. The benchmark's own driver is
not used, so these figures do not compare with its results.

Each run has a new server with one core on the first CPU; the load has the second. It measures 10 s, after 4 s of warm-up.
Ends with 1 if a measurement fails or a server does not keep the rate.
"""

from functools import partial
from pathlib import Path

from ..generator import all_sent
from ..servers import leave_broker_cpu
from ..shapes import RATE, WRITTEN, AnyServer, Figures, Shapes, percentiles, shapes_parser

#: Partitions, messages a second, and subscriptions.
SHAPES = {"1": (1, 20_000, 1), "16": (16, 20_000, 1), "100": (100, 20_000, 1), "16x5": (16, 10_000, 5)}


class Omb(Shapes):
    def one_run(self, shape: str, server: AnyServer) -> Figures:
        topics, rate, subscriptions = SHAPES[shape]
        report = all_sent(self.publish(server, {"topics": topics, "rate": rate, "subscriptions": subscriptions, "clients": 1,
                                                "batch": rate // 1000, "warmup": self.warmup(), "duration": self.seconds()}))
        return {RATE: report["publish"]["megabytes_per_second"], **percentiles(report),
                "delivery p99 ms": report["delivery"]["latency_us"]["p99"] / 1000,
                "CPU s per million": report["broker"]["cpu_seconds_per_million"], WRITTEN: report[WRITTEN]}

    def on_broker(self, shape: str, vela: Path) -> Figures:
        with self.broker(vela) as broker:
            return self.one_run(shape, broker)

    def measure(self) -> None:
        for shape in dict.fromkeys(self.args.rows):
            self.compare(shape, partial(self.on_broker, shape), {"bare loop": partial(self.on_bare_loop, partial(self.one_run, shape))})


def main(arguments: list[str]) -> int:
    args = shapes_parser("omb", __doc__, list(SHAPES)).parse_args(arguments)
    leave_broker_cpu()
    return Omb(args).run()
