"""`vela restore` fills an empty etcd from a cluster's bucket."""

import json
import tarfile
import urllib.request

import pulsar
import pytest
from pulsar.schema import StringSchema

from harness.archives import extract
from harness.cluster import PREFIX, SUITE_FLAGS, Cluster, folder_for_a_server
from harness.minio import Minio
from harness.polling import LIMIT_SECONDS, eventually
from helpers.cluster_operations import migrate, refusal, send
from helpers.dry_runs import unchanged
from stored_data.archives import CLUSTER_1, STORED, assert_whole, unpack
from stored_data.stored_cluster import ALL_KEYS, load
from stored_data.stored_directory import connect
from tokens import SecretKey, bearer

pytestmark = pytest.mark.restart
FLAGS = [*SUITE_FLAGS, "--shards=4"]
WAIT_MS = int(LIMIT_SECONDS * 1000)


@pytest.fixture(scope="module")
def minio():
    with folder_for_a_server() as folder, Minio(folder) as server:
        yield server


@pytest.fixture
def empty(vela_binary, tmp_path, minio):
    with Cluster(vela_binary, tmp_path, minio.bucket(), FLAGS) as cluster:
        yield cluster


def received(broker, topic, count):
    client = connect(broker)
    consumer = client.subscribe(topic, "s")
    found = [consumer.receive(WAIT_MS).data() for _ in range(count)]
    client.close()
    return found


def test_the_bucket_alone_restores_messages_acks_schemas_policies_and_permissions(empty, tmp_path):
    key, topic = SecretKey(tmp_path), "persistent://public/shop/orders"
    guarded = [*key.arguments, "--authorization-enabled", "--super-user-roles=root"]

    def admin(method, path, body=None):
        headers = bearer(key.token("root")) | {"content-type": "application/json"}
        url = f"{empty.brokers[0].admin}/admin/v2/{path}"
        request = urllib.request.Request(url, body and json.dumps(body).encode(), headers, method=method)
        with urllib.request.urlopen(request, timeout=LIMIT_SECONDS) as answer:
            return json.loads(answer.read() or "null")

    def client_of(role):
        return pulsar.Client(empty.brokers[0].url, authentication=pulsar.AuthenticationToken(key.token(role)))

    for _ in range(2):
        empty.add(*guarded).start()
    admin("PUT", "namespaces/public/shop")
    for role in ("clerk", "former"):
        admin("POST", f"namespaces/public/shop/permissions/{role}", ["produce", "consume"])
    admin("PUT", "persistent/public/shop/orders/subscription/s")
    client = client_of("clerk")
    producer = client.create_producer(topic, schema=StringSchema())
    ids, name = [producer.send(str(number)) for number in range(20)], producer.producer_name()
    client.close()
    admin("POST", "persistent/public/shop/orders/subscription/s/skip/5")
    assert "add --force" in empty.run("restore", status=2)
    admin("POST", "namespaces/public/shop/messageTTL", 3600)
    admin("DELETE", "namespaces/public/shop/permissions/former")
    empty.destroy()

    assert "vela restore" in refusal(empty, *guarded)
    assert "clusterName" in empty.run("restore", "--cluster-name=mistyped", status=2)
    assert empty.run("restore", "--list", etcd=False).split()[0].endswith("Z")
    assert "The cluster is restored" in empty.run("restore")
    assert 'authenticationEnabled was "true"' in refusal(empty)
    empty.add(*guarded).start()
    assert list(admin("GET", "namespaces/public/shop/permissions")) == ["clerk"]
    assert admin("GET", "namespaces/public/shop/messageTTL") == 3600
    assert admin("GET", "schemas/public/shop/orders/schema")["type"] == "STRING"
    client = client_of("clerk")
    consumer = client.subscribe(topic, "s", schema=StringSchema())
    messages = [consumer.receive(WAIT_MS) for _ in range(15)]
    assert [(each.value(), str(each.message_id())) for each in messages] == [(str(number), str(ids[number])) for number in range(5, 20)]
    producer = client.create_producer(topic, schema=StringSchema())
    assert producer.send("new").ledger_id() > ids[-1].ledger_id() and producer.producer_name() != name
    client.close()


@pytest.mark.long
def test_a_restore_replaces_stale_keys_and_a_lost_mark(empty):
    broker, etcd = empty.add().start(), empty.etcd.members[0]
    send(broker, "kept", b"before")
    snapshot = etcd.call("kv/range", ALL_KEYS)["kvs"]
    send(broker, "kept", b"after")
    empty.stop()
    for _ in range(2):
        empty.destroy()
        for pair in snapshot:
            etcd.call("kv/put", {"key": pair["key"], "value": pair.get("value", "")})
        assert "vela restore" in refusal(empty)
        assert "add --force" in empty.run("restore", status=2)
        empty.run("restore", "--force")
        assert received(empty.add().start(), "kept", 2) == [b"before", b"after"]
    empty.destroy()
    empty.bucket.request("DELETE", f"{PREFIX}/cluster")
    assert "vela restore" in refusal(empty)
    for _ in range(2):
        empty.run("restore")
    assert received(empty.add().start(), "kept", 2) == [b"before", b"after"]


@pytest.mark.long
def test_a_migrated_cluster_is_restored_before_its_first_start(empty, make_broker):
    migrate(empty, unpack(make_broker(), STORED[-1]), "--shards=4")
    empty.destroy()
    empty.run("restore")
    assert_whole(empty.start(1).brokers[0], STORED[-1])


@pytest.mark.long
def test_a_bucket_of_the_first_format_is_refused_and_left_alone(empty):
    load(empty, CLUSTER_1)
    before = empty.objects()
    assert "format 1" in empty.run("restore", "--force", status=2)
    assert empty.objects() == before


@pytest.mark.long
def test_the_shards_of_a_journal_with_a_gap_wait_for_a_repair_and_the_others_are_served(empty):
    first, second = empty.start(2).brokers
    whole, broken = (next(name for n in range(99) if empty.owner(name := f"persistent://public/default/t{n}") is each)
                     for each in (first, second))
    send(first, whole, b"whole")
    ledger = max(send(second, broken, text) for text in (b"early", b"lost object", b"late", b"last"))
    journal = f"journal/{empty.ids()[second]:08}"
    empty.destroy()
    [lost] = [name for name in empty.objects(journal) if b"lost object" in empty.bucket.request("GET", name)]
    empty.bucket.request("DELETE", lost)
    assert lost.removeprefix(f"{PREFIX}/") in empty.run("restore", status=1)
    broker = empty.add().start()
    assert received(broker, whole, 1) == [b"whole"]
    eventually(lambda: "vela repair" in broker.http("/admin/v2/brokers/why"), "`vela why` names the repair")
    empty.run("repair", "--yes")
    empty.destroy()
    empty.run("restore")
    broker = empty.add().start()
    assert received(broker, broken, 3) == [b"early", b"late", b"last"]
    assert send(broker, broken, b"new") > ledger


@pytest.mark.long
def test_a_lost_store_of_journals_is_given_up_only_with_salvage(empty, minio):
    fast = minio.bucket()
    flag = f"--journal-url=s3://{fast.name}/fast"
    broker = empty.add(flag).start()
    send(broker, "kept", b"uploaded")
    broker.stop()
    ledger = send(broker.start(), "kept", b"only in the journal")
    empty.destroy()
    for name in fast.objects():
        fast.request("DELETE", name)
    assert "give it as --journal-url" in empty.run("restore", "--force", status=2)
    assert "add --salvage" in empty.run("restore", flag, "--force", status=2)
    assert "[0, 1, 2, 3]" in empty.run("restore", "--salvage", status=1)
    empty.run("repair", "--yes")
    broker = empty.add().start()
    assert received(broker, "kept", 1) == [b"uploaded"]
    assert send(broker, "kept", b"new") > ledger


def test_dry_runs_change_neither_the_bucket_nor_the_metadata_store(empty, tmp_path):
    with tarfile.open(STORED[-1] / "data.tar.gz") as archive:
        extract(archive, tmp_path)
    data = f"--data-dir={tmp_path / 'data'}"
    with unchanged(empty, tmp_path):
        assert "a new cluster with 4 shards" in empty.run("migrate", "--dry-run", data)
        assert "knows no cluster" in empty.run("migrate", "--dry-run", data, "--cluster-name=other", status=2)
    empty.run("migrate", data, "--segment-size-mb=8")
    to = f"--to={empty.url}-new"
    with unchanged(empty, tmp_path):
        empty.run("migrate", "--dry-run", data, status=2)
        empty.run("restore", "--dry-run", to, status=2)
        assert "add --force" in empty.run("restore", "--dry-run", status=2)
        assert "would fence" in empty.run("restore", "--dry-run", "--force")
        assert "would allow" in empty.run("allow-settings", "--dry-run", "defaultRetentionSizeInMB=0")
    empty.destroy()
    with unchanged(empty, tmp_path):
        empty.run("migrate", "--dry-run", data, status=2)
        assert "replace 0 keys" in empty.run("restore", "--dry-run")
        assert "in 4 shards" in empty.run("restore", "--dry-run", to)
        assert "overlaps" in empty.run("restore", "--dry-run", f"--to={empty.url}/new", status=2)
        assert "would restore" in empty.run("restore", "--dry-run", f"{data}-new", etcd=False)
        assert "not empty" in empty.run("restore", "--dry-run", data, etcd=False, status=2)
