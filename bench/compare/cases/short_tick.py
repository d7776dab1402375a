"""Measures a single broker with --tick-us 0 against the default tick, and against an older build with both.

All brokers start once, each with one core on the first CPU, and get the load by turns from the second. A run is the scenario
iot at --rate, and then one producer that waits for each receipt, a fifth as long. `scripts/compare ticks` draws other ticks.

Ends with 1 if a row misses its target or a measurement fails.
"""

from contextlib import ExitStack

from harness.broker import BrokerProcess

from .. import latency, options
from ..case import Case, Parser
from ..plan import by_turns
from ..servers import leave_broker_cpu, single_broker

TICKS = {"tick 0": ["--tick-us=0"], "default tick": []}
#: What two runs of one build may differ by.
NOISE = 1.05


class ShortTick(Case):
    def turn(self, name: str, broker: BrokerProcess) -> None:
        args = self.args
        if "paced" in args.rows:
            self.medians.add(name, latency.paced(args, broker.url, {name: lambda: [broker.child.pid]}, args.seconds, args.warmup))
        if "synchronous" in args.rows:
            self.medians.add(name, latency.synchronous(args, broker.url, args.seconds / 5))

    def measure(self) -> None:
        args = self.args
        builds = {"": [args.vela, *args.vela_arguments]} | ({"older, ": [args.before]} if args.before else {})
        with ExitStack() as stack:
            brokers = {build + tick: stack.enter_context(single_broker(*words, *flags, parent=args.dir))
                       for build, words in builds.items() for tick, flags in TICKS.items()}
            for name in by_turns(brokers, args.runs):
                self.turn(name, brokers[name])
        self.ratio_row(latency.P50, "tick 0", "default tick", 0.5)
        self.ratio_row(latency.P99, "tick 0", "default tick", 1)
        for tick in TICKS:
            self.ratio_row(latency.SEND_TIME, tick, f"older, {tick}", NOISE)


def main(arguments: list[str]) -> int:
    parser = Parser("short-tick", __doc__)
    parser.programs()
    parser.vela_arguments()
    parser.before()
    parser.rows(["paced", "synchronous"])
    parser.runs(5)
    parser.seconds(10)
    parser.rate(10_000)
    parser.load_tick(0)
    parser.add_argument("--warmup", type=options.positive, default=5, metavar="SECONDS", help="load before a run, while the tick adapts")
    args = parser.parse_args(arguments)
    leave_broker_cpu()
    return ShortTick(args).run()
