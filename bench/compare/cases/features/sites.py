"""The installations on which the operations run."""

import argparse
import copy
import itertools
import os
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

from harness.broker import Broker
from harness.cluster import SHARDS, Cluster
from harness.cluster_proxies import UnreliableProxy
from harness.polling import eventually

from ...processes import Unable, cpu_seconds, require
from ...servers import BROKER_CPU, DELAY_SECONDS, LOAD_CPU, new_cluster, new_minio, on_cpus, pulsar_server, single_broker
from ...three_copies import new_database
from ...usage import total
from .http import Http

if TYPE_CHECKING:
    from .operation import Operation

#: Of the operations that need no namespace of their own.
NAMESPACE = "public/features"
BOTH_CPUS = (BROKER_CPU, LOAD_CPU)
#: Servers are at rest if they use less than this part of a CPU for so many seconds. They get REST_LIMIT seconds to come to rest.
REST_CPU, REST_SECONDS, REST_LIMIT = 0.25, 0.01, 0.3
SCAN_ENTRIES = 10_000_000
VELA_FLAGS = ("--force-delete-namespace-allowed=true", "--entry-filter-names=jms", "--broker-delete-inactive-topics-enabled=false",
              "--active-consumer-failover-delay-time-millis=0", f"--subscription-backlog-scan-max-entries={SCAN_ENTRIES}")
#: No shard moves during an operation, and one that writes much does not send the journal of the next ones to the bucket.
CLUSTER_FLAGS = ("--load-balancer-enabled=false", f"--journal-database-max-byte-rate={1 << 30}")
PULSAR_SETTINGS = ("forceDeleteNamespaceAllowed=true", "transactionCoordinatorEnabled=true", "webSocketServiceEnabled=true",
                   "activeConsumerFailoverDelayTimeMillis=0", f"subscriptionBacklogScanMaxEntries={SCAN_ENTRIES}")


def move_threads(pid: int, cpus: Iterable[int]) -> None:
    for thread in os.listdir(f"/proc/{pid}/task"):
        with suppress(ProcessLookupError):
            os.sched_setaffinity(int(thread), cpus)


def no_restart() -> None:
    raise Unable("a restart would undo Pulsar's warm-up")


@dataclass
class Site:
    """Clients are given the address of `broker`. `pids` finds the processes of all servers."""

    broker: Broker
    pids: Callable[[], list[int]]
    restart: Callable[[], None] = no_restart
    is_pulsar: bool = False
    numbers: Iterator[int] = field(default_factory=itertools.count)
    is_warming_up: bool = False
    #: For each timed run, whether the servers were at rest before it.
    rested: list[bool] = field(default_factory=list)

    def cpu_meter(self) -> Callable[[], float]:
        """Returns a function for the servers' CPU seconds from now on. A process that ends meanwhile is left out, because the kernel
        rounds the time of ended children to 10 ms."""
        before = {pid: total(cpu_seconds, [pid]) for pid in self.pids()}

        def used() -> float:
            return total(lambda pid: cpu_seconds(pid) - before[pid], before) + total(cpu_seconds, set(self.pids()) - set(before))

        return used

    def await_rest(self) -> None:
        """Keeps what is left of the preparation, and the work of a JIT compiler, out of the next figures."""
        if self.is_warming_up:
            return
        end, is_at_rest = time.monotonic() + REST_LIMIT, False
        while not is_at_rest and time.monotonic() < end:
            used, began = self.cpu_meter(), time.monotonic()
            time.sleep(REST_SECONDS)
            is_at_rest = used() < REST_CPU * (time.monotonic() - began)
        self.rested.append(is_at_rest)

    @contextmanager
    def warming_up(self) -> Iterator[None]:
        """Meanwhile the JVM has both CPUs, because its compiler alone keeps one busy."""
        (pid,) = self.pids()
        own, self.is_warming_up = os.sched_getaffinity(pid), True
        move_threads(pid, BOTH_CPUS)
        yield
        move_threads(pid, own)
        self.is_warming_up = False

    def prepare(self) -> None:
        self.create_namespace(NAMESPACE)

    def clear(self) -> None:
        """Removes what the operations have left."""
        self.delete_namespace(NAMESPACE)
        self.prepare()

    def delete_namespace(self, name: str) -> None:
        with closing(Http(self.broker)) as http:
            http.ask("DELETE", f"namespaces/{name}?force=true")

    def create_namespace(self, name: str) -> None:
        """Pulsar loads a bundle and creates its system topics at the first use, which is therefore part of this."""
        with closing(Http(self.broker)) as http:
            http.ask("PUT", f"namespaces/{name}", {"bundles": {"numBundles": 1, "boundaries": ["0x00000000", "0xffffffff"]}})
            if self.is_pulsar:
                http.ask("PUT", f"persistent/{name}/first")
                http.ask("DELETE", f"persistent/{name}/first")


@contextmanager
def single(args: argparse.Namespace) -> Iterator[Site]:
    with single_broker(args.vela, *VELA_FLAGS, *args.vela_arguments, parent=args.dir) as broker:

        def restart() -> None:
            require(broker.stop() == 0, "the broker did not stop in order")
            with on_cpus(BROKER_CPU):
                broker.start()

        yield Site(broker, lambda: [broker.child.pid], restart)


def start_brokers(cluster: Cluster) -> None:
    with on_cpus(*BOTH_CPUS):
        for broker in cluster.brokers:
            broker.launch()
    for broker in cluster.brokers:
        broker.await_ready()

    def move(shard: int) -> None:
        broker = cluster.brokers[shard % len(cluster.brokers)]
        with suppress(OSError):
            broker.call("POST", f"{SHARDS}/{shard}/broker/{broker.name}")

    # `spread` would move one shard after the other, and now repeats only the moves that were refused.
    with ThreadPoolExecutor(16) as pool:
        list(pool.map(move, range(len(cluster.placement()["shards"]))))
    cluster.spread()
    if cluster.database:
        eventually(lambda: all(each.metric("vela_journal_store_in_use") == 1 for each in cluster.brokers),
                   "the journal is in the database", 120, pause=0.1)


@contextmanager
def two_brokers(args: argparse.Namespace, has_database: bool) -> Iterator[Site]:
    with ExitStack() as stack:
        with on_cpus(*BOTH_CPUS):
            database = stack.enter_context(new_database(args.dir, BOTH_CPUS)) if has_database else None
            minio = stack.enter_context(new_minio(args.bucket_dir))
            proxy = stack.enter_context(UnreliableProxy(minio.port))
            flags = (*VELA_FLAGS, *CLUSTER_FLAGS, *args.vela_arguments)
            cluster = stack.enter_context(new_cluster(args.vela, minio, *flags, database=database))
        # The cluster's own proxies would also lead the metadata through this program, which is busy as the client.
        cluster.bucket = copy.copy(cluster.bucket)
        cluster.bucket.port = proxy.port
        first, _ = cluster.add(), cluster.add()

        def start() -> None:
            proxy.delay = 0
            start_brokers(cluster)
            proxy.delay = DELAY_SECONDS

        def restart() -> None:
            proxy.delay = 0
            cluster.stop()
            start()

        def pids() -> list[int]:
            store = database.pids() if database else [each.process.pid for each in cluster.etcd.members]
            return [*(each.child.pid for each in cluster.brokers), minio.process.pid, *store]

        start()
        yield Site(first, pids, restart)


@contextmanager
def pulsar(args: argparse.Namespace, is_replicated: bool) -> Iterator[Site]:
    flags = [f"--set={each}" for each in PULSAR_SETTINGS] + ["--replicated"] * is_replicated
    with pulsar_server(*flags, parent=args.dir, cpus=BOTH_CPUS if is_replicated else (BROKER_CPU,)) as server:
        yield Site(Broker(server.url, server.web_url), lambda: [server.pid], is_pulsar=True)


@dataclass(frozen=True)
class SiteKind:
    start: Callable[[argparse.Namespace], AbstractContextManager[Site]]
    is_pulsar: bool = False
    only_bulk: bool = False

    def runs(self, operation: "Operation") -> bool:
        return (operation.on_pulsar or not self.is_pulsar) and (operation.is_bulk or not self.only_bulk)


SITES = {
    "single": SiteKind(single),
    "cluster": SiteKind(partial(two_brokers, has_database=True)),
    "bucket-journal": SiteKind(partial(two_brokers, has_database=False), only_bulk=True),
    "pulsar": SiteKind(partial(pulsar, is_replicated=False), is_pulsar=True),
    "pulsar-replicated": SiteKind(partial(pulsar, is_replicated=True), is_pulsar=True),
}
