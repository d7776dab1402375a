"""Measures a publish with three copies, of which two are synced before the receipt: Vela beside Apache Pulsar 5.0.1.

    scripts/compare replicated                       Vela on disk and in memory, and Pulsar
    scripts/compare replicated --rows disk memory    without Pulsar

disk           A broker with one core, PostgreSQL with two standbys and a recycled log in --dir, and MinIO with 50 ms added to each request.
memory         The same with the database's files in --memory-dir, where no sync waits for a disk.
pulsar         A broker, three bookies with their files in --dir, and the metadata store, all in one JVM. Needs Maven and Java 21.
pulsar-memory  The same with its files in --memory-dir. It runs only if named.

One row runs at a time. Its servers start once, and share --server-cpus. First come the runs of the scenario iot at --rate, and
then those of one producer that waits for each receipt, a quarter as long. Pulsar gets both loads before they count, iot until
its CPU time for a message has settled.

"Bare" is the p50 of one insert into the same database, which pgbench measures before each run. CPU is the scheduled time of all
servers' processes, and memory their PSS after a run. The load and the proxy that adds the delay are not counted.

Ends with 1 if a row misses its target or a measurement fails.
"""

import shlex
import statistics
from collections.abc import Callable
from pathlib import Path

from .. import latency, options, three_copies, warmup
from ..case import Case, directory
from ..figures import CARRIED, VALID
from ..latency import CPU, DONE, P50, P99, SYNCHRONOUS_P50
from ..load import Result
from ..processes import require
from ..servers import leave_broker_cpu
from ..usage import Groups, proportional_mib

ROWS = ["disk", "memory", "pulsar", "pulsar-memory"]
ON_DISK, IN_MEMORY = "on disk", "in memory"
#: Multiples of the bare insert.
TARGETS = {ON_DISK: {SYNCHRONOUS_P50: 2, P50: 6}, IN_MEMORY: {P99: 30}}
#: The median can leave out work that is done only once in several runs.
MEAN_CPU = f"{CPU}, mean of all runs"
SETTLE_WINDOW, SETTLE_WITHIN = 10, 0.05

Figures = dict[str, float]


def times_bare(title: str) -> str:
    return title.replace(", ms", ", x bare")


def beside_bare_insert(vela: three_copies.Vela, load: Callable[[], Figures]) -> Figures:
    """A run in which the journal leaves the database counts too: a user would have met it."""
    vela.await_database()
    (bare, tail), switches = vela.bare_insert_ms(), vela.switches()
    run = load()
    multiples = {times_bare(title): run[title] / bare for title in (SYNCHRONOUS_P50, P50, P99) if title in run}
    return {**run, **multiples, "bare insert p50, ms": bare, "bare insert p99, ms": tail,
            "switches of the journal": vela.switches() - switches}


class Replicated(Case):
    def disk(self) -> None:
        self.of_vela(ON_DISK, self.args.dir)

    def memory(self) -> None:
        self.of_vela(IN_MEMORY, self.args.memory_dir)

    def pulsar(self) -> None:
        self.of_pulsar(ON_DISK, self.args.dir)

    def pulsar_memory(self) -> None:
        self.of_pulsar(IN_MEMORY, self.args.memory_dir)

    def measure(self) -> None:
        super().measure()
        for place in TARGETS:
            self.ratio_row(P50, f"Vela {place}", f"Pulsar {place}", 1)
            self.ratio_row(MEAN_CPU, f"Vela {place}", f"Pulsar {place}", 0.5)

    def runs(self, name: str, url: str, groups: Groups, around: Callable[[Callable[[], Figures]], Figures]) -> None:
        args = self.args
        for _ in range(args.runs):
            with self.attempt(name):
                run = around(lambda: latency.paced(args, url, groups, args.seconds))
                self.medians.add(name, run | {"memory, MiB": proportional_mib(pid for pids in groups.values() for pid in pids())})
        require(name in self.medians.values, "no run was valid")
        self.medians.add(name, {MEAN_CPU: statistics.mean(self.medians.values[name][CPU])})
        for _ in range(args.runs):
            self.medians.add(name, around(lambda: latency.synchronous(args, url, args.seconds / 4)))
        done = self.medians.of(name, DONE) or 0
        self.row(f"{DONE}: {name}", f"{args.rate:,}, or latencies are those of a queue", f"{done:,.0f}", done >= CARRIED * args.rate)

    def of_vela(self, place: str, parent: Path) -> None:
        name = f"Vela {place}"
        with three_copies.vela(self.args, parent) as vela:
            self.runs(name, vela.broker.url, vela.groups, lambda load: beside_bare_insert(vela, load))
        for title, most in TARGETS[place].items():
            if times := self.medians.of(name, times_bare(title)):
                self.row(f"{title}: {name}", f"at most {most} x bare", f"{times:.2f} x: {self.medians.of(name, title):.2f}", times <= most)

    def of_pulsar(self, place: str, parent: Path) -> None:
        args, name = self.args, f"Pulsar {place}"
        with three_copies.pulsar(args, parent) as server:
            groups = {"Pulsar": lambda: [server.pid]}

            def window(_: int) -> Result:
                # A cold JVM may answer too late for a valid run.
                run = latency.paced(args, server.url, groups, SETTLE_WINDOW, allows_invalid=True)
                return Result(VALID, figures={"broker_cpu": run[CPU]})

            latency.synchronous(args, server.url, args.seconds)
            three_copies.require_three_copies(server)
            course = warmup.until_settled(window, ["broker_cpu"], SETTLE_WINDOW, SETTLE_WITHIN, args.settle_limit, args.settle_least)
            self.row(f"warm-up: {name}", "CPU for a message settles", f"{course.seconds:.0f} s", course.settled)
            self.runs(name, server.url, groups, lambda load: load())


def main(arguments: list[str]) -> int:
    parser = three_copies.parser("replicated", __doc__)
    parser.rows(ROWS, ROWS[:-1])
    parser.runs(5)
    parser.seconds(10)
    parser.rate(10_000)
    parser.load_tick(200)
    parser.add_argument("--memory-dir", type=directory, default="/dev/shm", help="a file system in memory")
    parser.add_argument("--settle-least", type=options.seconds, default=60, metavar="SECONDS", help="shortest warm-up of Pulsar")
    parser.add_argument("--settle-limit", type=options.seconds, default=180, metavar="SECONDS", help="longest warm-up of Pulsar")
    parser.add_argument("--peer-arguments", type=shlex.split, default=[], metavar="TEXT", help="for Pulsar's start script, as one word")
    args = parser.parse_args(arguments)
    leave_broker_cpu()
    return Replicated(args).run()
