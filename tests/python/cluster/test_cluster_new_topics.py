"""A pattern consumer gets a new topic from its first message, whichever broker of a cluster owns it."""

import re

import pytest

from harness.cluster import SUITE_FLAGS, cluster_with_minio
from harness.polling import LIMIT_MS
from helpers.discovery import Lister, first_message, publish
from rawpulsar import RawConnection
from stored_data.stored_directory import connect

pytestmark = pytest.mark.vela_only


@pytest.fixture
def two(vela_binary, tmp_path):
    with cluster_with_minio(vela_binary, tmp_path, [*SUITE_FLAGS, "--shards=4"]) as cluster:
        cluster.start(2).spread()
        yield cluster


def test_the_lookup_of_a_new_topic_is_redirected_to_its_owner(two):
    first, second = two.brokers
    topic = next(it for n in range(100) if two.owner(it := f"persistent://public/default/t{n}") is second)
    with RawConnection(first.host, first.port) as listing, RawConnection(second.host, second.port) as consuming:
        listing.connect()
        consuming.connect()
        lister = Lister(listing, "public/default", "polls")
        publish(second, topic)
        assert lister.look_up(topic)["response"] == "Connect"
        lister.find(topic)
        answer = lister.look_up(topic)
        assert (answer["response"], answer["brokerServiceUrl"], answer["authoritative"]) == ("Redirect", second.url, True)
        assert consuming.request("LOOKUP", "LOOKUP_RESPONSE", topic=topic, authoritative=True)["response"] == "Connect"
        assert first_message(second, topic, "other") == b"latest"
        consuming.subscribe(topic, position="Latest")
        consuming.flow(1)
        assert consuming.expect("MESSAGE").payload == b"first"


@pytest.mark.long
def test_the_python_client_misses_nothing_on_any_broker(two):
    """It polls once a minute."""
    listing, other = map(connect, two.brokers)
    topics = [f"persistent://public/default/orders-{n}" for n in range(8)]
    assert {two.owner(topic) for topic in topics} == set(two.brokers)
    consumer = listing.subscribe(re.compile("persistent://public/default/orders-.*"), "s")
    for topic in topics:
        other.create_producer(topic).send(b"first")
    assert sorted(consumer.receive(60_000 + LIMIT_MS).topic_name() for _ in topics) == topics
    listing.close()
    other.close()
