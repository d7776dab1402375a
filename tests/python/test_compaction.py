"""Topic compaction as an official client sees it: the last value of each key, and then the rest of the topic."""

import time

import pulsar
import pytest

from test_admin_topics import Admin
from waiting import LIMIT_MS, eventually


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
