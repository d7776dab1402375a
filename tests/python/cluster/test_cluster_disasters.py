"""What the bucket of a loaded cluster is good for over time: restores after a total loss, an upgrade, and a bounded size."""

import os
import signal
import time
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from harness.cluster import cluster_with_minio
from helpers.bucket_rig import until
from helpers.cluster_administrator import Administrator
from helpers.cluster_load import Load
from helpers.cluster_operations import destroy_and_restore
from numbered import seeded

pytestmark = [pytest.mark.restart, pytest.mark.long]

ROUNDS = int(os.environ.get("VELA_FAULT_ROUNDS", "3"))
RETENTION_SECONDS = 10
FLAGS = ["--shards=6", "--journal-interval-millis=50", "--load-balancer-shedding-grace-period-minutes=0",
         "--segment-cleaning-interval-seconds=1", "--backup-interval-seconds=1", f"--backup-retention-seconds={RETENTION_SECONDS}"]
SHORT_LEASE, LONG_LEASE = (f"--metadata-store-session-timeout-millis={seconds}s" for seconds in (3, 15))
#: Messages are deleted in whole ledgers, so a ledger has to close within a period.
QUICK_EXPIRY = ["--retention-check-interval-in-seconds=1", "--message-expiry-check-interval-in-minutes=0",
                "--managed-ledger-max-entries-per-ledger=200"]
needs_old_build = pytest.mark.skipif("VELA_OLD_BIN" not in os.environ, reason="needs a build of an earlier cluster format in VELA_OLD_BIN")


@contextmanager
def started(binary, folder, *flags):
    with cluster_with_minio(binary, folder, [*FLAGS, *flags]) as cluster:
        try:
            yield cluster.start()
        finally:
            print(*(broker.log(30) for broker in cluster.brokers), sep="\n")


def disturb(cluster, load, rng):
    """Begins something that the end of the cluster may interrupt. Returns about how many seconds it takes."""
    broker = rng.choice(cluster.brokers)
    match rng.choice(["nothing", "move", "stop", "kill", "restart"]):
        case "move":
            with suppress(OSError):
                cluster.move(rng.choice(load.topics).name, broker)
            return 0.05
        case "stop":
            broker.signal(signal.SIGTERM)
            return 0.4
        case "kill":
            broker.kill()
            return 4
        case "restart":
            broker.kill()
            broker.launch()
            return 1
    return 4


@pytest.mark.timeout(400 + 30 * ROUNDS)
def test_a_restore_has_all_that_was_confirmed_whenever_etcd_and_the_brokers_are_destroyed(vela_binary, tmp_path):
    rng = seeded()
    with started(vela_binary, tmp_path, SHORT_LEASE) as cluster, Load(cluster) as load:
        administrator = Administrator(load)
        for _ in range(ROUNDS):
            load.await_progress(messages=rng.randrange(1, 100))
            time.sleep(rng.random() * disturb(cluster, load, rng))
            destroy_and_restore(cluster)
        load.check()
        administrator.check()
        cluster.run("check")
    receipts, acks = sum(len(topic.receipts) for topic in load.topics), sum(len(topic.acked) for topic in load.topics)
    print(f"{ROUNDS} restores kept {receipts} messages, {acks} acknowledgments and {len(administrator.expected)} changes")


@needs_old_build
def test_an_upgrade_of_a_stopped_cluster_makes_it_restorable(vela_binary, tmp_path):
    with started(Path(os.environ["VELA_OLD_BIN"]), tmp_path, LONG_LEASE) as cluster, Load(cluster) as load:
        administrator = Administrator(load)
        load.await_progress(messages=50)
        cluster.stop()
        for broker in cluster.brokers:
            broker.use(vela_binary).start()
        cluster.settle()
        load.await_progress(messages=50)
        until(lambda: any("upgraded to format 12" in it.log(1000) for it in cluster.brokers), "the format has risen")
        until(lambda: cluster.objects("points"), "the cluster has a restore point")
        with pytest.raises(RuntimeError, match="the cluster has format 12"):
            cluster.add().start()
        cluster.brokers.pop()
        load.finish()
        cluster.binary = vela_binary
        destroy_and_restore(cluster)
        load.check()
        administrator.check()


@pytest.mark.timeout(900)
def test_the_bucket_stops_growing_under_steady_load(vela_binary, tmp_path):
    with started(vela_binary, tmp_path, LONG_LEASE, *QUICK_EXPIRY) as cluster, Load(cluster, keeps=False) as load:
        # Without it, the messages that the consumers hold back would be a growing backlog.
        for namespace in ("default", "once"):
            cluster.brokers[0].call("POST", f"/admin/v2/namespaces/public/{namespace}/messageTTL", 5)
        periods, seen = [], {}
        for _ in range(24):
            load.await_progress(messages=40 * RETENTION_SECONDS)
            objects = cluster.objects()
            seen |= objects
            periods.append((len(objects), sum(objects.values())))
    print(f"objects and bytes in each period: {periods}; in all {len(seen)} and {sum(seen.values())}")
    for sizes in zip(*periods, strict=True):
        assert max(sizes[16:]) < 1.25 * max(sizes[:12]), sizes
