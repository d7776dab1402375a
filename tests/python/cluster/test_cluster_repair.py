"""`vela check` and `vela repair` on a cluster, while it runs and while it is stopped."""

from base64 import b64decode, b64encode
from contextlib import closing
from itertools import count

import pulsar
import pytest

from harness.cluster import PREFIX, SUITE_FLAGS, Cluster
from harness.minio import Minio
from stored_data.stored_cluster import ALL_KEYS
from stored_data.stored_directory import connect

pytestmark = pytest.mark.restart
TOPIC = "persistent://public/default/t"
TEXTS = [b"message %02d" % number for number in range(12)]


@pytest.fixture(scope="module")
def minio(tmp_path_factory):
    with Minio(tmp_path_factory.mktemp("minio")) as server:
        yield server


@pytest.fixture
def small(vela_binary, tmp_path, minio):
    with Cluster(vela_binary, tmp_path, minio.bucket(), [*SUITE_FLAGS, "--shards=2"]) as cluster:
        yield cluster


def publish(broker, texts, topic=TOPIC):
    with closing(connect(broker)) as client:
        client.subscribe(topic, "s").close()
        producer = client.create_producer(topic)
        return [(each.ledger_id(), each.entry_id()) for each in map(producer.send, texts)]


def backlog(broker, after, topic=TOPIC):
    """All messages before a new one, whose id must be above `after`."""
    assert publish(broker, [b"end"], topic)[0] > after
    with closing(connect(broker)) as client:
        reader = client.create_reader(topic, pulsar.MessageId.earliest)
        return list(iter(lambda: reader.read_next(60_000).data(), b"end"))


def holder(cluster, folder, text):
    """The key and the content of the object that has a message."""
    contents = ((key, cluster.bucket.request("GET", key)) for key in cluster.objects(folder))
    return next((key, content) for key, content in contents if text in content)


def test_a_flipped_bit_costs_one_message_and_the_other_shard_stays_in_service(small):
    broker, = small.start(1).brokers
    other = next(name for name in (f"{TOPIC}{number}" for number in count()) if small.shard(name) != small.shard(TOPIC))
    ids = publish(broker, TEXTS)
    assert "intact entries: 12, lost entries: 0" in small.run("check")
    assert broker.stop() == 0
    key, content = holder(small, "shards", TEXTS[4])
    small.bucket.request("PUT", key, body=content.replace(TEXTS[4], b"messagd 04"))
    broker.start()
    ledger, entry = publish(broker, [b"before"], other)[0]
    report = small.run("repair", "--yes")
    assert key.removeprefix(f"{PREFIX}/") in report
    assert f"lost: {TOPIC}, entry {ids[4][0]}:{ids[4][1]}, not acknowledged by s" in report
    assert publish(broker, [b"after"], other) == [(ledger, entry + 1)], "a shard that was loaded again has a new ledger"
    assert "Nothing is damaged" in small.run("check")
    assert "restore point of" in small.run("check", etcd=False)
    assert backlog(broker, ids[-1]) == TEXTS[:4] + TEXTS[5:]


@pytest.mark.long
@pytest.mark.parametrize("method", ["DELETE", "PUT"], ids=["lost", "emptied"])
def test_a_gap_in_a_journal_is_given_up_only_on_request_and_a_restore_keeps_the_repair(small, method):
    broker, = small.start(1).brokers
    ids = publish(broker, TEXTS)
    broker.kill()
    key, _ = holder(small, "journal", TEXTS[6])
    small.bucket.request(method, key, body=b"")
    assert key.removeprefix(f"{PREFIX}/") in small.run("check", status=1)
    assert "Nothing was given up" in small.run("repair", status=1)
    assert "lost entries: 1" in small.run("repair", "--yes")
    small.destroy()
    small.run("restore")
    assert backlog(small.start(1).brokers[0], ids[-1]) == TEXTS[:6] + TEXTS[7:]
    small.run("check")


@pytest.mark.long
@pytest.mark.parametrize("loses_etcd", [False, True])
def test_a_lost_store_of_journals_costs_only_what_no_segment_has(small, loses_etcd):
    small.flags = [*small.flags, f"--journal-url=s3://{small.bucket.name}/fast"]
    broker, = small.start(1).brokers
    publish(broker, TEXTS)
    assert broker.stop() == 0
    last, = publish(broker.start(), [b"only in the journal"])
    broker.kill()
    for key in small.bucket.objects("fast/"):
        small.bucket.request("DELETE", key)
    if loses_etcd:
        small.destroy()
        small.run("restore", "--salvage", status=1)
        broker = small.add()
    assert loses_etcd or "--bucket-is-lost" in small.run("repair", "--yes", status=2)
    assert "Later entries and acknowledgments are lost" in small.run("repair", "--yes", "--bucket-is-lost")
    small.run("check")
    assert backlog(broker.start(), last)[:12] == TEXTS


@pytest.mark.long
def test_an_unreadable_record_and_a_lost_mark_are_replaced_while_brokers_run(small):
    broker, _ = small.start(2).brokers
    ids, etcd, shard = publish(broker, TEXTS), small.etcd.members[0], small.shard(TOPIC)
    key, = (pair["key"] for pair in etcd.call("kv/range", ALL_KEYS)["kvs"] if b64decode(pair["key"]).endswith(b"/shards/%d" % shard))
    assert etcd.call("kv/put", {"key": key, "value": b64encode(b"\xff" * 9).decode()})
    small.bucket.request("DELETE", f"{PREFIX}/cluster")
    report = small.run("repair", "--yes")
    assert f"the record of shard {shard}" in report and "no object cluster" in report
    small.run("check")
    assert backlog(broker, ids[-1]) == TEXTS


@pytest.mark.long
def test_a_topic_whose_name_is_lost_can_be_read_from_lost_found(small):
    broker, = small.start(1).brokers
    ids = publish(broker, TEXTS)
    broker.kill()
    small.bucket.request("DELETE", holder(small, "journal", TOPIC.encode())[0])
    name = small.run("repair", "--yes").split("its entries go to ")[1].split()[0]
    assert backlog(broker.start(), ids[-1], name) == TEXTS


@pytest.mark.long
def test_a_wrong_url_is_refused_instead_of_being_taken_for_a_loss(small):
    publish(small.start(1).brokers[0], TEXTS)
    assert "journalUrl is not" in small.run("repair", "--yes", f"--journal-url={small.url}-other", status=2)
    assert "--metadata-store-url" in small.run("repair", "--yes", status=2, etcd=False)


@pytest.mark.long
def test_an_older_copy_of_the_bucket_is_refused(small):
    broker, = small.start(1).brokers
    assert broker.stop() == 0
    for key in small.bucket.objects(f"{PREFIX}/"):
        small.bucket.request("PUT", f"copy/{key}", body=small.bucket.request("GET", key))
    ids = publish(broker.start(), TEXTS)
    assert broker.stop() == 0
    publish(broker.start(), [b"loaded"])
    copy = f"--storage-url=s3://{small.bucket.name}/copy/{PREFIX}"
    assert "not a copy of it" in small.run("repair", "--yes", copy, status=2)
    assert broker.stop() == 0
    assert "--bucket-is-lost" in small.run("repair", "--yes", copy, status=2)
    assert backlog(broker.start(), ids[-1]) == [*TEXTS, b"loaded"]
    assert broker.stop() == 0
    assert "is repaired" in small.run("repair", "--yes", copy, "--bucket-is-lost")
