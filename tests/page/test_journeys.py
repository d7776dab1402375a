"""What an operator comes to the page for, from the first view to the effect on a real client."""

import re

import pulsar
import pytest
from playwright.sync_api import expect

from controls import BOTH, button, column, confirm, link, press, region
from harness.polling import LIMIT_MS
from publishing import admin, admin_path, make_partitions, topic_stats
from rawpulsar import RawConnection
from transacting import sending
from waiting import drain

ORDERS = "persistent://public/default/orders"


def backlog(broker, subscription):
    return topic_stats(broker, ORDERS)["subscriptions"][subscription]["msgBacklog"]


def test_find_why_my_producer_is_slow_among_ten_topics(page, broker, client, look):
    for name in ["audit", "clicks", "emails", "invoices", "payments", "refunds", "sessions", "shipments"]:
        assert admin(broker, "PUT", f"/admin/v2/persistent/public/default/{name}")[0] == 204
    client.subscribe(ORDERS, "warehouse", message_listener=lambda consumer, message: consumer.acknowledge(message))
    client.subscribe(ORDERS, "archive").close()
    bystander = client.create_producer("stock", producer_name="inventory")
    producer = client.create_producer(ORDERS, producer_name="checkout", send_timeout_millis=0, max_pending_messages=0)
    rate = "/admin/v2/namespaces/public/default/publishRate"
    assert admin(broker, "POST", rate, {"publishThrottlingRateInMsg": 10, "publishThrottlingRateInByte": -1})[0] == 204
    for _ in range(4000):
        producer.send_async(b"x" * 100, lambda *_: None)

    page.goto("/")
    waiting = region(page, "What is waiting").get_by_role("listitem")
    expect(waiting.filter(has_text="checkout")).to_contain_text("publish rate limit of 10 messages/s")
    expect(waiting.filter(has_text=bystander.producer_name())).to_contain_text(f'also publishes to "{ORDERS}"')
    expect(region(page, "Held connections")).to_contain_text("Pulsar-CPP")
    expect(region(page, "Published").locator(".value")).to_have_text(re.compile(r"^(8|9|10|11)(\.\d)? msg/s"))
    expect(region(page, "Stored")).to_contain_text("in 10 topics")
    expect(region(page, "Cores").get_by_role("row").filter(has_text="Core 1")).to_contain_text(re.compile(r"\d %"))
    look("overview", BOTH)

    page.get_by_role("link", name="Why", exact=True).click()
    page.get_by_label("Producer").fill("checkout")
    button(page, "Explain").click()
    found = region(page, "Findings").get_by_role("listitem")
    expect(found).to_have_count(1)
    expect(found).to_contain_text(re.compile(r"for \d+ (s|min).*vela policies set NAMESPACE publishRate"))
    look("why")
    assert admin(broker, "DELETE", rate)[0] == 204
    producer.flush()
    expect(found).to_contain_text(["Nothing in the broker blocks it"])


@pytest.mark.parametrize("arguments", [["--max-unacked-messages-per-consumer", "4"]])
@pytest.mark.long
def test_free_a_stuck_subscription_by_keyboard(page, broker, client, look):
    consumer = client.subscribe(ORDERS, "billing", consumer_type=pulsar.ConsumerType.Shared, consumer_name="worker-1")
    producer = client.create_producer(ORDERS, producer_name="checkout")
    for number in range(4):
        producer.send(b'{"order": %d, "total": NaN}' % number, partition_key="customer-7", properties={"shop": "eu"})
    producer.send(b"good")
    assert b"good" not in drain(consumer, 4)

    page.goto("/")
    expect(region(page, "What is waiting")).to_contain_text("too many unacknowledged messages (4, limit 4)")
    page.keyboard.type("/ORD\n")
    expect(region(page, "Consumers").locator("[data-label=Unacked]")).to_have_text("4")
    expect(region(page, "Consumers").locator("[data-label=Permits]")).to_have_text("996")
    look("topic", BOTH)

    dialog = page.get_by_role("dialog")
    press(page, button(page, "Peek billing"))
    expect(column(page, "Value")).to_contain_text(['"order": 0', '"order": 1', '"order": 2', '"order": 3', "good"])
    press(page, column(page, "Message ID").get_by_role("button").first)
    expect(dialog.locator("pre")).to_have_text('{"order": 0, "total": NaN}')
    page.keyboard.press("Escape")
    page.go_back()

    press(page, button(page, "Skip billing"))
    page.keyboard.press("Enter")
    expect(dialog).to_have_count(0)
    assert backlog(broker, "billing") == 5, "Enter twice cancels"
    press(page, button(page, "Skip billing"))
    page.keyboard.press("Shift+Tab")
    page.keyboard.type("4")
    look("skip", ("dark",))
    page.keyboard.press("Enter")
    message = consumer.receive(LIMIT_MS)
    assert message.data() == b"good"
    consumer.acknowledge(message)
    expect(region(page, "What is waiting")).to_contain_text("No producer, consumer or subscription is waiting")
    expect(button(page, "Skip billing")).to_be_focused()


def test_from_no_topic_to_create_reset_and_unload(page, broker, client, look):
    dialog = page.get_by_role("dialog")
    page.goto("/")
    expect(page.get_by_text("No topics yet")).to_be_visible()
    expect(page.get_by_role("main")).not_to_contain_text("-0")
    look("empty")
    page.set_viewport_size({"width": 375, "height": 740})
    button(page, "create one").click()
    dialog.get_by_label("Name").fill("no/such/orders")
    button(dialog, "Create").click()
    expect(dialog.get_by_role("alert")).to_have_text("Namespace not found")
    dialog.get_by_label("Name").fill("orders")
    confirm(page, "Create")
    button(page, "Create subscription").click()
    dialog.get_by_label("Name").fill("s")
    confirm(page, "Create")
    producer = client.create_producer(ORDERS)
    last = [producer.send(b"x") for _ in range(3)][-1]

    for verb, option, fields, left in [
        ("Skip", "The whole backlog", {}, 0),
        ("Reset", "The earliest", {}, 3),
        ("Reset", "A message", {"Message ID": f"{last.ledger_id()}:{last.entry_id()}"}, 1),
        ("Reset", "A publish time", {"Local time": "2020-01-01T00:00:01"}, 3),
    ]:
        button(page, f"{verb} s").click()
        dialog.get_by_label(option).check()
        for label, value in fields.items():
            dialog.get_by_label(label).fill(value)
        confirm(page, verb)
        assert backlog(broker, "s") == left, option

    consumer = client.subscribe(ORDERS, "s", consumer_type=pulsar.ConsumerType.Shared)
    assert len(drain(consumer, 3)) == 3
    button(page, "Unload").click()
    confirm(page, "Unload")
    assert len(drain(consumer, 3)) == 3


def test_a_partitioned_topic_is_one_topic(page, broker, client, look):
    make_partitions(broker, ORDERS, 12)
    client.subscribe(ORDERS, "archive").close()
    consumer = client.subscribe(ORDERS, "billing", consumer_name="worker-1", consumer_type=pulsar.ConsumerType.Shared)
    producer = client.create_producer(ORDERS, producer_name="checkout", batching_enabled=False)
    for number in range(60):
        producer.send(b"%d" % number)
    drain(consumer, 60, ack=True)

    page.goto("/")
    expect(column(region(page, "Largest backlogs"), "Topic")).to_contain_text(["orders 12 partitions"])
    expect(column(page, "Backlog")).to_have_text(["60"])
    expect(page.get_by_text("1 producer · 2 subscriptions · 1 consumer")).to_be_visible()
    expect(region(page, "What is waiting").get_by_role("listitem")).to_contain_text(["archive on 12 partitions of"])
    page.get_by_role("link", name="orders").last.click()
    subscriptions, partitions = region(page, "Subscriptions"), region(page, "Partitions")
    expect(column(subscriptions, "Backlog")).to_have_text(["60", "0"])
    expect(column(page, "Producer")).to_have_text(["checkout"])
    expect(column(region(page, "Consumers"), "Delivered")).to_have_text(["60"])
    expect(column(partitions, "Partition").get_by_role("link")).to_have_text([f"Partition {n}" for n in range(12)])
    expect(column(partitions, "Backlog")).to_have_text(["5"] * 12)
    look("partitioned", BOTH)

    dialog = page.get_by_role("dialog")
    button(page, "Skip archive").click()
    dialog.get_by_label("Age in minutes").fill("30")
    confirm(page, "Skip")
    button(page, "Skip archive").click()
    dialog.get_by_label("The whole backlog").check()
    expect(dialog).to_contain_text("This discards 60 messages")
    confirm(page, "Skip")
    expect(column(subscriptions, "Backlog")).to_have_text(["0", "0"])
    button(page, "Reset archive").click()
    confirm(page, "Reset")
    expect(column(subscriptions, "Backlog")).to_have_text(["60", "0"])

    link(page, "Partition 10").click()
    expect(column(subscriptions, "Backlog")).to_have_text(["5", "0"])
    link(page, "orders").click()
    expect(column(subscriptions, "Backlog")).to_have_text(["60", "0"])
    button(page, "Delete archive").click()
    expect(dialog).to_contain_text(re.compile("on every partition.*This discards 60 messages"))
    look("delete")
    confirm(page, "Delete")
    expect(column(subscriptions, "Subscription")).to_have_text(["billing"])
    assert admin(broker, "GET", f"{admin_path(ORDERS)}/subscriptions") == (200, ["billing"])


def test_a_subscription_with_consumers_is_deleted_only_if_they_may_be_disconnected(page, broker):
    with RawConnection(broker.host, broker.port) as raw:
        raw.connect()
        raw.subscribe(ORDERS, "billing")
        page.goto("/#/topic?name=orders")
        dialog = page.get_by_role("dialog")
        button(page, "Delete billing").click()
        button(dialog, "Delete").click()
        expect(dialog.get_by_role("alert")).to_have_text("Subscription has active connected consumers")
        dialog.get_by_label("Disconnect its 1 consumer").check()
        confirm(page, "Delete")
        raw.expect("CLOSE_CONSUMER")
    expect(page.get_by_text("No subscriptions.")).to_be_visible()


def test_find_what_fills_the_disk(page, broker, client, look):
    assert admin(broker, "PUT", "/admin/v2/namespaces/public/logs")[0] == 204
    for topic, count in [(ORDERS, 1), ("public/logs/access", 3)]:
        client.subscribe(topic, "archive").close()
        producer = client.create_producer(topic)
        for _ in range(count):
            producer.send(bytes(1 << 20))
    page.goto("/")
    region(page, "Disk").get_by_role("link").click()
    expect(region(page, "Room left").locator(".value")).to_have_text(re.compile(r"^[1-9][\d.]* [MGT]iB"))
    expect(region(page, "In backlogs")).to_contain_text("4.0 MiB")
    expect(column(region(page, "Largest topics"), "Topic")).to_contain_text(["access", "orders"])
    expect(column(region(page, "Largest namespaces"), "Share")).to_have_text(["75 %", "25 %"])
    look("disk", BOTH)
    link(page, "Health").click()
    expect(column(page, "Memory")).to_have_text(re.compile(r"^[1-9][\d.]* MiB"))
    expect(region(page, "Recent events")).to_contain_text("The broker started")
    look("health")

    def full(route):
        answer = route.fetch().json()
        answer["broker"]["disk"]["room"] = 0
        route.fulfill(json=answer)

    page.route("**/broker-stats/overview?*", full)
    for view in ["Disk", "Overview"]:
        link(page, view).click()
        expect(page.get_by_role("heading", level=1)).to_have_text(view)
        expect(page.get_by_role("main")).to_contain_text("The disk is full: publishes are refused")
    look("disk-full")
    page.unroute_all(behavior="ignoreErrors")


@pytest.mark.long
def test_every_policy_is_set_inherited_and_removed(page, broker, client, look):
    """The rows are the broker's own account of what is stored, so each change has gone through Pulsar's API."""
    client.create_producer(ORDERS)
    dialog = page.get_by_role("dialog")
    # What is entered, and what is then in force.
    changes = {
        "Retention": ({"Minutes": "10080", "MiB": "-1"}, "7 days"),
        "Message TTL": ({"Seconds": "7200"}, "2 hours"),
        "Backlog quota by size": ({"Size": "0", "At the limit": "producers get an error"}, "0 B, then producers get an error"),
        "Backlog quota by age": ({"Seconds": "60"}, "1 minute, then producers wait"),
        "Compaction": ({"Size": "2048"}, "After 2.0 KiB"),
        "Deletion of inactive topics": (
            {"Deletion": "On", "Seconds": "86400"}, "After 1 day without clients, if the topic has no subscriptions"),
        "Publish rate": ({"Messages": "100"}, "100 messages per second"),
        "Producers": ({"Producers": "3"}, "3"),
        "Deduplication": ({"Deduplication": "On"}, "On"),
        "Schema compatibility": ({"Strategy": "BACKWARD"}, "BACKWARD"),
        "Dispatch rate of the topic": ({"Messages": "5", "Period": "60"}, "5 messages per minute"),
        "Dispatch rate of a subscription": ({"Size": "1024"}, "1.0 KiB per second"),
        "Consumers": ({"Consumers": "4"}, "4"),
        "Unacknowledged per consumer": ({"Messages": "10"}, "10"),
        "Unacknowledged per subscription": ({"Messages": "20"}, "20"),
        "Deletion of unused subscriptions": ({"Minutes": "90"}, "After 90 minutes"),
    }

    def change_all(remove=False):
        for policy, (fields, _) in changes.items():
            button(page, f"Change {policy}").click()
            for label, value in () if remove else fields.items():
                control = dialog.locator("label.field", has_text=re.compile(f"^{label}")).locator("input, select")
                control.fill(value) if value.lstrip("-").isdigit() else control.select_option(label=value)
            if remove:
                dialog.get_by_label("The value of the").check()
            confirm(page, "Save")

    def expect_all(source):
        expect(column(page, "Set by")).to_have_text([source] * len(changes))
        expect(column(page, "In force")).to_have_text([shown for _, shown in changes.values()])

    page.goto("/#/topic?name=orders&tab=policies")
    button(page, "Change Retention").click()
    dialog.get_by_label("Minutes").fill("60")
    button(dialog, "Save").click()
    expect(dialog.get_by_role("alert")).to_contain_text("Invalid retention policy")
    look("policy")
    page.keyboard.press("Escape")
    change_all()
    expect_all("this topic")
    assert admin(broker, "GET", f"{admin_path(ORDERS)}/messageTTL") == (200, 7200)
    change_all(remove=True)
    expect(column(page, "Set by")).to_have_text(["the broker's settings"] * len(changes))

    link(page, "public/default").click()
    expect(column(page, "Topic")).to_contain_text(["orders"])
    link(page, "Policies").click()
    change_all()
    expect_all("this namespace")
    page.goto("/#/topic?name=orders&tab=policies")
    expect_all("the namespace")
    look("policies")
    link(page, "the namespace").first.click()
    expect_all("this namespace")
    change_all(remove=True)
    expect(column(page, "Set by")).to_have_text(["the broker's settings"] * len(changes))


def test_the_transaction_that_holds_a_topic_back_is_aborted(page, broker):
    with RawConnection(broker.host, broker.port) as raw:
        raw.connect()
        raw.subscribe(ORDERS)
        raw.flow(10)
        raw.producer(ORDERS)
        txn = sending(raw, ORDERS, b"stuck")
        raw.publish(b"behind")
        page.goto("/#/why?topic=orders")
        expect(region(page, "Findings")).to_contain_text("holds back all messages")
        button(page, f"Abort transaction ({txn.most},{txn.least})").click()
        confirm(page, "Abort")
        assert raw.expect("MESSAGE").payload == b"behind"
        expect(region(page, "Findings")).not_to_contain_text("holds back")
