"""Messages, subscriptions and topics that are older than they may become.

Pulsar needs `messageExpiryCheckIntervalInMinutes=1`, `subscriptionExpiryCheckIntervalInMinutes=1`,
`brokerDeleteInactiveTopicsEnabled=true` and `brokerDeleteInactiveTopicsFrequencySeconds=5` for these."""

import json
import time
import urllib.request

import pulsar
import pytest

from waiting import eventually

# Pulsar looks once a minute at most, and a subscription expires after a minute at the least.
PATIENCE_SECONDS = 200


@pytest.fixture(scope="module")
def broker(broker, request):
    if request.config.getoption("--broker"):
        return broker
    # 0: a look every second.
    return request.getfixturevalue("make_broker")(arguments=[
        "--message-expiry-check-interval-in-minutes", "0", "--subscription-expiry-check-interval-in-minutes", "0",
        "--broker-delete-inactive-topics-enabled", "false", "--broker-delete-inactive-topics-frequency-seconds", "1",
    ]).start()


def post(broker, path, body=""):
    request = urllib.request.Request(
        broker.admin + path, method="POST", data=body.encode(), headers={"Content-Type": "application/json"})
    with urllib.request.urlopen(request, timeout=60) as answer:
        assert answer.status == 204


def test_old_messages_expire_and_consumers_go_on(broker, client, topic, pytestconfig):
    path = "/admin/v2/" + topic.replace("://", "/")

    def stats():
        return json.loads(broker.http(path + "/stats"))["subscriptions"]

    consumer = client.subscribe(topic, "held", pulsar.ConsumerType.Shared)
    client.subscribe(topic, "away").close()
    producer = client.create_producer(topic)
    for number in range(5):
        producer.send(b"old %d" % number)
    held = [consumer.receive(60_000) for _ in range(5)]
    assert [sub["msgBacklog"] for sub in stats().values()] == [5, 5]

    post(broker, path + "/messageTTL?messageTTL=1")
    eventually(lambda: all(sub["msgBacklog"] == 0 for sub in stats().values()), stats, PATIENCE_SECONDS)
    # Pulsar's counters follow later.
    for sub in [] if pytestconfig.getoption("--broker") else stats().values():
        assert sub["totalMsgExpired"] == 5 and sub["unackedMessages"] == 0 and sub["lastExpireTimestamp"] > 0, sub

    post(broker, path + "/messageTTL?messageTTL=0")
    consumer.acknowledge(held[0])
    consumer.redeliver_unacknowledged_messages()
    producer.send(b"new")
    assert consumer.receive(60_000).data() == b"new"
    assert len(stats()["held"]["consumers"]) == 1


def test_a_subscription_without_consumers_expires_with_its_backlog(broker, client, topic):
    path = "/admin/v2/" + topic.replace("://", "/")
    staying = client.subscribe(topic, "staying")
    began = time.monotonic()
    client.subscribe(topic, "away").close()
    producer = client.create_producer(topic)
    producer.send(b"old")
    post(broker, path + "/subscriptionExpirationTime?subscriptionExpirationTime=1")

    def expired():
        time.sleep(0.5)
        return json.loads(broker.http(path + "/subscriptions")) == ["staying"]

    eventually(expired, seconds=PATIENCE_SECONDS)
    assert time.monotonic() - began > 59
    back = client.subscribe(topic, "away")
    producer.send(b"new")
    assert [each.receive(60_000).data() for each in (staying, back)] == [b"old", b"new"]


def test_a_topic_is_deleted_when_its_last_client_has_left(broker, client, topic):
    def listed():
        time.sleep(0.2)
        return topic in json.loads(broker.http("/admin/v2/persistent/public/default"))

    producer = client.create_producer(topic)
    producer.send(b"old")
    policy = {"inactiveTopicDeleteMode": "delete_when_no_subscriptions", "maxInactiveDurationSeconds": 1,
              "deleteWhileInactive": True}
    post(broker, "/admin/v2/" + topic.replace("://", "/") + "/inactiveTopicPolicies", json.dumps(policy))
    assert listed()
    producer.close()
    eventually(lambda: not listed(), seconds=PATIENCE_SECONDS)
    assert not client.create_reader(topic, pulsar.MessageId.earliest).has_message_available()
