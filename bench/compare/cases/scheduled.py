"""A job queue with up to 100 million scheduled messages, under a memory limit and beside Apache Pulsar with its bucket tracker.

Each size has a new broker. `vela-bench run scheduled` publishes messages of 64 bytes in random order of their times, between as many
plain ones that are acknowledged at once. After a rest, --rate of them fall due in each second, and each is verified. The times are
fixed beforehand, so the run waits as long as publishing would take at --fill-rate. A million waiting take about 550 MB of disk.

CPU time     of the whole broker while messages fall due. Pulsar first gets the same due messages on another topic, for its JIT.
reads        read_bytes of the process with the kernel's cache emptied: from a reconnect of the only consumer, or from a start after
             kill -9, until three seconds after a new plain message has come. Less than 1 MiB counts as 1 MiB.
"""

import shlex
import time
from pathlib import Path
from typing import Any

from harness.broker import Broker
from harness.polling import eventually

from .. import options
from ..case import MIB
from ..generator import Generator
from ..limited import LimitedBroker, LimitedCase, limited_broker, limited_parser
from ..pipeline import Pipeline, flow, producer, send, subscribe
from ..processes import proc_figure, require, say
from ..servers import BROKER_CPU, LOAD_CPU, PATIENCE, call, evict, on_cpus, pulsar_server, require_free_space

TOPIC, SUBSCRIPTION = "persistent://public/default/jobs", "vela-bench"
BUCKET_TRACKER = "delayedDeliveryTrackerFactoryClassName=org.apache.pulsar.broker.delayed.BucketDelayedDeliveryTrackerFactory"
#: The default delayedDeliveryTickTimeMillis of both brokers.
TICK_MS = 1000
AFTERMATH_SECONDS = 3
#: One merge of the largest size writes 15 GB.
MERGE_SECONDS = 3600
CPU, LATENESS = "CPU s per million due", "lateness p99, ms"
RECONNECT, START = "MiB read by a reconnect", "MiB read by a start"


def variant(broker: str, waiting: int) -> str:
    return f"{broker}, {waiting:,}"


def bytes_read(broker: LimitedBroker) -> int:
    return int(proc_figure(broker.child.pid, "io", "read_bytes"))


def bytes_on_disk(data: Path) -> int:
    return sum(path.stat().st_blocks * 512 for path in data.rglob("*"))


def subscription_stats(broker: Broker) -> Any:
    return call(broker, "GET", f"{TOPIC.replace('://', '/')}/stats")["subscriptions"][SUBSCRIPTION]


def first_message(broker: LimitedBroker, began: float, read_before: int) -> tuple[float, float]:
    """The seconds until a new consumer has a new message, and the MiB that were read."""
    with Pipeline(broker, patience=PATIENCE) as consumer, Pipeline(broker) as publisher:
        consumer.ask([subscribe(TOPIC, subscription=SUBSCRIPTION)])
        publisher.ask([producer(TOPIC)])
        publisher.ask([send(b"<new>")])
        messages = consumer.exchange(flow(1000), 1)
        seconds = time.monotonic() - began
        require(messages[0].endswith(b"<new>"), "a message came that waits or was acknowledged")
        consumer.acknowledge(messages)
        time.sleep(AFTERMATH_SECONDS)
        return seconds, max(1, (bytes_read(broker) - read_before) / MIB)


class Scheduled(LimitedCase):
    def measure(self) -> None:
        sizes = sorted(set(self.args.waiting))
        for name, measure, counts in (("Vela", self.vela, sizes), ("Pulsar", self.pulsar, self.args.pulsar_waiting)):
            for waiting in counts:
                with self.attempt(variant(name, waiting)):
                    measure(variant(name, waiting), waiting)
        for waiting in sizes[1:]:
            for title, most in ((CPU, 1.5), (RECONNECT, 2), (START, 2)):
                self.ratio_row(title, variant("Vela", waiting), variant("Vela", sizes[0]), most)
        for waiting in sizes:
            self.ratio_row(CPU, variant("Vela", waiting), variant("Pulsar", waiting), 0.333)

    def vela(self, name: str, waiting: int) -> None:
        with limited_broker(self.args) as broker:
            report = self.load(broker.url, broker.child.pid, waiting, self.args.fill_rate, topic=TOPIC)
            self.record(name, report, report["valid"])
            late_ms = report["lateness_us"]["p99"] / 1000
            self.row(f"{name}: {LATENESS}", f"at most {TICK_MS + 100}", f"{late_ms:.0f}", late_ms <= TICK_MS + 100)
            self.reads(name, broker)
            backlog = subscription_stats(broker)["msgBacklog"]
            self.row(f"{name}: the backlog after the start", f"{waiting:,}", f"{backlog:,}", backlog == waiting)

    def reads(self, name: str, broker: LimitedBroker) -> None:
        data = broker.log_path.with_name("data")
        # Broker.metric sums over the shards.
        eventually(lambda: not Broker.metric(broker, "vela_merge_pending_bytes"), "merging has come to rest", MERGE_SECONDS, pause=1)
        evict(data)
        seconds, mib = first_message(broker, time.monotonic(), bytes_read(broker))
        self.medians.add(name, {"s to a message after a reconnect": seconds, RECONNECT: mib})
        self.limit_rows(broker, f"{name}, until the kill")
        broker.kill()
        evict(data)
        disk_mib, began = bytes_on_disk(data) / MIB, time.monotonic()
        with on_cpus(BROKER_CPU):
            broker.start()
        seconds, mib = first_message(broker, began, 0)
        self.medians.add(name, {"s to a message after a start": seconds, START: mib, "MiB on disk": disk_mib})
        self.limit_rows(broker, f"{name}, from the start")

    def pulsar(self, name: str, waiting: int) -> None:
        with pulsar_server(f"--set={BUCKET_TRACKER}", *self.args.peer_arguments, parent=self.args.dir) as server:
            settings = call(Broker(server.url, server.web_url), "GET", "brokers/configuration/runtime")
            require(BUCKET_TRACKER in (f"{key}={value}" for key, value in settings.items()), "Pulsar has another tracker")
            self.load(server.url, server.pid, 0, self.args.pulsar_fill_rate)
            self.record(name, self.load(server.url, server.pid, waiting, self.args.pulsar_fill_rate, topic=TOPIC), None)

    def load(self, url: str, pid: int, waiting: int, fill_rate: int, **flags: object) -> Any:
        due = max(1, round(self.args.rate * self.args.seconds))
        lead = 2 * (waiting + due) / fill_rate + self.args.rest
        say(f"publishing {waiting:,} that wait, and {due:,} that fall due after {lead:.0f} s")
        with Generator(self.args.bench, "run scheduled", url=url, broker_pid=pid, cpu=LOAD_CPU, waiting=waiting, due=due,
                       rate=self.args.rate, lead=f"{lead:.1f}", tick=TICK_MS / 1000, patience=120, **flags) as load:
            return load.report(lambda: require_free_space(self.args.dir), allows_invalid=True)

    def record(self, name: str, report: Any, met: bool | None) -> None:
        """The CPU time of a run that lost messages, or still published while they fell due, is left out."""
        counts, cpu = report["verification"], report["broker_cpu_seconds_per_million"]
        self.row(f"{name}: each message", "once, whole, at most a tick early", report["fault"] or f"{counts['due']:,} fell due", met)
        self.medians.add(name, {"published a second": 2 * counts["plain"] / report["publish_seconds"],
                                LATENESS: report["lateness_us"]["p99"] / 1000, "early by at most, ms": counts["early_max_ms"],
                                **({} if cpu is None else {CPU: cpu})})


def main(arguments: list[str]) -> int:
    parser = limited_parser("scheduled", __doc__, 256)
    parser.bench()
    parser.rate(10_000)
    parser.seconds(30)
    sizes: dict[str, Any] = {"type": options.positive, "nargs": "*", "metavar": "N"}
    parser.add_argument("--waiting", **sizes, default=[10**6, 10**7, 10**8], help="Vela's sizes; each is compared with the smallest")
    parser.add_argument("--pulsar-waiting", **sizes, default=[10**6], help="Pulsar's sizes; none leaves it out")
    parser.add_argument("--fill-rate", type=options.positive, default=200_000, help="messages a second that Vela takes at least")
    parser.add_argument("--pulsar-fill-rate", type=options.positive, default=10_000, help="likewise for Pulsar")
    parser.add_argument("--rest", type=options.seconds, default=60, help="further seconds until the first message falls due")
    parser.add_argument("--peer-arguments", type=shlex.split, default=[], metavar="TEXT", help="for Pulsar's start script, as one word")
    return Scheduled(parser.parse_args(arguments)).run()
