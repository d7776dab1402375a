"""What an operator comes to the page for, from the first view to the effect on a real client."""

import re

import pulsar
import pytest
from playwright.sync_api import expect

from publishing import admin, topic_stats
from waiting import LIMIT_MS, drain

ORDERS = "persistent://public/default/orders"
BOTH = ("dark", "light")


def region(page, name):
    return page.get_by_role("region", name=name, exact=True)


def button(scope, name):
    return scope.get_by_role("button", name=name, exact=True)


def press(page, control):
    """Reaches a control with Tab alone, and presses Enter."""
    expect(control).to_be_visible()
    for _ in range(40):
        if control.evaluate("element => element === document.activeElement"):
            return page.keyboard.press("Enter")
        page.keyboard.press("Tab")
    raise AssertionError(f"Tab does not reach {control}")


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
    expect(found).to_contain_text(re.compile(r"for \d+ (s|min).*pulsar-admin namespaces set-publish-rate"))
    look("why")
    assert admin(broker, "DELETE", rate)[0] == 204
    producer.flush()
    expect(found).to_contain_text(["Nothing in the broker holds it"])


@pytest.mark.parametrize("arguments", [["--max-unacked-messages-per-consumer", "4"]])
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
    expect(page.get_by_role("link", name="orders")).to_be_focused()
    page.keyboard.press("Enter")
    expect(region(page, "Consumers").locator("[data-label=Unacked]")).to_have_text("4")
    expect(region(page, "Consumers").locator("[data-label=Permits]")).to_have_text("996")
    look("topic", BOTH)

    dialog = page.get_by_role("dialog")
    press(page, button(page, "Peek billing"))
    expect(dialog.locator("pre")).to_have_text('{"order": 0, "total": NaN}')
    press(page, button(dialog, "Next"))
    expect(dialog.locator("pre")).to_contain_text('"order": 1')
    look("peek")
    page.keyboard.press("Escape")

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

    def confirm(verb):
        button(dialog, verb).click()
        expect(dialog).to_have_count(0)

    page.goto("/")
    expect(page.get_by_text("No topics yet")).to_be_visible()
    look("empty")
    page.set_viewport_size({"width": 375, "height": 740})
    button(page, "create one").click()
    dialog.get_by_label("Name").fill("no/such/orders")
    button(dialog, "Create").click()
    expect(dialog.get_by_role("alert")).to_have_text("Namespace not found")
    dialog.get_by_label("Name").fill("orders")
    confirm("Create")
    button(page, "Create subscription").click()
    dialog.get_by_label("Name").fill("s")
    confirm("Create")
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
        confirm(verb)
        assert backlog(broker, "s") == left, option

    consumer = client.subscribe(ORDERS, "s", consumer_type=pulsar.ConsumerType.Shared)
    assert len(drain(consumer, 3)) == 3
    button(page, "Unload").click()
    confirm("Unload")
    assert len(drain(consumer, 3)) == 3
