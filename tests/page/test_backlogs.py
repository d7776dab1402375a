"""Backlogs in messages and by age, the list of subscriptions, and what is red."""

import re
import time

import pulsar
import pytest
from playwright.sync_api import expect

from controls import BOTH, column, link, press, region
from harness.polling import eventually
from publishing import admin, admin_path, make_partitions
from rawpulsar import command_frame

ORDERS = "persistent://public/default/orders"


def subscribe(broker, topic, name):
    assert admin(broker, "PUT", f"{admin_path(topic)}/subscription/{name}")[0] == 204


def test_a_backlog_of_batches_is_shown_in_messages_and_by_age(page, broker, raw, look):
    audit = "persistent://public/default/audit"
    make_partitions(broker, audit, 2)
    subscribe(broker, audit, "archive")
    for index in range(2):
        raw.producer(f"{audit}-partition-{index}", producer_id=10 + index)
        raw.publish(b"old", 0, 10 + index, publish_time=int(1000 * (time.time() - 3.5 * 3600 * index)))
    raw.producer(ORDERS)
    for name, sizes in [("billing", [12] * 99), ("mailer", [12, 13])]:
        subscribe(broker, ORDERS, name)
        for size in sizes:
            raw.publish_batch([b"x"] * size)

    page.goto("/")
    press(page, link(page, "Subscriptions"))
    expect(column(page, "Subscription")).to_contain_text(["billing", "mailer", "archive"])
    expect(column(page, "Backlog")).to_have_text(["1,213", "25", "2"])
    expect(column(page, "Oldest").last).to_have_text("3 h")
    look("subscriptions", BOTH)
    page.keyboard.type("/BILL\n")
    expect(page.get_by_role("heading", level=1)).to_have_text("orders")
    expect(region(page, "Backlog")).to_contain_text("1,238 messages")
    # The topic's counters are gone, as after a restart or a move.
    assert admin(broker, "PUT", f"{admin_path(ORDERS)}/unload")[0] == 204
    expect(column(page, "Backlog")).to_have_text(["≈ 1,200", "25"])


@pytest.mark.long
def test_a_stuck_consumer_is_red_and_its_topic_is_not(page, broker, raw, look):
    make_partitions(broker, ORDERS, 1)
    raw.subscribe(f"{ORDERS}-partition-0", "billing")
    raw.producer(f"{ORDERS}-partition-0")
    raw.publish(b"never asked for")
    page.goto("/#/subscriptions")
    expect(column(page, "Subscription").locator(".stopped")).to_be_visible()
    for address, label in [("topics", "Topic"), ("namespaces", "Namespace"), ("topic?name=orders", "Partition")]:
        page.goto(f"/#/{address}")
        expect(column(page, label).locator(".badge.slowed")).to_have_text("subscription behind")
        expect(column(page, label).locator(".stopped")).to_have_count(0)
    look("stuck")

    quota = {"limitSize": 1, "policy": "producer_exception"}
    assert admin(broker, "POST", "/admin/v2/namespaces/public/default/backlogQuota", quota)[0] == 204
    assert admin(broker, "GET", "/admin/v2/brokers/backlog-quota-check")[0] == 204
    expect(column(page, "Partition").locator(".stopped")).to_be_visible()


@pytest.mark.long
def test_a_subscription_that_another_consumer_serves_is_only_slowed(broker, raw, client):
    raw.subscribe(ORDERS, "billing", sub_type="Key_Shared")
    client.subscribe(ORDERS, "billing", pulsar.ConsumerType.KeyShared, message_listener=lambda own, it: own.acknowledge(it))
    producer = client.create_producer(ORDERS)

    def states():
        for key in range(20):
            producer.send(b"x", partition_key=str(key))
        answer = admin(broker, "GET", "/admin/v2/broker-stats/overview?group=subscription")[1]
        return "stopped" in answer["broker"]["why"]["counts"], answer["rows"][0]["state"]

    eventually(lambda: states() == (True, "slowed"), "a consumer is stopped, and its subscription slowed", pause=0.2)


@pytest.mark.long
def test_the_largest_backlog_is_found_among_ten_thousand_topics(page, broker, raw):
    for start in range(0, 10_000, 100):
        raw.write(b"".join(command_frame(
            "SUBSCRIBE", topic=f"{ORDERS}-{n}", subscription="s", subType="Shared", consumer_id=n, request_id=n,
        ) for n in range(start, start + 100)))
        for _ in range(100):
            raw.expect("SUCCESS")
    raw.producer(f"{ORDERS}-7777")
    raw.publish_batch([b"x"] * 7)
    page.goto("/#/subscriptions")
    expect(page.get_by_text("1–50 of 10,000")).to_be_visible()
    link(page, "public/default/orders-7777").click()
    expect(column(page, "Backlog")).to_have_text(["7"])
    expect(page.get_by_text(re.compile(r"orders-7777 · shard \d+$"))).to_be_visible()
    assert page.evaluate("Math.max(...performance.getEntriesByType('resource').map(each => each.decodedBodySize))") < 30_000
