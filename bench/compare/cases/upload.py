"""Measures the CPU time that a broker of a cluster takes for a GB, with its journal in the bucket, and against an older build.

The bucket is an https server that only waits 50 ms and keeps the objects in memory, about three times the payload. It shares
the second CPU with etcd and the load; the broker has one core on the first. Messages of 1 KiB in batches of 100 go to 8 topics
at full rate, and all are kept. CPU time counts from the start of the load until the broker has stopped in order, so uploads
that it has put off count too. Each run has a new cluster, and the builds take turns.

Ends with 1 unless --vela takes a fifth less than --before, or if a measurement fails.
"""

from pathlib import Path
from typing import cast

from certificates import Authority
from harness.cluster import Cluster
from harness.minio import Bucket

from .. import options
from ..case import GB, Case, Parser
from ..generator import generate
from ..plan import by_turns
from ..processes import cpu_seconds, cpu_seconds_of_ended, require
from ..servers import DELAY_SECONDS, KEEP_ALL, LOAD_CPU, leave_broker_cpu, new_folder, running
from ..waiting_store import WaitingStore
from .bucket import BATCH, FILL, SIZE

CPU = "CPU s for a GB"


class Upload(Case):
    def one_run(self, authority: Authority, vela: Path, *flags: str) -> dict[str, float]:
        # A cluster needs only the name and the port of its bucket.
        with (WaitingStore(authority.issue("store")) as store,
              Cluster(vela, authority.directory, cast(Bucket, store), [*KEEP_ALL, *flags]) as cluster):
            broker = cluster.add()
            at = next(at for at, word in enumerate(broker.command) if word.startswith("AWS_ENDPOINT_URL="))
            broker.command[at:at + 1] = [broker.command[at].replace("http:", "https:"), f"SSL_CERT_FILE={authority.pem}"]
            with running(broker):
                cluster.settle()
                store.delay, at_start = DELAY_SECONDS, cpu_seconds(broker.child.pid)
                publish = generate(self.args.bench, FILL, url=broker.url, cpu=LOAD_CPU, topics=8, size=SIZE, batch=BATCH,
                                   window=self.args.window, duration=self.args.seconds)["publish"]
                under_load, others = cpu_seconds(broker.child.pid) - at_start, cpu_seconds_of_ended()
                require(broker.stop() == 0, "the broker did not stop cleanly")
                cpu, size = cpu_seconds_of_ended() - others - at_start, publish["acknowledged"] * SIZE
        return {CPU: cpu * GB / size, "of that, under load": under_load * GB / size, "MB/s": publish["megabytes_per_second"],
                "bytes uploaded for a byte": store.received_bytes / size}

    def measure(self) -> None:
        args = self.args
        builds = {"this build": [args.vela, *args.vela_arguments]} | ({"the older build": [args.before]} if args.before else {})
        with new_folder(args.dir) as folder:
            authority = Authority(folder)
            for name in by_turns(builds, args.runs):
                self.medians.add(name, self.one_run(authority, *builds[name]))
        self.ratio_row(CPU, "this build", "the older build", 0.8)


def main(arguments: list[str]) -> int:
    parser = Parser("upload", __doc__)
    parser.programs()
    parser.vela_arguments()
    parser.before()
    parser.runs(5)
    parser.seconds(5)
    parser.add_argument("--window", type=options.positive, default=1000, help="batches under way")
    args = parser.parse_args(arguments)
    leave_broker_cpu()
    return Upload(args).run()
