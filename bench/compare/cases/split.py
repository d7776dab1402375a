"""Measures the pause of a stream consumer when its scalable topic is split: Vela beside Apache Pulsar 5.0.1.

One broker runs at a time, on the first CPU, and syncs before a receipt. The official V5 Java client runs on the second CPU with
its default settings. Each split has a new topic with one segment, which does not scale by itself. A producer sends --rate messages
a second with 64 keys for 6 s, and the admin call splits the segment after 3 s. One stream consumer acknowledges each message at
once, and verifies that each key's messages come once and in order. The first two splits warm the JVMs up and do not count.

The pause is the longest time between two messages at the consumer, from the call to the last message. The same figure for the
second before the call shows what the machine adds. A pause includes the 100 ms for which the client may hold an acknowledgment back.

Needs Maven and Java 21. Ends with 1 if Vela's median pause is more than a quarter of Pulsar's, or if a measurement fails.
"""

import json
import subprocess

from .. import java, options
from ..case import Case, Parser
from ..peer_programs import KEPT, SOURCES
from ..processes import require
from ..servers import leave_broker_cpu, pulsar_server, single_broker

TITLES = {"pause": "pause, ms", "before": "longest gap before the split, ms", "call": "the admin call, ms"}
WARM_UP_SPLITS = 2
JAVA_MIN = 21
#: Bounds a load that hangs.
SECONDS_FOR_A_SPLIT = 120


class Split(Case):
    def vela(self) -> None:
        with single_broker(self.args.vela, "--sync=always", parent=self.args.dir) as broker:
            self.load("Vela", broker.url, broker.admin)

    def pulsar(self) -> None:
        with pulsar_server(parent=self.args.dir) as server:
            self.load("Pulsar", server.url, server.web_url)

    def load(self, name: str, url: str, admin: str) -> None:
        splits = WARM_UP_SPLITS + self.args.runs
        done = subprocess.run([*self.client, url, admin, str(splits), str(self.args.rate)], capture_output=True, text=True,
                              timeout=splits * SECONDS_FOR_A_SPLIT, check=False)
        runs = [json.loads(line) for line in done.stdout.splitlines() if line.startswith("{")]
        require(done.returncode == 0 and len(runs) == splits, f"the load has ended after {len(runs)} splits:\n{done.stderr[-3000:]}")
        for run in runs[WARM_UP_SPLITS:]:
            self.medians.add(name, {title: run[key] for key, title in TITLES.items()})

    def measure(self) -> None:
        # The jars of Pulsar's broker include its client.
        jars = java.fetch_jars(SOURCES / options.PULSAR / "pom.xml", f"{options.PULSAR}-5.0.1", KEPT)
        self.client = [java.find_java(JAVA_MIN)[0], "-Xmx512m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-cp", f"{jars}/*",
                       str(SOURCES / "java-v5/Split.java")]
        super().measure()
        self.ratio_row(TITLES["pause"], "Vela", "Pulsar", 0.25)


def main(arguments: list[str]) -> int:
    parser = Parser("split", __doc__)
    parser.broker()
    parser.rows(["vela", "pulsar"])
    parser.runs(5, "splits, of which the median counts")
    parser.rate(1000)
    args = parser.parse_args(arguments)
    leave_broker_cpu()
    return Split(args).run()
