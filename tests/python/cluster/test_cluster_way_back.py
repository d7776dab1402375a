"""Three brokers under load go from the last release to this build, back, and forward again, and are then upgraded."""

import time

import pytest

from harness.cluster import cluster_with_minio
from harness.regions import Region, Regions
from helpers.bucket_rig import until
from helpers.cluster_load import Load
from helpers.feature_load import CLUSTER_FLAGS, FeatureLoad
from helpers.feature_tour import tour
from helpers.way_back import assert_refused, can_go_back, old_binary, upgrade
from helpers.web_port import WebPort
from publishing import admin_path
from rawpulsar import RawConnection

pytestmark = [pytest.mark.restart, pytest.mark.long, pytest.mark.timeout(1500)]

LEASE_SECONDS = 15
FLAGS = [*CLUSTER_FLAGS, "--shards=6", "--journal-interval-millis=50", f"--metadata-store-session-timeout-millis={LEASE_SECONDS}s"]


@pytest.fixture
def joined(tmp_path):
    """A cluster and a single broker, both of the last release."""
    with cluster_with_minio(old_binary(), tmp_path, FLAGS) as cluster, Regions(old_binary(), tmp_path) as regions:
        region, remote = Region("standalone", [cluster.add().start() for _ in range(3)]), regions.vela("remote")
        cluster.spread()
        regions.join(region, remote)
        yield cluster, region, remote
        print(*(broker.log(30) for broker in cluster.brokers), sep="\n")


def test_a_member_of_the_last_release_does_not_take_a_check_for_the_change(tmp_path, vela_binary):
    topic = "persistent://public/default/t"
    with cluster_with_minio(old_binary(), tmp_path, FLAGS) as cluster:
        old, new = cluster.add().start(), cluster.add().use(vela_binary).start()
        web, partitions = WebPort(new), [f"{topic}-partition-{index}" for index in range(12)]
        web.admin("PUT", f"{topic}/partitions", len(partitions))
        web.admin("PUT", f"{topic}/subscription/s")
        elsewhere = next(it for it in partitions if cluster.shard(it) != cluster.shard(partitions[0]))
        cluster.move(partitions[0], new)
        cluster.move(elsewhere, old)
        subscription = f"{admin_path(topic)}/subscription/s"
        with RawConnection(new.host, new.port) as raw:
            raw.connect()
            raw.subscribe(partitions[0], "s")
            assert web.call("DELETE", subscription)[0] == 412
            assert [web.admin("GET", f"{it}/subscriptions") for it in partitions] == [["s"]] * len(partitions)
            raw.request("CLOSE_CONSUMER", consumer_id=1)
        assert web.call("POST", f"{subscription}/expireMessages/60")[0] == 204
        assert web.call("DELETE", subscription)[0] == 204
        assert web.admin("GET", f"{topic}/subscriptions") == []


def test_a_cluster_goes_back_without_a_failed_send_until_it_is_upgraded(joined, vela_binary):
    cluster, region, remote = joined
    old, new, (first, second, last) = cluster.binary, vela_binary, cluster.brokers

    def restart(binary, *brokers):
        with features.round():
            for broker in brokers:
                assert broker.stop() == 0
                broker.use(binary).start()
                cluster.spread()
                load.await_progress(messages=20)

    def outlast_three_leases():
        """After two, the leader makes its automatic changes of the cluster's record."""
        end = time.monotonic() + 3 * LEASE_SECONDS
        tour(region, remote)
        while time.monotonic() < end:
            load.await_progress(messages=50)

    with Load(cluster, official=True) as load, FeatureLoad(region, remote) as features:
        tour(region, remote)
        restart(new, first, second)
        assert last.name in upgrade(new, first, status=2)
        restart(new, last)
        outlast_three_leases()
        assert all(map(can_go_back, cluster.brokers))
        restart(old, last)
        restart(old, second, first)
        restart(new, first, second, last)
        with features.round():
            upgrade(new, second)
            until(lambda: not any(map(can_go_back, cluster.brokers)), "all brokers know the new format")
        with features.round():
            assert first.stop() == 0
            assert_refused(first, old)
            first.use(new).start()
            cluster.spread()
        load.check(allows_duplicates=False)
        features.check()
    cluster.binary = new
    cluster.run("check")
    print(f"{sum(len(topic.receipts) for topic in load.topics)} sends, none failed, lost or doubled")
