"""Sending dead letters back."""

from playwright.sync_api import expect

from controls import BOTH, button, column, confirm, link
from publishing import admin, admin_path, make_partitions

JOBS = "persistent://public/default/jobs"
DEAD = f"{JOBS}-workers-DLQ"


def test_chosen_and_then_all_dead_letters_go_back_after_a_confirmation(page, broker, raw, look):
    make_partitions(broker, DEAD, 2)
    for topic, name in ((JOBS, "workers"), (JOBS, "audit"), (DEAD, "dead")):
        assert admin(broker, "PUT", f"{admin_path(topic)}/subscription/{name}")[0] == 204
    raw.producer(f"{DEAD}-partition-1")
    for n, origin in enumerate([JOBS, JOBS, JOBS, "<b>gone"]):
        raw.publish(b"job %d" % n, n, partition_key=f"customer-{n}", properties=[{"key": "REAL_TOPIC", "value": origin}])
    page.goto(f"/#/topic?name={DEAD}&tab=messages&subscription=dead&order=oldest")
    page.get_by_role("checkbox", name="Choose").nth(1).check()
    look("dead-letters")
    button(page, "Replay 1 chosen").click()
    expect(page.get_by_role("dialog").get_by_role("listitem")).to_have_text(f"1 letter to {JOBS}Received by audit, workers")
    confirm(page, "Replay 1 letter")
    expect(column(page, "Key")).to_have_text(["customer-0", "customer-2", "customer-3"])
    expect(page.get_by_role("checkbox", checked=True)).to_have_count(0)

    link(page.get_by_label("Parts"), "Overview").click()
    button(page, "Replay dead").click()
    expect(page.get_by_role("dialog")).to_contain_text("Not sent (1): persistent://public/default/<b>gone")
    look("replay", BOTH)
    confirm(page, "Replay 2 letters")
    raw.subscribe(JOBS, "workers")
    raw.flow(3)
    assert [message.payload for message in raw.messages(3)] == [b"job 1", b"job 0", b"job 2"]
    button(page, "Replay dead").click()
    expect(page.get_by_role("dialog")).to_contain_text("Found nothing to send in the backlog of dead.")


def test_a_replayed_letter_of_a_batch_leaves_the_list(page, broker, client):
    for topic, name in ((JOBS, "workers"), (DEAD, "dead")):
        assert admin(broker, "PUT", f"{admin_path(topic)}/subscription/{name}")[0] == 204
    producer = client.create_producer(DEAD, batching_enabled=True, batching_max_publish_delay_ms=60_000)
    for n in range(3):
        producer.send_async(b"job", lambda *_: None, partition_key=f"customer-{n}", properties={"REAL_TOPIC": JOBS})
    producer.flush()
    page.goto(f"/#/topic?name={DEAD}&tab=messages&order=oldest")
    expect(page.get_by_text("also those that were replayed")).to_be_visible()
    page.get_by_role("checkbox", name="Choose").nth(1).check()
    button(page, "Replay 1 chosen").click()
    confirm(page, "Replay 1 letter")
    expect(column(page, "Key")).to_have_text(["customer-0", "customer-2"])
