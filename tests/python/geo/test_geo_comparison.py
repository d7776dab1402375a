"""Regions compare their state, and take no name or number for an identity."""

import json
import re
import shutil
from contextlib import suppress

import pulsar
import pytest

from harness.polling import LIMIT_MS, eventually
from harness.regions import new_namespace
from helpers.avro_schema import Avro
from helpers.geo_topics import await_finding, namespace_of, new_topic, publish, read_until

pytest_plugins = ["helpers.geo_fixtures"]
pytestmark = pytest.mark.restart


def test_a_rebuilt_region_gets_quiet_topics_subscriptions_and_policies_and_its_gap_is_named(regions):
    a, b = regions.vela("a"), regions.vela("b")
    regions.join(a, b)
    topic = new_topic(a, b)
    namespace, record = namespace_of(topic), b.admin("GET", "clusters/a")
    a.admin("PUT", f"{topic}-quiet/partitions", 3)
    a.admin("PUT", f"{topic}/subscription/r?replicated=true")
    a.admin("POST", f"{topic}/maxConsumers?isGlobal=true", 7)
    publish(a, topic, b"1")

    def has_all():
        paths = f"{topic}-quiet/partitions", f"{topic}/subscriptions", f"{topic}/maxConsumers?isGlobal=true"
        partitions, subscriptions, policy = (b.call("GET", path)[1] for path in paths)
        return (partitions.get("partitions"), subscriptions, policy) == (3, ["r"], 7)

    eventually(has_all)
    eventually(lambda: "sent the namespace's topic list to the other cluster" in a.broker.log(1000))
    a.await_sent(topic, b)
    b.broker.kill()
    shutil.rmtree(b.data)
    b.broker.start()
    b.admin("PUT", "clusters/a", record)
    b.admin("PUT", f"tenants/{namespace.split('/')[1]}", {"allowedClusters": ["a", "b"]})
    b.admin("PUT", namespace, {"replication_clusters": ["a", "b"]})
    eventually(has_all)

    sentence = await_finding(a, "replication-gap", topic)["sentence"]
    path, body = re.search(r"`POST /admin/v2/(\S+)` and the body `(\S+)`", sentence).groups()
    a.admin("POST", path, json.loads(body))
    assert read_until(b, topic, b"1") == [b"1"]


def test_a_message_does_not_arrive_under_an_erased_schema_with_its_number(two_regions, client_of):
    a, b = two_regions
    topic = new_topic(a, b)
    schemas = f"schemas/{topic.removeprefix('persistent://')}/schema"
    consumer = client_of(b).subscribe(topic, "s")
    for field in "old", "new":
        definition = {"type": "record", "name": "R", "fields": [{"name": field, "type": "int", "default": 0}]}
        client_of(a).create_producer(topic, schema=Avro(definition)).send(b"\x02")
        version = consumer.receive(LIMIT_MS)._message.int_schema_version()
        assert json.loads(b.admin("GET", f"{schemas}/{version}")["data"]) == definition
        a.admin("DELETE", f"{schemas}?force=true")


@pytest.mark.parametrize("domain", ["persistent", "non-persistent"])
def test_a_new_schema_arrives_after_messages_of_an_erased_one_with_its_number(two_regions, client_of, domain):
    a, b = two_regions
    path = f"{new_namespace(a, b)}/t"
    topic, schemas = f"{domain}://{path}", f"schemas/{path}/schema"
    old, new = ({"type": "record", "name": "R", "fields": [{"name": it, "type": "int", "default": 0}]} for it in ("old", "new"))
    consumer = client_of(b).subscribe(topic, "s")

    def version_on_arrival(producer, content):
        """A non-persistent topic drops messages until its replicator is connected."""
        def arrived():
            producer.send(content)
            with suppress(pulsar.Timeout):
                while (message := consumer.receive(500)).data() != content:
                    pass
                return message

        return eventually(arrived)._message.int_schema_version()

    outdated = client_of(a).create_producer(topic, schema=Avro(old))
    a.admin("DELETE", f"{schemas}?force=true")
    assert version_on_arrival(outdated, b"\x02") == -1
    version = version_on_arrival(client_of(a).create_producer(topic, schema=Avro(new)), b"\x04")
    assert json.loads(b.admin("GET", f"{schemas}/{version}")["data"]) == new


def test_the_target_of_one_way_replication_becomes_scalable_only_by_force(two_regions):
    a, b = two_regions
    topic = new_topic(a, b, sources=[a])
    publish(a, topic, b"1")
    a.await_sent(topic, b)
    migrate = f"scalable/{topic.removeprefix('persistent://')}/migrate"
    assert b.call("POST", migrate)[0] == 409
    b.admin("POST", f"{migrate}?force=true")
