"""Following new messages, and saving messages."""

import base64

import pytest
from playwright.sync_api import expect

from controls import BOTH, button, column, confirm, press, region
from publishing import admin, admin_path, make_partitions, topic_stats
from rawpulsar import RawConnection
from saving import saved

ORDERS = "persistent://public/default/orders"


def test_new_messages_are_followed_and_saved_whole(page, broker, raw, look):
    raw.subscribe(ORDERS, "billing")
    raw.producer(ORDERS)
    payloads = [b"long" * 2000, b"\x00\xff", b"<b>new</b>"]
    raw.publish(payloads[0], partition_key="k", properties=[{"key": "__proto__", "value": "p"}])
    page.goto("/#/topic?name=orders&tab=messages")
    press(page, button(page, "Follow"))
    raw.publish_batch(payloads[1:], 1)
    expect(column(page, "Value")).to_contain_text(["<b>new</b>", "00 ff", "long"])
    expect(button(page, "Stop following")).to_be_focused()
    look("follow", BOTH)
    lines = saved(page)[::-1]
    assert [base64.b64decode(line["payload"]) for line in lines] == payloads
    assert [line["value"] for line in lines] == ["long" * 2000, None, "<b>new</b>"]
    assert (lines[0]["key"], lines[0]["properties"], lines[0]["truncated"]) == ("k", {"__proto__": "p"}, False)
    subscriptions = topic_stats(broker, ORDERS)["subscriptions"]
    assert {name: each["msgBacklog"] for name, each in subscriptions.items()} == {"billing": 2}


def test_all_matches_are_saved_and_not_only_those_that_are_listed(page, raw):
    raw.producer(ORDERS)
    raw.publish_batch([b"%s %d" % (b"odd" if n % 2 else b"even", n) for n in range(2400)])
    page.goto("/#/topic?name=orders&tab=messages&text=odd&order=oldest")
    expect(region(page, "Messages")).to_contain_text("50 messages so far")
    assert [line["value"] for line in saved(page)] == [f"odd {n}" for n in range(1, 2400, 2)]
    expect(page.locator("#toast")).to_have_text("Saved 1,200 messages")


@pytest.mark.long
def test_following_outlasts_new_partitions_and_a_restart(page, broker):
    def publish(partition, *payloads):
        with RawConnection(broker.host, broker.port) as raw:
            raw.connect()
            raw.producer(f"{ORDERS}-partition-{partition}")
            raw.publish_batch(payloads)

    make_partitions(broker, ORDERS, 2)
    assert admin(broker, "PUT", f"{admin_path(ORDERS)}/subscription/billing")[0] == 204
    page.goto("/#/topic?name=orders&tab=messages&text=wanted")
    button(page, "Follow").click()
    publish(1, b"wanted 1", b"other")
    expect(column(page, "Value")).to_have_text(["wanted 1"])
    button(page, "Add partitions").click()
    confirm(page, "Add")
    publish(2, b"wanted 2")
    expect(column(page, "Partition")).to_have_text(["2", "1"])
    broker.stop()
    expect(region(page, "Messages")).to_contain_text("Trying again")
    broker.start()
    publish(1, b"wanted 3")
    expect(column(page, "Value")).to_have_text(["wanted 3", "wanted 2", "wanted 1"])
    column(page, "Message ID").get_by_role("button").last.click()
    assert [line["value"] for line in saved(page, page.get_by_role("dialog"))] == ["wanted 1"]


@pytest.mark.long
def test_following_a_flood_keeps_the_newest_and_says_what_it_left_out(page, raw):
    raw.subscribe(ORDERS)
    raw.producer(ORDERS)
    page.goto("/#/topic?name=orders&tab=messages")
    expect(button(page, "Save")).to_be_disabled()
    for start in range(0, 9000, 1500):
        raw.publish_batch([b"%d" % n for n in range(start, start + 1500)], start)
    button(page, "Follow").click()
    expect(region(page, "Messages")).to_contain_text("it left out")
    raw.publish(b"last", 9000)
    expect(column(page, "Value").first).to_have_text("last")
    expect(column(page, "Value")).to_have_count(50)
    button(page, "Stop following").click()
    numbers = [int(line["value"]) for line in saved(page)[1:]]
    assert numbers == list(range(numbers[0], numbers[0] - 999, -1))
