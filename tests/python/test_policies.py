"""Backlog quotas, rates and the inheritance of policies as the official client sees them, on Vela and on Pulsar.

Rates are only checked from above here, which a slow machine cannot fail. The simulator checks how exact they are."""

import time
import uuid

import pulsar
import pytest

from test_admin_topics import Admin
from waiting import LIMIT_MS, drain, eventually

SHARED = pulsar.ConsumerType.Shared


def rate(messages=-1, size=-1, period=1):
    return {
        "dispatchThrottlingRateInMsg": messages, "dispatchThrottlingRateInByte": size,
        "relativeToPublishRate": False, "ratePeriodInSecond": period,
    }


@pytest.fixture
def admin(broker):
    return Admin(broker)


@pytest.fixture
def namespace(admin):
    """The path of a namespace of this test's own."""
    made = f"/admin/v2/namespaces/public/policies-{uuid.uuid4().hex[:8]}"
    admin.does("PUT", made)
    return made


@pytest.fixture
def path(admin, namespace):
    """The path of a topic in it, with the subscription `s`."""
    made = namespace.replace("/namespaces/", "/persistent/") + "/t"
    admin.does("PUT", made)
    admin.does("PUT", made + "/subscription/s")
    return made


@pytest.fixture
def topic(path):
    return path.replace("/admin/v2/persistent/", "persistent://")


def publish(client, topic, count):
    """Publishes numbered messages of 1000 bytes, and leaves their producer open."""
    producer = client.create_producer(topic, send_timeout_millis=0)
    for number in range(count):
        producer.send_async(b"%1000d" % number, None)
    producer.flush()
    return producer


def checked_until(admin, path, condition):
    """Has quotas checked until the statistics of a topic meet a condition, and answers them."""
    def check():
        admin.does("GET", "/admin/v2/brokers/backlog-quota-check")
        time.sleep(0.05)
        stats = admin.get(path + "/stats")
        return condition(stats) and stats
    return eventually(check, lambda: admin.get(path + "/stats"))


def series(broker, name, *labels):
    """The values of a metric that have these labels."""
    lines = [line for line in broker.http("/metrics/").splitlines() if line.startswith(name + "{")]
    return [float(line.split()[-1]) for line in lines if all(f'"{label}"' in line for label in labels)]


class TestBacklogQuota:
    def test_hold_keeps_a_send_until_there_is_room(self, admin, client, namespace, topic, path):
        producer = publish(client, topic, 20)
        admin.does("POST", namespace + "/backlogQuota", {"limitSize": 10_000, "policy": "producer_request_hold"})
        assert checked_until(admin, path, lambda stats: not stats["publishers"])["backlogQuotaLimitSize"] == 10_000
        with pytest.raises(pulsar.ProducerBlockedQuotaExceededError):
            client.create_producer(topic)
        producer.send_async(b"held", None)
        assert admin.get(path + "/stats")["msgInCounter"] == 20
        assert drain(client.subscribe(topic, "s"), 21, quiet_ms=50, ack=True)[20:] == [b"held"]

    def test_exception_fails_a_send_until_there_is_room(self, admin, client, topic, path):
        producer = publish(client, topic, 20)
        admin.does("POST", path + "/backlogQuota", {"limitSize": 10_000, "policy": "producer_exception"})
        checked_until(admin, path, lambda stats: not stats["publishers"])
        with pytest.raises(pulsar.ProducerBlockedQuotaExceededException):
            producer.send(b"refused")
        admin.does("POST", path + "/subscription/s/skip_all")
        client.create_producer(topic).send(b"admitted")

    def test_eviction_leaves_the_newest(self, admin, broker, client, topic, path):
        producer = publish(client, topic, 40)
        admin.does("POST", path + "/backlogQuota", {"limitSize": 10_000, "policy": "consumer_backlog_eviction"})
        left = checked_until(admin, path, lambda stats: stats["backlogSize"] < 10_000)["subscriptions"]["s"]
        assert left["msgBacklog"] in (8, 9) and left["totalMsgExpired"] == 0
        assert int(client.subscribe(topic, "s").receive(LIMIT_MS).data()) == 40 - left["msgBacklog"]
        assert producer.is_connected()
        assert series(broker, "pulsar_storage_backlog_quota_limit", topic) == [10_000]
        assert series(broker, "pulsar_storage_backlog_quota_exceeded_evictions_total", topic, "size") == [1]

    def test_by_age_refuses_and_then_evicts(self, admin, client, namespace, topic, path):
        publish(client, topic, 3)
        # By default Pulsar knows the age of closed ledgers only.
        admin.does("PUT", path + "/unload")
        by_age = "/backlogQuota?backlogQuotaType=message_age"
        admin.does("POST", namespace + by_age, {"limitTime": 1, "policy": "producer_exception"})
        stats = checked_until(admin, path, lambda stats: stats["oldestBacklogMessageAgeSeconds"] >= 2)
        assert (stats["backlogQuotaLimitTime"], stats["oldestBacklogMessageSubscriptionName"]) == (1, "s")
        with pytest.raises(pulsar.ProducerBlockedQuotaExceededException):
            client.create_producer(topic)
        admin.does("POST", path + by_age, {"limitTime": 1, "policy": "consumer_backlog_eviction"})
        client.create_producer(topic).send(b"Pulsar evicts a ledger only if an entry follows it")
        checked_until(admin, path, lambda stats: stats["subscriptions"]["s"]["msgBacklog"] <= 1)

    def test_must_be_below_the_retention(self, admin, namespace, path):
        admin.does("POST", namespace + "/backlogQuota", {"limitSize": 2 << 20, "policy": "producer_exception"})
        admin.does("POST", path + "/retention", {"retentionTimeInMinutes": 1, "retentionSizeInMB": 2}, 412)
        admin.does("POST", path + "/retention", {"retentionTimeInMinutes": 1, "retentionSizeInMB": 3})


class TestRates:
    @pytest.mark.parametrize("where, limit, counter", [
        ("{namespace}/dispatchRate", rate(20), "MsgEventsByTopic"),
        ("{path}/subscriptionDispatchRate", rate(20), "MsgEventsBySubscription"),
        ("{path}/dispatchRate", rate(size=20_000), "BytesEventsByTopic"),
    ])
    def test_pace_a_backlog(self, admin, client, namespace, topic, path, where, limit, counter):
        publish(client, topic, 42)
        admin.does("POST", where.format(namespace=namespace, path=path), limit)
        began = time.monotonic()
        got = drain(client.subscribe(topic, "s", SHARED), 42, quiet_ms=10)
        assert time.monotonic() - began > 0.9
        assert [int(payload) for payload in got] == list(range(42))
        assert admin.get(path + "/stats")["subscriptions"]["s"][f"dispatchThrottled{counter}Limit"] > 0

    def test_of_one_subscription_hold_no_other(self, admin, broker, client, topic, path):
        admin.does("POST", path + "/s/dispatchRate", rate(5, period=3600))
        assert admin.get(path + "/s/dispatchRate") == rate(5, period=3600)
        assert admin.get(path + "/other/dispatchRate?applied=true") == rate(0, 0)
        other = client.subscribe(topic, "other")
        publish(client, topic, 20)
        limited = client.subscribe(topic, "s")
        assert [len(drain(other, 20, quiet_ms=10)), len(drain(limited, 5, quiet_ms=200))] == [20, 5]
        assert series(broker, "pulsar_subscription_dispatch_throttled_msg_events", topic, "s", "subscription")[0] > 0
        admin.does("DELETE", path + "/s/dispatchRate")
        assert len(drain(limited, 15, quiet_ms=10)) == 15

    def test_name_their_subscription_encoded_once(self, admin, path):
        admin.does("POST", path + "/a+b/dispatchRate", rate(1))
        assert [admin.get(f"{path}/{name}/dispatchRate") for name in ("a%20b", "a%2Bb")] == [rate(1), None]

    def test_refuse_a_consumer_that_subscribes_too_often(self, admin, make_client, topic, path):
        twice = {"subscribeThrottlingRatePerConsumer": 2, "ratePeriodInSecond": 900}
        admin.does("POST", path + "/subscribeRate", twice)
        for _ in range(2):
            make_client().subscribe(topic, "s", consumer_name="restless").close()
        with pytest.raises(pulsar.NotAllowedError):
            make_client().subscribe(topic, "s", consumer_name="restless")
        make_client().subscribe(topic, "s", consumer_name="another")


@pytest.mark.parametrize("where", [
    "{namespace}/maxUnackedMessagesPerConsumer", "{path}/maxUnackedMessagesOnSubscription",
])
def test_unacknowledged_messages_stop_deliveries(admin, client, namespace, topic, path, where):
    admin.does("POST", where.format(namespace=namespace, path=path), 5)
    publish(client, topic, 20)
    consumer = client.subscribe(topic, "s", SHARED, receiver_queue_size=1)
    assert len(drain(consumer, 5, quiet_ms=200)) == 5


def test_the_namespace_says_what_a_first_use_creates(admin, client, namespace, topic):
    partitioned = {"allowAutoTopicCreation": True, "topicType": "partitioned", "defaultNumPartitions": 3}
    admin.does("POST", namespace + "/autoTopicCreation", partitioned)
    assert len(client.get_topic_partitions(topic + "-new")) == 3
    admin.does("POST", namespace + "/autoTopicCreation", {"allowAutoTopicCreation": False})
    with pytest.raises(pulsar.TopicNotFound):
        client.create_producer(topic + "-missing")
    client.create_producer(topic)


def test_applied_is_the_topic_then_the_namespace_then_the_broker(admin, namespace, path):
    def subscribes(count):
        return {"subscribeThrottlingRatePerConsumer": count, "ratePeriodInSecond": 30}

    for policy, values in {
        "dispatchRate": [rate(0, 0), rate(1), rate(2)],
        "subscriptionDispatchRate": [rate(0, 0), rate(3), rate(4)],
        "replicatorDispatchRate": [rate(0, 0), rate(5), rate(6)],
        "subscribeRate": [subscribes(0), subscribes(100), subscribes(200)],
        "maxUnackedMessagesOnConsumer": [50_000, 100, 0],
        "maxUnackedMessagesOnSubscription": [200_000, 100, 0],
        "subscriptionExpirationTime": [0, 10, 20],
    }.items():
        default, inherited, own = values
        applied = f"{path}/{policy}?applied=true"
        assert admin.get(applied) == default, policy
        admin.does("POST", f"{namespace}/{policy.replace('MessagesOn', 'MessagesPer')}", inherited)
        assert (admin.get(applied), admin.get(f"{path}/{policy}")) == (inherited, None), policy
        query = f"?{policy}={own}" if policy == "subscriptionExpirationTime" else ""
        admin.does("POST", f"{path}/{policy}{query}", own)
        assert admin.get(applied) == own, policy
        admin.does("DELETE", f"{path}/{policy}")
        assert admin.get(applied) == inherited, policy


@pytest.mark.vela_only
def test_policies_without_a_meaning_are_kept_and_the_log_says_so(admin, broker, namespace, path):
    for owner, policy, value in [
        (namespace, "persistence/bookieAffinity", {"bookkeeperAffinityGroupPrimary": "a"}),
        (namespace, "offloadPolicies", {"managedLedgerOffloadDriver": "aws-s3"}),
        (path, "deduplicationSnapshotInterval", 10),
        (path, "dispatcherPauseOnAckStatePersistent", True),
    ]:
        admin.does("POST", f"{owner}/{policy}", value)
        assert admin.get(f"{owner}/{policy}") == value
        assert any(policy in line and "has no effect" in line for line in broker.log().splitlines())
    admin.does("POST", path + "/offloadPolicies", {"s3ManagedLedgerOffloadCredentialSecret": "secret"})
    assert admin.get(path + "/offloadPolicies") == {}
    admin.does("POST", path + "/entryFilters", {"entryFilterNames": "jms"}, 400)


@pytest.mark.restart
def test_the_broker_has_defaults_for_schemas(make_broker, make_client):
    broker = make_broker(arguments=["--is-schema-validation-enforced", "true"]).start()
    client = make_client(broker.url)
    client.create_producer("typed", schema=pulsar.schema.StringSchema())
    with pytest.raises(pulsar.IncompatibleSchema):
        client.create_producer("typed")
    broker.http("/admin/v2/brokers/configuration/isAllowAutoUpdateSchemaEnabled/false", "POST")
    with pytest.raises(pulsar.IncompatibleSchema):
        client.create_producer("new", schema=pulsar.schema.StringSchema())
    client.close()
    broker.stop()
