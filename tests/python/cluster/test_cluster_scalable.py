"""Scalable topics in a cluster: their segments are on several brokers, which come and go."""

import pytest

from harness.cluster import SHARDS, SUITE_FLAGS, Cluster, folder_for_a_server
from harness.minio import Minio
from harness.polling import eventually
from helpers.cluster_operations import migrate
from helpers.scalable_topic import TIDYING, ScalableTopic, receive_backlog
from rawpulsar.frames import crc32c, entry_bytes, send_frame
from stored_data.archives import FORMAT_9, unpack
from stored_data.stored_scalable import assert_scalable, store_scalable

pytestmark = pytest.mark.restart
COUNT = 4


@pytest.fixture(scope="module")
def minio():
    with folder_for_a_server() as folder, Minio(folder) as server:
        yield server


@pytest.fixture
def empty(vela_binary, tmp_path, minio):
    with Cluster(vela_binary, tmp_path, minio.bucket(), [*SUITE_FLAGS, f"--shards={COUNT}", *TIDYING]) as cluster:
        yield cluster


def move(topic, number, to):
    """Moves the shard of a segment."""
    to.call("POST", f"{SHARDS}/{(crc32c(topic.path.encode()) + number) % COUNT}/broker/{to.name}")
    eventually(lambda: is_served_by(topic, number, to), f"{to} has segment {number}", pause=0.1)


def is_served_by(topic, number, broker):
    with topic.connect(topic.segment(number)) as connection:
        return connection.port == broker.port


def test_a_mark_holds_when_the_shard_of_its_segment_moves_and_a_seek_removes_it(empty):
    first, second = empty.start(2).brokers
    topic = ScalableTopic(first).create(1, ["s", "behind"])
    topic.publish(0, b"old")
    ScalableTopic(second).do("POST", "/split/0")
    topic.await_ids(0, 1, 2)
    move(topic, 0, first)
    topic.publish(1, b"new")
    assert topic.drain(0) == [b"old"]
    move(topic, 0, second)
    assert topic.read(0) == [] and topic.assigned() == [1, 2]
    with topic.member() as member:
        topic.do("POST", "/subscriptions/s/seek?timestamp=0")
        member.await_segments(0)
        with topic.consumer(0) as consumer:
            assert receive_backlog(consumer, ack=True) == [b"old"]
            member.await_segments(1, 2)
    topic.do("DELETE", "/subscriptions/behind")
    topic.await_ids(1, 2)
    assert topic.backlog() == {1: [b"new"]}
    topic.do("DELETE")
    assert ScalableTopic(second).call("GET")[0] == 404


@pytest.mark.long
def test_the_survivor_of_the_leader_has_everything_and_deletes_sealed_segments(empty):
    leader, survivor = empty.start(2).by_age()
    store_scalable(survivor)
    leader.kill()
    empty.settle()
    assert_scalable(survivor)
    topic = ScalableTopic(survivor).create(1, ["s"])
    topic.do("POST", "/split/0")
    topic.await_ids(1, 2)


@pytest.mark.long
def test_the_bucket_alone_restores_scalable_topics(empty):
    store_scalable(empty.start(2).brokers[0])
    # An admin call is in the bucket when it is answered, with all keys from before.
    empty.brokers[0].call("PUT", "/admin/v2/namespaces/public/last")
    empty.destroy()
    empty.run("restore")
    assert_scalable(empty.start(2).brokers[0])


@pytest.mark.long
def test_a_directory_brings_its_scalable_topics_into_a_cluster(empty, make_broker):
    migrate(empty, unpack(make_broker(), FORMAT_9), "--shards", str(COUNT))
    assert_scalable(empty.start(2).brokers[0])


def test_a_send_to_a_sealed_segment_fails_only_when_its_client_can_find_the_layout(empty):
    survivor, victim = empty.start(2).by_age()
    topics = (ScalableTopic(survivor, "t" * length) for length in range(1, 20))
    topic = next(it for it in topics if (crc32c(it.ordinary.encode()) - crc32c(it.path.encode())) % COUNT).create()
    move(topic, 0, survivor)
    victim.call("POST", f"{SHARDS}/{crc32c(topic.ordinary.encode()) % COUNT}/broker/{victim.name}")
    with topic.producer(0) as connection:
        def layout_broker():
            """None if the lookup waits for an owner."""
            connection.send("LOOKUP", topic=topic.name, request_id=100)
            connection.send("PING")
            found = connection.next().get("brokerServiceUrl")
            return found and connection.expect("PONG") and found

        eventually(lambda: connection.request("LOOKUP", "LOOKUP_RESPONSE", topic=topic.name)["brokerServiceUrl"] == victim.url)
        topic.do("POST", "/split/0")
        victim.kill()
        [found] = eventually(lambda: {layout_broker()} - {victim.url})
        connection.write(send_frame(entry_bytes(b"late"), producer_id=1, sequence_id=0))
        if found is None:
            connection.expect("LOOKUP_RESPONSE", brokerServiceUrl=survivor.url)
        connection.expect("SEND_ERROR", error="TopicTerminatedError")
