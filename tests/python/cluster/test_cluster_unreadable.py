"""A cluster in which an object is lost or damaged that the load of a shard needs."""

import pytest

from harness.cluster import SUITE_FLAGS, Cluster
from harness.polling import eventually
from numbered import body, connected, waiting

pytest_plugins = ["helpers.bucket_fixtures"]
pytestmark = [pytest.mark.vela_only, pytest.mark.long]

TOPIC = "persistent://public/default/t"
TOPICS, NAMESPACES = "/admin/v2/persistent/public", "/admin/v2/namespaces/public"
NUMBERS = [(0x5EED << 48) + index for index in range(5)]


def refusal(broker, method, path):
    try:
        broker.call(method, path)
    except OSError as error:
        return str(error)
    return ""


def test_a_shard_waits_for_a_lost_segment_alone_and_is_served_with_a_damaged_message(vela_binary, tmp_path, minio):
    bucket = minio.bucket()
    with Cluster(vela_binary, tmp_path, bucket, [*SUITE_FLAGS, "--shards=4"]) as cluster:
        first = cluster.start(2).owner(TOPIC)
        second = next(broker for broker in cluster.brokers if broker is not first)
        with connected(first) as connection:
            connection.subscribe(TOPIC, "s")
            connection.producer(TOPIC)
            for index, number in enumerate(NUMBERS):
                connection.publish(body(number, 64), index)
        first.call("PUT", f"{NAMESPACES}/other")
        # A next owner would write a checkpoint, and need the segment no more.
        for broker in (second, first):
            assert broker.stop() == 0
        segments = {key: bucket.request("GET", key) for key in cluster.objects("shards/") if ".segment." in key}
        key, content = next(it for it in segments.items() if body(NUMBERS[2], 64) in it[1])
        bucket.request("DELETE", key)

        for broker in (first.start(), second.start()):
            eventually(lambda broker=broker: "vela repair" in refusal(broker, "GET", f"{TOPICS}/default"))
            eventually(lambda broker=broker: "vela repair --storage-url" in str(broker.call("GET", "/admin/v2/brokers/why")))
            assert "answered 503" in refusal(broker, "DELETE", f"{NAMESPACES}/default")
            assert broker.call("GET", f"{TOPICS}/other") == []
        second.call("DELETE", f"{NAMESPACES}/other")

        bucket.request("PUT", key, body=content.replace(body(NUMBERS[2], 64), bytes(64)))
        cluster.settle()
        eventually(lambda: not any(refusal(broker, "GET", f"/lookup/v2/topic/{TOPIC.replace('://', '/')}") for broker in cluster.brokers))
        owner = cluster.owner(TOPIC)
        assert (first if owner is second else second).call("POST", f"{TOPICS}/default/t/giveUpUnreadable")["entries"] == 1
        assert waiting(owner, TOPIC) == NUMBERS[:2] + NUMBERS[3:]
