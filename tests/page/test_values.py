"""Values on the page, in saved files and published again, compared with what the official client wrote."""

import base64
import os
import random

import pulsar
import pytest
from playwright.sync_api import expect

from controls import button, column, confirm
from harness.polling import LIMIT_MS
from publishing import make_partitions
from saving import saved
from typed_messages import CASES

SEED = int(os.environ.get("VELA_FAULT_SEED", "1"))
COMPRESSIONS = [pulsar.CompressionType.NONE, pulsar.CompressionType.LZ4, pulsar.CompressionType.ZLib,
                pulsar.CompressionType.ZSTD, pulsar.CompressionType.SNAPPY]


@pytest.fixture
def arguments():
    return ["--max-message-size", "20000"]


def test_values_of_every_schema_type_are_exact_and_can_be_published_again(page, broker, client):
    draw = random.Random(SEED)
    for number, case in enumerate(CASES):
        topic, messages = f"typed-{number}", [case.draw(draw) for _ in range(6)]
        if draw.random() < 0.5:
            make_partitions(broker, f"persistent://public/default/{topic}", 2)
        case.upload(broker, topic)
        consumer = client.subscribe(topic, "s")
        producer = client.create_producer(topic, batching_enabled=draw.random() < 0.7, compression_type=draw.choice(COMPRESSIONS))
        for message in messages:
            producer.send_async(message.payload, lambda *_: None, partition_key="same", properties={"by": "client"})
        producer.flush()

        page.goto(f"/#/topic?name={topic}&tab=messages&order=oldest")
        expect(page.get_by_role("heading", name=topic)).to_be_visible()
        expect(column(page, "Key")).to_have_text([it.key or "same" for it in messages])
        cells = column(page, "Value").locator("code").all_text_contents()
        for message, cell, line in zip(messages, cells, saved(page), strict=True):
            assert message.is_shown_as(line["value"]), (SEED, case.kind, line)
            assert (base64.b64decode(line["payload"]), line["truncated"], line["problem"]) == (message.payload, False, None)
            assert cell.endswith("…") or message.is_shown_as(cell), (SEED, case.kind, cell)

        if case.definition is None and draw.random() < 0.7:
            continue
        column(page, "Message ID").get_by_role("button").first.click()
        shown = page.get_by_role("dialog").locator("pre").text_content()
        button(page, "Close").click()
        button(page, "Publish a message").click()
        page.get_by_role("dialog").get_by_label("Value (").fill(shown)
        page.get_by_role("dialog").get_by_label("Key").fill(messages[0].key or "same")
        confirm(page, "Publish")
        received = [consumer.receive(LIMIT_MS) for _ in range(len(messages) + 1)]
        [again] = [it for it in received if not it.properties()]
        # The page shows JSON without needless escapes.
        assert messages[0].is_shown_as(again.data().decode()) if case.kind == "JSON" else again.data() == messages[0].payload


def test_a_chunked_message_is_one_row_and_is_searched_whole(page, client):
    draw = random.Random(SEED)
    client.subscribe("large", "s")
    texts = [f"{draw.randbytes(40_000).hex()} end-{n}" for n in range(len(COMPRESSIONS))]
    producers = [client.create_producer("large", chunking_enabled=True, compression_type=it) for it in COMPRESSIONS]
    for producer, text in zip(producers, texts, strict=True):
        producer.send_async(text.encode(), lambda *_: None)
    for producer in producers:
        producer.send(b"small")
    page.goto("/#/topic?name=large&tab=messages")
    expect(column(page, "Value")).to_have_count(2 * len(texts))
    assert {line["value"] for line in saved(page)} == {*texts, "small"}
    page.goto("/#/topic?name=large&tab=messages&text=end-3")
    expect(column(page, "Value")).to_have_text([f"{texts[3][:300]}…"])
    column(page, "Message ID").get_by_role("button").click()
    expect(page.get_by_role("dialog")).to_contain_text("chunks")
    expect(page.get_by_role("dialog").locator("pre")).to_have_text(texts[3])
