"""A pattern consumer gets a topic that appears later from its first message. Other consumers start where they ask."""

import random
import re
import uuid

import pytest

from harness.polling import LIMIT_MS
from helpers.discovery import Lister, first_message, publish
from helpers.web_port import WebPort

pytestmark = [pytest.mark.vela_only, pytest.mark.embedded("test_cluster_new_topics.py covers redirects")]

WAYS = ["polls", "polls with a hash", "watches"]


@pytest.fixture
def namespace(broker):
    name = f"public/new-{uuid.uuid4().hex[:8]}"
    broker.http(f"/admin/v2/namespaces/{name}", "PUT")
    return name


@pytest.mark.parametrize("how", WAYS)
def test_a_subscription_starts_at_the_first_message_only_for_a_consumer_that_was_there_first(broker, namespace, make_raw, how):
    old, new = (f"persistent://{namespace}/{name}" for name in ("old", "new"))
    publish(broker, old)
    lister = Lister(make_raw(), namespace, how)
    publish(broker, new)
    assert first_message(broker, new, "before") == b"latest"
    lister.find(new)
    assert first_message(broker, new, "without-a-lookup") == b"latest"
    for topic in old, new:
        lister.look_up(topic)
    assert first_message(broker, old, "pattern") == b"latest"
    assert first_message(broker, new, "pattern") == b"first"
    assert first_message(broker, new, "after") == b"latest"


def test_one_list_and_one_lookup_may_serve_several_consumers_of_a_client(broker, namespace, make_raw):
    topic, lister, consuming = f"persistent://{namespace}/new", Lister(make_raw(), namespace, "polls"), make_raw()
    publish(broker, topic)
    lister.find(topic)
    lister.look_up(topic)
    for number in range(2):
        consuming.subscribe(topic, f"s{number}", consumer_id=number, position="Latest")
        consuming.flow(1, number)
        assert consuming.expect("MESSAGE").payload == b"first"


def test_a_client_that_sends_its_hash_is_recognized_on_a_new_connection(broker, namespace, make_raw):
    topic = f"persistent://{namespace}/new"
    lister = Lister(make_raw(), namespace, "polls with a hash")
    publish(broker, topic)
    lister.connection = make_raw()
    lister.find(topic)
    lister.look_up(topic)
    assert first_message(broker, topic, "pattern") == b"first"


def test_consumers_that_start_and_find_topics_in_random_order(broker, namespace, make_raw):
    rng, topics, consumers = random.Random(1), [], []
    for step in range(30):
        if rng.random() < 0.3:
            consumers.append((Lister(make_raw(), namespace, rng.choice(WAYS)), set(topics), set()))
        elif rng.random() < 0.4:
            topics.append(f"persistent://{namespace}/t{step}")
            publish(broker, topics[-1])
        for number, (lister, earlier, subscribed) in enumerate(consumers):
            for topic in sorted(set(topics) - subscribed) if rng.random() < 0.4 else ():
                if topic not in earlier:
                    lister.find(topic)
                lister.look_up(topic)
                assert first_message(broker, topic, f"s{number}") == (b"latest" if topic in earlier else b"first"), (step, number, topic)
                subscribed.add(topic)
    assert sum(len(subscribed - earlier) for _, earlier, subscribed in consumers) > 10


@pytest.mark.long
def test_two_consumers_of_the_python_client_miss_nothing(broker, namespace, make_client):
    """The client polls once a minute. With a host name, it subscribes on another connection than it lists on."""
    prefix, client = f"persistent://{namespace}/orders", make_client(f"pulsar://localhost:{broker.port}")
    consumers = [client.subscribe(re.compile(f"{prefix}.*"), name) for name in ("billing", "shipping")]
    WebPort(broker).admin("PUT", f"persistent/{namespace}/orders-eu/partitions", 3)
    producers = [make_client().create_producer(f"{prefix}-{region}") for region in ("eu", "us")]
    sent = [b"%d" % n for n in range(18)]
    for n, each in enumerate(sent):
        producers[n % 2].send(each)
    for consumer in consumers:
        assert {consumer.receive(60_000 + LIMIT_MS).data() for _ in sent} == set(sent)
    latest = make_client().subscribe(f"{prefix}-us", "latest")
    producers[1].send(b"later")
    assert latest.receive(LIMIT_MS).data() == b"later"


def test_every_partition_of_a_new_topic_starts_at_its_first_message(broker, namespace, make_raw):
    """A client subscribes to all partitions as soon as it has found one."""
    partitions, lister = [f"persistent://{namespace}/t-partition-{n}" for n in range(3)], Lister(make_raw(), namespace, "watches")
    WebPort(broker).admin("PUT", f"persistent/{namespace}/t/partitions", 3)
    lister.find(partitions[0])
    for partition in partitions:
        publish(broker, partition)
        lister.look_up(partition)
        assert first_message(broker, partition, "pattern") == b"first"
