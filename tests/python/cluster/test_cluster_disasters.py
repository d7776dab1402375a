"""What the bucket of a loaded cluster is good for over time: restores after a total loss, an upgrade, and a bounded size."""

import os
import signal
import time
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from harness.cluster import cluster_with_minio
from harness.regions import Region, Regions
from helpers.bucket_rig import until
from helpers.cluster_administrator import Administrator
from helpers.cluster_load import Load
from helpers.cluster_operations import destroy_and_restore
from helpers.geo_topics import await_finding, namespace_of, new_topic, publish, read_until
from helpers.scalable_topic import ScalableTopic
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


def restart_as(cluster, broker, binary):
    assert broker.stop() == 0
    broker.use(binary).start()
    cluster.settle()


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
def test_a_rolling_upgrade_fails_no_send_and_makes_the_cluster_restorable(vela_binary, tmp_path):
    old = Path(os.environ["VELA_OLD_BIN"])

    def restart(broker, binary):
        restart_as(cluster, broker, binary)
        load.await_progress(messages=50)

    with started(old, tmp_path, LONG_LEASE) as cluster, Load(cluster, official=True) as load:
        administrator, (first, second, last) = Administrator(load), cluster.by_age()
        for broker, binary in [(first, vela_binary), (second, vela_binary), (last, old), (first, old), (first, vela_binary)]:
            restart(broker, binary)
        restart(last, vela_binary)
        until(lambda: "upgraded to format 11" in last.log(1000), "the format has risen")
        until(lambda: cluster.objects("points"), "the cluster has a restore point")
        with pytest.raises(RuntimeError, match="the cluster has format 11"):
            cluster.add().start()
        cluster.brokers.pop()
        load.finish()
        cluster.binary = vela_binary
        destroy_and_restore(cluster)
        load.check(allows_duplicates=False)
        administrator.check()
    print(f"{sum(len(topic.receipts) for topic in load.topics)} sends, none failed, lost or doubled")


@needs_old_build
def test_a_rolling_upgrade_allows_replication_and_migration_only_at_its_end(vela_binary, tmp_path):
    with started(Path(os.environ["VELA_OLD_BIN"]), tmp_path, LONG_LEASE) as cluster, Regions(vela_binary, tmp_path) as regions:
        source, target, (first, *others) = Region("standalone", cluster.brokers), regions.vela("b"), cluster.brokers
        regions.join(source, target)
        topic, both = new_topic(source, target, sources=[source]), [source.name, target.name]
        space = namespace_of(topic)
        calls = [("POST", f"{space}/replication", both), ("POST", f"{topic}/replication", both),
                 ("PUT", f"{space}2", {"replication_clusters": both}),
                 ("POST", "clusters/standalone/migrate", {"brokerServiceUrl": target.url})]
        source.admin("PUT", topic)
        restart_as(cluster, first, vela_binary)
        for call in calls:
            status, answer = source.call(*call)
            assert (status, "upgraded" in str(answer)) == (412, True), answer
        source.admin("POST", "namespaces/public/default/replication", [source.name])
        for broker in others:
            restart_as(cluster, broker, vela_binary)
        await_finding(source, "replication-unconfirmed")
        publish(source, topic, b"under the old list")
        until(lambda: source.call(*calls[0])[0] == 200, "the format has risen")
        for call in calls[1:]:
            source.admin(*call)
        publish(source, topic, b"after")
        assert read_until(target, topic, b"after") == [b"after"]


@needs_old_build
def test_a_rolling_upgrade_allows_scalable_topics_only_at_its_end(vela_binary, tmp_path):
    with started(Path(os.environ["VELA_OLD_BIN"]), tmp_path, LONG_LEASE) as cluster:
        first, *others = cluster.brokers
        topic, ordinary = ScalableTopic(first), ScalableTopic(first, "ordinary")
        ordinary.admin("PUT", ordinary.ordinary)
        restart_as(cluster, first, vela_binary)
        for status, answer in topic.call("PUT"), ordinary.call("POST", "/migrate"):
            assert (status, "upgraded" in str(answer)) == (412, True), answer
        assert topic.outcome("SCALABLE_TOPIC_LOOKUP", topic.name) == "SCALABLE_TOPIC_UPDATE NotAllowedError"
        for broker in others:
            restart_as(cluster, broker, vela_binary)
        until(lambda: topic.call("PUT")[0] == 204, "the format has risen")
        ordinary.do("POST", "/migrate")
        topic.publish(0, b"after")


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
