"""Measures replication to another region. The source has one core and the first CPU; all else shares the second.

outage    The target is stopped while 10 million unbatched messages of 128 bytes arrive on 8 topics, as fast as a window allows.
          Memory is the source's RssAnon with a cache of 16 MiB: its peak in the first quarter of that time against its peak in
          the rest. Catching up counts from the target's first receipt. Then each message is verified on the target.
distance  A relay delays each direction by 50 ms. It stands for a network whose TCP buffers are large enough. One topic gets
          --rate messages of 128 bytes, and then 60 MB/s in messages of --size. A consumer on the target verifies them. The lag
          lasts from the producer's send to that consumer, so it includes a sync in each region. All messages count:
          the p99 is of those that wait for the replicator to connect.
topics    10,000 topics get a subscription and a message, on a source that replicates them and on one that does not. Memory is the
          difference in RssAnon after --rest seconds, and again after a restart, which drops what the allocator has kept from the
          load. Writes are the records in the logs of both regions during --seconds after the rest.
queue     A Shared subscription has a million jobs that wait for a month, and gets 1,000 a second that are due. Each second also
          has 10 that wait and, until 2 s before a move, 10 that are cancelled. The source is killed, and the worker goes to the
          other region. The source starts again, and the worker returns once replicationBacklog is 0. Each stay has 3 x --seconds.
cpu       The source's whole CPU time for a message that it stores and replicates, at --rate on 8 topics without subscriptions.
          The target is Vela for both sources. Apache Pulsar 5.0.1 gets the load until its CPU time has settled; it needs Maven and
          Java 21.

Ends with 1 if a row misses its target or a measurement fails.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from harness.apache_pulsar import ApachePulsar
from harness.broker import BrokerProcess
from harness.polling import eventually
from harness.ports import free_port
from harness.regions import Region, Regions, new_namespace

from .. import options, preparation, warmup
from ..case import MB, Case, Parser
from ..figures import CARRIED, VALID
from ..generator import Generator, generate
from ..load import Result
from ..pipeline import Pipeline, producer, send, subscribe
from ..processes import require
from ..servers import BROKER_CPU, LOAD_CPU, PATIENCE, leave_broker_cpu, memory_mib, new_folder, running
from .geo_queue import JOBS_PER_SECOND, JobQueue

ROWS = ["outage", "distance", "topics", "queue", "cpu"]
TOPICS, BLOCK = 8, 500
DELAY_MS = 50
CPU = "CPU s per million replicated messages"
SETTLE_WINDOW, SETTLE_WITHIN = 8, 0.05


def join_directly(source: Region, target: Region) -> None:
    for one, other in ((source, target), (target, source)):
        one.admin("PUT", f"clusters/{other.name}", {"serviceUrl": other.broker.admin, "brokerServiceUrl": other.url})


def new_prefix(source: Region, target: Region, keeps_all: bool = False) -> str:
    """The start of the names of topics that are replicated one way."""
    return f"persistent://{new_namespace(source, target, sources=[source], keeps_all=keeps_all)}/t"


def backlog(source: Region, target: Region, prefix: str) -> int:
    return sum(source.replicator(f"{prefix}-{number}", target)["replicationBacklog"] for number in range(TOPICS))


def populate(region: Region, topics: list[str]) -> None:
    for first in range(0, len(topics), BLOCK):
        block = list(enumerate(topics[first:first + BLOCK]))
        with Pipeline(region.broker) as link:
            link.ask([command(topic, number) for number, topic in block for command in (subscribe, producer)])
            link.ask([send(b"m", number) for number, _ in block])


def records(region: Region) -> float:
    written = region.broker.metric("vela_log_block_records_sum")
    require(bool(written), f"{region.name} does not count its records")
    return written or 0


class Geo(Case):
    @contextmanager
    def vela(self, name: str, cpu: int, *flags: str) -> Iterator[Region]:
        with new_folder(self.args.dir) as folder:
            arguments = [f"--cluster-name={name}", *flags, *self.args.vela_arguments]
            broker = BrokerProcess(self.args.vela, folder / "data", folder / "log", 1, free_port(), free_port(), arguments)
            with running(broker, [cpu]):
                yield Region(name, [broker])

    @contextmanager
    def pulsar(self) -> Iterator[Region]:
        preparation.fetch_pulsar()
        with new_folder(self.args.dir) as folder, running(ApachePulsar(folder / "data", folder / "log", ["clusterName=a"], [])) as broker:
            yield Region("a", [broker])
            broker.stop()

    @contextmanager
    def linked(self, delay: float) -> Iterator[tuple[Region, Region]]:
        with self.vela("a", BROKER_CPU) as a, self.vela("b", LOAD_CPU) as b, Regions(self.args.vela, self.args.dir) as regions:
            regions.join(a, b, delay=delay)
            yield a, b

    def outage(self) -> None:
        count, bench = round(10_000_000 * self.args.scale), self.args.bench
        memory: list[float] = []
        with self.vela("a", BROKER_CPU, "--managed-ledger-cache-size-mb=16") as a, self.vela("b", LOAD_CPU) as b:
            join_directly(a, b)
            prefix = new_prefix(a, b, keeps_all=True)
            b.broker.stop()
            filled = generate(bench, "run max-throughput --quiet --same-topics", lambda: memory.append(memory_mib(a.broker)), url=a.url,
                              topic_prefix=prefix, topics=TOPICS, size=128, batch=1, window=1024, subscriptions=0, rate=0, messages=count,
                              warmup=0, duration=PATIENCE)
            require(backlog(a, b, prefix) == count, f"the backlog is not {count:,}")
            early, full_rate = max(memory[:len(memory) // 4 + 1]), filled["publish"]["messages_per_second"]
            peaks = ", ".join(f"{max(memory[:len(memory) * quarter // 4 + 1]):.0f}" for quarter in range(1, 5))
            self.row(f"peak memory after each quarter of {count:,} messages", "grows by at most 16 MiB", f"{peaks} MiB",
                     max(memory) <= early + 16)

            def left() -> int:
                memory.append(memory_mib(a.broker))
                return backlog(a, b, prefix)

            b.broker.start()
            returned = time.monotonic()
            sent = eventually(lambda: count - left(), "replication begins", PATIENCE)
            began = time.monotonic()
            eventually(lambda: left() == 0, "the source has caught up", PATIENCE, pause=0.1)
            rate = (count - sent) / (time.monotonic() - began)
            generate(bench, "consume --earliest", url=b.url, topic_prefix=prefix, topics=TOPICS, messages=count)
            self.row("catching up", "at least 0.5 x the publish rate", f"{rate / full_rate:.2f} x: {rate:,.0f} against {full_rate:,.0f}/s",
                     rate >= full_rate / 2)
            self.row("catching up: its start, and the peak of memory", "", f"after {began - returned:.1f} s; {max(memory):.0f} MiB", None)

    def arrivals(self, a: Region, b: Region, size: int, rate: float) -> Any:
        """The report of a consumer on the target."""
        args, topic = self.args, {"topic_prefix": new_prefix(a, b), "topics": 1}
        with Generator(args.bench, "publish", url=a.url, connections=1, size=size, rate=max(1, round(rate * args.scale)), window=4096,
                       warmup=0, duration=args.seconds + 6, **topic) as publisher:
            report = generate(args.bench, "consume --earliest", url=b.url, receiver_queue=10_000, warmup=5, duration=args.seconds, **topic)
            publisher.report()
        a.await_sent(f"{topic['topic_prefix']}-0", b)
        require(report["received"] > 0, "nothing has arrived")
        return report

    def distance(self) -> None:
        args = self.args
        throughput, lag = f"MB/s of one topic, {args.size:,} bytes each", f"lag p50 at {args.rate * args.scale:,.0f}/s, ms"
        for _ in range(args.runs):
            with self.linked(DELAY_MS / 1000) as (a, b):
                age = self.arrivals(a, b, 128, args.rate)["age_us"]
                rate = self.arrivals(a, b, args.size, 60 * MB / args.size)["work"]["messages_per_second"]
            self.medians.add("Vela", {throughput: rate * args.size / MB, lag: age["p50"] / 1000, "lag p99, ms": age["p99"] / 1000})
        megabytes, ms = self.medians.of("Vela", throughput) or 0, self.medians.of("Vela", lag) or 0
        self.row(throughput, f"at least {50 * args.scale:g}", f"{megabytes:.1f}", megabytes >= 50 * args.scale)
        self.row(lag, f"at most {DELAY_MS} + 10", f"{ms:.1f}", ms <= DELAY_MS + 10)

    def topics(self) -> None:
        count = round(10_000 * self.args.scale)
        with self.linked(0) as (a, b), self.vela("alone", BROKER_CPU) as alone:
            prefixes = {alone: f"persistent://{new_namespace(alone, keeps_all=False)}/t", a: new_prefix(a, b)}
            for region, prefix in prefixes.items():
                began = time.monotonic()
                populate(region, [f"{prefix}-{number}" for number in range(count)])
            for number in range(count):
                a.await_sent(f"{prefixes[a]}-{number}", b)
            self.row(f"making, replicating and asking {count:,} topics", "", f"{time.monotonic() - began:.0f} s", None)
            link = a.links["b"]
            self.row("connections made for messages", "at most 4", str(link.connections), link.connections <= 4)
            self.row("connections made to check and create the topics", "", str(link.web_connections), None)

            def memory_row(when: str) -> None:
                kib = (memory_mib(a.broker) - memory_mib(alone.broker)) * 1024 / count
                self.row(f"more memory for an idle topic, {when}", "at most 2 KiB", f"{kib:.2f} KiB", kib <= 2)

            time.sleep(self.args.rest)
            memory_row("after the rest")
            before = records(a) + records(b)
            time.sleep(self.args.seconds)
            written = records(a) + records(b) - before
            self.row(f"records written in {self.args.seconds:g} idle seconds", "0", f"{written:,.0f}", written == 0)
            for region in prefixes:
                region.broker.stop()
                region.broker.start()
            time.sleep(self.args.seconds)
            memory_row("after a restart")

    def queue(self) -> None:
        waiting, stay = round(1_000_000 * self.args.scale), 3 * self.args.seconds
        with self.vela("a", BROKER_CPU) as a, self.vela("b", LOAD_CPU) as b:
            join_directly(a, b)
            topic = f"persistent://{new_namespace(a, b, keeps_all=False)}/jobs"
            jobs = JobQueue(topic)
            with jobs.worker(a):
                jobs.schedule(a, waiting)
                a.await_sent(topic, b)
                jobs.produce(a, stay)
                a.broker.kill()
            with jobs.worker(b):
                jobs.produce(b, stay)
                a.broker.start()
            over = jobs.repeats()
            b.await_sent(topic, a)
            with jobs.worker(a):
                jobs.produce(a, stay)
                time.sleep(self.args.seconds)
            most, back = 2 * JOBS_PER_SECOND, jobs.repeats() - over
            self.row("jobs that never ran", "0", f"{jobs.missing():,}", jobs.missing() == 0)
            self.row("cancelled or waiting jobs that ran", "0", f"{jobs.wrongly_run():,}", jobs.wrongly_run() == 0)
            self.row("finished jobs that ran again", f"at most {most:,}", f"{over:,} after the kill, {back:,} after the return",
                     over + back <= most)
            for region in a, b:
                held = region.admin("GET", f"{topic}/stats")["subscriptions"]["s"]["msgBacklog"]
                self.row(f"backlog and memory of {region.name}", f"at least {waiting:,}", f"{held:,}; {memory_mib(region.broker):.0f} MiB",
                         held >= waiting)

    def cpu(self) -> None:
        for name, source in (("Vela", self.vela("a", BROKER_CPU)), ("Pulsar", self.pulsar())):
            with self.vela("b", LOAD_CPU) as b, source as a:
                join_directly(a, b)
                self.cpu_of(name, a, b)
        self.ratio_row(CPU, "Vela", "Pulsar", 0.333)

    def cpu_of(self, name: str, a: Region, b: Region) -> None:
        args, prefix, rate = self.args, new_prefix(a, b), round(self.args.rate * self.args.scale)

        def cost(seconds: float, counts: bool) -> float:
            report = generate(args.bench, "publish", url=a.url, topic_prefix=prefix, topics=TOPICS, rate=rate, broker_pid=a.broker.pid,
                              warmup=warmup.LEAD, duration=seconds, patience=60)
            stored, behind = report["work"]["messages_per_second"], backlog(a, b, prefix)
            if counts and (stored < CARRIED * rate or behind > rate):
                self.row(f"{name} keeps up", f"{rate:,}/s", f"{stored:,.0f}/s, and {behind:,} not yet replicated: lower --rate", False)
            eventually(lambda: backlog(a, b, prefix) == 0, f"{name} has sent everything", PATIENCE, pause=0.1)
            return float(report["cpu_seconds_per_million"]["broker"])

        if name == "Pulsar":
            course = warmup.until_settled(lambda _: Result(VALID, figures={"broker_cpu": cost(SETTLE_WINDOW, False)}), ["broker_cpu"],
                                          SETTLE_WINDOW, SETTLE_WITHIN, args.settle_limit, args.settle_limit / 2)
            self.row("warm-up: Pulsar", "CPU for a message settles", f"{course.seconds:.0f} s", course.settled)
        for _ in range(args.runs):
            self.medians.add(name, {CPU: cost(args.seconds, True)})


def main(arguments: list[str]) -> int:
    parser = Parser("geo", __doc__)
    parser.programs()
    parser.vela_arguments()
    parser.rows(ROWS)
    parser.scale()
    parser.runs(3)
    parser.seconds(6)
    parser.rate(10_000)
    parser.add_argument("--size", type=options.positive, default=1024, help="bytes of a message where throughput is measured")
    parser.add_argument("--rest", type=options.seconds, default=75, help="seconds after which the topics count as idle")
    parser.add_argument("--settle-limit", type=options.seconds, default=120, metavar="SECONDS", help="longest warm-up of Pulsar")
    args = parser.parse_args(arguments)
    leave_broker_cpu()
    return Geo(args).run()
