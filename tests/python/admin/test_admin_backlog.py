"""The admin API on backlogs and on the subscriptions of a whole namespace."""

import uuid

import pulsar
import pytest
from test_admin_topics import Admin

from harness.polling import LIMIT_MS, eventually


def path(topic):
    return "/admin/v2/" + topic.replace("://", "/")


def position(message_id):
    return {"ledgerId": message_id.ledger_id(), "entryId": message_id.entry_id()}


@pytest.fixture
def admin(broker):
    return Admin(broker)


def test_a_backlog_is_counted_in_entries_and_messages(admin, client, topic):
    consumer = client.subscribe(topic, "s", pulsar.ConsumerType.Shared)
    single = client.create_producer(topic)
    ids = [single.send(b"single") for _ in range(3)]
    batching = client.create_producer(topic, batching_enabled=True, batching_max_publish_delay_ms=LIMIT_MS)
    for _ in range(5):
        batching.send_async(b"batched", lambda *_: None)
    batching.flush()
    consumer.acknowledge([consumer.receive(LIMIT_MS) for _ in range(2)][1])

    def analysis(start=None):
        answer = admin.does("POST", path(topic) + "/subscription/s/analyzeBacklog", start, 200)
        return [answer.get(name) for name in ("entries", "messages", "firstMessageId", "lastMessageId", "aborted")]

    ledger = ids[0].ledger_id()
    eventually(lambda: analysis() == [3, 7, f"{ledger}:0", f"{ledger}:3", False], analysis)
    assert analysis(position(ids[2])) == [2, 6, f"{ledger}:2", f"{ledger}:3", False]
    admin.does("POST", path(topic) + "/subscription/s/skip_all")
    assert analysis() == [0, 0, None, None, False]


def test_the_size_of_what_lies_behind_a_message(admin, client, topic):
    client.subscribe(topic, "s").close()
    producer = client.create_producer(topic)
    ids = [producer.send(bytes(100)) for _ in range(4)]
    size = admin.get(path(topic) + "/stats")["storageSize"]
    starts = [{"ledgerId": -1, "entryId": -1}, position(ids[0]), position(ids[3])]
    assert [admin.does("PUT", path(topic) + "/backlogSize", start, 200) for start in starts] == [size, size * 3 / 4, 0]


def test_statistics_say_when_things_happened(admin, client, topic):
    consumer = client.subscribe(topic, "s")
    producer = client.create_producer(topic)
    for _ in range(2):
        producer.send(b"m")
    first, second = (consumer.receive(LIMIT_MS) for _ in range(2))
    consumer.acknowledge(first)

    def stats():
        return admin.get(path(topic) + "/stats?getEarliestTimeInBacklog=true")["subscriptions"]["s"]

    eventually(lambda: stats()["lastMarkDeleteAdvancedTimestamp"] > 0, stats)
    assert stats()["lastConsumedFlowTimestamp"] > 0
    assert stats()["earliestMsgPublishTimeInBacklog"] == second.publish_timestamp()


def test_properties_are_replaced_and_go_with_their_subscription(admin, topic):
    subscription = path(topic) + "/subscription/s"
    start = {"ledgerId": -1, "entryId": -1, "properties": {"a": "1"}}
    admin.does("PUT", subscription, start)
    for properties in ({}, {"b": "2"}):
        admin.does("PUT", subscription + "/properties", properties)
        assert admin.get(subscription + "/properties") == properties
        assert admin.get(path(topic) + "/stats")["subscriptions"]["s"]["subscriptionProperties"] == properties
    admin.does("DELETE", subscription)
    admin.does("PUT", subscription, start)
    assert admin.get(subscription + "/properties") == {"a": "1"}


def test_a_whole_namespace_is_cleared_and_unsubscribed(admin, client):
    name = f"public/{uuid.uuid4().hex}"
    namespace = f"/admin/v2/namespaces/{name}"
    admin.does("PUT", namespace)
    topics = [f"persistent://{name}/t{number}" for number in range(3)]
    for topic in topics:
        for subscription in "ab":
            client.subscribe(topic, subscription).close()
        client.create_producer(topic).send(b"m")

    def backlogs():
        stats = [admin.get(path(topic) + "/stats")["subscriptions"] for topic in topics]
        return [{name: each["msgBacklog"] for name, each in subscriptions.items()} for subscriptions in stats]

    # Apache Pulsar does it and answers 500: its system topic has no such subscription.
    admin.call("POST", namespace + "/clearBacklog/a")
    eventually(lambda: backlogs() == [{"a": 0, "b": 1}] * 3, backlogs)
    admin.does("POST", namespace + "/clearBacklog")
    assert backlogs() == [{"a": 0, "b": 0}] * 3
    admin.does("POST", namespace + "/unsubscribe/a")
    assert backlogs() == [{"b": 0}] * 3
    consumer = client.subscribe(topics[0], "b")
    admin.does("POST", namespace + "/unsubscribe/b", status=412)
    consumer.close()


@pytest.mark.own_topic
def test_all_topics_of_the_broker_by_namespace_and_bundle(admin, broker, client, topic):
    consumer = client.subscribe(topic, "s", consumer_name="c")
    producer = client.create_producer(topic, producer_name="p")
    producer.send(b"m")
    consumer.receive(LIMIT_MS)
    bundle = broker.http("/lookup/v2/topic/" + topic.replace("://", "/") + "/bundle")

    def listed():
        bundles = admin.get("/admin/v2/broker-stats/topics").get("public/default", {})
        stats = bundles.get(bundle, {}).get("persistent", {}).get(topic)
        return stats and stats["msgOutCount"] == 1 and stats

    # Apache Pulsar collects them once a minute.
    stats = eventually(listed, seconds=180)
    assert (stats["producerCount"], stats["msgInCount"], stats["publishers"][0]["producerName"]) == (1, 1, "p")
    subscription = stats["subscriptions"]["s"]
    assert (subscription["msgBacklog"], subscription["numberOfEntriesSinceFirstNotAckedMessage"]) == (1, 2)
    assert subscription["consumers"][0]["consumerName"] == "c"
