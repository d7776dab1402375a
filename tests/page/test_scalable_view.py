"""A scalable topic is one row, and has a view of its key ranges."""

import itertools
from urllib.parse import quote

import pytest
from playwright.sync_api import expect

from controls import BOTH, button, column, confirm, link, region
from harness.polling import eventually
from helpers.scalable_topic import ScalableTopic

MARKUP = "<img src=x onerror=alert(1)> a+b"


def test_a_scalable_topic_is_one_row_and_shows_its_ranges_with_their_load(page, broker, look):
    topic = ScalableTopic(broker, "orders").create(2, ["billing", MARKUP])
    topic.publish(0, b"a", b"b", b"c")
    topic.do("POST", "/split/0")
    topic.do("POST", "/split/3")
    page.goto("/#/topics")
    expect(column(page, "Topic")).to_have_text(["topic://public/default/orders 4 segments "])
    expect(column(page, "Backlog")).to_have_text(["6"])
    link(page, topic.name).click()
    sealed, ranges = region(page, "Sealed segments"), region(page, "Key ranges")
    expect(column(region(page, "Active segments"), "Keys")).to_have_text(["25\xa0%", "13\xa0%", "13\xa0%", "50\xa0%"])
    expect(column(sealed, "Waits for")).to_have_text([f"{MARKUP} (3 entries), billing (3 entries)", "The deletion of segment 0"])
    blocks = ranges.locator("svg.segment")
    assert blocks.evaluate_all("all => all.map(it => [it.getAttribute('x'), it.getAttribute('width')])") == [
        ["0%", "25%"], ["25%", "12.5%"], ["37.5%", "12.5%"], ["50%", "50%"]]
    with topic.producer(2) as light, topic.producer(4) as heavy:
        numbers = itertools.count()

        def bars_follow_the_load():
            for producer in light, heavy, heavy, heavy:
                producer.publish(b"x", next(numbers))
            heights = ranges.locator("rect.load").evaluate_all("all => all.map(it => it.height.baseVal.value)")
            return heights[1] > heights[0] > heights[2] == heights[3]

        eventually(bars_follow_the_load)
        button(page, "Pause").click()
    look("scalable", BOTH)
    button(page, "Resume").click()
    button(page, f"Delete {MARKUP}").click()
    confirm(page, "Delete")
    expect(column(region(page, "Subscriptions"), "Subscription")).to_have_text(["billing waiting"])
    button(page, "Skip billing").click()
    confirm(page, "Skip")
    expect(column(region(page, "Subscriptions"), "Backlog")).to_have_text(["0"])
    for tab, shown in ("Policies", "the broker's settings"), ("Permissions", "Grant permission"), ("Schema", "no schema"):
        link(page, tab).click()
        expect(page.get_by_text(shown).first).to_be_visible()


@pytest.mark.long
def test_a_scalable_topic_is_created_split_merged_and_deleted_after_a_question(page, broker):
    topic = ScalableTopic(broker, "<b>a b+c")
    page.goto("/#/topics")
    button(page, "Create topic").click()
    page.get_by_label("Name").fill(topic.name)
    confirm(page, "Create")
    expect(page.get_by_role("heading", level=1)).to_have_text("<b>a b+c")
    active = column(region(page, "Active segments"), "Segment")
    button(page, "Split segment 0").click()
    confirm(page, "Split")
    expect(active).to_have_text(["1 0000–7fff", "2 8000–ffff"])
    button(page, "Merge segments 1 and 2").click()
    confirm(page, "Merge")
    expect(active).to_have_text(["3 0000–ffff"])
    button(page, "Delete topic").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("to confirm").fill("another")
    button(dialog, "Delete").click()
    expect(dialog.get_by_role("alert")).to_have_text("That is not the name of this topic.")
    assert topic.ids("ACTIVE") == [3]
    dialog.get_by_label("to confirm").fill("<b>a b+c")
    confirm(page, "Delete")
    assert topic.call("GET")[0] == 404
    page.goto(f"/#/topic?name={quote(topic.name)}")
    expect(page.locator("#problem")).to_contain_text("not found")
