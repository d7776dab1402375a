"""Statistics, metrics, diagnoses and lists show a scalable topic as one topic."""

import itertools
import json
import os
import re
import subprocess
from urllib.parse import quote

import pytest

from harness.manual import commands, run_script
from harness.polling import LIMIT_SECONDS, eventually
from harness.programs import ROOT
from helpers.scalable_topic import END, TIDYING, ScalableTopic

pytestmark = pytest.mark.vela_only

NUMBERS = itertools.count()
SERIES = re.compile(r'^(\w+)\{.*,topic="([^"]+)"(?:,segment="(\d+)")?(?:,subscription="(\w+)")?\} (\S+)$', re.M)


@pytest.fixture
def new(broker):
    """Names topics in a namespace of the test's own."""
    namespace = f"public/scalable-operators-{next(NUMBERS)}"
    ScalableTopic(broker).admin("PUT", f"namespaces/{namespace}")
    return lambda local="t": ScalableTopic(broker, local, namespace)


def split_with_backlog(topic, subscriptions=("s",)):
    """Segment 0 is sealed with three messages, 1 has two, and 2 has none."""
    topic.create(1, subscriptions).publish(0, b"a", b"b", b"c")
    topic.do("POST", "/split/0")
    topic.publish(1, b"d", b"e")
    return topic


def migrated(topic):
    """Two partitions with a message each are the segments 0 and 1, and segment 2 has a third message."""
    topic.admin("PUT", f"{topic.ordinary.replace('://', '/')}/partitions", 2)
    topic.admin("PUT", f"{topic.ordinary.replace('://', '/')}/subscription/s")
    for partition in (f"{topic.ordinary}-partition-{index}" for index in range(2)):
        with topic.connect(partition) as connection:
            connection.producer(partition)
            connection.publish(b"old")
    topic.do("POST", "/migrate?force=true")
    topic.publish(2, b"new")
    return topic


def findings(topic, query=""):
    return topic.admin("GET", f"brokers/why?topic={quote(topic.name)}{query}")["findings"]


def waits(topic, query=""):
    return sorted((it["segment"], it["reason"]) for it in findings(topic, f"&onlyWaiting=true{query}"))


def follow(topic, finding):
    """Makes the call that a remedy names."""
    method, path = re.search(r"`([A-Z]+) /admin/v2/(\S+)`", finding["remedy"]).groups()
    topic.admin(method, path)


def test_statistics_add_the_segments_up_and_name_each_client_once(new):
    topic = split_with_backlog(new())
    topic.do("PUT", "/subscriptions/q?type=QUEUE")
    with (topic.producer(1, producer_name="p-seg-1"), topic.producer(2, producer_name="p-seg-2"),
          topic.consumer(0, "q", sub_type="Shared", consumer_name="c-seg-0"),
          topic.consumer(1, "q", sub_type="Shared", consumer_name="c-seg-1")):
        stats, child = topic.do("GET", "/stats"), topic.do("GET", "/segments/1/stats")
    segments, stream, queue = stats["layout"]["segments"], stats["subscriptions"]["s"], stats["subscriptions"]["q"]
    assert {number: (it["name"], it["state"], it["childIds"], it["load"]["msgInCounter"]) for number, it in segments.items()} == {
        "0": (topic.segment(0), "SEALED", [1, 2], 3), "1": (topic.segment(1), "ACTIVE", [], 2), "2": (topic.segment(2), "ACTIVE", [], 0)}
    assert stats["storageSize"] == sum(it["load"]["storageSize"] for it in segments.values()) > child["storageSize"] > 0
    assert stats["autoScale"]["lastSplitAt"] == segments["0"]["sealedAt"]
    assert [(it["producerName"], it["address"][:10]) for it in stats["producers"]] == [("p", "/127.0.0.1")]
    assert [(it["type"], it["msgBacklog"]) for it in (stream, queue)] == [("STREAM", 5), ("QUEUE", 5)]
    assert [(it["msgBacklog"], it["blocked"]) for it in stream["segments"].values()] == [(3, False), (2, True), (0, True)]
    assert not any(it["blocked"] for it in queue["segments"].values())
    assert [(it["consumerName"], it["segmentIds"]) for it in queue["consumers"]] == [("c", [0, 1])]
    assert (child["subscriptions"]["q"]["type"], child["subscriptions"]["q"]["msgBacklog"], child["terminated"]) == ("Shared", 2, False)
    topic.drain(0)
    assert not any(it["blocked"] for it in topic.do("GET", "/stats")["subscriptions"]["s"]["segments"].values())


@pytest.mark.embedded("one connection reaches all segments")
def test_producers_that_the_broker_names_on_each_segment_are_counted_once(new, raw):
    topic = new().create(2)
    for producer_id in range(4):
        raw.producer(topic.segment(producer_id % 2), producer_id=producer_id)
    assert len(topic.do("GET", "/stats")["producers"]) == 2


@pytest.mark.embedded("needs the name of the manual")
def test_the_commands_of_the_manual_leave_the_segments_that_it_names(make_broker, vela_binary, tmp_path):
    broker = make_broker().start()
    page = (ROOT / "docs/scalable-topics.md").read_text()
    script = commands(page, {"vela api": f"{vela_binary.absolute()} api --admin-url {broker.admin}"})
    stats = json.loads(run_script(script, tmp_path, os.environ))
    assert [number for number, it in stats["layout"]["segments"].items() if it["state"] == "ACTIVE"] == ["2", "4"]
    assert stats["subscriptions"]["billing"]["type"] == "STREAM"


def test_segments_that_no_client_has_opened_are_empty_and_hold_nothing(new):
    topic = new().create(40, ["s"])
    stats = topic.do("GET", "/stats")
    assert (stats["storageSize"], len(stats["layout"]["segments"]), len(stats["subscriptions"]["s"]["segments"])) == (0, 40, 40)
    assert topic.do("GET", "/segments/39/stats")["subscriptions"]["s"]["msgBacklog"] == 0
    assert [it["sentence"] for it in findings(topic)] == [f'Topic "{topic.name}" is not blocked by the broker.']
    assert (topic.call("GET", "/segments/40/stats")[0], new("none").call("GET", "/stats")[0]) == (404, 404)


@pytest.mark.embedded("each broker of a cluster has the series of its own segments")
@pytest.mark.parametrize("labels", ["false", "true"])
def test_series_have_the_name_of_the_topic_and_the_id_of_a_segment(make_broker, labels):
    broker = make_broker(arguments=[f"--split-topic-and-partition-label-in-prometheus={labels}"]).start()
    split_with_backlog(ScalableTopic(broker, "split"))
    migrated(ScalableTopic(broker, "migrated"))
    text = broker.http("/metrics")
    backlogs = [(topic, int(segment), float(value)) for name, topic, segment, _, value in SERIES.findall(text)
                if name == "pulsar_subscription_back_log" and float(value)]
    assert sorted(backlogs) == [(f"topic://public/default/{local}", segment, value) for local, values in
                                (("migrated", (1, 1, 1)), ("split", (3, 2))) for segment, value in enumerate(values)]
    series = [line.rpartition(" ")[0] for line in text.splitlines() if line and not line.startswith("#")]
    assert len(series) == len(set(series))
    assert not re.search(r'topic="(segment://|persistent://public/default/(split|migrated))', text)


def test_the_lists_have_one_row_for_a_split_and_for_a_migrated_topic(new):
    topics = migrated(new("migrated")), split_with_backlog(new("split")), new("unused").create(3)

    def rows(group=""):
        found = topics[0].admin("GET", f"broker-stats/overview?namespace={topics[0].namespace}{group}")["rows"]
        return [(it["name"], it["segments"], it["partitions"], it["msgBacklog"]) for it in found]

    expected = [(topic.name, segments, 0, backlog) for topic, segments, backlog in zip(topics, (2, 2, 3), (3, 5, 0), strict=True)]
    eventually(lambda: rows() == expected, rows)
    assert rows("&group=subscription") == expected[:2]
    assert [[it["msgBacklog"] for it in topic.do("GET", "/subscriptions-overview")["rows"]] for topic in topics] == [[3], [5], []]


def test_a_child_waits_for_its_parent_only_while_that_has_a_stream_consumer(new, vela_binary):
    topic = split_with_backlog(new(), ["a b+c"])
    assert waits(topic) == [(0, "no-consumer"), (1, "no-consumer")]
    with topic.consumer(0, "a b+c", sub_type="Shared"):
        assert (1, "no-consumer") in waits(topic)
    with topic.consumer(0, "a b+c", consumer_name="c-seg-0") as consumer:
        consumer.flow(10)
        consumer.messages(3, skip=END)
        assert [it for it in waits(topic) if it[0] != 0] == [(1, "awaiting-parent")]
        assert {it["consumer"] for it in findings(topic, "&consumer=c")} == {"c"}
        command = [vela_binary, "why", "--admin-url", topic.broker.admin, "--topic", topic.name]
        printed = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_SECONDS, check=True).stdout
    assert re.search(rf'Subscription "a b\+c" on "{topic.name}" \(segment 1\) .* follows that of the sealed segment 0', printed), printed
    assert not re.search("segment://|persistent://|terminated|not blocked", printed), printed
    follow(topic, findings(topic)[0])
    assert [it["sentence"] for it in findings(topic)] == [f'Topic "{topic.name}" is not blocked by the broker.']


@pytest.mark.embedded("needs its own settings")
def test_idle_segments_are_diagnosed_and_stay_idle(make_broker):
    topic = split_with_backlog(ScalableTopic(make_broker(arguments=["--fault-unload-topics=true"]).start()))

    def loaded():
        return {segment for _, name, segment, _, _ in SERIES.findall(topic.broker.http("/metrics")) if name == topic.name}

    eventually(lambda: not loaded())
    assert waits(topic) == [(0, "no-consumer"), (1, "no-consumer")]
    with topic.consumer(0):
        assert [it for it in waits(topic) if it[0] != 0] == [(1, "awaiting-parent")]
        assert loaded() == {"0"}
    assert topic.do("GET", "/stats")["subscriptions"]["s"]["msgBacklog"] == 5


@pytest.mark.embedded("needs its own settings")
def test_a_topic_that_cannot_be_scaled_is_reported_until_its_policy_is_mended(make_broker):
    topic = ScalableTopic(make_broker(arguments=TIDYING).start()).create()
    topic.do("POST", "/autoScalePolicy", {"minSegments": 4})
    topic.admin("POST", f"namespaces/{topic.namespace}/scalableTopicAutoScalePolicy", {"maxSegments": 2})
    eventually(lambda: waits(topic) == [(None, "scaling-fails")])
    assert "minSegments is 4 and maxSegments is 2" in findings(topic)[0]["cause"]
    assert "maxSegments is 2" in topic.do("GET", "/stats")["autoScale"]["blockedReason"]
    topic.do("DELETE", "/autoScalePolicy")
    eventually(lambda: waits(topic) == [])


@pytest.mark.long
@pytest.mark.embedded("needs its own settings")
def test_a_full_layout_is_reported_with_the_subscription_that_keeps_its_oldest_segment(make_broker):
    topic = ScalableTopic(make_broker(arguments=TIDYING).start()).create(256, ["slow"])
    topic.publish(0, b"unread")

    def limit():
        return [it for it in findings(topic) if it["reason"] == "segment-limit"]

    # All descend from segment 0, so none can go before it.
    for number in 0, *range(256, 1023):
        topic.do("POST", f"/rebucket/{number}?bucketCount=1")
        if number in (900, 950):
            assert [it["state"] for it in limit()] == ["waiting"] * (number == 950)
    [found] = limit()
    assert (found["state"], found["cause"]) == ("stopped", "its layout has 1024 of at most 1024 segments, and the oldest sealed one, 0, "
                                                'is kept by the backlog of subscription "slow" (1 entry)')
    assert len(topic.do("GET", "/stats")["subscriptions"]["slow"]["segments"]) == 1024
    follow(topic, found)
    topic.do("PUT", "/subscriptions/new")
    topic.do("POST", "/subscriptions/new/skip-all")
    eventually(lambda: not limit())
