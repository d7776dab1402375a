"""The admin calls of scalable topics with right and wrong input, their names and their limits."""

import itertools
from urllib.parse import quote

import pytest

from helpers.scalable_topic import END, ScalableTopic
from helpers.web_port import WebPort

pytestmark = [pytest.mark.vela_only, pytest.mark.embedded("test_cluster_scalable.py has scalable topics in a cluster")]

NUMBERS = itertools.count()
LOOKUP, UPDATE = "SCALABLE_TOPIC_LOOKUP", "SCALABLE_TOPIC_UPDATE"


@pytest.fixture
def new(broker):
    """Names topics in a namespace of the test's own."""
    namespace = f"public/scalable-admin-{next(NUMBERS)}"
    WebPort(broker).admin("PUT", f"namespaces/{namespace}")
    return lambda local="t": ScalableTopic(broker, local, namespace)


def status(topic, method, path, body=None):
    """Of any call below /admin/v2."""
    return WebPort(topic.broker).call(method, "/admin/v2/" + path.replace("://", "/"), body)[0]


def test_a_record_shows_splits_merges_and_buckets(new):
    topic = new().create(2)
    for change in "split/0", "merge/1/3", "rebucket/2?bucketCount=4":
        assert topic.call("POST", f"/{change}") == (204, "")
    record = topic.do("GET")
    assert (record["epoch"], record["nextSegmentId"], record["deleted"]) == (3, 6, False)
    shown = {number: (it["hashRange"]["start"], it["hashRange"]["end"], sorted(it["parentIds"]), it["childIds"], it["sealedAtEpoch"])
             for number, it in topic.segments().items()}
    assert shown == {
        0: (0, 32767, [], [2, 3], 1), 1: (32768, 65535, [], [4], 2), 2: (0, 16383, [0], [5], 3), 3: (16384, 32767, [0], [4], 2),
        4: (16384, 65535, [1, 3], [], -1), 5: (0, 16383, [2], [], -1),
    }
    assert record["segments"]["5"]["entryBucketSplits"] == [16384, 32768, 49152]


def test_wrong_calls_are_refused_with_a_reason_and_change_nothing(new):
    topic = new().create(3, ["s"])
    topic.do("POST", "/split/0")
    before, huge = topic.do("GET"), 10**30
    wrong = {
        409: ["PUT ", "POST /migrate"],
        404: ["POST /split/99", "POST /merge/1/99", "POST /merge/99/1", "POST /rebucket/99?bucketCount=2",
              "POST /subscriptions/none/skip-all", "POST /subscriptions/none/seek?timestamp=0", "GET /segments/99/stats"],
        412: ["POST /split/0", "POST /merge/0/1", "POST /merge/1/1", "POST /merge/3/2", "POST /rebucket/0?bucketCount=2",
              "POST /rebucket/1", *(f"POST /rebucket/1?bucketCount={count}" for count in (0, -1, 1025, 10_240, huge, "x")),
              "PUT /subscriptions/q?type=OTHER", "PUT /subscriptions/%20", "PUT /subscriptions/pulsar.dedup",
              "PUT /subscriptions/pulsar.repl.far", f"PUT /subscriptions/{'s' * 2049}", f"PUT /subscriptions/{'s' * 6000}",
              "PUT /subscriptions/__compaction",
              "POST /subscriptions/s/seek", "POST /subscriptions/s/seek?timestamp=x", f"POST /subscriptions/s/seek?timestamp={huge}"],
    }
    for expected, calls in wrong.items():
        for call in calls:
            found, body = topic.call(*call.split(" "))
            assert found == expected and body["reason"], (call[:80], found, body)
    assert topic.outcome("SUBSCRIBE", topic.segment(1), subscription="s" * 2049) == "ERROR NotAllowedError"
    assert topic.outcome("SUBSCRIBE", topic.segment(1), subscription="s" * 20_480).startswith("ERROR ")
    for number in "x", "-1", "1.5", huge:
        assert topic.call("POST", f"/split/{number}")[0] in (400, 404), number
    assert topic.do("GET") == before


def test_every_route_of_a_missing_topic_answers_404(new):
    topic, ordinary = new(), new("ordinary")
    ordinary.admin("PUT", ordinary.ordinary)
    calls = ["GET ", "DELETE ", "DELETE ?force=true", "POST /split/0", "POST /merge/0/1", "POST /rebucket/0?bucketCount=1", "GET /stats",
             "GET /segments/0/stats", "PUT /subscriptions/s", "DELETE /subscriptions/s", "POST /subscriptions/s/seek?timestamp=0",
             "POST /subscriptions/s/skip-all", "GET /autoScalePolicy", "POST /autoScalePolicy", "DELETE /autoScalePolicy"]
    for each in topic, ordinary:
        assert {call: each.call(*call.split(" "))[0] for call in calls} == dict.fromkeys(calls, 404)
    assert topic.call("POST", "/migrate")[0] == 404
    assert topic.call("POST", "/permissions/bob", ["produce"])[0] == 404
    assert topic.admin("GET", f"persistent/{topic.namespace}") == [ordinary.ordinary]


def test_wrong_creations_are_refused(new, broker):
    topic = new()
    for count in 0, -1, 257, 2560, 10**30, "x", "":
        assert topic.call("PUT", f"?numInitialSegments={count}")[0] == 412, count
    assert topic.call("PUT", "", {"key": "x" * 655_360})[0] == 412
    for body in b"{", b"[1]", b'{"key": {}}':
        assert topic.call("PUT", "", body)[0] == 400, body
    for namespace in "public/missing", "missing/default":
        missing = ScalableTopic(broker, "t", namespace)
        assert missing.call("PUT")[0] == status(missing, "GET", f"scalable/{namespace}") == 404
        assert missing.outcome(LOOKUP, missing.name) == f"{UPDATE} TopicNotFound"
    assert topic.admin("GET", f"scalable/{topic.namespace}") == []


@pytest.mark.parametrize("local", ["a/b", "t-partition-0", "__change_events", "x" * 1024, "x" * 10_240], ids=len)
def test_a_name_that_cannot_be_scalable_is_refused(new, local):
    topic = new(local)
    assert topic.call("PUT")[0] in (400, 404, 412, 431)
    assert topic.outcome(LOOKUP, topic.name) in (f"{UPDATE} {error}" for error in ("NotAllowedError", "InvalidTopicName", "TopicNotFound"))
    assert topic.admin("GET", f"scalable/{topic.namespace}") == []


@pytest.mark.parametrize("name", ["ä ö+%41?#", "0000-ffff-0", "stats", "a:b=c.d", "x" * 990], ids=lambda name: ascii(name[:12]))
def test_odd_names_of_topics_and_subscriptions_work(new, name):
    subscription = f"{name}/0/{name}"
    topic = new(name).create(1, [subscription])
    assert topic.admin("GET", f"scalable/{topic.namespace}") == [topic.name]
    topic.publish(0, b"old")
    topic.do("POST", "/split/0")
    topic.publish(1, b"new")
    assert topic.drain(0, subscription) == [b"old"]
    assert topic.assigned(subscription) == [1, 2]
    topic.do("POST", f"/subscriptions/{quote(subscription, safe='')}/skip-all")
    assert topic.backlog(subscription) == {}
    topic.do("DELETE", "?force=true")
    assert topic.call("GET")[0] == 404


def test_a_topic_has_at_most_256_active_segments(new):
    topic = new().create(256)
    found, body = topic.call("POST", "/split/0")
    assert found == 412 and "256" in body["reason"]
    topic.do("POST", "/merge/0/1")
    topic.do("POST", "/split/2")
    assert len(topic.ids("ACTIVE")) == 256


def test_a_segment_with_one_hash_is_not_split(new):
    topic = new().create()
    for number in 0, *range(1, 31, 2):
        topic.do("POST", f"/split/{number}")
    assert topic.segments()[31]["hashRange"] == {"start": 0, "end": 0}
    assert topic.call("POST", "/split/31")[0] == 412


@pytest.mark.long
def test_a_topic_has_at_most_1000_subscriptions(new):
    topic = new().create(1, [f"s{number}" for number in range(1000)])
    found, body = topic.call("PUT", "/subscriptions/more")
    assert found == 412 and "1000" in body["reason"]
    assert topic.outcome("SUBSCRIBE", topic.segment(0), subscription="more") == "ERROR NotAllowedError"
    topic.do("DELETE", "/subscriptions/s0")
    assert topic.outcome("SUBSCRIBE", topic.segment(0), subscription="more") == "SUCCESS"


@pytest.mark.long
def test_a_layout_has_at_most_1024_segments(new):
    topic = new().create(255, ["s"])
    topic.publish(0, b"unread, so all descendants stay")
    topic.do("POST", "/autoScalePolicy", {"enabled": False})
    topic.do("POST", "/rebucket/0?bucketCount=1")
    for number in range(255, 1023, 3):
        topic.do("POST", f"/split/{number}")
        topic.do("POST", f"/merge/{number + 1}/{number + 2}")
    found, body = topic.call("POST", "/rebucket/1023?bucketCount=1")
    assert found == 412 and "1024" in body["reason"]
    assert topic.outcome(LOOKUP, topic.name) == UPDATE
    topic.do("DELETE")


def test_the_list_selects_by_properties_and_other_lists_have_no_segments(new, raw):
    one, other = new("one"), new("other")
    one.do("PUT", "", {"team": "a=b", "tier": "1"})
    other.do("PUT", "", {"tier": "1"})
    one.publish(0, b"x")
    namespace = one.namespace
    for query, listed in ("", [one, other]), ("property=tier=1", [one, other]), ("property=tier=1&property=team%3Da%3Db", [one]):
        assert one.admin("GET", f"scalable/{namespace}?{query}") == [it.name for it in listed]
    assert status(one, "GET", f"scalable/{namespace}?property=tier") == 412
    for path in f"persistent/{namespace}", f"persistent/{namespace}/partitioned", f"namespaces/{namespace}/topics?mode=ALL":
        assert one.admin("GET", path) == []
    assert not raw.request("GET_TOPICS_OF_NAMESPACE", "GET_TOPICS_OF_NAMESPACE_RESPONSE", namespace=namespace, mode="ALL").get("topics")
    watched = raw.request("WATCH_TOPIC_LIST", "WATCH_TOPIC_LIST_SUCCESS", watcher_id=1, namespace=namespace, topics_pattern=".*")
    assert not watched.get("topic")
    one.do("POST", "/split/0")
    one.admin("PUT", new("ordinary").ordinary)
    raw.expect("WATCH_TOPIC_UPDATE", new_topics=[new("ordinary").ordinary])


def test_a_watch_follows_the_topics_that_match_its_filter(new, raw):
    first, other, second = new("first"), new("other"), new("second")
    first.do("PUT", "", {"k": "v"})
    raw.send("WATCH_SCALABLE_TOPICS", watch_id=7, namespace=first.namespace, property_filters=[{"key": "k", "value": "v"}])
    raw.expect("WATCH_SCALABLE_TOPICS_UPDATE", watch_id=7, snapshot={"topics": [first.name]})
    other.do("PUT", "", {"k": "w"})
    second.do("PUT", "", {"k": "v"})
    raw.expect("WATCH_SCALABLE_TOPICS_UPDATE", diff={"added": [second.name]})
    first.do("DELETE")
    raw.expect("WATCH_SCALABLE_TOPICS_UPDATE", diff={"removed": [first.name]})


def test_policies_of_scaling_are_checked_and_stored(new):
    topic = new().create()
    for path in f"scalable/{topic.path}/autoScalePolicy", f"namespaces/{topic.namespace}/scalableTopicAutoScalePolicy":
        assert topic.admin("GET", path) == ""
        for wrong in {"minSegments": 0}, {"minSegments": 9, "maxSegments": 8}, {"maxSegments": -1}, {"enabled": "perhaps"}, [1], b"{":
            assert status(topic, "POST", path, wrong) in (400, 412), wrong
        topic.admin("POST", path, {"maxSegments": 8})
        assert topic.admin("GET", path) == {"maxSegments": 8}
        topic.admin("DELETE", path)
        assert topic.admin("GET", path) == ""


def test_a_path_is_either_ordinary_or_scalable(new):
    scalable, plain, partitioned = new("scalable").create(), new("plain"), new("partitioned")
    plain.admin("PUT", plain.ordinary)
    plain.admin("PUT", f"{partitioned.ordinary}/partitions", 2)
    for topic in plain, partitioned:
        found, body = topic.call("PUT")
        assert found == 409 and "migrate" in body["reason"]
        assert topic.outcome(LOOKUP, topic.name) == f"{UPDATE} NotAllowedError"
    for method, rest, body in ("PUT", "", None), ("PUT", "/partitions", 2), ("DELETE", "", None), ("PUT", "-partition-0", None):
        assert status(scalable, method, scalable.ordinary + rest, body) in ((409,) if "-" not in rest else (409, 412)), (method, rest)
    for command, name in itertools.product(("PRODUCER", "SUBSCRIBE"), (scalable.ordinary, f"{scalable.ordinary}-partition-0")):
        assert scalable.outcome(command, name) == "ERROR NotAllowedError"
    assert status(scalable, "PUT", f"{scalable.ordinary}/subscription/s") >= 400
    assert status(scalable, "POST", f"{scalable.ordinary}/terminate") >= 400
    assert len(plain.admin("GET", f"persistent/{plain.namespace}")) == 3


def test_names_that_are_no_segment_of_the_layout_get_no_log(new):
    topic = new().create()
    for name in topic.name, *(f"segment://{topic.path}{rest}" for rest in ("/0000-7fff-0", "/0000-FFFF-0", "/0000-ffff-00", "")):
        for command in "PRODUCER", "SUBSCRIBE":
            assert topic.outcome(command, name).startswith("ERROR "), (command, name)
    assert topic.outcome("PRODUCER", f"segment://{topic.path}/0000-ffff-1") == "ERROR TopicNotFound"
    assert topic.admin("GET", f"persistent/{topic.namespace}") == []


def test_a_lookup_creates_a_topic_only_if_it_is_asked_to_and_may(new):
    topic, other = new(), new("other")
    assert topic.outcome(LOOKUP, topic.name, create_if_missing=False) == f"{UPDATE} TopicNotFound"
    assert topic.outcome(LOOKUP, topic.name) == UPDATE
    topic.admin("POST", f"namespaces/{topic.namespace}/autoTopicCreation", {"allowAutoTopicCreation": False})
    assert other.outcome(LOOKUP, other.name) == f"{UPDATE} TopicNotFound"
    assert topic.admin("GET", f"scalable/{topic.namespace}") == [topic.name]
    topic.do("POST", "/split/0")
    topic.publish(1, b"a segment needs no auto-creation")


def test_a_session_id_that_is_used_twice_gets_each_layout_once(new, raw):
    topic = new().create()
    for _ in range(2):
        raw.send(LOOKUP, session_id=5, topic=topic.name)
        raw.expect(UPDATE, session_id=5, resolved_topic_name=topic.name)
    for epoch, number in (1, 0), (2, 1):
        topic.do("POST", f"/split/{number}")
        assert raw.expect(UPDATE, session_id=5)["dag"]["epoch"] == epoch
    raw.expect_alive()


def test_max_topics_per_namespace_counts_a_scalable_topic_once(new):
    topic, second, third = new().create(4), new("second"), new("third")
    topic.admin("POST", f"namespaces/{topic.namespace}/maxTopicsPerNamespace", 2)
    topic.do("POST", "/split/0")
    topic.publish(1, b"x")
    assert second.outcome("PRODUCER", second.ordinary) == "PRODUCER_SUCCESS"
    assert (third.call("PUT")[0], status(third, "PUT", third.ordinary)) == (412, 409)
    assert third.outcome(LOOKUP, third.name) == f"{UPDATE} NotAllowedError"
    assert third.outcome("PRODUCER", third.ordinary) == "ERROR NotAllowedError"
    topic.publish(2, b"x")
    topic.do("DELETE")
    third.create()


def test_max_subscriptions_per_topic_holds_for_calls_and_consumers(new):
    topic = new().create(2, ["s"])
    topic.admin("POST", f"{topic.ordinary}/maxSubscriptionsPerTopic", 1)
    assert topic.call("PUT", "/subscriptions/more")[0] == 412
    assert topic.outcome("SUBSCRIBE", topic.segment(0), subscription="more") == "ERROR NotAllowedError"
    assert topic.outcome("SUBSCRIBE", topic.segment(1)) == "SUCCESS"
    assert topic.call("POST", "/subscriptions/more/skip-all")[0] == 404


def test_a_topic_that_is_deleted_and_created_again_has_nothing_of_the_old_one(new):
    topic = new().create(1, ["s", "old"])
    topic.publish(0, b"first")
    topic.do("POST", "/split/0")
    topic.publish(1, b"first")
    topic.drain(0)
    topic.admin("POST", f"{topic.ordinary}/maxProducers", 1)
    topic.admin("POST", f"schemas/{topic.path}/schema", {"type": "STRING", "schema": "", "properties": {}})
    topic.do("POST", "/permissions/bob", ["produce"])
    with topic.consumer(1) as consumer:
        assert topic.call("DELETE")[0] == 412
        assert topic.call("DELETE", "?force=true")[0] == 204
        consumer.expect("CLOSE_CONSUMER")
    assert topic.outcome(LOOKUP, topic.name, create_if_missing=False) == f"{UPDATE} TopicNotFound"
    topic.create(1, ["s"])
    topic.publish(0, b"second")
    topic.do("POST", "/split/0")
    assert topic.assigned() == [0]
    assert topic.backlog() == {0: [b"second"]}
    assert topic.call("POST", "/subscriptions/old/skip-all")[0] == status(topic, "GET", f"schemas/{topic.path}/schema") == 404
    assert not topic.admin("GET", f"{topic.ordinary}/maxProducers")
    assert topic.do("GET", "/permissions") == {}
    topic.do("DELETE")
    assert topic.outcome("PRODUCER", topic.ordinary) == "PRODUCER_SUCCESS"


def test_calls_on_the_namespace_reach_the_segments(new):
    topic = new().create(1, ["s", "cleared", "gone"])
    namespace = f"namespaces/{topic.namespace}"
    topic.publish(0, b"old")
    topic.do("POST", "/split/0")
    topic.publish(1, b"new")
    topic.admin("POST", f"{namespace}/clearBacklog/cleared")
    assert topic.backlog("cleared") == {}
    with topic.consumer(1, "gone") as consumer:
        assert status(topic, "POST", f"{namespace}/unsubscribe/gone") == 412
        topic.admin("PUT", f"{namespace}/unload")
        consumer.expect("CLOSE_CONSUMER")
    bounds = topic.admin("GET", f"{namespace}/bundles")["boundaries"]
    bundles = [f"{namespace}/{low}_{high}" for low, high in itertools.pairwise(bounds)]
    assert {status(topic, "POST", f"{bundle}/unsubscribe/gone") for bundle in bundles} - {204} == {409}
    topic.admin("POST", f"{namespace}/unsubscribe/gone")
    assert topic.call("POST", "/subscriptions/gone/skip-all")[0] == 404
    assert topic.backlog("gone") == {}
    assert topic.backlog() == {0: [b"old"], 1: [b"new"]}
    topic.admin("POST", f"{namespace}/clearBacklog")
    assert topic.backlog() == {}


def test_a_namespace_with_an_unused_scalable_topic_is_not_empty(new):
    topic = new().create()
    assert status(topic, "DELETE", f"namespaces/{topic.namespace}") == 409
    topic.do("DELETE")
    assert status(topic, "DELETE", f"namespaces/{topic.namespace}") == 204


def test_a_subscription_is_deleted_from_all_segments_or_from_none(new):
    topic = new().create(2, ["s"])
    topic.publish(0, b"a")
    topic.publish(1, b"b")
    with topic.consumer(0) as consumer:
        assert consumer.request("UNSUBSCRIBE", "ERROR", consumer_id=1)["error"] == "NotAllowedError"
        topic.do("DELETE", "/subscriptions/s")
        consumer.expect("CLOSE_CONSUMER", skip=END)
    assert topic.call("DELETE", "/subscriptions/s")[0] == 204
    assert topic.backlog() == {}


def test_a_migration_is_refused_for_old_clients_and_for_too_many_partitions(new, raw):
    topic, wide = new(), new("wide")
    raw.producer(topic.ordinary)
    found, body = topic.call("POST", "/migrate")
    assert found == 409 and "force=true" in body["reason"]
    raw.publish(b"still open")
    topic.do("POST", "/migrate?force=true")
    assert topic.outcome("PRODUCER", topic.ordinary) == "ERROR TopicTerminatedError"
    wide.admin("PUT", f"{wide.ordinary}/partitions", 513)
    found, body = wide.call("POST", "/migrate")
    assert found == 412 and "512" in body["reason"]
    wide.admin("DELETE", f"{wide.ordinary}/partitions")
