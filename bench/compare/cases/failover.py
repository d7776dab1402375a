"""Measures what producers notice when the primary of the cluster's database fails.

kill  All its processes get kill -9.
hang  They get SIGSTOP, so connections stay open and get no answer.

The servers are those of `scripts/compare replicated`. The fault comes one second into a run of the scenario iot, and lasts for
--seconds, to its end. A send's time counts from when it was due. The load does not repeat a send, and its consumer verifies
every message. Between runs the primary comes back, and the journal returns after one second instead of the default time.

Ends with 1 if a send of any run fails or takes 2 s, or if the broker restarts.
"""

from harness.cluster import SHARDS

from .. import three_copies
from ..case import Case
from ..generator import Generator, failed_sends, publish_ms
from ..processes import require
from ..servers import LOAD_CPU, leave_broker_cpu

ROWS = {"kill": "the primary is killed", "hang": "the primary hangs"}
LONGEST, FAILED = "longest send, ms", "failed sends"
MOST_MS = 2000


class Failover(Case):
    def one_fault(self, vela: three_copies.Vela, fault: str) -> None:
        args = self.args
        vela.database.heal()
        vela.await_database()
        starts = vela.broker.call("GET", SHARDS)["brokers"][0]["id"]
        # The window holds all that is due during a pause, as many producers would.
        with Generator(args.bench, "run iot --warmup=0.5", url=vela.broker.url, cpu=LOAD_CPU, rate=args.rate, window=3 * args.rate,
                       duration=args.seconds + 0.5) as load:
            load.await_first_second()
            require(vela.is_in_database(), "the journal has left the database before the fault")
            getattr(vela.database.primary, fault)()
            report = load.report(allows_invalid=True)
        self.medians.add(ROWS[fault], {LONGEST: publish_ms(report, "max"), FAILED: failed_sends(report)})
        require(report["valid"], f"{failed_sends(report)} sends have failed: {report['faults']}")
        require(not vela.is_in_database(), "the journal has not left the database")
        vela.database.heal()
        vela.await_database()
        require(vela.broker.call("GET", SHARDS)["brokers"][0]["id"] == starts, "the broker has restarted")

    def measure(self) -> None:
        with three_copies.vela(self.args, self.args.dir, "--journal-database-retry-seconds=1") as vela:
            for fault in self.args.rows:
                what = ROWS[fault]
                for _ in range(self.args.runs):
                    with self.attempt(what):
                        self.one_fault(vela, fault)
                if runs := self.medians.values.get(what):
                    longest, failed = max(runs[LONGEST]), sum(runs[FAILED])
                    self.row(what, "no send fails or takes 2 s", f"{failed:,} failed; the longest took {longest:,.0f} ms",
                             not failed and longest < MOST_MS)


def main(arguments: list[str]) -> int:
    parser = three_copies.parser("failover", __doc__)
    parser.rows(list(ROWS))
    parser.runs(5, "faults of each kind")
    parser.seconds(5)
    parser.rate(10_000)
    args = parser.parse_args(arguments)
    leave_broker_cpu()
    return Failover(args).run()
