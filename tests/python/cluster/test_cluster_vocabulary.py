"""A cluster that was not upgraded stores only what the last release knows."""

import pytest

from harness.cluster import PREFIX, SUITE_FLAGS, cluster_with_minio
from harness.regions import Region
from helpers.bucket_rig import until
from helpers.feature_load import CLUSTER_FLAGS, FeatureLoad
from helpers.feature_tour import tour
from vocabulary import RELEASED_FORMAT
from vocabulary.coverage import OF_A_CLUSTER, assert_met
from vocabulary.reader import Reader
from vocabulary.stores import create_directory, read_cluster_bucket, read_etcd

pytest_plugins = ["helpers.geo_fixtures"]
pytestmark = pytest.mark.restart

#: No lease ends on a slow machine. A new process ends that of the killed one.
FLAGS = [*SUITE_FLAGS, *CLUSTER_FLAGS, "--shards=2", "--metadata-store-session-timeout-millis=60s"]


@pytest.fixture
def released_cluster(vela_binary, tmp_path, make_broker):
    """Two brokers. A migration keeps the format of its directory."""
    source = make_broker(arguments=["--segment-size-mb=8"])
    create_directory(source.data, RELEASED_FORMAT, shards=1)
    assert source.start().stop() == 0
    with cluster_with_minio(vela_binary, tmp_path, FLAGS) as cluster:
        cluster.run("migrate", f"--data-dir={source.data}", "--segment-size-mb=8")
        for _ in range(2):
            cluster.add().start()
        cluster.spread()
        yield cluster
        print(*(broker.log(30) for broker in cluster.brokers), sep="\n")


def test_a_cluster_has_only_released_records_objects_and_keys(released_cluster, regions):
    cluster, reader = released_cluster, Reader(RELEASED_FORMAT)
    region, remote = Region("standalone", cluster.brokers), regions.vela("remote")
    regions.join(region, remote)
    tour(region, remote)
    with FeatureLoad(region, remote) as load:
        with load.round():
            cluster.brokers[0].kill()
            cluster.brokers[0].start()
            cluster.spread()
        until(lambda: any(".catalog" in name for name in cluster.objects("shards")), "idle topics are stored")
        load.check()
    cluster.stop()
    read_etcd(reader, cluster.etcd.history())
    read_cluster_bucket(reader, cluster.bucket.contents(PREFIX))
    reader.assert_all_known()
    assert_met(reader, OF_A_CLUSTER)
