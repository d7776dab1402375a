"""The routes that set replication up, and global topic policies."""


import pytest

from harness.polling import eventually
from harness.programs import ROOT
from helpers.geo_topics import namespace_of, new_topic, publish, read_until
from helpers.secured import NAMESPACE, TOPICS, answer, secured_broker
from rawpulsar import frames

pytest_plugins = ["helpers.geo_fixtures"]
pytestmark = pytest.mark.restart

BOTH = ["a", "b"]
SCHEMA = ROOT / "broker/admin/control/src/geo/events/pulsar_event.avsc"
# Written by Pulsar 5.0.1's classes, for persistent://sec/ns/t: maxProducers, RETENTION and DELAYED.
PULSAR_EVENT = bytes.fromhex("020402000002021470657273697374656e7402046e7302000200000000020102d08c0102e807000000000201000000020e"
                             "00000000000000000002c80178000000000000020002000206736563020274")
RETENTION = {"retentionTimeInMinutes": 60, "retentionSizeInMB": 100}
DELAYED = {"active": True, "tickTime": 500, "maxDeliveryDelayInMillis": 9000}
RATE = {"dispatchThrottlingRateInMsg": 5, "dispatchThrottlingRateInByte": 6, "relativeToPublishRate": True, "ratePeriodInSecond": 7}
POLICIES = {
    **dict.fromkeys(("maxProducers", "maxConsumers", "maxConsumersPerSubscription", "maxSubscriptionsPerTopic", "maxMessageSize",
                     "maxUnackedMessagesOnConsumer", "maxUnackedMessagesOnSubscription", "compactionThreshold", "messageTTL",
                     "subscriptionExpirationTime", "deduplicationSnapshotInterval"), 900),
    **dict.fromkeys(("dispatchRate", "subscriptionDispatchRate", "replicatorDispatchRate", "s/dispatchRate"), RATE),
    **dict.fromkeys(("deduplicationEnabled", "dispatcherPauseOnAckStatePersistent"), True),
    "retention": RETENTION,
    "delayedDelivery": DELAYED,
    "replication": BOTH,
    "subscriptionTypesEnabled": ["Key_Shared", "Shared"],
    "autoSubscriptionCreation": {"allowAutoSubscriptionCreation": False},
    "publishRate": {"publishThrottlingRateInMsg": 1, "publishThrottlingRateInByte": 2},
    "subscribeRate": {"subscribeThrottlingRatePerConsumer": 3, "ratePeriodInSecond": 4},
    "offloadPolicies": {"managedLedgerOffloadThresholdInBytes": 8},
    "persistence": {"bookkeeperEnsemble": 3, "bookkeeperWriteQuorum": 2, "bookkeeperAckQuorum": 1, "managedLedgerMaxMarkDeleteRate": 0.5},
    "inactiveTopicPolicies": {
        "inactiveTopicDeleteMode": "delete_when_no_subscriptions", "maxInactiveDurationSeconds": 9, "deleteWhileInactive": False,
    },
}


def tenant_of(topic):
    return "tenants/" + topic.split("/")[2]


def await_answer(region, path, expected):
    eventually(lambda: region.call("GET", path) == (200, expected), lambda: f"{path} is {expected}: {region.call('GET', path)}", pause=0.05)


def await_partitions(region, topic, count):
    await_answer(region, f"{topic}/partitions", {"partitions": count, "deleted": False})


def test_a_list_names_only_clusters_that_tenant_and_namespace_allow(two_regions):
    a, _ = two_regions
    topic = new_topic(a)
    namespace = namespace_of(topic)
    a.admin("PUT", topic)
    lists = [f"{namespace}/replication", f"{topic}/replication", f"{topic}/replication?isGlobal=true"]
    assert [a.call("POST", path, BOTH)[0] for path in lists] == [403] * 3
    assert a.call("PUT", f"{namespace}2", {"replication_clusters": BOTH})[0] == 403
    a.admin("POST", tenant_of(topic), {"allowedClusters": BOTH})
    a.admin("POST", lists[0], BOTH)
    assert [a.call("POST", path, ["b"])[0] for path in lists] == [412] * 3
    a.admin("POST", lists[0], ["a"])
    a.admin("POST", f"{namespace}/allowedClusters", ["a"])
    assert [a.call("POST", path, BOTH)[0] for path in lists] == [403] * 3
    assert a.call("PUT", f"{namespace}2", {"replication_clusters": BOTH, "allowed_clusters": ["a"]})[0] == 403
    assert a.admin("GET", f"{topic}/replication?applied=true") == ["a"]


@pytest.mark.parametrize("level", ["namespace", "topic"])
def test_what_a_list_depends_on_stays_until_the_target_is_taken_off(two_regions, level):
    a, _ = two_regions
    topic, other = new_topic(a), f"of-{level}"
    namespace = namespace_of(topic)
    listed = f"{namespace if level == 'namespace' else topic}/replication"
    a.admin("PUT", f"clusters/{other}", {})
    a.admin("POST", tenant_of(topic), {"allowedClusters": ["a", other]})
    a.admin("PUT", f"{topic}/partitions", 1)
    a.admin("POST", listed, ["a", other])
    calls = [("POST", tenant_of(topic), {"allowedClusters": ["a"]}), ("DELETE", f"clusters/{other}"),
             ("DELETE", f"{topic}-partition-0"), ("DELETE", f"{topic}/partitions"),
             ("POST", f"{namespace}/allowedClusters", ["a"]), ("DELETE", namespace)]
    assert [a.call(*call)[0] for call in calls] == [409, 412, 422, 422, *((400, 412) if level == "namespace" else (409, 409))]
    a.admin("POST", listed, ["a"])
    eventually(lambda: any("replication is turned off" in line and other in line for line in a.broker.log(1000).splitlines()))
    for call in calls:
        a.admin(*call)


def test_a_list_at_creation_replicates_and_one_without_the_own_cluster_is_reported(two_regions):
    a, b = two_regions
    topic = new_topic(a, b).replace("/ns/", "/made/")
    b.admin("PUT", namespace_of(topic), {"replication_clusters": ["a"], "retention_policies": RETENTION})
    a.admin("PUT", namespace_of(topic), {"replication_clusters": BOTH})
    publish(a, topic, b"1")
    assert read_until(b, topic, b"1") == [b"1"]
    eventually(lambda: "lacks this cluster, and has no effect" in b.broker.log(1000))
    assert a.call("DELETE", topic)[0] == 422
    a.admin("DELETE", f"{topic}?force=true")


def test_secrets_of_a_cluster_are_not_shown_and_survive_being_written_back(two_regions, make_broker, tmp_path):
    a, _ = two_regions
    with secured_broker(make_broker, tmp_path) as target:
        token, path = target.token("admin"), "clusters/standalone"
        secrets = {"authenticationParameters": f"token:{token}", "brokerClientTlsKeyStorePassword": token,
                   "brokerClientTlsTrustStorePassword": token}
        a.admin("PUT", path, {"authenticationPlugin": "org.apache.pulsar.client.impl.auth.AuthenticationToken", **secrets})
        shown = a.admin("GET", path)
        assert {shown[field] for field in secrets} == {"********"}
        assert a.call("PUT", "clusters/copy", shown)[0] == 400
        a.admin("POST", path, {**shown, "serviceUrl": target.process.admin})
        a.admin("PUT", "tenants/sec", {"allowedClusters": ["a", "standalone"]})
        a.admin("PUT", "namespaces/sec/ns", {"replication_clusters": ["a", "standalone"]})
        a.admin("PUT", "persistent/sec/ns/new")
        eventually(lambda: "persistent://sec/ns/new" in target.do("GET", TOPICS))
        a.admin("POST", "namespaces/sec/ns/replication", ["a"])
        assert token not in a.broker.log(10_000)


def test_topics_are_made_and_grown_on_the_other_cluster(two_regions):
    a, b = two_regions
    topic = new_topic(a, b)
    a.admin("PUT", f"{topic}-plain")
    await_partitions(b, f"{topic}-plain", 0)
    a.admin("PUT", f"{topic}/partitions", 2)
    await_partitions(b, topic, 2)
    b.admin("POST", f"{topic}/partitions", 3)
    await_partitions(a, topic, 3)
    # Non-persistent partitions do not exist before their first client, so no replicator makes them.
    a.admin("PUT", f"non-{topic}/partitions?createLocalTopicOnly=true", 1)
    a.admin("POST", f"non-{topic}/partitions?updateLocalTopicOnly=true", 2)
    assert b.call("GET", f"non-{topic}/partitions")[0] == 404


def test_a_topic_gets_no_target_on_which_it_has_other_partitions(two_regions):
    a, b = two_regions
    topic = new_topic(a, b, sources=[])
    a.admin("PUT", f"{topic}/partitions", 2)
    b.admin("PUT", f"{topic}/partitions", 3)
    # A target that answers late is taken for one that is away.
    eventually(lambda: a.call("DELETE", f"{topic}/replication") and a.call("POST", f"{topic}/replication", BOTH)[0] == 412)
    a.admin("POST", f"{topic}/partitions", 3)
    a.admin("POST", f"{topic}/replication", BOTH)


def test_every_global_policy_travels_one_way_whatever_the_namespace_forbids(two_regions):
    a, b = two_regions
    topic = new_topic(a, b, sources=[a])
    b.admin("PUT", topic.removesuffix("t") + "__change_events/partitions", 2)
    for region in two_regions:
        for policy, value in (("encryptionRequired", True), ("isAllowAutoUpdateSchema", False),
                              ("autoTopicCreation", {"allowAutoTopicCreation": False})):
            region.admin("POST", f"{namespace_of(topic)}/{policy}", value)
    a.admin("PUT", topic)
    a.admin("POST", f"{topic}/maxProducers", 1)
    assert a.call("POST", f"{topic}/offloadPolicies?isGlobal=true", {"managedLedgerOffloadDriver": []})[0] == 400
    for policy, value in POLICIES.items():
        a.admin("POST", f"{topic}/{policy}?isGlobal=true&messageTTL=900&subscriptionExpirationTime=900", value)
    a.admin("POST", f"{topic}/backlogQuota?isGlobal=true", {"limitSize": 10, "policy": "producer_exception"})
    quotas = f"{topic}/backlogQuotaMap?isGlobal=true"
    await_answer(b, quotas, a.admin("GET", quotas))
    # Pulsar cannot change a topic's policies any more if this map is missing.
    expected = {**POLICIES, "offloadPolicies": {**POLICIES["offloadPolicies"], "managedLedgerExtraConfigurations": {}}}
    assert {policy: b.admin("GET", f"{topic}/{policy}?isGlobal=true") for policy in POLICIES} == expected
    assert b.admin("GET", f"{topic}/maxProducers") == ""
    a.admin("DELETE", f"{topic}/policies")
    await_answer(b, quotas, {})


@pytest.mark.parametrize("kind", ["vela", pytest.param("cluster", marks=pytest.mark.long)])
def test_changes_during_an_outage_outlast_a_crash_and_the_later_one_wins(regions, kind):
    a, b = regions.vela("a"), getattr(regions, kind)("b")
    regions.join(a, b)
    topic = new_topic(a, b)
    shared, of_a = f"{topic}/maxProducers?isGlobal=true", f"{topic}2/maxProducers?isGlobal=true"
    a.admin("PUT", topic)
    await_partitions(b, topic, 0)
    a.admin("POST", shared, 9)
    await_answer(b, shared, 9)
    for link in (a.links["b"], b.links["a"]):
        link.cut()
    a.admin("PUT", f"{topic}2/partitions", 2)
    a.admin("POST", shared, 1)
    a.admin("POST", of_a, 3)
    a.broker.kill()
    b.admin("POST", shared, 2)
    a.broker.start()
    publish(a, f"{topic}2-partition-1", b"1")
    for link in (a.links["b"], b.links["a"]):
        link.mend()
    await_answer(a, shared, 2)
    await_answer(b, of_a, 3)
    assert b.admin("GET", shared) == 2


@pytest.mark.long
def test_three_regions_agree_on_the_latest_policy_whichever_event_arrives_last(regions):
    three = a, b, c = [regions.vela(name) for name in "abc"]
    regions.join(*three)
    topic = new_topic(*three)
    shared, later = (f"{name}/maxProducers?isGlobal=true" for name in (topic, f"{topic}2"))
    a.admin("PUT", topic)
    a.admin("PUT", f"{topic}2")
    for value, source in enumerate(three, 5):
        source.admin("POST", shared, value)
        for region in three:
            await_answer(region, shared, value)
    a.links["c"].cut()
    a.admin("POST", shared, 8)
    await_answer(b, shared, 8)
    b.admin("POST", shared, 9)
    await_answer(c, shared, 9)
    a.admin("POST", later, 4)
    a.links["c"].mend()
    await_answer(c, later, 4)
    for region in three:
        await_answer(region, shared, 9)


def test_only_admins_write_events_and_bad_ones_hold_nothing_up(make_broker, tmp_path):
    events = "persistent://sec/ns/__change_events"
    with secured_broker(make_broker, tmp_path) as broker:
        broker.do("PUT", "/admin/v2/clusters/p", {})
        broker.do("POST", "/admin/v2/tenants/sec", {"adminRoles": ["admin"], "allowedClusters": ["standalone", "p"]})
        broker.do("PUT", f"{TOPICS}/__change_events")
        broker.do("PUT", f"{NAMESPACE}2")
        broker.do("PUT", f"{TOPICS}2/t")
        broker.do("POST", f"{NAMESPACE}/replication", ["standalone", "p"])
        broker.do("POST", f"{TOPICS}/p/maxProducers?isGlobal=true", 1)
        with broker.connect("producer") as connection:
            command = frames.command_frame("PRODUCER", request_id=1, producer_id=1, topic=events)
            assert answer(connection, command) == "ERROR AuthorizationError"
        assert broker.call("consumer", "POST", f"{TOPICS}/__change_events/subscription/__global_policies/skip_all")[0] == 401
        for cursor in ("pulsar.repl.p", "pulsar%252Erepl.p"):
            assert broker.call("consumer", "POST", f"{TOPICS}/t/subscription/{cursor}/skip_all")[0] == 401
        assert [broker.call(role, "POST", f"{NAMESPACE}/clearBacklog/pulsar.repl.p")[0] for role in ("consumer", "admin")] == [403, 204]

        def policy(path):
            return broker.do("GET", f"{TOPICS}{path}?isGlobal=true")

        with broker.connect("admin") as connection:
            schema = {"name": "e", "type": "Avro", "schema_data": SCHEMA.read_bytes()}
            version = connection.producer(events, producer_name="pulsar.repl.p-->standalone", schema=schema)["schema_version"]
            for number, (source, payload) in enumerate([
                ("p", PULSAR_EVENT[:-9]), ("p", PULSAR_EVENT.replace(b"\x04ns", b"\x06ns2")), ("stranger", PULSAR_EVENT[:-1] + b"s"),
                ("p", PULSAR_EVENT),
            ]):
                connection.publish(payload, number, replicated_from=source, schema_version=version)
            assert eventually(lambda: policy("/t/maxProducers")) == 7
            assert [policy("/t/retention"), policy("/t/delayedDelivery")] == [RETENTION, DELAYED]
            assert [policy("2/t/maxProducers"), policy("/s/maxProducers")] == [None, None]
            connection.publish(b"", 4, replicated_from="p", null_value=True, partition_key="__G__persistent://sec/ns/t")
            eventually(lambda: policy("/t/maxProducers") is None)
        # The broker has published its own change, and none of those that it has applied.
        eventually(lambda: broker.do("GET", f"{TOPICS}/__change_events/internalStats")["entriesAddedCounter"] == 6)


@pytest.mark.parametrize("listed", [None, ["a"], BOTH])
def test_the_first_event_is_applied_if_a_replicator_has_made_the_topic(two_regions, listed):
    a, _ = two_regions
    space = f"n{len(listed or [])}"
    events, topic = (f"persistent://own/{space}/{local}" for local in ("__change_events", "t"))
    a.call("PUT", "tenants/own", {"allowedClusters": BOTH})
    a.admin("POST", "tenants/own", {"allowedClusters": ["a"] if listed else BOTH})
    a.admin("PUT", namespace_of(topic))
    a.admin("PUT", topic)
    if listed:
        a.admin("POST", "tenants/own", {"allowedClusters": BOTH})
        a.admin("POST", f"{namespace_of(topic)}/replication", listed)
    with a.connect(events) as connection:
        schema = {"name": "e", "type": "Avro", "schema_data": SCHEMA.read_bytes()}
        version = connection.producer(events, producer_name="pulsar.repl.b-->a", schema=schema)["schema_version"]
        event = PULSAR_EVENT.replace(b"sec", b"own").replace(b"\x04ns", b"\x04" + space.encode())
        connection.publish(event, replicated_from="b", schema_version=version)
    await_answer(a, f"{topic}/maxProducers?isGlobal=true", 7)
    a.admin("POST", f"{namespace_of(topic)}/replication", ["a"])


def test_a_global_list_with_an_unknown_cluster_still_replicates_to_the_known_ones(two_regions):
    a, b = two_regions
    topic, three = new_topic(a, b), [*BOTH, "only-of-a"]
    listed = f"{topic}/replication?isGlobal=true"
    a.admin("PUT", "clusters/only-of-a", {})
    a.admin("POST", tenant_of(topic), {"allowedClusters": three})
    a.admin("PUT", topic)
    a.admin("POST", listed, three)
    await_answer(b, listed, three)
    publish(b, topic, b"1")
    assert read_until(a, topic, b"1") == [b"1"]
