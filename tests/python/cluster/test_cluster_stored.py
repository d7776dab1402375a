"""Stored data in a cluster: `vela migrate`, each format, and stores that do not belong together."""


import pulsar
import pytest

from harness.bucket_proxy import Proxy
from harness.cluster import SUITE_FLAGS, Cluster
from harness.minio import Bucket, Minio
from harness.polling import eventually
from helpers.cluster_operations import migrate, refusal, send
from stored_data.archives import CLUSTER_1, NEWEST, STORED, assert_whole, unpack
from stored_data.formats import RELEASED_FORMAT
from stored_data.stored_cluster import ALL_KEYS, ROWS, load, migration
from stored_data.stored_directory import connect
from stored_data.stored_producers import assert_producers
from stored_data.stored_regions import assert_regions
from stored_data.stored_scalable import assert_scalable

pytestmark = pytest.mark.restart
CLUSTER_2 = STORED[0].with_name("cluster-2")
CLUSTER_3 = STORED[0].with_name("cluster-3")
CLUSTER_4 = STORED[0].with_name("cluster-4")
CLUSTER_5 = STORED[0].with_name("cluster-5")
CLUSTER_6 = STORED[0].with_name("cluster-6")
CLUSTER_7 = STORED[0].with_name("cluster-7")
CLUSTER_10 = STORED[0].with_name("cluster-10")
CLUSTER_11 = STORED[0].with_name("cluster-11")
CLUSTER_12 = STORED[0].with_name("cluster-12")


@pytest.fixture(scope="module")
def minio(tmp_path_factory):
    with Minio(tmp_path_factory.mktemp("minio")) as server:
        yield server


@pytest.fixture
def empty(vela_binary, tmp_path, minio):
    with Cluster(vela_binary, tmp_path, minio.bucket(), SUITE_FLAGS) as cluster:
        yield cluster


def interrupt(cluster, data):
    """Kills a migration when some of its shards are done."""
    with Proxy(cluster.bucket.port) as proxy:
        proxy.delay = 0.05
        process = migration(cluster, data, "--shards", "32", port=proxy.port)
        eventually(lambda: cluster.objects("shards/0004"), "the fifth shard is begun")
        process.kill()
        assert process.wait() != 0


@pytest.mark.parametrize("stored", [pytest.param(STORED[0], marks=pytest.mark.long), STORED[-1]], ids=lambda path: path.name)
def test_a_migrated_directory_is_whole_in_the_cluster_and_stays_whole_itself(make_broker, empty, stored):
    embedded = make_broker()
    data = unpack(embedded, stored)
    before = send(embedded.start(), "ids", b"before")
    embedded.stop()
    assert "8 shards, 8 of them uploaded" in migrate(empty, data, "--shards", "8")
    assert not (data / "reshard").exists()
    assert "exists already" in migrate(empty, data, status=2)
    first, _ = empty.start(2).brokers
    assert before < send(first, "ids", b"after") < 2**35
    assert_whole(first, stored)
    assert_whole(embedded.start(), stored)


@pytest.mark.long
def test_an_interrupted_migration_lets_no_broker_in_and_continues(make_broker, empty):
    data = unpack(make_broker(), STORED[-1])
    interrupt(empty, data)
    assert "run it again" in refusal(empty)
    uploaded = int(migrate(empty, data).split("32 shards, ")[1].split()[0])
    assert 0 < uploaded <= 28
    assert_whole(empty.start(1).brokers[0], STORED[-1])


@pytest.mark.long
def test_a_migration_begins_anew_if_the_directory_was_used_meanwhile(make_broker, empty):
    embedded = make_broker()
    data = unpack(embedded, STORED[-1])
    interrupt(empty, data)
    topics = [f"later-{number}" for number in range(20)]
    embedded.start()
    for topic in topics:
        send(embedded, topic, b"later")
    embedded.stop()
    assert "32 of them uploaded" in migrate(empty, data)
    broker = empty.start(1).brokers[0]
    client = connect(broker)
    assert {client.subscribe(topic, "s").receive(20_000).data() for topic in topics} == {b"later"}
    client.close()
    assert_whole(broker, STORED[-1])


def test_the_first_format_of_a_cluster_has_everything(empty):
    load(empty, CLUSTER_1)
    assert len(empty.objects("journal/00000002")) > 1 and any(".index" in name for name in empty.objects("shards"))
    assert_whole(empty.start(2).brokers[0], CLUSTER_1)


@pytest.mark.long
def test_the_first_format_is_upgraded_and_then_restored_from_the_bucket(empty):
    load(empty, CLUSTER_1)
    broker = empty.start(1).brokers[0]
    eventually(lambda: empty.objects("points"), "the cluster has a restore point", 120)
    assert "the cluster was upgraded to format 12" in broker.log(1000)
    empty.destroy()
    empty.run("restore")
    assert_whole(empty.start(1).brokers[0], CLUSTER_1)


@pytest.mark.parametrize("etcd", ["kept", pytest.param("lost", marks=pytest.mark.long)])
def test_the_second_format_of_a_cluster_has_everything(empty, etcd):
    load(empty, CLUSTER_2)
    assert len(empty.objects("journal/00000002")) > 1 and empty.objects("points") and empty.objects("inventories")
    if etcd == "lost":
        empty.destroy()
        empty.run("restore")
    broker = empty.start(1).brokers[0]
    assert "public/last" in broker.call("GET", "/admin/v2/namespaces/public")
    assert_whole(broker, CLUSTER_2)


@pytest.fixture(scope="module")
def rows(minio):
    return Bucket(minio.port, ROWS)


@pytest.mark.parametrize("etcd", ["kept", pytest.param("lost", marks=pytest.mark.long)])
@pytest.mark.parametrize("made", [CLUSTER_3, CLUSTER_4, pytest.param(CLUSTER_5, marks=pytest.mark.long), CLUSTER_6, CLUSTER_7,
                                  pytest.param(CLUSTER_10, marks=pytest.mark.long), CLUSTER_11, CLUSTER_12], ids=lambda path: path.name)
def test_each_later_format_of_a_cluster_has_everything(empty, rows, made, etcd):
    for name in rows.objects():
        rows.request("DELETE", name)
    load(empty, made, rows)
    assert any(".catalog" in name for name in empty.objects("shards")) == (made != CLUSTER_3)
    stored = rows.objects("fast/journal/00000002")
    if etcd == "lost":
        empty.destroy()
        empty.run("restore")
    broker = empty.start(1).brokers[0]
    is_kept = made in (CLUSTER_7, CLUSTER_10, CLUSTER_11)
    assert broker.call("GET", "/admin/v2/brokers/storage-format")["format"] == (RELEASED_FORMAT if is_kept else NEWEST)
    if made in (CLUSTER_6, CLUSTER_7, CLUSTER_10, CLUSTER_11, CLUSTER_12):
        assert_regions(broker)
    if made in (CLUSTER_7, CLUSTER_10, CLUSTER_11, CLUSTER_12):
        assert_scalable(broker)
    if made == CLUSTER_12:
        assert_producers(broker, "logged")
    assert_whole(broker, made)
    assert max(rows.objects("fast/journal/00000002")) > max(stored), "the detour is fenced"


def test_stores_that_do_not_belong_together_are_refused(empty):
    broker, etcd = empty.add().start(), empty.etcd.members[0]
    send(broker, "kept", b"kept")
    broker.stop()
    snapshot = etcd.call("kv/range", ALL_KEYS)["kvs"]
    broker.start().stop()
    assert "leave --shards out" in refusal(empty, "--shards=7")
    assert "that the metadata store does not know" in refusal(empty, "--cluster-name=another")
    assert "all brokers need the same one" in refusal(empty, "--authentication-bootstrap")
    client = connect(broker.start())
    assert client.subscribe("kept", "s").receive(20_000).data() == b"kept"
    client.close()
    broker.stop()
    for pair in snapshot:
        etcd.call("kv/put", {"key": pair["key"], "value": pair.get("value", "")})
    assert "the metadata store is older than the bucket" in refusal(empty)


@pytest.mark.long
def test_a_start_warns_of_versioning_and_lists_no_journal_of_an_earlier_broker(empty):
    broker = empty.add().start()
    broker.stop()
    assert "has versioning on" not in broker.log(1000)
    empty.bucket.request("PUT", query="versioning=", body=b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>")
    with Proxy(empty.bucket.port) as proxy:
        broker = empty.add(f"--s3-managed-ledger-offload-service-endpoint=http://127.0.0.1:{proxy.port}").start()
        lists = [target for _, target in proxy.requests if "journal%2F" in target]
        broker.stop()
    assert "has versioning on" in broker.log(1000)
    assert lists and all("journal%2F00000002" in target for target in lists), lists


def test_the_journal_may_be_in_another_bucket(vela_binary, tmp_path, minio):
    fast = minio.bucket()
    flags = [*SUITE_FLAGS, f"--journal-url=s3://{fast.name}/fast", "--shards=4"]
    with Cluster(vela_binary, tmp_path, minio.bucket(), flags) as cluster:
        broker = cluster.add().start()
        send(broker, "kept", b"kept")
        broker.kill()
        assert fast.objects("fast/journal/") and not cluster.objects("journal") and not cluster.objects("shards")
        client = connect(broker.start())
        assert client.subscribe("kept", "s", pulsar.ConsumerType.Shared).receive(20_000).data() == b"kept"
        client.close()
        assert cluster.objects("shards") and not fast.objects("fast/shards/")
