"""`vela upgrade` in a cluster, and the format of its copies."""

from datetime import UTC, datetime

import pytest

from harness.bucket_proxy import Proxy
from harness.children import spawn
from harness.cluster import SUITE_FLAGS, Cluster, cluster_with_minio
from harness.minio import Bucket
from harness.polling import eventually
from helpers.cluster_operations import migrate
from helpers.upgrading import assert_shows, stored_format, vela
from stored_data.archives import FORMAT_9, NEWEST, SMALL, assert_whole, unpack
from stored_data.formats import RELEASED_FORMAT

pytestmark = pytest.mark.restart


@pytest.fixture
def empty(vela_binary, tmp_path):
    with cluster_with_minio(vela_binary, tmp_path, [*SUITE_FLAGS, "--shards=2"]) as cluster:
        yield cluster


def test_a_new_cluster_has_the_newest_format(empty):
    assert_shows(empty.add().start(), NEWEST)


def test_any_broker_upgrades_the_cluster_and_restores_have_the_format_of_their_point(empty, make_broker, tmp_path):
    migrate(empty, unpack(make_broker(), FORMAT_9), "--shards=2")
    leader, other = empty.add().start(), empty.add().start()
    assert_shows(leader, RELEASED_FORMAT)
    earlier = f"--at={datetime.now(UTC).isoformat()}"
    vela(other, "upgrade")
    eventually(lambda: leader.metric("vela_storage_format") == NEWEST)
    assert_shows(leader, NEWEST)
    empty.destroy()
    for flags, expected in ([earlier], RELEASED_FORMAT), ([], NEWEST):
        data = make_broker().data
        empty.run("restore", f"--data-dir={data}", *SMALL, *flags, etcd=False)
        assert stored_format(data) == expected
    with Cluster(empty.binary, tmp_path, Bucket(empty.bucket.port)) as copy:
        to = [f"--to={copy.url}", f"--metadata-store-url={copy.etcd.url}", "--shards=2"]
        # A first run without the time is interrupted.
        with Proxy(empty.bucket.port) as proxy:
            proxy.delay = 0.05
            slow = f"--s3-managed-ledger-offload-service-endpoint=http://127.0.0.1:{proxy.port}"
            first = spawn(empty.command("restore", *to, slow, etcd=False))
            eventually(lambda: copy.objects("cluster"), "the copy has begun")
            first.kill()
            assert first.wait() != 0
        assert f"has format {RELEASED_FORMAT}" in empty.run("restore", *to, earlier, etcd=False)
        assert_shows(copy.add().start(), RELEASED_FORMAT)
    empty.run("restore", "--force")
    broker = empty.start(1).brokers[0]
    assert_shows(broker, NEWEST)
    assert_whole(broker, FORMAT_9)
