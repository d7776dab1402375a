"""Following new messages, and saving messages."""

import base64
import json

import pytest
from playwright.sync_api import expect

from controls import BOTH, button, column, confirm, press, region
from publishing import admin, admin_path, make_partitions, topic_stats
from rawpulsar import RawConnection

ORDERS = "persistent://public/default/orders"


def saved(page, scope=None):
    with page.expect_download() as download:
        button(scope or page, "Save").click()
    return [json.loads(line) for line in download.value.path().read_bytes().splitlines()]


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
