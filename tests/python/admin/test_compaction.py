"""Topic compaction as an official client sees it: the last value of each key, and then the rest of the topic."""

import struct
import time
import zlib

import pulsar
import pytest
from test_admin_topics import Admin

from harness.polling import LIMIT_MS, eventually
from rawpulsar import RawConnection, frames, wire
from waiting import drain


def path(topic):
    return "/admin/v2/" + topic.replace("://", "/")


def await_compaction(admin, topic, seconds=60):
    status = path(topic) + "/compaction"
    eventually(lambda: admin.get(status)["status"] in ("SUCCESS", "ERROR"), lambda: admin.get(status), seconds)
    assert admin.get(status) == {"status": "SUCCESS", "lastError": ""}


def compact(admin, topic):
    admin.does("PUT", path(topic) + "/compaction")
    await_compaction(admin, topic)


def publish(producer, pairs):
    """`a=1` sets a key, `a=` deletes it, `=1` has no key. A batching producer makes one batch of them."""
    for pair in pairs.split():
        key, value = pair.split("=")
        producer.send_async(value.encode(), lambda *_: None, partition_key=key or None)
    producer.flush()


def read(client, topic, compacted=True, start=pulsar.MessageId.earliest):
    reader = client.create_reader(topic, start, is_read_compacted=compacted)
    messages = []
    while reader.has_message_available():
        messages.append(reader.read_next(LIMIT_MS))
    reader.close()
    # Of Apache Pulsar this client shows the removed messages of a batch, without key and value.
    return [message for message in messages if message.partition_key() or message.data()]


def text(messages):
    return " ".join(f"{message.partition_key()}={message.data().decode()}" for message in messages)


def batch(*pairs):
    """The payload of a batch with these keys and values."""
    def one(key, value):
        metadata = wire.encode("SingleMessageMetadata", {"partition_key": key, "payload_size": len(value)})
        return struct.pack(">I", len(metadata)) + metadata + value
    return b"".join(one(*pair) for pair in pairs)


def subscribe(client, topic, **options):
    return client.subscribe(
        topic, "s", pulsar.ConsumerType.Failover, is_read_compacted=True,
        initial_position=pulsar.InitialPosition.Earliest, **options)


@pytest.fixture
def admin(broker):
    return Admin(broker)


def test_the_last_value_of_each_key_and_then_the_topic(admin, client, topic):
    producer = client.create_producer(topic)
    publish(producer, "a=1 b=1 =keyless c=1 a=2 b=")
    assert admin.get(path(topic) + "/compaction") == {"status": "NOT_RUN", "lastError": ""}
    compact(admin, topic)
    view, original = read(client, topic), read(client, topic, compacted=False)
    assert text(view) == "c=1 a=2"
    assert text(original) == "a=1 b=1 =keyless c=1 a=2 b="
    assert [str(each.message_id()) for each in view] == [str(each.message_id()) for each in original[3:5]]
    assert text(read(client, topic, start=view[0].message_id())) == "a=2"

    publish(producer, "c=2 c=3")
    assert text(read(client, topic)) == "c=1 a=2 c=2 c=3"
    compact(admin, topic)
    assert text(read(client, topic)) == "a=2 c=3"
    publish(producer, "a= c=")
    compact(admin, topic)
    assert read(client, topic) == []


@pytest.mark.parametrize("compression", ["NONE", "LZ4", "ZLib", "ZSTD", "SNAPPY"])
def test_batches_are_compacted_by_the_keys_inside(admin, client, topic, compression):
    producer = client.create_producer(
        topic, batching_enabled=True, batching_max_publish_delay_ms=LIMIT_MS,
        compression_type=getattr(pulsar.CompressionType, compression))
    publish(producer, "a=1 b=1 c=1 d=1")
    publish(producer, "a=2 a=3 c=")
    compact(admin, topic)
    view = read(client, topic)
    assert text(view) == "b=1 d=1 a=3"
    assert [message.message_id().batch_index() for message in view] == [1, 3, 1]


@pytest.mark.own_topic
def test_statistics_and_metrics(admin, broker, client, topic):
    publish(client.create_producer(topic), "a=1 a=2 a=3 b=1")
    compact(admin, topic)
    stats = admin.get(path(topic) + "/stats")
    assert stats["compaction"]["lastCompactionRemovedEventCount"] == 2
    assert stats["compaction"]["lastCompactionSucceedTimestamp"] > 0
    assert stats["subscriptions"]["__compaction"]["msgBacklog"] == 0
    assert admin.get(path(topic) + "/internalStats")["compactedLedger"]["entries"] == 2
    lines = [line for line in broker.http("/metrics/").splitlines() if f'"{topic}"' in line]
    metrics = {line.split("{")[0]: float(line.split("} ")[1].split()[0]) for line in lines}
    names = ["succeed_count", "failed_count", "removed_event_count", "compacted_entries_count"]
    assert [metrics["pulsar_compaction_" + name] for name in names] == [1, 0, 2, 2]


def test_deleting_its_subscription_deletes_the_view(admin, client, topic):
    publish(client.create_producer(topic), "a=1 a=2")
    compact(admin, topic)
    eventually(lambda: admin.call("DELETE", path(topic) + "/subscription/__compaction")[0] == 204)
    assert text(read(client, topic)) == "a=1 a=2"


def test_each_partition_is_compacted(admin, client, topic):
    admin.does("PUT", path(topic) + "/partitions", 2)
    partitions = [f"{topic}-partition-{index}" for index in range(2)]
    for partition in partitions:
        publish(client.create_producer(partition), "a=1 a=2")
    admin.does("PUT", path(topic) + "/compaction")
    for partition in partitions:
        await_compaction(admin, partition)
        assert text(read(client, partition)) == "a=2"


def test_a_threshold_starts_it(admin, client, topic):
    namespace = "public/" + topic.rsplit("/", 1)[1]
    admin.does("PUT", f"/admin/v2/namespaces/{namespace}")
    admin.does("PUT", f"/admin/v2/namespaces/{namespace}/compactionThreshold", 1)
    topic = f"persistent://{namespace}/t"
    publish(client.create_producer(topic), "a=1 a=2")
    # Apache Pulsar cannot change this while it runs, and takes its minute.
    interval = "/admin/v2/brokers/configuration/brokerServiceCompactionMonitorIntervalInSeconds"
    admin.call("POST", interval + "/1")
    try:
        await_compaction(admin, topic, seconds=180)
        eventually(lambda: text(read(client, topic)) == "a=2", seconds=180)
    finally:
        admin.call("DELETE", interval)


@pytest.mark.restart
def test_the_view_outlives_its_ledgers_and_kill_9(make_broker, topic):
    broker = make_broker(arguments=["--managed-ledger-max-entries-per-ledger", "5"]).start()
    admin, table = Admin(broker), {}
    for turn, seconds in enumerate([0, 0.01, 0.03, None]):
        client = pulsar.Client(broker.url, logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error))
        producer = client.create_producer(
            topic, batching_enabled=True, batching_max_messages=50, block_if_queue_full=True)
        changes = [(f"k{turn * 100 + number % 300}", f"{turn}.{number}") for number in range(2000)]
        publish(producer, " ".join(map("=".join, changes)))
        table.update(changes)
        client.close()
        admin.does("PUT", path(topic) + "/compaction")
        if seconds is None:
            await_compaction(admin, topic)
        else:
            time.sleep(seconds)
        broker.kill()
        broker.start()
    assert admin.get(path(topic) + "/internalStats")["numberOfEntries"] <= 5
    client = pulsar.Client(broker.url, logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error))
    assert sorted(text(read(client, topic)).split()) == sorted(map("=".join, table.items()))
    client.close()
    broker.kill()


def test_a_failover_consumer_takes_over_in_the_view(admin, client, topic):
    # On partition 0 the first consumer by name is the active one.
    admin.does("PUT", path(topic) + "/partitions", 1)
    topic += "-partition-0"
    producer = client.create_producer(topic)
    publish(producer, "a=1 b=2 a=3 c=4 c=5")
    compact(admin, topic)
    publish(producer, "b=6")
    first, second = (subscribe(client, topic, consumer_name=name) for name in "12")
    got = [first.receive(LIMIT_MS) for _ in range(4)]
    assert text(got) == "b=2 a=3 c=5 b=6"
    first.acknowledge_cumulative(got[0])
    eventually(lambda: admin.get(path(topic) + "/stats")["subscriptions"]["s"]["msgBacklog"] <= 4)
    first.close()
    assert drain(second, 3, quiet_ms=50) == [b"3", b"5", b"6"]


@pytest.mark.vela_only
def test_a_backlog_of_removed_messages_does_not_hold_producers(admin, client, topic):
    subscribe(client, topic).close()
    publish(client.create_producer(topic), "a=1 a=")
    compact(admin, topic)
    admin.does("POST", path(topic) + "/backlogQuota", {"limitSize": 1, "policy": "producer_exception"})
    consumer = subscribe(client, topic)
    client.create_producer(topic).send(b"admitted")
    assert consumer.receive(LIMIT_MS).data() == b"admitted"


@pytest.mark.vela_only
def test_malformed_batches_stay_and_the_rest_is_compacted(admin, raw, topic):
    good = batch(("a", b"1"), ("a", b"2"))
    bad = [(good, {"num_messages_in_batch": count}) for count in (3, 65_537)]
    bad += [(payload, {}) for payload in (b"", good[:-1], b"\xff" * 20)]
    bad += [
        (zlib.compress(good), {"compression": codec, "uncompressed_size": size})
        for codec in ("LZ4", "ZLIB", "ZSTD", "SNAPPY") for size in (0, len(good) + 1, 2**31 - 1)
    ]
    raw.producer(topic)
    raw.publish(b"old", partition_key="k")
    for payload, metadata in bad:
        raw.publish(payload, **{"num_messages_in_batch": 2, **metadata})
    raw.publish(b"new", partition_key="k")
    compact(admin, topic)
    raw.subscribe(topic, read_compacted=True)
    raw.flow(1_000_000)
    assert [got.payload for got in raw.messages(len(bad) + 1)] == [payload for payload, _ in bad] + [b"new"]


@pytest.mark.vela_only
def test_a_batch_whose_properties_do_not_fit_into_memory_stays_whole(make_broker, topic):
    broker = make_broker(arguments=["--memory-limit", "128M"]).start()
    # 100,000 properties, and the size of the payload.
    single = b"\x0a\x06\x0a\x01k\x12\x01v" * 100_000 + b"\x18\x01"
    payload = batch(("a", b"1"), ("a", b"2")) + len(single).to_bytes(4, "big") + single + b"x"
    with RawConnection(broker.host, broker.port) as raw:
        raw.connect()
        raw.producer(topic)
        raw.publish(zlib.compress(payload), compression="ZLIB", uncompressed_size=len(payload), num_messages_in_batch=3)
        compact(Admin(broker), topic)
        raw.subscribe(topic, read_compacted=True)
        raw.flow(3)
        assert zlib.decompress(raw.messages(1)[0].payload) == payload


@pytest.mark.vela_only
def test_a_batch_that_fills_its_frame_does_not_fail_compaction(admin, raw, topic):
    def frame(size):
        payload = batch(("a", b"1"), *((str(key), b"v") for key in range(2000)), ("a", bytes(size)))
        entry = frames.entry_bytes(payload, checksum="none", num_messages_in_batch=2002)
        return frames.send_frame(entry, producer_id=1, sequence_id=0)

    raw.producer(topic)
    raw.write(frame(5_000_000 + (5 << 20) + 10_240 - len(frame(5_000_000))))
    raw.expect("SEND_RECEIPT")
    compact(admin, topic)


@pytest.mark.restart
def test_another_message_size_limit_neither_revives_a_key_nor_moves_the_end(make_broker, topic):
    broker = make_broker(arguments=["--max-message-size", "LIMIT"])
    admin = Admin(broker)

    def compacted(limit, *batches):
        """The index of the last message and the entries of the view, after a run of the broker with this limit."""
        broker.command[broker.command.index("--max-message-size") + 1] = str(limit)
        broker.start()
        with RawConnection(broker.host, broker.port) as raw:
            raw.connect()
            raw.producer(topic)
            for pairs in batches:
                payload = batch(*pairs)
                raw.publish(zlib.compress(payload), compression="ZLIB", uncompressed_size=len(payload),
                            num_messages_in_batch=len(pairs))
            raw.publish(b"keyless")
            compact(admin, topic)
            raw.subscribe(topic, read_compacted=True)
            last = raw.request("GET_LAST_MESSAGE_ID", "GET_LAST_MESSAGE_ID_RESPONSE", consumer_id=1)
        entries = admin.get(path(topic) + "/internalStats")["compactedLedger"]["entries"]
        broker.kill()
        return last["last_message_id"]["batch_index"], entries

    large = bytes(5000)
    assert compacted(2000, [("a", large)], [("a", b"")]) == (0, 2)
    assert compacted(9000, [("b", large), (None, b"keyless")]) == (0, 3)
    assert compacted(2000) == (0, 3)
