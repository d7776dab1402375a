"""Every action says beforehand how many messages it discards, and afterwards what it did."""

import re
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from threading import Event
from zoneinfo import ZoneInfo

import pulsar
import pytest
from playwright.sync_api import expect

from controls import act, button, column, confirm, link, region
from helpers.scalable_topic import ScalableTopic
from publishing import admin, admin_path, make_partitions
from rawpulsar import frames
from waiting import drain

ORDERS = "persistent://public/default/orders"
HOUR_MS = 3_600_000


def subscribe(broker, topic, name):
    assert admin(broker, "PUT", f"{admin_path(topic)}/subscription/{name}")[0] == 204


def test_skip_and_reset_count_the_messages_of_batches(page, broker, raw, client, look):
    subscribe(broker, ORDERS, "archive")
    raw.subscribe(ORDERS, "s", sub_type="Shared")
    raw.producer(ORDERS)
    ids = [raw.publish_batch([b"%d" % n for n in range(size)]).position for size in (3, 7, 100, 20, 5)]
    batch = ":".join(map(str, ids[2]))
    raw.flow(200)
    for _ in ids:
        raw.expect("MESSAGE")
    raw.ack(ids[1])
    raw.request("CLOSE_CONSUMER", consumer_id=1)
    page.goto("/#/topic?name=orders")

    act(page, "Skip s", "This discards 103 messages.", "Skipped 103 messages of s", Number="2")
    act(page, "Reset s", "This discards no message, and delivers 50 acknowledged messages again.",
        "Moved the cursor of s: 0 messages discarded, 50 messages to be delivered again", "A message", ID=f" {batch}:50 ")
    act(page, "Reset s", "This discards 10 messages, and delivers no acknowledged message again.",
        "Moved the cursor of s: 10 messages discarded, 0 messages to be delivered again", "A message", ID=f"{batch}:60")
    consumer = client.subscribe(ORDERS, "s", pulsar.ConsumerType.Shared, batch_index_ack_enabled=True)
    assert len(drain(consumer, 65)) == 65
    consumer.close()
    act(page, "Skip s", "This discards 65 messages.", "Skipped 65 messages of s", "The whole backlog")
    act(page, "Skip s", "This discards no message.", "Nothing to skip in s", "The whole backlog")
    act(page, "Reset s", "This discards no message, and delivers 135 acknowledged messages again.",
        re.compile("0 messages discarded, 135 messages to be"))
    act(page, "Delete s", "This discards 135 messages.", "Deleted s with a backlog of 135 messages")

    button(page, "Create subscription").click()
    page.get_by_label("Name").fill("late")
    page.get_by_label("The earliest").check()
    confirm(page, "Create")
    expect(page.locator("#toast")).to_have_text("Created late with a backlog of 135 messages")
    assert len(drain(client.subscribe(ORDERS, "late", pulsar.ConsumerType.Shared), 135)) == 135
    act(page, "Unload", "This delivers 135 unacknowledged messages again.", f"Unloaded {ORDERS} with 135 unacknowledged messages")
    button(page, "Skip archive").click()
    expect(page.locator(".forecast")).to_have_text("This discards 3 messages.")
    look("forecast")


def test_skipping_by_age_on_partitions_reports_a_count_and_no_error(page, broker, raw):
    make_partitions(broker, ORDERS, 3)
    for name in "s", "archive":
        subscribe(broker, ORDERS, name)
    now = int(time.time() * 1000)
    for index, ages in enumerate([(0, 0, 0), (3, 3, 0), (0, 0, 0)]):
        raw.producer(f"{ORDERS}-partition-{index}", producer_id=index)
        for sequence, hours in enumerate(ages):
            raw.publish(b"x", sequence, index, publish_time=now - hours * HOUR_MS)
        raw.request("CLOSE_PRODUCER", producer_id=index)
    page.goto("/#/topic?name=orders")
    act(page, "Skip s", "This discards no message.", "Nothing to skip in s", Age="240")
    act(page, "Skip s", "This discards 2 messages.", "Skipped 2 messages of s", Age="60")
    expect(column(region(page, "Subscriptions"), "Backlog")).to_have_text(["9", "7"])
    local = datetime.fromtimestamp(now / 1000 - 3600, ZoneInfo("Africa/Johannesburg")).strftime("%Y-%m-%dT%H:%M:01")
    act(page, "Reset archive", re.compile("^This discards 2 messages"), re.compile("2 messages discarded"), "A publish time", Local=local)
    act(page, "Reset archive", re.compile("delivers 2 acknowledged messages again"), re.compile("2 messages to be delivered again"))

    link(page, "Policies").click()
    button(page, "Change Message TTL").click()
    page.get_by_label("Seconds").fill("3600")
    expect(page.locator(".forecast")).to_contain_text("This discards 2 messages")
    page.keyboard.press("Escape")
    act(page, "Delete topic", "This discards 9 messages.", f"Deleted {ORDERS} with 9 messages", Type="orders")


def test_a_chunked_message_counts_once_and_a_failed_count_says_so(page, broker, raw):
    subscribe(broker, ORDERS, "s")
    raw.producer(ORDERS)
    for chunk in range(3):
        raw.publish(b"x", uuid="one", chunk_id=chunk, num_chunks_from_msg=3, total_chunk_msg_size=3)
    page.goto("/#/topic?name=orders")
    button(page, "Delete s").click()
    expect(page.locator(".forecast")).to_have_text("This discards 1 message.")
    page.keyboard.press("Escape")
    page.route("**/countMessages?*", lambda route: route.fulfill(status=503, json={"reason": "Busy"}))
    act(page, "Skip s", "The messages cannot be counted: Busy", "Skipped an unknown number of messages of s", "The whole backlog")
    expect(column(page, "Backlog")).to_have_text("0")


@pytest.mark.long
def test_a_long_backlog_is_estimated_and_says_so(page, broker, raw):
    subscribe(broker, ORDERS, "s")
    raw.producer(ORDERS)
    body = frames.batch_payload([b"a", b"b"], 0)
    entry = frames.entry_bytes(body, num_messages_in_batch=2, uncompressed_size=len(body))
    for _ in range(50):
        raw.write(frames.send_frame(entry, producer_id=1, sequence_id=0, num_messages=2) * 500)
        for _ in range(500):
            raw.expect("SEND_RECEIPT")
    page.goto("/#/topic?name=orders")
    act(page, "Skip s", "This discards 2,468 messages.", "Skipped 2,468 messages of s", Number="1234")
    act(page, "Skip s", "This discards ≈ 48,000 messages.", "Skipped ≈ 48,000 messages of s", "The whole backlog")


def test_a_count_refuses_what_is_no_move(broker):
    subscribe(broker, ORDERS, "s")
    for query in "skip=-1", "skip=", "olderThan=1.5", "resetTime=x", "resetId=1", "resetId=1:2:3:4":
        status, answer = admin(broker, "GET", f"{admin_path(ORDERS)}/subscription/s/countMessages?{query}")
        assert (status, query.split("=")[0] in str(answer)) == (400, True), query
    for query in f"skip={2**64 - 1}", f"olderThan={2**64 - 1}", f"resetId={2**64 - 1}:{2**64 - 1}:{2**64 - 1}":
        assert admin(broker, "GET", f"{admin_path(ORDERS)}/subscription/s/countMessages?{query}")[1]["discarded"]["messages"] == 0
    for path in f"{admin_path(ORDERS)}/subscription/other", admin_path(f"{ORDERS}s"):
        assert admin(broker, "GET", f"{path}/countMessages")[0] == 404


@pytest.mark.long
def test_skip_and_reset_on_a_scalable_topic_with_traffic(page, broker):
    topic = ScalableTopic(broker, "orders").create(2, ["s", "archive"])
    topic.publish(0, b"a", b"b", b"c")
    topic.do("POST", "/split/0")
    topic.publish(2, b"d")
    page.goto(f"/#/topic?name={topic.name}")
    act(page, "Skip s", "This discards 4 messages.", "Skipped 4 messages of s")
    ended = Event()

    def publish():
        sent = []
        with topic.producer(1) as producer:
            while not ended.wait(0.02):
                sent.append(b"%d" % len(sent))
                producer.publish(sent[-1], len(sent))
        return sent

    with ThreadPoolExecutor(1) as pool:
        traffic = pool.submit(publish)
        try:
            expect(column(region(page, "Subscriptions"), "Backlog").last).to_have_text(re.compile(r"\d\d"))
            act(page, "Reset s", re.compile("delivers 4 acknowledged messages again"), re.compile("0 messages discarded, 4 messages to be"))
            act(page, "Skip s", re.compile(r"This discards [1-9]\d+ messages"), re.compile(r"Skipped (≈\s)?[1-9]\d+ messages of s"))
            report = page.locator("#toast").inner_text()
        finally:
            ended.set()
    sent = [*traffic.result(), b"last"]
    topic.publish(1, b"last")
    [(segment, left)] = topic.backlog().items()
    assert (segment, left) == (1, sent[-len(left):])
    skipped = 4 + len(sent) - len(left)
    assert int(re.search(r"\d+", report)[0]) == (pytest.approx(skipped, rel=0.05) if "≈" in report else skipped)
    act(page, "Reset s", re.compile(f"delivers {skipped} acknowledged messages again"),
        re.compile(f"{skipped} messages to be delivered again"))
    assert topic.backlog() == {0: [b"a", b"b", b"c"], 1: sent, 2: [b"d"]}
    act(page, "Delete topic", f"This discards {4 + len(sent)} messages.", re.compile(f"with {4 + len(sent)} messages$"), Type="orders")
