"""Shards move between cores while official clients publish, without deduplication, and consume."""

import json
import signal
import threading
import urllib.error

import pytest
from test_crash import Publisher, official_client

from harness.polling import eventually
from harness.ports import free_port
from helpers.shard_moves import SHARDS, begin_move, owners
from waiting import drain

pytestmark = [pytest.mark.vela_only, pytest.mark.restart]

TOPICS = [f"persistent://public/default/moved-{number}" for number in range(4)]


def start(make_broker):
    return make_broker(cores=2, port=free_port(), arguments=["--shards", "2", "--segment-size-mb", "8"]).start()


def progress(publishers):
    """Waits until every producer has further receipts."""
    targets = [len(publisher.confirmed) + 20 for publisher in publishers]
    eventually(lambda: all(len(publisher.confirmed) >= target for publisher, target in zip(publishers, targets, strict=True)), "receipts")


def move_around(broker, publishers, moves):
    for move in range(moves):
        shard = move % 2
        core = begin_move(broker, shard)
        eventually(lambda shard=shard, core=core: owners(broker)[shard] == core, f"shard {shard} on core {core}")
        progress(publishers)


def test_nothing_is_lost_doubled_or_reordered(make_broker):
    broker = start(make_broker)
    client = official_client(broker)
    received = {topic: [] for topic in TOPICS}

    def receive(consumer, message):
        received[consumer.topic()].append(int(message.data()))
        consumer.acknowledge(message)

    consumers = [client.subscribe(topic, "s", message_listener=receive) for topic in TOPICS]
    for topic in TOPICS:
        # Keeps all messages for the final check.
        client.subscribe(topic, "all").close()
    publishers = [Publisher(client, topic, batched=index % 2 == 0) for index, topic in enumerate(TOPICS)]
    progress(publishers)
    # Metrics are up to a heartbeat old.
    connections = eventually(lambda: broker.metric("pulsar_connection_created_total_count"), "the connection is counted")
    move_around(broker, publishers, 8)
    assert broker.metric("pulsar_connection_created_total_count") == connections, "clients keep their connections"
    for publisher in publishers:
        publisher.finish()
        sent, got = list(range(publisher.sent)), received[publisher.topic]
        stored = drain(client.subscribe(publisher.topic, "all"), publisher.sent)
        assert [int(payload) for payload in stored] == sent
        # A message whose ack was in flight during a move is delivered again.
        eventually(lambda got=got, last=sent[-1]: last in got, "the last message")
        assert list(dict.fromkeys(got)) == sent
    for consumer in consumers:
        consumer.close()
    client.close()
    assert broker.metric("vela_invariant_broken_total") == 0
    assert broker.stop() == 0


@pytest.mark.parametrize("end", [signal.SIGKILL, signal.SIGTERM], ids=lambda end: end.name)
def test_the_broker_ends_during_a_move(make_broker, end):
    broker = start(make_broker)
    client = official_client(broker)
    for topic in TOPICS:
        client.subscribe(topic, "all").close()
    publishers = [Publisher(client, topic, batched=index % 2 == 0) for index, topic in enumerate(TOPICS)]
    progress(publishers)
    move_around(broker, publishers, 3)
    begin_move(broker, 0)
    if end == signal.SIGKILL:
        broker.kill()
    else:
        assert broker.stop() == 0
        assert "not closed cleanly" not in broker.log() and "pending work did not finish" not in broker.log()
    for publisher in publishers:
        publisher.broker_was_killed()
    broker.start()
    assert owners(broker) == [0, 1], "a start deals the shards out anew"
    for publisher in publishers:
        publisher.running.set()
    move_around(broker, publishers, 2)
    for publisher in publishers:
        publisher.finish()
        publisher.check(broker, 1, "at the end")
    client.close()
    assert broker.stop() == 0


def test_a_move_names_a_shard_and_a_core_that_exist(make_broker):
    broker = start(make_broker)
    for path in ["2/core/0", "0/core/2", "x/core/0", "0/core/-1"]:
        with pytest.raises(urllib.error.HTTPError) as refusal:
            broker.http(f"{SHARDS}/{path}", "POST")
        assert refusal.value.code == 404, path
    # The shard is there already.
    broker.http(f"{SHARDS}/1/core/1", "POST")
    assert json.loads(broker.http(SHARDS)) == {"cores": 2, "shards": [{"shard": 0, "core": 0}, {"shard": 1, "core": 1}]}


def test_a_subscribe_that_meets_a_move_succeeds(make_broker):
    broker = start(make_broker)
    client, consumers, topics = official_client(broker), [], TOPICS * 5

    def subscribe(topic, name):
        consumers.append(client.subscribe(topic, name))

    for move in range(6):
        for number, topic in enumerate(topics):
            threading.Thread(target=subscribe, args=(topic, f"s{move}-{number}"), daemon=True).start()
            if number == len(topics) // 2:
                core = begin_move(broker, 0)
        eventually(lambda core=core: owners(broker)[0] == core and len(consumers) == len(topics), "the move and all consumers")
        while consumers:
            consumers.pop().close()
    client.close()
