"""Messages, subscriptions and topics that are older than they may become.

tests/README.md lists the settings that Pulsar needs for these."""

import json
import time
import urllib.request
import uuid

import pulsar
import pytest

from harness.polling import eventually
from stored_data.stored_directory import call, connect

# Pulsar looks once a minute at most, and a subscription expires after a minute at the least.
PATIENCE_SECONDS = 200
LEDGER = 10


@pytest.fixture(scope="module")
def broker(broker, request):
    if request.config.getoption("--broker"):
        return broker
    # 0: a look every second.
    return request.getfixturevalue("make_broker")(arguments=[
        "--message-expiry-check-interval-in-minutes", "0", "--subscription-expiry-check-interval-in-minutes", "0",
        "--broker-delete-inactive-topics-enabled", "false", "--broker-delete-inactive-topics-frequency-seconds", "1",
        "--managed-ledger-max-entries-per-ledger", str(LEDGER),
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


def oldest_after_trimming(broker, client, topic):
    call(broker, "POST", "/admin/v2/" + topic.replace("://", "/") + "/trim")
    reader = client.create_reader(topic, pulsar.MessageId.earliest)
    oldest = reader.read_next(60_000).data()
    reader.close()
    return oldest


@pytest.fixture(scope="module")
def retained(broker):
    """Topics by their minutes of retention. Each has a closed ledger and an open one, both acknowledged."""
    topics = {minutes: f"persistent://public/default/retained-{uuid.uuid4().hex[:8]}" for minutes in (60, 1)}
    client = connect(broker)
    for minutes, topic in topics.items():
        path = "/admin/v2/" + topic.replace("://", "/")
        client.subscribe(topic, "s").close()
        call(broker, "POST", path + "/retention", {"retentionTimeInMinutes": minutes, "retentionSizeInMB": -1})
        producer = client.create_producer(topic)
        for _ in range(LEDGER):
            producer.send(b"closed")
        producer.close()
        # Pulsar closes a ledger when its topic is unloaded.
        call(broker, "PUT", path + "/unload")
        client.create_producer(topic).send(b"open")
        post(broker, path + "/subscription/s/skip_all")
    client.close()
    return topics


# The next test's minute passes during this one's.
@pytest.mark.usefixtures("retained")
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


def test_acknowledged_messages_go_when_their_retention_time_is_over(broker, client, retained):
    def gone():
        time.sleep(0.2)
        return oldest_after_trimming(broker, client, retained[1]) == b"open"

    eventually(gone, seconds=PATIENCE_SECONDS)
    assert oldest_after_trimming(broker, client, retained[60]) == b"closed"


@pytest.mark.parametrize("mode", ["delete_when_no_subscriptions", "delete_when_subscriptions_caught_up"])
def test_a_topic_is_deleted_when_its_last_client_has_left(broker, client, topic, mode):
    def listed():
        time.sleep(0.2)
        return topic in json.loads(broker.http("/admin/v2/persistent/public/default"))

    producer = client.create_producer(topic)
    producer.send(b"old")
    if mode == "delete_when_subscriptions_caught_up":
        client.subscribe(topic, "at-the-end").close()
    policy = {"inactiveTopicDeleteMode": mode, "maxInactiveDurationSeconds": 1, "deleteWhileInactive": True}
    post(broker, "/admin/v2/" + topic.replace("://", "/") + "/inactiveTopicPolicies", json.dumps(policy))
    assert listed()
    producer.close()
    eventually(lambda: not listed(), seconds=PATIENCE_SECONDS)
    assert not client.create_reader(topic, pulsar.MessageId.earliest).has_message_available()
