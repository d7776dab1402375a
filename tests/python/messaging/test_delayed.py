"""Delayed delivery: deliver_after and deliver_at on each type of subscription, in statistics, and over restarts.

A message must not come more than one tick (a second, Pulsar's default) before its time. How much later it comes depends on the machine: that it
comes at all is waited for."""

import datetime
import json
import time
from pathlib import Path

import pulsar
import pytest

from harness.polling import LIMIT_MS, eventually
from harness.ports import free_port
from numbered import connected, offline
from rawpulsar import frames
from waiting import drain

SHARED, KEY_SHARED = pulsar.ConsumerType.Shared, pulsar.ConsumerType.KeyShared
BOTH = pytest.mark.parametrize("kind", [SHARED, KEY_SHARED], ids=["shared", "key_shared"])
TICK = 1.0


def send(producer, text, after=None):
    """Publishes a message; the earliest moment, on the monotonic clock, at which it may be seen."""
    before = time.monotonic()
    delay = None if after is None else datetime.timedelta(seconds=after)
    producer.send(text.encode(), partition_key=text, deliver_after=delay)
    return before + max(0, (after or 0) - TICK)


def receive(consumer, earliest):
    """The texts of as many messages as are named in `earliest`, in the order they come, each acknowledged, and none of them early."""
    texts = []
    for _ in earliest:
        message = consumer.receive(LIMIT_MS)
        text = message.data().decode()
        now = time.monotonic()
        assert now >= earliest[text], f"{text} came {earliest[text] - now:.3f} s early"
        texts.append(text)
        consumer.acknowledge(message)
    assert sorted(texts) == sorted(earliest)
    return texts


def subscription(broker, topic, name="s"):
    path = "/admin/v2/" + topic.replace("://", "/") + "/stats"
    return json.loads(broker.http(path))["subscriptions"][name]


@BOTH
def test_a_delayed_message_waits_and_lets_others_pass(client, topic, kind):
    consumer = client.subscribe(topic, "s", kind)
    producer = client.create_producer(topic, batching_enabled=False)
    earliest = {"late": send(producer, "late", 4), "later": send(producer, "later", 6), "now": send(producer, "now")}
    texts = receive(consumer, earliest)
    assert texts == ["now", "late", "later"]


@pytest.mark.parametrize("kind", [pulsar.ConsumerType.Exclusive, pulsar.ConsumerType.Failover], ids=["exclusive", "failover"])
def test_where_one_consumer_gets_all_nothing_waits(client, topic, kind):
    consumer = client.subscribe(topic, "s", kind)
    producer = client.create_producer(topic, batching_enabled=False)
    send(producer, "in an hour", 3600)
    assert consumer.receive(LIMIT_MS).data() == b"in an hour"


@BOTH
def test_what_waits_is_counted_and_costs_no_permits(client, broker, topic, kind):
    consumer = client.subscribe(topic, "s", kind, receiver_queue_size=10)
    producer = client.create_producer(topic, batching_enabled=False)
    for number in range(5):
        send(producer, f"{number}", 3600)
    send(producer, "now")
    assert consumer.receive(LIMIT_MS).data() == b"now"
    stats = eventually(lambda: (s := subscription(broker, topic))["msgDelayed"] == 5 and s, "five are delayed")
    assert (stats["msgBacklog"], stats["msgBacklogNoDelayed"]) == (6, 1)
    assert stats["unackedMessages"] == 1
    # A consumer tells the broker of what it took when that is half its queue.
    assert stats["consumers"][0]["availablePermits"] == 9
    # Clearing the backlog clears what waits, too.
    broker.http("/admin/v2/" + topic.replace("://", "/") + "/subscription/s/skip_all", "POST")
    eventually(lambda: (s := subscription(broker, topic))["msgDelayed"] == 0 and s["msgBacklog"] == 0, "nothing is delayed")


@pytest.mark.vela_only
def test_what_came_due_meanwhile_comes_in_the_order_of_the_log(client, topic):
    consumer = client.subscribe(topic, "s", SHARED)
    consumer.close()
    producer = client.create_producer(topic, batching_enabled=False)
    due = [send(producer, f"{number}", 5 - number / 10) for number in range(20)]
    time.sleep(max(0, max(due) + 2 * TICK - time.monotonic()))
    consumer = client.subscribe(topic, "s", SHARED)
    texts = [payload.decode() for payload in drain(consumer, 20, ack=True)]
    assert texts == [f"{number}" for number in range(20)]


@BOTH
def test_a_seek_forgets_what_waited(client, topic, kind):
    consumer = client.subscribe(topic, "s", kind)
    producer = client.create_producer(topic, batching_enabled=False)
    send(producer, "waits", 5)
    send(producer, "first")
    message = consumer.receive(LIMIT_MS)
    consumer.seek(message.message_id())
    earliest = {"first": 0, "last": send(producer, "last", 7)}
    # "first" comes again, or it does not: the position that is sought is delivered by some clients' rules and not by others'.
    got = [payload.decode() for payload in drain(consumer, lambda got: b"last" in got)]
    assert time.monotonic() >= earliest["last"]
    assert "waits" not in got


@pytest.mark.restart
@BOTH
def test_bc_56_a_restart_hurries_nothing(make_broker, kind):
    """20 messages of 8 s, kill -9 after 2 s, the consumer is back after 3 s."""
    broker, client = restartable(make_broker)
    topic = "persistent://public/default/bc-56-a"
    client.subscribe(topic, "s", kind)
    producer = client.create_producer(topic, batching_enabled=False)
    earliest = {f"{number}": send(producer, f"{number}", 8) for number in range(20)}
    time.sleep(2)
    client.close()
    broker.kill()
    broker.start()
    client = official_client(broker)
    consumer = client.subscribe(topic, "s", kind)
    receive(consumer, earliest)
    client.close()


@BOTH
def test_bc_56_an_empty_room_loses_nothing(client, topic, kind):
    """The consumer is away while 20 messages of 2 s come due."""
    client.subscribe(topic, "s", kind).close()
    producer = client.create_producer(topic, batching_enabled=False)
    earliest = {f"{number}": send(producer, f"{number}", 2) for number in range(20)}
    time.sleep(5)
    consumer = client.subscribe(topic, "s", kind)
    receive(consumer, earliest)


@pytest.mark.restart
@BOTH
def test_bc_56_what_was_acknowledged_stays_away(make_broker, kind):
    """Ten are delivered and acknowledged, then kill -9 with ten others pending."""
    broker, client = restartable(make_broker)
    topic = "persistent://public/default/bc-56-c"
    consumer = client.subscribe(topic, "s", kind)
    producer = client.create_producer(topic, batching_enabled=False)
    first = {f"first {number}": send(producer, f"first {number}", 2) for number in range(10)}
    second = {f"second {number}": send(producer, f"second {number}", 12) for number in range(10)}
    receive(consumer, first)
    # Acknowledged for good: the broker has counted it.
    eventually(lambda: subscription(broker, topic)["msgBacklog"] == 10, "ten are acknowledged")
    client.close()
    broker.kill()
    broker.start()
    client = official_client(broker)
    consumer = client.subscribe(topic, "s", kind)
    receive(consumer, second)
    with pytest.raises(pulsar.Timeout):
        consumer.receive(2000)
    client.close()


def official_client(broker):
    return pulsar.Client(
        broker.url, operation_timeout_seconds=60, logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error))


def restartable(make_broker):
    broker = make_broker(port=free_port()).start()
    return broker, official_client(broker)


@pytest.mark.restart
def test_a_delayed_backlog_is_known_after_a_kill_and_read_again_after_a_repair(make_broker):
    topic, count = "persistent://public/default/jobs", 2000
    broker = make_broker(arguments=["--shards", "1", "--segment-size-mb", "8"]).start()
    later = int(time.time() + 3600) * 1000
    entries = [frames.entry_bytes(b"<job %d>" % at, sequence_id=at, deliver_at_time=later + at) for at in range(count)]
    with connected(broker) as connection:
        connection.producer(topic)
        connection.write(b"".join(frames.send_frame(entry, producer_id=1, sequence_id=at) for at, entry in enumerate(entries)))
        for _ in entries:
            connection.expect("SEND_RECEIPT")
        connection.subscribe(topic, "s", "Shared")
        connection.flow(1)
        eventually(lambda: subscription(broker, topic)["msgDelayed"] == count)
        connection.request("CLOSE_CONSUMER", consumer_id=1)
        # Its answer follows the commit of all earlier records.
        connection.subscribe(topic, "other", consumer_id=2)
    broker.kill()
    with connected(broker.start()) as connection:
        # Without permits nothing is read.
        connection.subscribe(topic, "s", "Shared")
        assert subscription(broker, topic)["msgDelayed"] == count
    broker.stop()
    data = Path(broker.log_path).parent / "data"
    segment = data / "lane-0/00000001.seg"
    segment.write_bytes(segment.read_bytes().replace(b"<job 1500>", b"<job ####>"))
    assert offline(broker.command[0], "repair", data, "--yes").returncode == 0
    with connected(broker.start()) as connection:
        connection.subscribe(topic, "s", "Shared")
        connection.flow(1)
        eventually(lambda: subscription(broker, topic)["msgBacklog"] == count - 1)
