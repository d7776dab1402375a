"""The life of segments: who gets their messages, which policies hold on them, and when a sealed one is deleted."""

import itertools
import time

import pytest

from harness.polling import eventually
from helpers.scalable_topic import END, TIDYING, ScalableTopic, receive_backlog
from helpers.web_port import WebPort
from rawpulsar.frames import entry_bytes, send_frame
from transacting import sending

pytestmark = [pytest.mark.vela_only, pytest.mark.embedded("test_cluster_scalable.py has scalable topics in a cluster")]

NUMBERS = itertools.count()
FOR_EVER = {"retentionTimeInMinutes": -1, "retentionSizeInMB": -1}
STRING, NUMBER = ({"name": "s", "schema_data": b"", "type": kind} for kind in ("String", "Int32"))


@pytest.fixture(scope="module")
def broker(make_broker):
    every_second = [f"--{kind}-expiry-check-interval-in-minutes=0" for kind in ("message", "subscription")]
    return make_broker(arguments=[*TIDYING, *every_second, "--force-delete-namespace-allowed=true",
                                  "--broker-delete-inactive-topics-frequency-seconds=1"]).start()


@pytest.fixture
def new(broker):
    """Names topics in a namespace of the test's own."""
    namespace = f"public/segments-{next(NUMBERS)}"
    WebPort(broker).admin("PUT", f"namespaces/{namespace}")
    return lambda local="t": ScalableTopic(broker, local, namespace)


def await_tidying(new):
    """Returns when every sealed segment from before has been looked at. Topics are checked in the order of their names."""
    last = new(f"zz-{next(NUMBERS)}").create(1, ["s"])
    last.do("POST", "/split/0")
    last.await_ids(1, 2)
    last.do("DELETE")


def with_sealed(topic, subscriptions=("s",)):
    """Segment 0 is sealed, and has one message."""
    topic.create(1, subscriptions).publish(0, b"old")
    topic.do("POST", "/split/0")
    return topic


@pytest.mark.parametrize("kind", ["Shared", "Exclusive"])
def test_a_subscription_that_is_away_during_a_split_loses_nothing(new, kind):
    topic = new().create()
    with topic.member(), topic.consumer(0, sub_type=kind):
        pass
    topic.publish(0, b"before")
    topic.do("POST", "/split/0")
    topic.publish(1, b"low")
    topic.publish(2, b"high")
    await_tidying(new)
    assert topic.backlog() == {0: [b"before"], 1: [b"low"], 2: [b"high"]}


def test_a_new_subscription_begins_on_all_segments_where_its_first_consumer_asks(new):
    topic = with_sealed(new())
    topic.publish(1, b"earlier")
    assert topic.read(2, "first", position="Earliest") == topic.read(2, "last") == []
    topic.do("PUT", "/subscriptions/by-call")
    topic.publish(1, b"later")
    assert topic.backlog("first") == topic.backlog("by-call") == {0: [b"old"], 1: [b"earlier", b"later"]}
    assert topic.backlog("last") == {1: [b"later"]}


def test_a_split_ends_publishing_to_the_parent_and_keeps_what_has_a_receipt(new):
    topic = new().create(1, ["s"])
    with topic.connect(parent := topic.segment(0)) as producer:
        producer.producer(parent)
        producer.publish(b"kept")
        topic.do("POST", "/split/0")
        producer.write(send_frame(entry_bytes(b"late", sequence_id=1), producer_id=1, sequence_id=1))
        assert producer.next().type in ("CLOSE_PRODUCER", "SEND_ERROR")
    assert topic.outcome("PRODUCER", parent) == "ERROR TopicTerminatedError"
    assert topic.backlog() == {0: [b"kept"]}


def test_a_sealed_segment_stays_while_anybody_needs_it_and_no_longer(new):
    unread, retained, read, open_transaction, chain = map(new, ("unread", "retained", "read", "transaction", "chain"))
    for topic in unread, retained, read, open_transaction, chain:
        topic.create(1, ["s", "other"] if topic is unread else ["s"]).publish(0, b"old")
    unclaimed = with_sealed(new("unclaimed"), ())
    retained.admin("POST", f"{retained.ordinary}/retention", FOR_EVER)
    with read.consumer(0, "reader", durable=False, position="Earliest") as reader, open_transaction.producer(0) as producer:
        transaction = sending(producer, open_transaction.segment(0))
        assert transaction.send(b"pending") is None
        for topic in unread, retained, read, open_transaction, chain:
            topic.do("POST", "/split/0")
        chain.do("POST", "/merge/1/2")
        for topic in unread, retained, read, open_transaction:
            with topic.consumer(0) as consumer:
                consumer.flow(1)
                consumer.request("ACK", "ACK_RESPONSE", skip=END, consumer_id=1, ack_type="Cumulative",
                                 message_id=[consumer.expect("MESSAGE")["message_id"]])
        await_tidying(new)
        for topic in unread, retained, read, open_transaction, unclaimed:
            assert topic.ids() == [0, 1, 2], topic.name
        assert chain.ids() == [0, 1, 2, 3]
        reader.flow(1)
        assert reader.expect("MESSAGE").payload == b"old"
        producer.request("CLOSE_PRODUCER", skip=("CLOSE_PRODUCER",), producer_id=1)
        assert transaction.commit() is None
    assert open_transaction.read(0, ack=True) == [b"pending"]
    unread.do("DELETE", "/subscriptions/other")
    retained.admin("DELETE", f"{retained.ordinary}/retention")
    chain.do("POST", "/subscriptions/s/skip-all")
    for topic in unread, retained, read, open_transaction:
        topic.await_ids(1, 2)
    chain.await_ids(3)
    assert chain.outcome("SUBSCRIBE", f"segment://{chain.path}/0000-ffff-0") == "ERROR TopicNotFound"


def test_policies_schema_and_permissions_hold_on_new_segments_and_outlast_a_deleted_one(new):
    topic = new().create(1, ["s"])
    topic.admin("POST", f"{topic.ordinary}/maxProducers", 1)
    topic.do("POST", "/permissions/bob", ["produce"])
    with topic.producer(0, schema=STRING):
        pass
    topic.do("POST", "/split/0")
    topic.await_ids(1, 2)
    assert topic.outcome("PRODUCER", topic.segment(1), schema=NUMBER) == "ERROR IncompatibleSchema"
    with topic.producer(1, schema=STRING), topic.producer(2):
        assert topic.outcome("PRODUCER", topic.segment(1)) == "ERROR ProducerBusy"
        topic.admin("POST", f"{topic.ordinary}/maxProducers", 2)
        assert topic.outcome("PRODUCER", topic.segment(1)) == "PRODUCER_SUCCESS"
    assert topic.admin("GET", f"schemas/{topic.path}/schema")["type"] == "STRING"
    assert topic.do("GET", "/permissions") == {"bob": ["produce"]}


def test_the_ttl_of_a_topic_empties_its_sealed_and_active_segments(new):
    topic = with_sealed(new())
    topic.publish(1, b"new")
    topic.admin("POST", f"{topic.ordinary}/messageTTL?messageTTL=1")
    topic.await_ids(1, 2)
    eventually(lambda: topic.backlog() == {}, "the message has expired", pause=0.2)


def test_segments_without_clients_are_not_deleted_as_inactive_topics(new):
    topic, ordinary = new().create(), new("ordinary")
    inactive = {"inactiveTopicDeleteMode": "delete_when_subscriptions_caught_up", "maxInactiveDurationSeconds": 1,
                "deleteWhileInactive": True}
    with topic.producer(0, schema=STRING) as producer:
        ledger, _ = producer.publish(b"x").position
    topic.admin("POST", f"namespaces/{topic.namespace}/inactiveTopicPolicies", inactive)
    topic.admin("PUT", ordinary.ordinary)
    eventually(lambda: not topic.admin("GET", f"persistent/{topic.namespace}"), "the ordinary topic is deleted", pause=0.1)
    with topic.producer(0) as producer:
        assert producer.publish(b"y").position == (ledger, 1)
    assert topic.admin("GET", f"schemas/{topic.path}/schema")["type"] == "STRING"


@pytest.mark.long
def test_a_subscription_expires_only_if_no_segment_has_a_consumer(new):
    topic = new().create(2, ["away", "present"])
    topic.admin("POST", f"namespaces/{topic.namespace}/subscriptionExpirationTime", 1)
    with topic.consumer(1, "present") as consumer:
        topic.publish(0, b"x")

        def has_expired():
            consumer.expect_alive()
            return topic.call("POST", "/subscriptions/away/seek?timestamp=0")[0] == 404

        # A seek counts as a use.
        consumer.expect_silence(65)
        eventually(has_expired, "the subscription has expired", 200, pause=1)
    assert topic.backlog("present") == {0: [b"x"]}
    assert topic.backlog("away") == {}


def test_a_seek_brings_a_group_back_to_the_sealed_segments(new):
    topic = new()
    topic.admin("POST", f"namespaces/{topic.namespace}/retention", FOR_EVER)
    with_sealed(topic)
    with topic.member() as member:
        assert member.segments == [0]
        with topic.consumer(0) as consumer:
            assert receive_backlog(consumer, ack=True) == [b"old"]
            member.await_segments(1, 2)
        topic.publish(1, b"new")
        assert topic.read(1, ack=True) == [b"new"]
        topic.do("POST", "/subscriptions/s/seek?timestamp=0")
        member.await_segments(0)
        assert topic.backlog() == {0: [b"old"], 1: [b"new"]}
        topic.do("POST", f"/subscriptions/s/seek?timestamp={int(time.time() * 1000) + 60_000}")
        with topic.consumer(0):
            member.await_segments(1, 2)
    assert topic.backlog() == {}


@pytest.mark.parametrize("partitions", [0, 2])
def test_a_migrated_topic_keeps_backlog_and_policies_and_loses_its_old_logs_when_they_are_read(new, raw, partitions):
    topic = new()
    topic.admin("PUT", topic.ordinary + "/partitions" * bool(partitions), partitions or None)
    topic.admin("PUT", f"{topic.ordinary}/subscription/s")
    topic.admin("POST", f"{topic.ordinary}/maxProducers", 1)
    old = [f"{topic.ordinary}-partition-{index}" for index in range(partitions)] or [topic.ordinary]
    for number, name in enumerate(old):
        raw.producer(name, producer_id=number, schema=STRING)
        raw.publish(b"old", producer_id=number)
        raw.request("CLOSE_PRODUCER", producer_id=number)
    raw.send("SCALABLE_TOPIC_LOOKUP", session_id=1, topic=topic.ordinary)
    raw.expect("SCALABLE_TOPIC_UPDATE")
    topic.do("POST", "/migrate")
    layout = raw.expect("SCALABLE_TOPIC_UPDATE")["dag"]["segments"]
    first = len(old)
    assert [(it["state"], it.get("legacy_topic_name")) for it in layout] == [("SEALED", name) for name in old] + [("ACTIVE", None)] * first
    # These would reach the old logs alone.
    subscriptions = f"/admin/v2/{topic.ordinary.replace('://', '/')}/subscription"
    for method, path in [("PUT", "late"), ("POST", "s/skip_all"), ("POST", "s/resetcursor/0"), ("POST", "s/expireMessages/0")]:
        assert WebPort(topic.broker).call(method, f"{subscriptions}/{path}")[0] == 409, path
    later = {"ledgerId": 0, "entryId": 7}
    for method, path, body in [
        ("DELETE", "truncate", None), ("POST", "all_subscription/expireMessages/0", None), ("POST", "subscription/s/skip/1", None),
        ("POST", "subscription/s/resetcursor", later), ("POST", "subscription/s/expireMessages", later),
        ("POST", "subscription/s/skipByMessageIds", [later]), ("PUT", "subscription/s/properties", {"jms.selector": "FALSE"}),
    ]:
        status, answer = WebPort(topic.broker).call(method, f"/admin/v2/{old[0].replace('://', '/')}/{path}", body)[:2]
        assert status == 409 and "is a scalable topic" in str(answer), path
    topic.publish(first, b"new")
    for number in range(first):
        assert topic.assigned() == list(range(number, first))
        assert topic.drain(number) == [b"old"]
        topic.await_ids(*range(number + 1, 2 * first))
    assert topic.backlog() == {first: [b"new"]}
    eventually(lambda: not topic.admin("GET", f"persistent/{topic.namespace}"), "the old logs are deleted")
    assert topic.admin("GET", f"persistent/{topic.namespace}/partitioned") == []
    assert topic.outcome("PRODUCER", old[0]) == "ERROR NotAllowedError"
    assert topic.outcome("PRODUCER", topic.segment(first), schema=NUMBER) == "ERROR IncompatibleSchema"
    with topic.producer(first):
        assert topic.outcome("PRODUCER", topic.segment(first)) == "ERROR ProducerBusy"


def test_the_default_topic_for_dead_letters_is_an_ordinary_one_unless_it_was_created_as_scalable(new, raw):
    stored, missing, created = new("stored-DLQ"), new("missing-DLQ"), new("created-DLQ").create()
    raw.producer(stored.ordinary)
    for session, (topic, legacy) in enumerate([(stored, stored.ordinary), (missing, missing.ordinary), (created, None)]):
        raw.send("SCALABLE_TOPIC_LOOKUP", session_id=session, topic=topic.name)
        assert [it.get("legacy_topic_name") for it in raw.expect("SCALABLE_TOPIC_UPDATE")["dag"]["segments"]] == [legacy]
    assert stored.admin("GET", f"scalable/{stored.namespace}") == [created.name]


def test_a_forced_deletion_of_the_namespace_leaves_nothing_of_its_scalable_topics(new):
    topic, namespace = new(), f"namespaces/{new().namespace}"
    with_sealed(topic, ["s", "other"]).drain(0)
    with topic.consumer(1) as consumer:
        topic.admin("DELETE", f"{namespace}?force=true")
        consumer.expect("CLOSE_CONSUMER")
    topic.admin("PUT", namespace)
    assert topic.admin("GET", f"scalable/{topic.namespace}") == []
    with_sealed(topic)
    assert topic.assigned() == [0]
    assert topic.backlog() == {0: [b"old"]}
    assert topic.call("POST", "/subscriptions/other/skip-all")[0] == 404
