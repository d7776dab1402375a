"""The routes with which the page sends dead letters back."""

import json

import pulsar
import pytest

from harness.polling import LIMIT_MS
from helpers.secured import TOPIC, TOPICS, secured_broker
from publishing import admin, admin_path, make_partitions, topic_stats

pytestmark = pytest.mark.vela_only


def origin(topic):
    return [{"key": "REAL_TOPIC", "value": topic}]


def subscribe(broker, topic, name="s"):
    assert admin(broker, "PUT", f"{admin_path(topic)}/subscription/{name}")[0] == 204


def post(broker, topic, route, status=200, **body):
    answer = admin(broker, "POST", f"{admin_path(topic)}/subscription/s/{route}", body)
    assert answer[0] == status, answer
    return answer[1]


def replay(broker, topic, **body):
    """The number of letters that were sent. A slow broker needs several requests."""
    answer = post(broker, topic, "replay", **body)
    return answer["replayed"] + (replay(broker, topic, **body) if answer["more"] else 0)


def backlog(broker, topic):
    return topic_stats(broker, topic)["subscriptions"]["s"]["msgBacklog"]


def test_batched_and_chunked_letters_go_back_with_key_properties_and_schema(broker, client, topic):
    dead, schema = f"{topic}-DLQ", pulsar.schema.StringSchema()
    make_partitions(broker, topic, 2)
    consumer = client.subscribe(topic, "s", schema=schema)
    subscribe(broker, topic, "audit")
    subscribe(broker, dead)
    values, marks = [*map(str, range(200)), "x" * 6_000_000], {"partition_key": "k", "properties": {"REAL_TOPIC": topic, "own": "1"}}
    batching = client.create_producer(dead, schema=schema, batching_enabled=True, batching_max_messages=7)
    for value in values[:-1]:
        batching.send_async(value, lambda *_: None, **marks)
    batching.flush()
    client.create_producer(dead, schema=schema, chunking_enabled=True).send(values[-1], **marks)
    target = {"topic": topic, "letters": 201, "subscriptions": ["audit", "s"], "otherSubscriptions": 0}
    assert post(broker, dead, "replayPlan") == {"targets": [target], "limit": 201, "left": {}, "more": False}
    assert replay(broker, dead, topics=[topic]) == 201
    for value in values:
        message = consumer.receive(LIMIT_MS)
        assert (message.value() == value, message.partition_key(), message.properties()) == (True, "k", {"own": "1"})
        assert message.schema_version()
    assert backlog(broker, dead) == 0


def test_letters_stay_unless_they_were_confirmed_and_their_topic_has_a_subscription(broker, raw, topic):
    dead, other, unread = (f"{topic}-{name}" for name in ("DLQ", "other", "unread"))
    for each in (topic, dead, other):
        subscribe(broker, each)
    raw.producer(dead)
    raw.producer(unread, producer_id=2)
    raw.publish(b"no origin")
    for each in (other, unread, f"{topic}-missing", topic):
        raw.publish(b"letter", properties=origin(each))
    plan = post(broker, dead, "replayPlan")
    assert [target["topic"] for target in plan["targets"]] == [topic, other]
    assert plan["left"][f"{unread}: no subscription would receive the dead letters"] == 1 and len(plan["left"]) == 3
    raw.publish(b"after the plan", properties=origin(topic))
    done = post(broker, dead, "replay", topics=[topic, unread], limit=plan["limit"])
    assert (done["replayed"], done["left"]) == (1, plan["left"] | {f"{other}: the topic was not confirmed": 1})
    assert [backlog(broker, each) for each in (topic, other, dead)] == [1, 0, 5]


def test_a_wrong_request_or_a_subscription_in_use_is_refused(broker, raw, topic):
    raw.producer(topic)
    post(broker, topic, "replayPlan", 404)
    assert topic_stats(broker, topic)["subscriptions"] == {}
    raw.subscribe(topic, "s", "Shared")
    post(broker, topic, "replay", 400)
    for ids in (None, [], ["one"], "1:2", ["1:2"] * 10_001):
        post(broker, topic, "replay", 400, ids=ids, topics=[topic])
    post(broker, topic, "replayPlan", 409)


def test_a_role_neither_sees_nor_reaches_topics_that_it_may_not_publish_to(make_broker, tmp_path):
    foreign, path = "persistent://other/ns/t", f"{TOPICS}/dead/subscription/s"
    with secured_broker(make_broker, tmp_path) as broker, broker.connect("producer") as raw:
        broker.do("PUT", path)
        broker.do("PUT", f"{admin_path(foreign)}/subscription/secret")
        raw.producer("persistent://sec/ns/dead")
        for target in (TOPIC, foreign):
            raw.publish(b"letter", properties=origin(target))
        for role, allowed in (("consumer", []), ("admin", [TOPIC])):
            plan = json.loads(broker.call(role, "POST", f"{path}/replayPlan", {})[1])
            assert [target["topic"] for target in plan["targets"]] == allowed and "secret" not in str(plan)
            done = json.loads(broker.call(role, "POST", f"{path}/replay", {"topics": [TOPIC, foreign]})[1])
            assert (done["replayed"], sum(done["left"].values())) == (len(allowed), 2 - len(allowed))
        assert broker.do("GET", f"{admin_path(foreign)}/stats")["msgInCounter"] == 0
