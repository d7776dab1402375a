"""The restore points of real brokers: their metrics, their expiry, and the reports of lost objects."""

import pytest

from harness.cluster import cluster_with_minio
from helpers.bucket_rig import until
from helpers.cluster_load import Load

pytestmark = [pytest.mark.restart, pytest.mark.long]

FLAGS = ["--shards=2", "--backup-interval-seconds=1", "--backup-retention-seconds=4", "--metadata-store-session-timeout-millis=60s"]


def test_points_expire_and_a_lost_segment_is_named_until_it_is_back(vela_binary, tmp_path):
    with cluster_with_minio(vela_binary, tmp_path, FLAGS) as cluster:
        leader, other = cluster.start(2).by_age()
        with Load(cluster) as load:
            load.await_progress()
            early = {*cluster.objects("points/"), *cluster.objects("journal/")}
            until(lambda: early.isdisjoint(cluster.objects()), "the first points and objects of the journals are deleted")
            load.finish()
            assert [broker.metric("vela_backup_interval_seconds") for broker in (leader, other)] == [1, None]
            assert [broker.figure("vela_bucket_lost_objects_total") for broker in (leader, other)] == [0, 0]

            def losses():
                findings = other.call("GET", "/admin/v2/brokers/why")["findings"]
                return [each["cause"] for each in findings if each["reason"] == "objects-lost"]

            topic = load.topics[0].name
            files = cluster.objects(f"shards/{cluster.shard(topic):04}/")
            key = max((key for key in files if ".segment." in key), key=files.get)
            whole = cluster.bucket.request("GET", key)
            cluster.bucket.request("DELETE", key)
            until(lambda: cluster.owner(topic).figure("vela_bucket_missing_objects"), "the owner misses the segment")
            assert any(key.rsplit("/", 1)[1] in cause and "vela repair" in cause for cause in losses())
            cluster.bucket.request("PUT", key, body=whole)
            until(lambda: not losses(), "the finding has gone")
            load.check(allows_duplicates=False)
        before = max(cluster.objects("points/"))
        cluster.stop()
        assert max(cluster.objects("points/")) > before
