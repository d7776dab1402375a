"""Looking ahead at scheduled messages, and cancelling one."""

import time

from playwright.sync_api import expect

from controls import BOTH, button, column, confirm, link, region
from publishing import admin, admin_path, make_partitions

JOBS = "persistent://public/default/jobs"


def test_the_next_scheduled_message_is_opened_and_cancelled_for_one_subscription(page, broker, raw, look):
    make_partitions(broker, JOBS, 2)
    for index, name in enumerate(("mailer", "workers")):
        assert admin(broker, "PUT", f"{admin_path(JOBS)}/subscription/{name}")[0] == 204
        raw.producer(f"{JOBS}-partition-{index}", producer_id=index)
    for n, hours in enumerate((12, 2, 3, 4, 48, 1000)):
        raw.publish(b"in %d hours" % hours, n, n % 2, deliver_at_time=int(time.time() + 3600 * hours) * 1000)
    page.goto(f"/#/topic?name={JOBS}")
    link(page, "Scheduled").click()
    expect(column(page, "Entries")).to_have_text(list("0003111"))
    expect(column(page, "Partition")).to_have_text(list("101001"))
    expect(column(page, "Value")).to_have_text([f"in {hours} hours" for hours in (2, 3, 4, 12, 48, 1000)])
    look("scheduled", BOTH)
    column(page, "Message ID").first.get_by_role("button").click()
    expect(page.get_by_role("dialog").locator("pre")).to_have_text("in 2 hours")
    button(page, "Close").click()
    region(page, "Next").get_by_role("button", name="Cancel").first.click()
    confirm(page, "Do not deliver")
    expect(column(page, "Entries")).to_have_text(list("0002111"))
    expect(column(page, "Partition")).to_have_text(list("01001"))
    page.get_by_label("Subscription", exact=True).select_option("workers")
    expect(column(page, "Entries")).to_have_text(list("0003111"))


def test_every_scheduled_message_can_be_found_and_cancelled(page, broker, raw, look):
    assert admin(broker, "PUT", f"{admin_path(JOBS)}/subscription/mailer")[0] == 204
    raw.producer(JOBS)
    raw.publish(b"due", 0)
    for n in range(1, 61):
        raw.publish(b"job %d" % n, n, partition_key=f"key-{n}", deliver_at_time=int(time.time() + 3600 + n) * 1000)
    page.goto(f"/#/topic?name={JOBS}&tab=scheduled")
    link(page, "List and search all").click()
    button(page, "Show more").click()
    expect(column(page, "Value")).to_have_text([f"job {n}" for n in range(1, 61)])
    page.get_by_label("Key", exact=True).fill("key-58")
    button(page, "Search").click()
    expect(column(page, "Value")).to_have_text(["job 58"])
    look("scheduled-search")
    page.get_by_role("button", name="Cancel").click()
    expect(page.get_by_role("dialog")).to_contain_text("will not receive 1 message")
    confirm(page, "Do not deliver")
    expect(page.locator("#toast")).to_contain_text("Cancelled 1 message")
    expect(page.get_by_text("No message matches")).to_be_visible()
