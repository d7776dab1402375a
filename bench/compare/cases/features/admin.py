"""The admin API, and the metrics on the same port."""

import json
from collections.abc import Sequence

from ...pipeline import producer
from .http import Http
from .messages import Messages, avro_record, numbers
from .operation import CALLS, Interface, Trial, Turn, expect, partitions_of
from .protocol import schema

operation = Interface("admin")


def time_each(t: Trial, method: str, paths: Sequence[str], body: object = None) -> None:
    with t.timed():
        for path in paths:
            t.http.ask(method, path, body)


def few_partitions(t: Trial) -> int:
    return t.draw.randint(3, 5)


def create_partitioned_topics(t: Trial, topics: Sequence[str]) -> None:
    count = few_partitions(t)
    t.concurrently(lambda http, topic: http.ask("PUT", f"{topic}/partitions", count), topics)


def expect_partitioned(t: Trial, topics: Sequence[str]) -> None:
    expect(set(t.http.get(f"persistent/{t.namespace}/partitioned")), set(topics), "the partitioned topics")


def schema_path(topic: str) -> str:
    return f"schemas/{topic.partition('://')[2]}"


@operation(3)
def create_topics(t: Trial) -> None:
    """n topics"""
    t.new_namespace()
    time_each(t, "PUT", topics := t.names(t.n))
    expect(t.listed(), set(topics), "the topics")


@operation(2)
def create_partitioned(t: Trial) -> None:
    """n topics with about four partitions"""
    t.new_namespace()
    topics = t.names(t.n)
    time_each(t, "PUT", [f"{topic}/partitions" for topic in topics], few_partitions(t))
    expect_partitioned(t, topics)


@operation(3)
def create_partitioned_concurrently(t: Trial) -> None:
    """the same from 16 clients"""
    t.new_namespace()
    topics = t.names(t.n)
    with t.timed():
        create_partitioned_topics(t, topics)
    expect_partitioned(t, topics)


@operation(2)
def delete_partitioned(t: Trial) -> None:
    """n topics with about four partitions"""
    t.new_namespace()
    create_partitioned_topics(t, topics := t.names(t.n))
    time_each(t, "DELETE", [f"{topic}/partitions" for topic in topics])
    expect_partitioned(t, [])


@operation(3)
def delete_topics_concurrently(t: Trial) -> None:
    """n topics, from 16 clients"""
    t.new_namespace()
    t.concurrently(lambda http, topic: http.ask("PUT", topic), topics := t.names(t.n))
    with t.timed():
        t.concurrently(lambda http, topic: http.ask("DELETE", topic), topics)
    expect(t.listed(), set(), "the topics")


@operation(10)
def delete_topic_with_schemas(t: Trial) -> None:
    """a topic with n versions of its schema"""
    topic = t.name()
    with t.link(topic) as link:
        for version in range(t.n):
            link.ask([producer(topic, version, schema=schema(version))])
    expect(t.http.get(f"{schema_path(topic)}/schema")["version"], t.n - 1, "the last version")
    time_each(t, "DELETE", [f"{topic}?force=true"])
    expect(topic in t.listed(), False, "the topic is listed")


@operation(2)
def delete_namespace(t: Trial) -> None:
    """a namespace with n partitioned topics, each with a policy"""
    name = t.new_namespace(is_deleted_later=False)
    create_partitioned_topics(t, topics := t.names(t.n))
    t.concurrently(lambda http, topic: http.ask("POST", f"{topic}/maxProducers", 10), topics)
    time_each(t, "DELETE", [f"namespaces/{name}?force=true"])
    expect(name in t.http.get("namespaces/public"), False, "the namespace is listed")


@operation(2)
def create_namespaces(t: Trial) -> None:
    """n namespaces"""
    names = [f"public/empty{next(t.site.numbers)}" for _ in range(t.n)]
    time_each(t, "PUT", [f"namespaces/{name}" for name in names])
    expect(set(names) - set(t.http.get("namespaces/public")), set(), "the missing namespaces")


@operation(5)
def add_partitions(t: Trial) -> None:
    """n more partitions for a topic with a subscription"""
    t.new_namespace()
    topic = t.topic(1)
    time_each(t, "POST", [f"{topic}/partitions"], t.n + 1)
    expect(t.listed(), set(partitions_of(topic, t.n + 1)), "the partitions")


def time_policy(t: Trial, path: str) -> None:
    with t.timed():
        for number in range(t.n):
            t.http.ask("POST", path, number + 1)
    t.await_value(lambda: t.http.get(path), t.n, "the policy")


@operation(3)
def topic_policy(t: Trial) -> None:
    """n changes of a topic's policy"""
    time_policy(t, f"{t.topic()}/maxProducers")


@operation(3)
def namespace_policy(t: Trial) -> None:
    """n changes of a namespace's policy"""
    time_policy(t, f"namespaces/{t.new_namespace()}/maxProducersPerTopic")


def upload_schema(http: Http, topic: str, version: int = 0) -> None:
    http.ask("POST", f"{schema_path(topic)}/schema", {"type": "AVRO", "schema": avro_record(version), "properties": {}})


@operation(3)
def upload_schemas(t: Trial) -> None:
    """n versions of a topic's schema, and their list"""
    topic = t.topic()
    with t.timed():
        for version in range(t.n):
            upload_schema(t.http, topic, version)
        answer = t.http.ask("GET", f"{schema_path(topic)}/schemas")
    expect(len(json.loads(answer)["getSchemaResponses"]), t.n, "the versions")


@operation(5)
def upload_schemas_concurrently(t: Trial) -> None:
    """the schemas of n topics, from 16 clients"""
    topics = t.names(t.n)
    with t.timed():
        t.concurrently(upload_schema, topics)
    expect({t.http.get(f"{schema_path(topic)}/schema")["type"] for topic in topics}, {"AVRO"}, "the types")


@operation(20)
def list_topics(t: Trial) -> None:
    """ten lists of n partitions"""
    t.new_namespace()
    topic = t.name()
    t.http.ask("PUT", f"{topic}/partitions", t.n)
    found = json.loads(t.timed_calls(f"persistent/{t.namespace}"))
    expect({name for name in found if name.startswith(topic)}, set(partitions_of(topic, t.n)), "the partitions")


@operation(5)
def stats(t: Trial) -> None:
    """ten times the statistics of a topic with n subscriptions"""
    expect(len(json.loads(t.timed_calls(f"{t.subscribed(t.n)}/stats"))["subscriptions"]), t.n, "the subscriptions")


def time_partitioned_stats(t: Trial, topic: str) -> None:
    found = json.loads(t.timed_calls(f"{topic}/partitioned-stats"))
    expect((len(found["partitions"]), found["subscriptions"]["s"]["msgBacklog"]), (t.n, t.n), "the partitions and the backlog")


@operation(10)
def partitioned_stats(t: Trial) -> None:
    """ten times the statistics of n partitions, each with a message"""
    t.new_namespace()
    time_partitioned_stats(t, t.spread(t.n))


@operation(10, on_pulsar=False, turn=Turn.LAST)
def partitioned_stats_after_restart(t: Trial) -> None:
    """the same on brokers that have just started"""
    t.new_namespace()
    topic = t.spread(t.n)
    t.restart()
    time_partitioned_stats(t, topic)


@operation(10, turn=Turn.FIRST)
def metrics(t: Trial) -> None:
    """ten scrapes of a broker with n partitions"""
    t.new_namespace()
    topic = t.spread(t.n)
    # In a cluster, each broker reports only its own topics.
    own = {name for name in partitions_of(topic, t.n) if t.owner(name).url == t.site.broker.url}
    text = t.timed_calls("/metrics/").decode()
    expect({name for name in own if f'topic="{name}"' not in text}, set(), "the partitions without metrics")


@operation(5)
def create_subscriptions(t: Trial) -> None:
    """n subscriptions of a topic, and their deletion"""
    topic = t.topic()
    with t.timed():
        for method in ("PUT", "DELETE"):
            for number in range(t.n):
                t.http.ask(method, f"{topic}/subscription/s{number}")
    expect(t.http.get(f"{topic}/subscriptions"), ["s"], "the subscriptions")


@operation(10)
def skip(t: Trial) -> None:
    """n calls that skip one message each"""
    topic = t.filled(t.messages.singles(t.n + 1))
    time_each(t, "POST", [f"{topic}/subscription/s/skip/1"] * t.n)
    t.expect_backlog(topic, 1)


@operation(1000)
def clear_backlog(t: Trial) -> None:
    """a backlog of n messages"""
    topic = t.filled()
    time_each(t, "POST", [f"{topic}/subscription/s/skip_all"])
    t.expect_backlog(topic, 0)


@operation(1000)
def reset_cursor(t: Trial) -> None:
    """ten resets by time in n messages"""
    topic = t.topic()
    t.add_subscriptions(topic, ["keeps-the-messages"])
    t.filled(topic=topic)
    targets = [int(t.draw.random() * t.n) for _ in range(CALLS)]
    time_each(t, "POST", [f"{topic}/subscription/s/resetcursor/{t.messages.time_ms(n, t.n)}" for n in targets])
    t.expect_backlog(topic, t.n - targets[-1])


@operation(1000)
def peek(t: Trial) -> None:
    """ten messages from anywhere in a backlog of n"""
    topic, wanted = t.filled(), [int(t.draw.random() * t.n) for _ in range(CALLS)]
    with t.timed():
        got = [t.http.ask("GET", f"{topic}/subscription/s/position/{n + 1}") for n in wanted]
    expect(numbers(got), wanted, "the messages")


@operation(2000)
def analyze_backlog(t: Trial) -> None:
    """a backlog of n messages"""
    topic = t.filled()
    with t.timed():
        found = t.http.json("POST", f"{topic}/subscription/s/analyzeBacklog")
    expect(found["entries"], t.n, "the entries")


@operation(3)
def unload(t: Trial) -> None:
    """unloading a topic n times, and loading it again"""
    topic = t.filled(t.messages.singles(100))
    with t.timed():
        for _ in range(t.n):
            t.http.ask("PUT", f"{topic}/unload")
            t.http.ask("GET", f"{topic}/stats")
    t.expect_backlog(topic, 100)


def time_compaction(t: Trial, keys: int) -> None:
    topic = t.filled(Messages(t.draw, 3000, 5000).singles(t.n, lambda n: {"partition_key": str(n % keys)}))
    with t.timed():
        t.compact(topic)
    expect(t.http.get(f"{topic}/internalStats")["compactedLedger"]["entries"], min(keys, t.n), "the entries of the view")


@operation(1000)
def compact_few_keys(t: Trial) -> None:
    """n messages of about 4 KB with about 100 keys"""
    time_compaction(t, t.messages.keys)


@operation(500, is_bulk=True)
def compact_distinct_keys(t: Trial) -> None:
    """n messages of about 4 KB that all stay"""
    time_compaction(t, t.n)


@operation(2)
def split_scalable(t: Trial) -> None:
    """n splits of the segments of a scalable topic"""
    path = f"scalable/{t.name().partition('://')[2]}"
    t.http.ask("PUT", f"{path}?numInitialSegments=1")
    time_each(t, "POST", [f"{path}/split/{segment}" for segment in range(t.n)])
    expect(len(t.http.get(path)["segments"]), 2 * t.n + 1, "the segments")
