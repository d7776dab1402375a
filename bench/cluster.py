#!/usr/bin/env python3
"""Measures real brokers of a cluster, with MinIO and etcd on loopback, and prints a Markdown table.

    bench/cluster.py                         every row, in about nine minutes
    bench/cluster.py --rows kill cpu         some rows
    bench/cluster.py --scale 0.02            a trial

Brokers have one core and default settings. MinIO and etcd keep their data in --bucket-dir.

In the first six rows all processes share two CPUs. The official Python client publishes 50 messages a second to each of six
topics, and a consumer acknowledges them. A pause is the longest time between two receipts of a topic. Afterwards every message
and every acknowledgement with a receipt must be there, in order.

kill       One of three brokers gets kill -9: the newest, and the leader, --rounds times each.
restart    The same, but the process is started again at once.
rolling    Each of three brokers is stopped and started.
etcd       etcd is paused for 60 s.
take-over  A broker that has nearly all shards gets kill -9, and a second one takes over: with nothing kept, and with 20 million
           messages of 64 bytes, each an entry, in 200 topics. The time is that from the kill until all shards are loaded.
restore    etcd and the broker are destroyed with those 20 million messages kept. The time is that from the start of `vela restore`
           until three new brokers have loaded all shards.

In the other rows one broker runs on CPU 0. The load, MinIO, etcd and the proxy share CPU 1.

slow       A proxy adds 50 ms to each request of the bucket. 2 GiB of messages of 1 KiB, in batches of 100, are published at
           full rate. Beside it: what MinIO takes of 8 parallel PUTs of 8 MiB through the same proxy. A broker puts each byte at
           least twice, into its journal and into a segment. Then the scenario iot runs at 10,000 messages a second.
cpu        That scenario without the proxy, on an embedded broker in --dir and on a broker of a cluster, by turns. Medians.

Ends with 1 if a row misses its target or a measurement fails. Build `vela` and `vela-bench` with --release first.
"""

import argparse
import importlib.util
import multiprocessing
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from backlog_broker import BROKER_CPU, KEEP_ALL, LOAD_CPU, check_machine, note, require
from bucket import DELAY_SECONDS, GIB, MB, PACED, Benchmark, on_cpu
from retention import MIB, ROOT

# The official client is in the environment of the Python suite, which its runner makes.
if not importlib.util.find_spec("pulsar"):
    subprocess.run([ROOT / "tests/python/run", "--version"], stdout=sys.stderr, check=True)
    python = Path(os.environ.get("VELA_VENV", ROOT / ".venv")) / "bin/python"
    os.execv(python, [str(python), *sys.argv])

from cluster_load import Load  # noqa: E402
from harness.cluster import Cluster, ClusterBroker  # noqa: E402
from harness.minio import Bucket  # noqa: E402

ROWS = ["kill", "restart", "rolling", "etcd", "take-over", "restore", "slow", "cpu"]
LEASE_SECONDS = 5
PARALLEL_PUTS, PUT_BYTES = 8, 8 * MIB


def parallel_puts(port: int, seconds: float) -> float:
    """MB/s of writing objects to this port, on the CPU that the broker would use."""
    bucket, content, began = Bucket(port), os.urandom(PUT_BYTES), time.monotonic()

    def write(writer: int) -> int:
        count = 0
        while time.monotonic() < began + seconds:
            bucket.request("PUT", f"{writer}-{count}", body=content)
            count += 1
        return count

    with on_cpu(BROKER_CPU), ThreadPoolExecutor(PARALLEL_PUTS) as threads:
        return sum(threads.map(write, range(PARALLEL_PUTS))) * PUT_BYTES / MB / (time.monotonic() - began)


def longest_pause(load: Load, since: float) -> float:
    load.await_progress()
    return max(topic.longest_pause(since) for topic in load.topics)


def listed(figures: list[float]) -> str:
    return ", ".join(f"{each:.2f}" for each in figures)


class ClusterBenchmark(Benchmark):
    @contextmanager
    def cluster(self, *flags: str, cpus: tuple[int, ...] = (BROKER_CPU, LOAD_CPU), proxies: bool = False) -> Iterator[Cluster]:
        """A new cluster without brokers. What is started in the block runs on `cpus`."""
        os.sched_setaffinity(0, cpus)
        with self.minio() as minio, Cluster(self.args.vela, minio.folder, minio.bucket(), flags, proxies=proxies) as cluster:
            try:
                yield cluster
            except Exception:
                note("\n".join(broker.log(15) for broker in cluster.brokers))
                raise

    @contextmanager
    def pinned_broker(self, proxies: bool = False) -> Iterator[ClusterBroker]:
        """A cluster of one broker, which keeps all messages."""
        with self.cluster(*KEEP_ALL, cpus=(LOAD_CPU,), proxies=proxies) as cluster:
            broker = cluster.add()
            with on_cpu(BROKER_CPU):
                broker.start()
            cluster.settle()
            yield broker

    def pauses_of_kills(self, restarts: bool) -> list[float]:
        pauses = []
        with self.cluster() as cluster, Load(cluster.start(), official=True) as load:
            for age in [-1, 0] * self.args.rounds:
                victim = cluster.by_age()[age]
                cluster.move(load.topics[0].name, victim)
                load.await_progress(messages=50)
                began = time.monotonic()
                victim.kill()
                if restarts:
                    victim.start()
                pauses.append(longest_pause(load, began))
                if not restarts:
                    victim.start()
                cluster.settle()
            load.check()
        return pauses

    def kill(self) -> None:
        pauses = self.pauses_of_kills(restarts=False)
        self.row("an owner is killed: the longest pause of a producer", f"the lease of {LEASE_SECONDS} s + 2 s",
                 f"{max(pauses):.2f} s ({listed(pauses)})", max(pauses) <= LEASE_SECONDS + 2)

    def restart(self) -> None:
        pauses = self.pauses_of_kills(restarts=True)
        self.row("an owner is killed and restarts in place", "2 s", f"{max(pauses):.2f} s ({listed(pauses)})", max(pauses) <= 2)

    def rolling(self) -> None:
        with self.cluster() as cluster, Load(cluster.start(), official=True) as load:
            began = time.monotonic()
            for broker in cluster.brokers:
                require(broker.stop() == 0, "a broker did not stop cleanly")
                broker.start()
                cluster.settle()
                load.await_progress(messages=50)
            pause = longest_pause(load, began)
            load.check(allows_duplicates=False)
        self.row("a rolling restart of three brokers", "no failed send, no duplicate, longest pause 1 s",
                 f"none of {sum(topic.sent for topic in load.topics):,} failed or doubled; longest pause {pause:.2f} s", pause <= 1)

    def etcd(self) -> None:
        seconds = max(2.0 * LEASE_SECONDS, 60 * self.args.scale)
        with self.cluster() as cluster, Load(cluster.start(), official=True) as load:
            process, began = cluster.etcd.members[0].process, time.monotonic()
            before = sum(len(topic.acked) for topic in load.topics)
            process.send_signal(signal.SIGSTOP)
            while time.monotonic() < began + seconds:
                load.await_progress()
            during, acked = longest_pause(load, began), sum(len(topic.acked) for topic in load.topics) - before
            process.send_signal(signal.SIGCONT)
            began = time.monotonic()
            load.await_progress(messages=100 * LEASE_SECONDS)
            after = longest_pause(load, began)
            load.check()
        self.row(f"etcd is away for {seconds:.0f} s", "publishing and consuming go on",
                 f"{acked:,} messages consumed meanwhile; longest pause {during:.2f} s, and {after:.2f} s at its return", during <= 1)

    def keep(self, broker: ClusterBroker, messages: int) -> None:
        report = self.load(broker, "run deep-backlog --same-topics --quiet --backlog=0 --subscriptions=0 --rate=0",
                           topics=200, window=32000, messages=messages)
        require(report["publish"]["acknowledged"] >= messages, "not all messages were published in time")

    def seconds_of_take_over(self, messages: int) -> float:
        with self.cluster("--load-balancer-enabled=false", *KEEP_ALL) as cluster:
            victim = cluster.start(1).brokers[0]
            if messages:
                self.keep(victim, messages)
            cluster.add().start()
            with Load(cluster, official=True) as load:
                began = time.monotonic()
                victim.kill()
                cluster.settle()
                seconds = time.monotonic() - began
                load.check()
        return seconds

    def take_over(self) -> None:
        messages = round(20_000_000 * self.args.scale)
        empty, full = self.seconds_of_take_over(0), self.seconds_of_take_over(messages)
        self.row(f"a take-over with {messages:,} messages kept", "as quick as with none, within 2 s",
                 f"{full:.2f} s against {empty:.2f} s, each with the lease", full <= empty + 2)

    def restore(self) -> None:
        messages = round(20_000_000 * self.args.scale)
        with self.cluster(*KEEP_ALL) as cluster:
            self.keep(cluster.start(1).brokers[0], messages)
            cluster.destroy()
            began = time.monotonic()
            cluster.run("restore")
            restored = time.monotonic() - began
            broker = cluster.start().brokers[0]
            seconds = time.monotonic() - began
            topics = (topic.replace("://", "/") for topic in broker.call("GET", "/admin/v2/persistent/public/default"))
            kept = sum(broker.call("GET", f"/admin/v2/{topic}/internalStats")["numberOfEntries"] for topic in topics)
            require(kept >= messages, f"only {kept} messages are restored")
        self.row(f"etcd and all brokers are lost with {messages:,} messages kept", "serves within 30 s",
                 f"{seconds:.1f} s, of which the restore takes {restored:.1f} s", seconds <= 30)

    def paced(self, broker: Any, watch: Callable[[], object] = lambda: None) -> Any:
        """The report of the scenario iot."""
        report = self.load(broker, PACED, watch, warmup=3, duration=max(3.0, 20 * self.args.scale), broker_pid=broker.child.pid)
        require(report["publish"]["unsent"] == 0, "the publisher could not send all that was due")
        return report

    def slow(self) -> None:
        with self.pinned_broker(proxies=True) as broker:
            broker.proxy.delay = DELAY_SECONDS
            _, rate = self.fill(broker, max(64 * MIB, round(2 * GIB * self.args.scale)), 8)
            broker.kill()
            # A process of its own, so that the proxy's threads do not wait for the writer's.
            with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as writer:
                own = writer.submit(parallel_puts, broker.proxy.port, max(1.0, 5 * self.args.scale)).result()
        self.row("50 ms added to each request: what a broker takes", "100 MB/s, or what MinIO takes",
                 f"{rate:.0f} MB/s; MinIO takes {own:.0f} MB/s", rate >= min(100, own))
        with self.pinned_broker(proxies=True) as broker:
            broker.proxy.delay = DELAY_SECONDS
            before, began = len(broker.proxy.requests), time.monotonic()
            latency = self.paced(broker)["publish"]["latency_us"]
            methods, seconds = [method for method, _ in broker.proxy.requests[before:]], time.monotonic() - began
        puts = methods.count("PUT") / seconds
        self.row("the same at 10,000/s: publish latency", "p99 under 150 ms",
                 f"p50 {latency['p50'] / 1000:.0f} ms, p99 {latency['p99'] / 1000:.0f} ms", latency["p99"] < 150_000)
        self.row("the same at 10,000/s: requests", "at most 50 PUTs a second",
                 f"{puts:.1f} PUTs and {len(methods) / seconds - puts:.1f} other requests a second", puts <= 50)

    def cpu(self) -> None:
        os.sched_setaffinity(0, [LOAD_CPU])
        reports: dict[bool, list[Any]] = {False: [], True: []}
        for number in range(self.args.rounds):
            for is_cluster in (False, True) if number % 2 == 0 else (True, False):
                # The embedded broker has no bucket, so nothing uses the port.
                with self.pinned_broker() if is_cluster else self.broker(None, 0) as broker:
                    reports[is_cluster].append(self.paced(broker))
        costs = {kind: [each["broker"]["cpu_seconds_per_million"] for each in turns] for kind, turns in reports.items()}
        embedded, clustered = (statistics.median(costs[kind]) for kind in (False, True))
        p50, p99 = (statistics.median(each["publish"]["latency_us"][rank] for each in reports[True]) / 1000 for rank in ("p50", "p99"))
        self.row("CPU for a message at 10,000/s", "at most 1.5 x the embedded broker's",
                 f"{clustered / embedded:.2f} x: {clustered:.1f} s per million ({listed(costs[True])}) against {embedded:.1f} "
                 f"({listed(costs[False])}); publish p50 {p50:.0f} ms, p99 {p99:.0f} ms", clustered <= 1.5 * embedded)

    def stages(self) -> dict[str, Callable[[], None]]:
        return {row: getattr(self, row.replace("-", "_")) for row in ROWS}


def arguments() -> argparse.Namespace:
    """Refuses what cannot be measured."""
    build = ROOT / "target/x86_64-unknown-linux-gnu/release"
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--vela", type=Path, default=build / "vela", help="the broker")
    parser.add_argument("--bench", type=Path, default=build / "vela-bench", help="the load generator")
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=ROWS, metavar="ROW", help=", ".join(ROWS))
    parser.add_argument("--scale", type=float, default=1, help="multiplies sizes and durations; 0.001 to 10")
    parser.add_argument("--rounds", type=int, default=2, help="repetitions in `kill`, `restart` and `cpu`")
    parser.add_argument("--dir", type=Path, default=Path(tempfile.gettempdir()), help="where the embedded broker keeps its data")
    parser.add_argument("--bucket-dir", type=Path, default=Path("/dev/shm"), help="where MinIO and etcd keep their data; 8 GiB")
    args = parser.parse_args()
    check_machine(parser, args.vela, args.bench)
    args.vela, args.bench = args.vela.resolve(), args.bench.resolve()
    if not 0.001 <= args.scale <= 10 or args.rounds < 1:
        parser.error("--scale must be from 0.001 to 10, and --rounds at least 1")
    for folder in (args.dir, args.bucket_dir):
        if not folder.is_dir():
            parser.error(f"{folder} is not a directory")
    return args


def main() -> int:
    """Prints the table, also of a run that is interrupted."""
    benchmark = ClusterBenchmark(arguments())
    try:
        benchmark.run()
    finally:
        print("| what | must | measured | met |\n|---|---|---|---|", *benchmark.rows, sep="\n")
    return 0 if benchmark.passed else 1


if __name__ == "__main__":
    sys.exit(main())
