"""Measures real brokers of a cluster, with MinIO and etcd on loopback, and prints a Markdown table.

    scripts/compare cluster                         every row, in about nine minutes
    scripts/compare cluster --rows kill cpu         some rows
    scripts/compare cluster --scale 0.02            a trial

Brokers have one core and default settings. MinIO needs 8 GiB in --bucket-dir.

In the first seven rows all processes share two CPUs. The official Python client publishes 50 messages a second to each of six
topics, and a consumer acknowledges them. A pause is the longest time between two receipts of a topic. Afterwards every message
and every acknowledgement with a receipt must be there, in order.

kill       One of three brokers gets kill -9: the newest, and the leader, --runs times each. Each kill has a new cluster.
postgres   The same without etcd: on PostgreSQL with two standbys, and with 50 ms added to each request of the bucket.
restart    As kill, but the process is started again at once.
rolling    Each of three brokers is stopped and started.
etcd       etcd is paused for 60 s.
take-over  A broker that has nearly all shards gets kill -9, and a second one takes over: with nothing kept, and with 20 million
           messages of 64 bytes, each an entry, in 200 topics. The time is that from the kill until all shards are loaded.
restore    etcd and the broker are destroyed with those 20 million messages kept. The time is that from the start of `vela restore`
           until three new brokers have loaded all shards.

In the other rows one broker runs on the first CPU. The load, MinIO, etcd and the proxy share the second.

slow       A proxy adds 50 ms to each request of the bucket. 2 GiB of messages of 1 KiB, in batches of 100, are published at
           full rate. Beside it: what MinIO takes of 8 parallel PUTs of 8 MiB through the same proxy. A broker puts each byte at
           least twice, into its journal and into a segment. Then the scenario iot runs at 10,000 messages a second.
cpu        That scenario without the proxy, on an embedded broker in --dir and on a broker of a cluster, by turns. Medians.

Ends with 1 if a row misses its target or a measurement fails. Build `vela` and `vela-bench` with --release first.
"""

import multiprocessing
import os
import signal
import statistics
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from typing import Any

from harness.cluster import Cluster, ClusterBroker, folder_for_a_server
from harness.minio import Bucket
from harness.postgres import Postgres

from ..case import GIB, MB, MIB, Parser, listed, need_official_client
from ..generator import all_sent, publish_ms
from ..plan import by_turns
from ..processes import require
from ..servers import BROKER_CPU, DELAY_SECONDS, KEEP_ALL, LOAD_CPU, leave_broker_cpu, new_cluster, new_minio, on_cpus, single_broker
from .bucket import BUFFER_MIB, FILL, PACED, Loads

need_official_client()

from helpers.cluster_load import Load  # noqa: E402

ROWS = ["kill", "postgres", "restart", "rolling", "etcd", "take-over", "restore", "slow", "cpu"]
LEASE_SECONDS = 5
PARALLEL_PUTS, PUT_BYTES = 8, 8 * MIB


def parallel_puts(port: int, seconds: float, cpu: int) -> float:
    """MB/s of writing objects to this port, on the CPU that the broker would use."""
    bucket, content, began = Bucket(port), os.urandom(PUT_BYTES), time.monotonic()

    def write(writer: int) -> int:
        count = 0
        while time.monotonic() < began + seconds:
            bucket.request("PUT", f"{writer}-{count}", body=content)
            count += 1
        return count

    with on_cpus(cpu), ThreadPoolExecutor(PARALLEL_PUTS) as threads:
        return sum(threads.map(write, range(PARALLEL_PUTS))) * PUT_BYTES / MB / (time.monotonic() - began)


def longest_pause(load: Load, since: float) -> float:
    load.await_progress()
    return max(topic.longest_pause(since) for topic in load.topics)


class OfCluster(Loads):
    @contextmanager
    def cluster(self, *flags: str, cpus: tuple[int, ...] = (BROKER_CPU, LOAD_CPU), **stores: Any) -> Iterator[Cluster]:
        """A new cluster without brokers. What is started in the block runs on `cpus`."""
        with on_cpus(*cpus), new_minio(self.args.bucket_dir) as minio, new_cluster(self.args.vela, minio, *flags, **stores) as it:
            yield it

    @contextmanager
    def pinned_broker(self, proxies: bool = False) -> Iterator[ClusterBroker]:
        """A cluster of one broker, which keeps all messages."""
        with self.cluster(*KEEP_ALL, cpus=(LOAD_CPU,), proxies=proxies) as cluster:
            broker = cluster.add()
            with on_cpus(BROKER_CPU):
                broker.start()
            cluster.settle()
            yield broker

    def pause_of_kill(self, age: int, restarts: bool, has_database: bool) -> float:
        with (folder_for_a_server() as data, Postgres(data) if has_database else nullcontext() as database,
              self.cluster(proxies=has_database, database=database) as cluster, Load(cluster.start(), official=True) as load):
            for broker in cluster.brokers if has_database else ():
                broker.proxy.delay = DELAY_SECONDS
            victim = cluster.by_age()[age]
            load.await_progress(messages=400)
            began = time.monotonic()
            victim.kill()
            if restarts:
                victim.start()
            pause = longest_pause(load, began)
            load.check()
        return pause

    def pauses_of_kills(self, restarts: bool = False, has_database: bool = False) -> list[float]:
        return [self.pause_of_kill(age, restarts, has_database) for age in [-1, 0] * self.args.runs]

    def kill(self) -> None:
        pauses = self.pauses_of_kills()
        self.row("an owner is killed: the longest pause of a producer", "1 s", f"{max(pauses):.2f} s ({listed(pauses)})", max(pauses) <= 1)

    def postgres(self) -> None:
        pauses = self.pauses_of_kills(has_database=True)
        self.row("the same on PostgreSQL, with a bucket of 50 ms", "1 s", f"{max(pauses):.2f} s ({listed(pauses)})", max(pauses) <= 1)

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
        report = self.load(broker, FILL, topics=200, window=32000, messages=messages)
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
                 f"{full:.2f} s against {empty:.2f} s", full <= empty + 2)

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

    def paced(self, broker: Any) -> Any:
        """The report of the scenario iot."""
        return all_sent(self.load(broker, PACED, warmup=3, duration=max(3.0, 20 * self.args.scale), broker_pid=broker.child.pid))

    def slow(self) -> None:
        with self.pinned_broker(proxies=True) as broker:
            broker.proxy.delay = DELAY_SECONDS
            _, rate = self.fill(broker, max(64 * MIB, round(2 * GIB * self.args.scale)), 8)
            broker.kill()
            # A process of its own, so that the proxy's threads do not wait for the writer's.
            with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as writer:
                own = writer.submit(parallel_puts, broker.proxy.port, max(1.0, 5 * self.args.scale), BROKER_CPU).result()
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
        reports: dict[bool, list[Any]] = {False: [], True: []}
        flags = [f"--buffer-memory={BUFFER_MIB}", *KEEP_ALL]
        for is_cluster in by_turns(reports, self.args.runs):
            with self.pinned_broker() if is_cluster else single_broker(self.args.vela, *flags, parent=self.args.dir) as broker:
                reports[is_cluster].append(self.paced(broker))
        costs = {kind: [each["broker"]["cpu_seconds_per_million"] for each in turns] for kind, turns in reports.items()}
        embedded, clustered = (statistics.median(costs[kind]) for kind in (False, True))
        p50, p99 = (statistics.median(publish_ms(each, rank) for each in reports[True]) for rank in ("p50", "p99"))
        self.row("CPU for a message at 10,000/s", "at most 1.5 x the embedded broker's",
                 f"{clustered / embedded:.2f} x: {clustered:.1f} s per million ({listed(costs[True])}) against {embedded:.1f} "
                 f"({listed(costs[False])}); publish p50 {p50:.0f} ms, p99 {p99:.0f} ms", clustered <= 1.5 * embedded)


def main(arguments: list[str]) -> int:
    parser = Parser("cluster", __doc__)
    parser.programs()
    parser.bucket_dir()
    parser.rows(ROWS)
    parser.scale()
    parser.runs(2, "repetitions in `kill`, `restart` and `cpu`")
    args = parser.parse_args(arguments)
    leave_broker_cpu()
    return OfCluster(args).run()
