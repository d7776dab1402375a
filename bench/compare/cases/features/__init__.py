"""Times every feature through every interface, at a usual size n and at ten times that size.

The seed draws each n, from 0.8 to 1.25 times the size that --list shows, and the shapes: payloads, keys, batches, partitions and
consumers. All sites get the same ones. An operation prepares its topics, waits for the servers to come to rest, is timed, and then has
its result verified. It is repeated up to --runs times while it is quick, and the median counts. CPU time is that of all servers of a
site. The client's CPU time is shown too: where it is close to the wall time, the figure is the client's limit.

The sites run one after the other:
  single             one broker on one CPU
  cluster            two brokers on two CPUs, with three PostgreSQL servers for metadata and journal, and a bucket that takes 50 ms
  bucket-journal     the same with etcd, so the journal is in the bucket; only for the operations that write much
  pulsar             Apache Pulsar with one bookie on one CPU, after at least --warm-up seconds of the same operations on two CPUs
  pulsar-replicated  the same with three bookies on two CPUs

On all sites, transactions, WebSocket and forced deletion are on, and the delay of a Failover subscription is off. The cluster's
balancer is off, and its journal stays in the database at any rate.

`single` is judged against `pulsar`. `cluster` is judged against `pulsar-replicated` if that runs; otherwise its ratios to `pulsar`
have no target. An operation is slower if it takes 10 % and 2 ms longer at one of its sizes. It grows faster than its size if ten times
the size takes over 15 times the wall time or CPU time, where less than 3 ms at the usual size count as 3 ms.
"""

import argparse
import fnmatch
import random
import time

from ... import options, table
from ...case import Case, Parser, need_official_client, program
from ...processes import allow_open_files, require, say
from ...servers import LOAD_CPU, on_cpus
from . import admin, client, commands, protocol, rest, web_ui, websocket
from .operation import Operation, Trial
from .report import GROWTH, Cost, Pair, Results, median_cost, site_table, verdicts
from .sites import SITES, Site

OPERATIONS = [each for module in (protocol, websocket, rest, admin, web_ui, commands, client) for each in module.operation.all]
#: A size is not measured again once its runs, with their preparation, have taken so many seconds.
REPEAT_WITHIN = 0.3


def selected(patterns: list[str]) -> list[Operation]:
    """The operations whose names contain one of these shell patterns, in the order in which they run."""
    found: set[Operation] = set()
    for pattern in patterns:
        matching = [each for each in OPERATIONS if fnmatch.fnmatchcase(each.name, f"*{pattern}*")]
        require(bool(matching), f"no operation matches '{pattern}': --list shows their names")
        found.update(matching)
    return sorted((each for each in OPERATIONS if each in found), key=lambda each: each.turn)


class Features(Case):
    def __init__(self, args: argparse.Namespace) -> None:
        super().__init__(args)
        self.operations = selected(args.only)
        self.results: Results = {}

    def measure(self) -> None:
        say(f"seed {self.args.seed}")
        try:
            for name in dict.fromkeys(self.args.sites):
                with self.attempt(name):
                    self.visit(name)
        finally:
            print(f"seed {self.args.seed}\n")
            for name in self.results:
                print(site_table(self.results, name))
            for verdict in verdicts(self.results):
                self.row(*verdict, place=1)

    def visit(self, name: str) -> None:
        kind, began = SITES[name], time.monotonic()
        operations = [each for each in self.operations if kind.runs(each)]
        if not operations:
            return
        with kind.start(self.args) as site, on_cpus(LOAD_CPU):
            site.prepare()
            if kind.is_pulsar:
                with site.warming_up():
                    self.warm_up(site, operations)
            for operation in operations:
                with self.attempt(f"{name}: {operation.name}"):
                    started, usual = time.monotonic(), operation.usual_size(self.args.seed, self.args.scale)
                    pair = Pair(usual, self.cost(site, operation, usual), self.cost(site, operation, GROWTH * usual))
                    self.results.setdefault(name, {})[operation.name] = pair
                    say(f"{name}: {operation.name}: {pair} ({time.monotonic() - started:.1f} s in all)")
        self.row(f"{name}: runs that began with the servers at rest", "", f"{sum(site.rested)} of {len(site.rested)}", None)
        say(f"{name} has taken {time.monotonic() - began:.0f} s")

    def warm_up(self, site: Site, operations: list[Operation]) -> None:
        """Whole rounds, so that the JIT compiler has seen every operation. One that fails here is reported when it is measured."""
        end, left = time.monotonic() + self.args.warm_up, list(operations)
        while left and time.monotonic() < end:
            say(f"warming up, for another {end - time.monotonic():.0f} s or more")
            for operation in list(left):
                try:
                    self.once(site, operation, operation.usual_size(self.args.seed, self.args.scale))
                except Exception as error:
                    say(f"{operation.name} has failed in the warm-up: {error}")
                    left.remove(operation)
        site.clear()

    def cost(self, site: Site, operation: Operation, size: int) -> Cost:
        end, costs = time.monotonic() + REPEAT_WITHIN, [self.once(site, operation, size)]
        while len(costs) < self.args.runs and (self.args.always_repeat or time.monotonic() < end):
            costs.append(self.once(site, operation, size))
        return median_cost(costs)

    def once(self, site: Site, operation: Operation, size: int) -> Cost:
        return Trial(site, self.args, operation, size).run()


def main(arguments: list[str]) -> int:
    parser = Parser("features", __doc__)
    parser.broker()
    parser.add_argument("--client", type=program, help="the Rust client; otherwise the vela-client beside --vela")
    parser.vela_arguments()
    parser.bucket_dir()
    parser.add_argument("--sites", nargs="+", choices=SITES, default=[name for name in SITES if name != "pulsar-replicated"],
                        metavar="SITE", help=", ".join(SITES))
    parser.add_argument("--only", nargs="+", default=["*"], metavar="PATTERN", help="parts of names, such as admin/ or 'publish*batched'")
    parser.add_argument("--list", action="store_true", help="only show the operations")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="of sizes and shapes; a new one for each run")
    parser.scale()
    parser.runs(3, "repetitions of a quick operation, of which the median counts")
    parser.add_argument("--always-repeat", action="store_true", help="repeat the slow operations too")
    parser.add_argument("--warm-up", type=options.seconds, default=60, metavar="SECONDS", help="the least time for Pulsar's JIT compiler")
    # A list needs no programs, so --vela is checked only for a run.
    if "--list" in arguments:
        parser.set_defaults(vela=None)
    args = parser.parse_args(arguments)
    if args.list:
        rows = [[each.name, f"{each.size:,}", "yes" if each.on_pulsar else "", each.text] for each in selected(args.only)]
        print(table.markdown([["operation", "n", "Pulsar", "what is timed"], *rows]), end="")
        return 0
    args.client = args.client or args.vela.with_name("vela-client")
    case = Features(args)
    need_official_client()
    allow_open_files()
    return case.run()
