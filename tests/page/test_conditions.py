"""The page with many topics, a slow or lost connection, and names and payloads that look like code."""

import pulsar
import pytest
from playwright.sync_api import expect

from controls import button, column, link
from publishing import admin, make_partitions
from rawpulsar import RawConnection

MARKUP = "<img src=x onerror=alert(1)>&amp;'\"`"


@pytest.mark.long
def test_ten_thousand_partitions_over_a_slow_connection(page, broker, look):
    make_partitions(broker, "persistent://public/default/sensor", 10_000)
    for number in range(60):
        assert admin(broker, "PUT", f"/admin/v2/persistent/public/default/device-{number}")[0] == 204
    with RawConnection(broker.host, broker.port) as raw:
        raw.connect()
        raw.subscribe("persistent://public/default/sensor-partition-7777")
        raw.producer("persistent://public/default/sensor-partition-7777")
        raw.publish(b"x")
    network = page.context.new_cdp_session(page)
    network.send("Network.enable")
    network.send("Network.emulateNetworkConditions", {
        "offline": False, "latency": 300, "downloadThroughput": 50_000, "uploadThroughput": 50_000,
    })
    page.goto("/#/topics")
    expect(page.get_by_text("1–50 of 61")).to_be_visible()
    link(page, "Next").click()
    expect(page.get_by_text("51–61 of 61")).to_be_visible()
    link(page, "Backlog").click()
    rows = page.locator("tbody tr")
    expect(rows.first).to_contain_text("sensor 10,000 partitions")
    page.get_by_role("searchbox").press_sequentially("ce-5", delay=250)
    expect(rows).to_have_count(11)
    expect(page.get_by_role("searchbox")).to_have_value("ce-5")
    look("topics")
    page.goto("/#/topic?name=sensor")
    expect(page.get_by_text("1–50 of 10,000")).to_be_visible()
    link(page, "Backlog").click()
    expect(column(page, "Partition").first).to_contain_text("Partition 7777")
    link(page, "Messages").click()
    expect(page.get_by_text("choose one of them")).to_be_visible()
    page.get_by_label("Partition").fill("7777")
    button(page, "Search").click()
    expect(column(page, "Value")).to_have_text(["x"])
    sizes = page.evaluate("performance.getEntriesByType('resource').map(each => [each.name, each.decodedBodySize])")
    assert 0 < max(size for name, size in sizes if "/admin/" in name) < 25_000


def test_the_files_of_the_page_stay_small(page):
    page.goto("/#/topics")
    expect(page.get_by_role("heading", name="Topics", exact=True)).to_be_visible()
    sizes = page.evaluate("performance.getEntriesByType('resource').map(each => [each.name, each.decodedBodySize])")
    assert 100_000 < sum(size for name, size in sizes if "/ui/" in name) < 220_000


def test_names_and_payloads_stay_text(page, client, look):
    topic = f"{MARKUP} 50%+é#?{'long' * 30}"
    names = [f"{MARKUP}/%2F+", "..", "__proto__"]
    consumers = [client.subscribe(topic, name, consumer_name=MARKUP) for name in names]
    consumers[0].close()
    producer = client.create_producer(
        topic, producer_name=MARKUP, batching_enabled=True, batching_max_publish_delay_ms=600_000,
        compression_type=pulsar.CompressionType.LZ4,
    )
    for batch in [[MARKUP.encode(), b"\x00\xffbinary"], ["€".encode() * 400_000]]:
        for payload in batch:
            producer.send_async(payload, lambda *_: None, properties={MARKUP: "ü"}, partition_key="ключ")
        producer.flush()

    page.goto("/")
    expect(page.get_by_role("region", name="What is waiting")).to_contain_text(names[0])
    page.get_by_role("link", name=topic).last.click()
    expect(page.get_by_role("heading", level=1)).to_have_text(topic)
    expect(page.get_by_role("region", name="Producers")).to_contain_text(MARKUP)
    look("names")
    dialog = page.get_by_role("dialog")
    for name in names:
        page.get_by_role("button", name=f"Peek {name}").click()
        expect(column(page, "Value")).to_contain_text([f"{MARKUP}{MARKUP}=ü", "00 ff 62 69", "€€€"])
        page.go_back()
        expect(column(page, "Value")).to_have_count(0)
    link(page, "Messages").click()
    page.get_by_label("Payload contains").fill(MARKUP)
    page.get_by_label("Key").fill("ключ")
    button(page, "Search").click()
    expect(column(page, "Key")).to_have_text(["ключ"])
    link(page, "Clear filters").click()
    ids = column(page, "Message ID").get_by_role("button")
    expect(ids).to_have_count(3)
    ids.nth(1).click()
    expect(dialog).to_contain_text(f"Keyключ{MARKUP}ü")
    expect(dialog.locator("pre")).to_contain_text("..binary")
    expect(page.locator("main img, dialog img")).to_have_count(0)
    page.keyboard.press("Escape")
    look("names-messages")
    ids.first.click()
    expect(dialog).to_contain_text("1.1 MiB; only the beginning is shown€€€")


def test_topics_that_keep_nothing_or_cannot_be_addressed(page, client):
    consumer = client.subscribe("non-persistent://public/default/ticks", "live")
    page.goto(f"/#/topic?name={consumer.topic()}")
    subscriptions = page.get_by_role("region", name="Subscriptions")
    expect(subscriptions).to_contain_text("live")
    expect(subscriptions.get_by_role("button")).to_have_count(0)
    # The browser would drop this name from a path, and the request would be about another topic.
    page.goto("/#/topic?name=.")
    expect(page.locator("#problem")).to_contain_text("cannot address")
    expect(page.get_by_role("main")).to_be_empty()


def test_the_browser_is_told_to_refuse_markup(browser, broker):
    with browser.new_page() as page:
        policy = page.goto(broker.admin).headers["content-security-policy"]
        assert "default-src 'none'" in policy and "frame-ancestors 'none'" in policy and "unsafe" not in policy
        attempt = "() => { try { document.body.innerHTML = '<b>' } catch (error) { return error.name } }"
        assert page.evaluate(attempt) == "TypeError"


def test_the_theme_is_kept_and_a_restart_is_survived(page, broker):
    page.goto("/")
    page.get_by_role("button", name="Theme").click()
    page.reload()
    expect(page.locator("html")).to_have_css("color-scheme", "dark")
    expect(page.get_by_text("No topics yet")).to_be_visible()
    broker.kill()
    expect(page.locator("#problem")).to_contain_text("The broker does not answer. Showing the state of")
    broker.start()
    expect(page.locator("#problem")).to_be_empty()
