"""A pattern consumer gets a new topic from its first message, whichever broker of a cluster owns it."""

import re

import pytest

from harness.cluster import SUITE_FLAGS, cluster_with_minio
from harness.polling import LIMIT_MS
from stored_data.stored_directory import connect

pytestmark = pytest.mark.vela_only


def test_a_pattern_consumer_misses_nothing_on_any_broker(vela_binary, tmp_path):
    with cluster_with_minio(vela_binary, tmp_path, [*SUITE_FLAGS, "--shards=4"]) as cluster:
        first, second = cluster.start(2).brokers
        cluster.spread()
        listing, other = connect(first), connect(second)
        topics = [f"persistent://public/default/orders-{n}" for n in range(8)]
        assert {cluster.owner(topic) for topic in topics} == {first, second}
        consumer = listing.subscribe(re.compile("persistent://public/default/orders-.*"), "s", pattern_auto_discovery_period=1)
        producers = [other.create_producer(topic) for topic in topics]
        for producer in producers:
            producer.send(b"first")
        assert sorted(consumer.receive(2 * LIMIT_MS).topic_name() for _ in topics) == topics
        latest = other.subscribe(topics, "latest")
        for producer in producers:
            producer.send(b"later")
        assert {latest.receive(LIMIT_MS).data() for _ in topics} == {b"later"}
        listing.close()
        other.close()
