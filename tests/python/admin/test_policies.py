"""Backlog quotas, rates and the inheritance of policies as the official client sees them, on Vela and on Pulsar.

Rates are only checked from above here, which a slow machine cannot fail. The simulator checks how exact they are."""

import os
import time
import uuid
from datetime import timedelta
from pathlib import Path

import pulsar
import pytest
from test_admin_topics import Admin

from harness.polling import LIMIT_MS, eventually
from tokens import SecretKey
from waiting import drain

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
def path(request, admin, namespace):
    """The path of a topic in it, with the subscription `s`."""
    made = namespace.replace("/namespaces/", "/persistent/") + "/t"
    if request.config.getoption("--cluster") and request.node.get_closest_marker("own_topic"):
        cluster = request.getfixturevalue("cluster")
        cluster.move(made.replace("/admin/v2/persistent/", "persistent://"), cluster.brokers[0])
    admin.does("PUT", made)
    admin.does("PUT", made + "/subscription/s")
    return made


@pytest.fixture
def topic(path):
    return path.replace("/admin/v2/persistent/", "persistent://")


@pytest.fixture
def configure(admin):
    """Changes a setting of the broker until the test ends."""
    settings, before = "/admin/v2/brokers/configuration/", {}

    def change(name, value):
        before.setdefault(name, admin.get(settings + "runtime")[name])
        admin.does("POST", f"{settings}{name}/{value}", status=200)
        eventually(lambda: admin.get(settings + "runtime")[name] == value)

    yield change
    for name, value in before.items():
        change(name, value)
        admin.call("DELETE", settings + name)


@pytest.fixture
def join_group(admin, namespace):
    """Puts the namespace into a new resource group with these rates until the test ends."""
    group = uuid.uuid4().hex

    def join(**rates):
        admin.does("PUT", f"/admin/v2/resourcegroups/{group}", rates)
        admin.does("POST", f"{namespace}/resourcegroup/{group}")

    yield join
    admin.does("DELETE", namespace + "/resourcegroup")
    admin.does("DELETE", f"/admin/v2/resourcegroups/{group}")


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


def refused(attempt, error):
    """Tries to open something until it fails with this error: Apache Pulsar applies a policy after it has answered."""
    def fails():
        try:
            attempt().close()
        except error:
            return True
    eventually(fails, f"no {error.__name__}")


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

    @pytest.mark.own_topic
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

    @pytest.mark.own_topic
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

    def test_relative_ones_rise_with_the_publish_rate(self, admin, client, topic, path):
        producer = publish(client, topic, 3)
        admin.does("POST", path + "/dispatchRate", rate(2) | {"relativeToPublishRate": True})
        began = time.monotonic()
        consumer = client.subscribe(topic, "s")
        drain(consumer, 3, quiet_ms=10)
        assert time.monotonic() - began > 0.4
        for _ in range(2000):
            producer.send_async(b"m", None)
        producer.flush()
        # The limit alone allows 300 in this time. Pulsar measures the publish rate once a minute.
        for _ in range(400):
            consumer.receive(LIMIT_MS)
            assert time.monotonic() - began < 150

    @pytest.mark.vela_only
    def test_relative_ones_come_on_top_of_what_is_published(self, admin, client, topic, path):
        admin.does("POST", path + "/dispatchRate", rate(5, period=3600) | {"relativeToPublishRate": True})
        publish(client, topic, 20)
        consumer = client.subscribe(topic, "s")
        assert len(drain(consumer, 20, quiet_ms=10)) == 20
        consumer.redeliver_unacknowledged_messages()
        assert len(drain(consumer, 5, quiet_ms=200)) == 5

    @pytest.mark.embedded("the second topic may be on another broker")
    def test_of_the_broker_are_shared_by_topics(self, admin, configure, client, topic, path):
        topics = [topic, topic + "2"]
        admin.does("PUT", path + "2/subscription/s")
        for each in topics:
            publish(client, each, 30)
        configure("dispatchThrottlingRateInMsg", "30")
        began = time.monotonic()
        for each in topics:
            drain(client.subscribe(each, "s"), 30, quiet_ms=10)
        assert time.monotonic() - began > 0.8

    def test_may_spare_a_consumer_that_keeps_up(self, admin, configure, client, topic, path):
        configure("dispatchThrottlingOnNonBacklogConsumerEnabled", "false")
        admin.does("POST", path + "/dispatchRate", rate(5, period=3600))
        consumer = client.subscribe(topic, "s")
        publish(client, topic, 20)
        assert len(drain(consumer, 20, quiet_ms=10)) == 20

    @pytest.mark.vela_only
    def test_of_a_resource_group_pace_its_namespaces(self, join_group, client, topic):
        """Pulsar stores a group's dispatch rates and does not enforce them."""
        join_group(dispatchRateInMsgs=20)
        publish(client, topic, 42)
        began = time.monotonic()
        drain(client.subscribe(topic, "s"), 42, quiet_ms=10)
        assert time.monotonic() - began > 0.9

    @pytest.mark.embedded("brokers share a rate only after a second, as test_cluster_admin.py shows")
    def test_of_a_resource_group_are_shared_by_producers(self, join_group, client, topic):
        join_group(publishRateInMsgs=10)
        producers = [client.create_producer(topic + suffix) for suffix in "ab"]
        began = time.monotonic()
        for producer in producers * 10:
            producer.send(b"m")
        assert time.monotonic() - began > 0.5

    def test_name_their_subscription_encoded_once(self, admin, path):
        admin.does("POST", path + "/a+b/dispatchRate", rate(1))
        assert [admin.get(f"{path}/{name}/dispatchRate") for name in ("a%20b", "a%2Bb")] == [rate(1), None]

    def test_refuse_a_consumer_that_subscribes_too_often(self, admin, make_client, topic, path, is_vela):
        twice = {"subscribeThrottlingRatePerConsumer": 2, "ratePeriodInSecond": 900}
        admin.does("POST", path + "/subscribeRate", twice)
        for _ in range(2):
            make_client().subscribe(topic, "s", consumer_name="restless").close()
        # The refusal ends with the period, so Vela lets the client retry.
        with pytest.raises(pulsar.Timeout if is_vela else pulsar.NotAllowedError):
            make_client(operation_timeout_seconds=1).subscribe(topic, "s", consumer_name="restless")
        make_client().subscribe(topic, "s", consumer_name="another")


@pytest.mark.parametrize("where", [
    "{namespace}/maxUnackedMessagesPerConsumer", "{path}/maxUnackedMessagesOnSubscription",
])
def test_unacknowledged_messages_stop_deliveries(admin, client, namespace, topic, path, where):
    admin.does("POST", where.format(namespace=namespace, path=path), 5)
    publish(client, topic, 20)
    consumer = client.subscribe(topic, "s", SHARED, receiver_queue_size=1)
    assert len(drain(consumer, 5, quiet_ms=200)) == 5


class TestOfNamespaceAndTopic:
    @pytest.fixture(params=["namespace", "topic"])
    def policy(self, request, admin, namespace, path):
        """Sets a policy. `of_topic` is its name below a topic, where that is another."""
        def set_one(name, value, of_topic=None, method="POST"):
            where = f"{namespace}/{name}" if request.param == "namespace" else f"{path}/{of_topic or name}"
            assert admin.call(method, where, value)[0] in (200, 204)
        return set_one

    def test_producers(self, policy, client, topic):
        policy("maxProducersPerTopic", 1, "maxProducers")
        producer = client.create_producer(topic)
        refused(lambda: client.create_producer(topic), pulsar.ProducerBusy)
        producer.close()

    @pytest.mark.parametrize("name, of_topic, second", [
        ("maxConsumersPerTopic", "maxConsumers", "other"), ("maxConsumersPerSubscription", None, "s"),
    ])
    def test_consumers(self, policy, client, topic, name, of_topic, second):
        policy(name, 1, of_topic)
        consumer = client.subscribe(topic, "s", SHARED)
        refused(lambda: client.subscribe(topic, second, SHARED), pulsar.ConsumerBusy)
        consumer.close()

    @pytest.mark.parametrize("name, value", [
        ("maxSubscriptionsPerTopic", 1), ("subscriptionTypesEnabled", ["Exclusive"]),
    ])
    def test_subscriptions(self, policy, client, topic, name, value):
        policy(name, value)
        refused(lambda: client.subscribe(topic, uuid.uuid4().hex, SHARED), pulsar.NotAllowedError)
        client.subscribe(topic, "s")

    def test_subscriptions_on_first_use(self, policy, admin, make_client, topic, path, is_vela):
        policy("autoSubscriptionCreation", {"allowAutoSubscriptionCreation": False})
        make_client().subscribe(topic, "s")
        # This client takes Pulsar's SubscriptionNotFound for a reason to try again.
        with pytest.raises(pulsar.NotAllowedError if is_vela else pulsar.Timeout):
            make_client(operation_timeout_seconds=1).subscribe(topic, "new")
        assert admin.get(path + "/subscriptions") == ["s"]

    def test_deduplication(self, policy, admin, client, topic, path):
        policy("deduplication", True, "deduplicationEnabled")
        eventually(lambda: admin.get(path + "/stats")["deduplicationStatus"] == "Enabled")
        producer = client.create_producer(topic)
        for number in (1, 1, 2):
            producer.send(b"%d" % number, sequence_id=number)
        assert drain(client.subscribe(topic, "s"), 2, quiet_ms=10) == [b"1", b"2"]

    def test_delayed_delivery(self, policy, client, topic):
        policy("delayedDelivery", {"active": False, "tickTime": 1000})
        client.create_producer(topic).send(b"at once", deliver_after=timedelta(hours=1))
        assert client.subscribe(topic, "s", SHARED).receive(LIMIT_MS).data() == b"at once"

    def test_schemas(self, policy, client, topic):
        client.create_producer(topic, schema=record("a"))
        policy("schemaValidationEnforced", True)
        refused(lambda: client.create_producer(topic), pulsar.IncompatibleSchema)
        client.create_producer(topic, schema=record("b"))
        policy("schemaCompatibilityStrategy", "ALWAYS_INCOMPATIBLE", method="PUT")
        refused(lambda: client.create_producer(topic, schema=record(f"f{uuid.uuid4().hex}")), pulsar.IncompatibleSchema)

    @pytest.mark.parametrize("messages, size", [(10, -1), (-1, 10_000)])
    def test_publish_rate(self, policy, client, topic, messages, size):
        policy("publishRate", {"publishThrottlingRateInMsg": messages, "publishThrottlingRateInByte": size})
        producer, began = client.create_producer(topic), time.monotonic()
        for _ in range(20):
            producer.send(b"m" * 1000)
        assert time.monotonic() - began > 0.5


def record(field):
    """A schema with one optional field, so that any two are compatible."""
    return pulsar.schema.JsonSchema(type("R", (pulsar.schema.Record,), {
        field: pulsar.schema.String(required_default=True),
    }))


@pytest.mark.parametrize("method, name, value", [
    ("POST", "isAllowAutoUpdateSchema", False), ("PUT", "schemaAutoUpdateCompatibilityStrategy", "AutoUpdateDisabled"),
])
def test_a_namespace_keeps_clients_from_changing_schemas(admin, client, namespace, topic, method, name, value):
    client.create_producer(topic, schema=record("a"))
    admin.does(method, f"{namespace}/{name}", value)
    refused(lambda: client.create_producer(topic, schema=record(f"f{uuid.uuid4().hex}")), pulsar.IncompatibleSchema)


def test_a_namespace_limits_its_topics(admin, client, namespace, topic):
    admin.does("POST", namespace + "/maxTopicsPerNamespace", 1)
    refused(lambda: client.create_producer(topic + uuid.uuid4().hex), pulsar.NotAllowedError)
    client.create_producer(topic)


def test_a_namespace_requires_encryption(admin, make_client, namespace, topic, is_vela):
    admin.does("POST", namespace + "/encryptionRequired", True)
    client = make_client(operation_timeout_seconds=1)
    # This client takes Pulsar's MetadataError for a reason to try again.
    refused(lambda: client.create_producer(topic), pulsar.NotAllowedError if is_vela else pulsar.Timeout)
    admin.does("POST", namespace + "/encryptionRequired", False)
    make_client().create_producer(topic)


class TestWithAuthorization:
    @pytest.fixture
    def key(self, tmp_path):
        return SecretKey(tmp_path)

    @pytest.fixture
    def broker(self, broker, key, request):
        """A broker that accepts the tokens of `key`, and takes a client without one for its super user."""
        if not request.config.getoption("--broker"):
            return request.getfixturevalue("make_broker")(arguments=[
                *key.arguments, "--authorization-enabled", "true",
                "--anonymous-user-role", "super", "--super-user-roles", "super",
            ]).start()
        if "PULSAR_TOKEN_KEY" not in os.environ:
            pytest.skip("needs a broker with authorization, and PULSAR_TOKEN_KEY: see tests/README.md")
        key.secret = Path(os.environ["PULSAR_TOKEN_KEY"]).read_bytes()
        return broker

    def test_a_subscription_must_begin_with_the_role(self, admin, key, make_client, namespace, topic):
        admin.does("POST", namespace + "/permissions/shop", ["consume"])
        client = make_client(authentication=pulsar.AuthenticationToken(key.token("shop")))
        client.subscribe(topic, "s").close()
        admin.does("POST", namespace + "/subscriptionAuthMode", "Prefix")
        refused(lambda: client.subscribe(topic, "s"), pulsar.AuthorizationError)
        client.subscribe(topic, "shop-s")


@pytest.mark.restart
def test_an_unused_topic_goes_unless_its_own_policy_keeps_it(make_broker, make_client):
    broker = make_broker(arguments=[
        "--broker-delete-inactive-topics-enabled", "false", "--broker-delete-inactive-topics-frequency-seconds", "1",
    ]).start()
    admin, client, topics = Admin(broker), make_client(broker.url), "/admin/v2/persistent/public/default"
    for name in ("kept", "unused"):
        client.create_producer(name).close()
    client.close()
    admin.does("POST", topics + "/kept/inactiveTopicPolicies", {"deleteWhileInactive": False})
    admin.does("POST", "/admin/v2/namespaces/public/default/inactiveTopicPolicies", {"deleteWhileInactive": True})
    eventually(lambda: admin.get(topics) == ["persistent://public/default/kept"])


def test_the_applied_strategy_is_the_one_that_acts(admin, namespace, path):
    admin.does("PUT", namespace + "/schemaAutoUpdateCompatibilityStrategy", "Forward")
    admin.does("PUT", path + "/schemaCompatibilityStrategy", "UNDEFINED")
    assert admin.get(path + "/schemaCompatibilityStrategy?applied=true") == "FORWARD"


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
    admin.does("PUT", namespace + "-whole", {"entryFilters": {"entryFilterNames": "jms"}, "offload_threshold": -1})
    told = [line for line in broker.log().splitlines() if "-whole" in line and "has no effect" in line]
    assert len(told) == 1 and "entryFilters" in told[0]


@pytest.mark.restart
def test_the_broker_has_defaults_for_schemas(make_broker, make_client):
    broker = make_broker(arguments=["--is-schema-validation-enforced", "true"]).start()
    client = make_client(broker.url)
    client.create_producer("typed", schema=pulsar.schema.StringSchema())
    with pytest.raises(pulsar.IncompatibleSchema):
        client.create_producer("typed")
    for owner in ("namespaces/public/default", "persistent/public/default/typed"):
        admin, policy = Admin(broker), f"/admin/v2/{owner}/schemaValidationEnforced"
        admin.does("POST", policy, False)
        assert (admin.get(policy), admin.get(policy + "?applied=true")) == (False, True)
    broker.http("/admin/v2/brokers/configuration/isAllowAutoUpdateSchemaEnabled/false", "POST")
    with pytest.raises(pulsar.IncompatibleSchema):
        client.create_producer("new", schema=pulsar.schema.StringSchema())
    client.close()
    broker.stop()
