"""The brokers of an installation, each under the limit."""

import argparse
import functools
import itertools
import math
import os
import ssl
import subprocess
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.parse import urlparse

from certificates import Authority
from compare.case import MIB
from compare.control_group import ControlGroup
from compare.limited import SETTINGS, MemoryWatch
from compare.processes import say
from compare.servers import PATIENCE
from harness.broker import BrokerProcess
from harness.children import spawn
from harness.cluster import Cluster, cluster_with_minio
from harness.volume import small_volume

from ..healthy.connections import Target, shard_of
from .draw import Installation
from .rules import LEDGER_MIB, SEGMENT_MIB, Life, volume_bytes

#: Policies act within the seconds of a seed, and an idle reader stays connected.
FLAGS = [*SETTINGS, "--retention-check-interval-in-seconds=1", "--message-expiry-check-interval-in-minutes=0",
         "--backlog-quota-check-interval-in-seconds=1", "--keep-alive-interval-seconds=3600",
         "--expose-topic-level-metrics-in-prometheus=false", "--fault-extra-cores=true",
         f"--managed-ledger-max-size-per-ledger-mbytes={LEDGER_MIB}"]
say_once = functools.cache(say)


class Site:
    """`brokers` are those that should be running. All that it starts ends with `stack`. Logs go into `folder`."""

    def __init__(self, installation: Installation, args: argparse.Namespace, folder: Path, stack: ExitStack) -> None:
        self._installation, self._args, self._folder, self._stack = installation, args, folder, stack
        self.brokers: list[BrokerProcess] = []
        self._owners: list[BrokerProcess] = []
        self._watches: dict[str, MemoryWatch] = {}
        self._killed: list[subprocess.Popen[bytes]] = []
        self._cluster: Cluster | None = None
        self._tls: ssl.SSLContext | None = None
        self._kill_above_mib = math.inf

    def start(self) -> None:
        it = self._installation
        flags = [*FLAGS, f"--shards={it.shards}", f"--segment-cleaning-interval-seconds={it.sorting_seconds}", *self._args.vela_arguments]
        if "selectors" in it.features or any(each.selectors for each in it.offenders):
            flags.append("--entry-filter-names=jms")
        if "tls" in it.features:
            authority = Authority(self._folder)
            flags += authority.broker_arguments()
            self._tls = authority.context()
        if it.brokers > 1:
            self._cluster = self._stack.enter_context(cluster_with_minio(self._args.vela, self._folder, [], it.cores))
            self.brokers = [self._cluster.add(*flags, "--load-balancer-enabled=false") for _ in range(it.brokers)]
        else:
            self.brokers = [BrokerProcess(self._args.vela, self._volume() / "data", self._folder / "broker-0.log", it.cores,
                                          arguments=[*flags, f"--segment-size-mb={SEGMENT_MIB}"])]
        for broker in self.brokers:
            launcher = self._launcher()
            broker.command = [*launcher, *broker.command] if launcher else [*broker.command, f"--memory-limit={it.limit_mib}M"]
            self._stack.callback(broker.kill)
            broker.launch()
            self._watch(broker.log_path.stem, broker.child)
        for broker in self.brokers:
            broker.await_ready()
        if self._cluster:
            self._cluster.spread()
        self._owners = list(itertools.islice(itertools.cycle(self.brokers), it.shards))

    def _volume(self) -> Path:
        reason = "it needs root"
        if os.geteuid() == 0:
            try:
                return self._stack.enter_context(small_volume(self._folder, volume_bytes(self._installation)))
            except (OSError, RuntimeError) as error:
                reason = str(error)
        say_once(f"no small volume, so the data is in a plain directory: {reason}")
        return self._folder

    def _launcher(self) -> list[str]:
        """That of a new control group, if there can be one."""
        limit = self._installation.limit_mib
        if not self._args.no_control_group and (group := ControlGroup.create(limit * MIB)):
            self._stack.callback(group.remove)
            return group.launcher()
        say_once("no control group: brokers get --memory-limit, and a process is killed when its RssAnon is above that")
        self._kill_above_mib = limit
        return []

    def _watch(self, name: str, child: subprocess.Popen[bytes]) -> None:
        self._watches[name] = MemoryWatch(child, self._kill_above_mib)

    def _kill(self, broker: BrokerProcess) -> None:
        if broker.running:
            self._killed.append(broker.child)
        broker.kill()

    def lives(self) -> list[Life]:
        return [Life(name, watch.peak_mib, None if watch.child in self._killed else watch.child.poll())
                for name, watch in self._watches.items()]

    def owner(self, topic: str) -> BrokerProcess:
        return self._owners[shard_of(topic, self._installation.shards)] if len(self.brokers) > 1 else self.brokers[0]

    def target(self, broker: BrokerProcess) -> Target:
        owned = tuple(shard for shard, owner in enumerate(self._owners) if owner is broker or len(self.brokers) == 1)
        return Target(broker.url, broker.admin, self._installation.shards, owned)

    def address(self, broker: BrokerProcess, tls: bool) -> tuple[str, int, ssl.SSLContext | None]:
        return (broker.host, urlparse(broker.url_tls).port or 0, self._tls) if tls else (broker.host, broker.port, None)

    def file_bytes(self) -> int:
        """Those of the segments and tables. A cluster has none."""
        total = 0
        for path in self.brokers[0].data.glob("lane-*/*"):
            with suppress(FileNotFoundError):
                total += path.stat().st_size if path.suffix in (".seg", ".sorted") else 0
        return total

    def crash(self) -> None:
        """kill -9 of a broker. A single one is started again."""
        victim = self.brokers[self._installation.seed % len(self.brokers)]
        self._kill(victim)
        if self._cluster:
            self.brokers.remove(victim)
            self._watch("take-over", self.brokers[0].child)
        else:
            victim.launch()
            self._watch("start", victim.child)
            victim.await_ready()

    def disorder(self) -> str | None:
        """What a take-over still lacks."""
        return self._cluster.disorder() if self._cluster and self._cluster.running() else None

    def check(self) -> None:
        """Kills the brokers, and runs `vela check`."""
        for broker in self.brokers:
            self._kill(broker)
        command = self._cluster.command("check") if self._cluster else [self._args.vela, "check", f"--data-dir={self.brokers[0].data}"]
        with open(self._folder / "check.log", "wb") as log, spawn([*self._launcher(), *command], stdout=log, stderr=log) as child:
            self._watch("check", child)
            try:
                child.wait(PATIENCE)
            finally:
                if child.poll() is None:
                    self._killed.append(child)
                    child.kill()
