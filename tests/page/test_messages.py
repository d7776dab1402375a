"""Finding, reading and publishing messages."""

import base64
import json
import struct
from datetime import UTC, datetime

from playwright.sync_api import expect

from controls import BOTH, button, column, confirm, link, region
from harness.polling import LIMIT_MS
from publishing import admin, admin_path, make_partitions, publish_raw
from rawpulsar import batch_payload
from rawpulsar.wire import varint
from typed_messages import READING, delimited, record

ORDERS = "persistent://public/default/orders"
NOON = int(datetime(2030, 5, 17, 12, tzinfo=UTC).timestamp() * 1000)
ORDER = {"type": "record", "name": "Order", "namespace": "shop", "fields": [
    {"name": "id", "type": "long"},
    {"name": "note", "type": ["null", "string"], "default": None},
    {"name": "state", "type": {"type": "enum", "name": "State", "symbols": ["NEW", "PAID"]}},
    {"name": "history", "type": {"type": "array", "items": "State"}},
]}


def search(broker, topic=ORDERS, path="", **query):
    """The payloads of all pages of a search."""
    found = []
    while True:
        status, answer = admin(broker, "POST", f"{admin_path(topic)}{path}/searchMessages", query)
        assert status == 200, answer
        found += [base64.b64decode(message["payload"]) for message in answer["messages"]]
        query["next"] = answer["next"]
        if not answer["next"]:
            return found


def add_schema(broker, topic, kind, definition="", **properties):
    text = definition if isinstance(definition, str) else json.dumps(definition)
    body = {"type": kind, "schema": text, "properties": properties}
    status, answer = admin(broker, "POST", f"/admin/v2/schemas/public/default/{topic}/schema", body)
    assert status == 200, answer


def long(value):
    """A number in Avro's encoding."""
    return varint((value << 1) ^ (value >> 63))


def java_string_hash(text):
    return sum(ord(unit) * 31**power for power, unit in enumerate(reversed(text))) % 2**31


def test_find_a_message_by_key_property_text_and_time(page, broker, raw, look):
    make_partitions(broker, ORDERS, 3)
    for index in range(3):
        raw.producer(f"{ORDERS}-partition-{index}", producer_id=index)
    for n in range(120):
        payload = json.dumps({"order": n, "total": 9007199254740993, "items": [{"sku": f"A-{n}", "count": 2}]}).encode()
        properties = [{"key": "shop", "value": ["eu", "us"][n % 2]}, *([{"key": "retry", "value": "1"}] * (n == 7))]
        raw.publish(payload, n, n % 3, partition_key=f"customer-{n % 40}", publish_time=NOON + 1000 * n, properties=properties)

    def expect_orders(numbers, **fields):
        for label, value in fields.items():
            control = page.get_by_label(label.replace("_", " "), exact=True)
            control.select_option(value) if label in ("Order", "Partition") else control.fill(value)
        if fields:
            button(page, "Search").click()
        expect(column(page, "Value")).to_contain_text([f'"order": {n},' for n in numbers])
        expect(column(page, "Value")).to_have_count(len(numbers))

    page.goto("/#/topic?name=orders")
    link(page, "Messages").click()
    expect_orders(range(119, 69, -1))
    button(page, "Show more").click()
    expect_orders(range(119, 19, -1))
    expect_orders([87, 47, 7], Key="customer-7")
    expect(page.get_by_text("3 messages · searched 120 of 120 entries")).to_be_visible()
    expect_orders([7], Property="retry")
    expect_orders([], Property="shop=eu")
    expect_orders([118, 116, 114, 112, 110], Key="", Payload_contains="A-11")
    expect_orders([40, 7], Property="", Payload_contains="", Selector="retry > 0 OR JMSXGroupID LIKE '%-0' AND JMSXGroupSeq = 40")
    link(page, "Clear filters").click()
    expect(page.get_by_label("Selector", exact=True)).to_be_empty()
    # The browser's clock is two hours ahead of UTC.
    expect_orders(range(61, 71), Published_from="2030-05-17T14:01:01", Published_before="2030-05-17T14:01:11", Order="oldest")
    expect(column(page, "Published").first).to_have_text("2030-05-17 14:01:01.000")
    look("messages", BOTH)
    expect_orders([62, 65, 68], Partition="2")
    page.reload()
    expect_orders([62, 65, 68])
    expect(page.get_by_label("Published from")).to_have_value("2030-05-17T14:01:01")
    column(page, "Message ID").get_by_role("button").first.click()
    assert '\n  "total": 9007199254740993,\n' in page.get_by_role("dialog").locator("pre").inner_text()
    look("message")


def test_a_search_finds_the_text_that_is_shown(page, broker, raw):
    raw.producer(ORDERS)
    raw.publish_batch([json.dumps({"name": name}).encode() for name in ["Zoë 😀", "Zoe", r"Zo\u00eb", "Zoë\u202e"]])
    page.goto("/#/topic?name=orders&tab=messages&text=Zoë")
    expect(column(page, "Value")).to_have_text([r'{"name": "Zoë\u202e"}', '{"name": "Zoë 😀"}'])

    add_schema(broker, "typed", "AVRO", ORDER)
    raw.producer("persistent://public/default/typed", producer_id=2)
    raw.publish_batch([long(n) + long(0) + long(int(n == 7)) + long(0) for n in range(1100)], producer_id=2)
    page.goto("/#/topic?name=typed&tab=messages&text=PAID")
    expect(column(page, "Value")).to_have_text(['{"id":7,"note":null,"state":"PAID","history":[]}'])


def test_json_is_found_by_the_text_that_the_application_wrote(page, raw):
    raw.producer(ORDERS)
    values = [json.dumps({"text": text}) for text in ['<a href="x">', r"C:\dir", "other"]]
    raw.publish_batch([value.encode() for value in values])
    page.goto("/#/topic?name=orders&tab=messages")
    expect(page.get_by_label("Payload contains")).to_have_attribute("placeholder", "text, case-sensitive")
    for typed, value in zip(['<a href="x">', r"C:\dir", " other "], values, strict=True):
        page.get_by_label("Payload contains").fill(typed)
        button(page, "Search").click()
        expect(column(page, "Value")).to_have_text([value])


def test_a_time_range_finds_messages_that_were_stored_after_later_ones(page, raw):
    raw.producer(ORDERS)
    for sequence, (seconds, text) in enumerate([(1, "on time"), (3, "later"), (0, "batched"), *[(90, "much later")] * 5, (0, "from afar")]):
        raw.publish(text.encode(), sequence, publish_time=NOON + 1000 * seconds)
    page.goto("/#/topic?name=orders&tab=messages&order=oldest&from=2030-05-17T12:00:00Z&to=2030-05-17T12:00:01Z")
    expect(column(page, "Value")).to_have_text(["batched"])
    expect(region(page, "Messages")).to_contain_text("Left out: 6 entries")
    link(page, "Search them too").click()
    expect(column(page, "Value")).to_have_text(["batched", "from afar"])


def test_a_backlog_lacks_the_acknowledged_messages_of_a_batch(page, broker, raw):
    assert admin(broker, "PUT", f"{admin_path(ORDERS)}/subscription/billing")[0] == 204
    raw.producer(ORDERS)
    raw.publish_batch([b"%d" % n for n in range(100)])
    ledger, entry = admin(broker, "POST", f"{admin_path(ORDERS)}/searchMessages", {})[1]["messages"][0]["id"].split(":")
    target = {"ledgerId": int(ledger), "entryId": int(entry), "batchIndex": 60}
    assert admin(broker, "POST", f"{admin_path(ORDERS)}/subscription/billing/resetcursor", target)[0] == 204
    page.goto("/#/topic?name=orders&tab=messages&order=oldest&subscription=billing")
    expect(column(page, "Value")).to_have_text([f"{n}" for n in range(60, 100)])


def test_enter_opens_the_first_match_of_the_search(page, raw):
    raw.producer(ORDERS)
    page.goto("/#/topics")
    expect(page.locator("tbody a")).to_have_count(1)
    page.keyboard.press("/")
    page.keyboard.type("ord")
    page.keyboard.press("Enter")
    expect(link(page, "Messages")).to_be_visible()


def test_a_search_has_every_message_once_and_acknowledges_none(broker, raw):
    raw.subscribe(ORDERS, "billing", sub_type="Shared")
    positions = publish_raw(raw, ORDERS, 700)
    raw.producer(ORDERS)
    raw.publish_batch([b"%d" % n for n in range(700, 830)])
    everything = [b"%d" % n for n in range(830)]
    raw.ack(*positions[:100], *positions[101:699:2])
    backlog = [*everything[100:699:2], *everything[699:]]
    for _ in range(2):
        assert search(broker, order="oldest") == everything
        assert search(broker) == everything[::-1]
        assert search(broker, path="/subscription/billing", order="oldest") == backlog
        assert search(broker, path="/subscription/billing", text="7") == [n for n in backlog[::-1] if b"7" in n]
    assert search(broker, id=f"{positions[0][0]}:700:3") == [b"703"]


def test_a_bad_search_is_refused_with_its_reason(broker, raw):
    raw.producer(ORDERS)
    for path, query, status, reason in [
        ("", [], 400, "JSON object"),
        ("", {"key": 7}, 400, "key must be a string"),
        ("", {"bulk": 1}, 400, "true or false"),
        ("", {"from": -1}, 400, "from must be a time"),
        ("", {"order": "any"}, 400, "newest or oldest"),
        ("", {"id": "1:-1"}, 400, "ledger:entry"),
        ("", {"next": ["1:2"]}, 400, "previous response"),
        ("", {"next": [None, None]}, 409, "number of partitions has changed"),
        ("/subscription/nobody", {}, 404, "Subscription nobody not found"),
        ("-missing", {}, 404, "not found"),
    ]:
        answer = admin(broker, "POST", f"{admin_path(ORDERS)}{path}/searchMessages", query)
        assert answer[0] == status and reason in answer[1]["reason"], (query, answer)


def test_malformed_entries_are_listed_with_their_problem(page, raw):
    raw.producer(ORDERS)
    for sequence, (payload, metadata) in enumerate([
        (batch_payload([b"whole", b"cut"])[:-1], {"num_messages_in_batch": 2}),
        (b"not LZ4", {"compression": "LZ4", "uncompressed_size": 1 << 30}),
        (b"\x01\x02", {"encryption_keys": [{"key": "k", "value": b"v"}]}),
        (b"part", {"uuid": "u", "chunk_id": 2, "num_chunks_from_msg": 3, "total_chunk_msg_size": 12}),
        (b"", {"null_value": True, "publish_time": 2**64 - 1}),
    ]):
        raw.publish(payload, sequence, **metadata)
    page.goto("/#/topic?name=orders&tab=messages&order=oldest")
    expect(column(page, "Value")).to_contain_text(["whole", "essage 1", "1073741824", "is encrypted", "were not found", "null"])


def test_payloads_that_their_schemas_do_not_describe_are_shown_with_the_reason(page, broker, raw):
    reading = delimited(1, b"oven") + delimited(2, long(-1), long(300)) + delimited(3, b"\x20\x01") + b"\x48\x07"
    order = long(2**63 - 1) + long(1) + long(2) + "ü".encode() + long(1) + long(-2) + long(2) + long(0) + long(1) + long(0)
    decoded = '{"id":9223372036854775807,"note":"ü","state":"PAID","history":["NEW","PAID"]}'

    outermost = [{"number": 1, "name": "name", "type": "STRING"}, {"number": 3, "name": "next", "type": "MESSAGE"}]
    info = {"__PARSING_INFO__": json.dumps(outermost)}
    cases = [
        ("AVRO", ORDER, {}, {order: decoded, order[:-1]: "cannot be decoded: it ends too early"}),
        ("AVRO", record("R", none={"type": "array", "items": "null"}), {}, {long(2**60): "too many values"}),
        ("AVRO", record("R", next=["null", "R"]), {}, {long(1) * 500: "nested too deeply"}),
        ("PROTOBUF_NATIVE", READING, {}, {reading: '{"oven_name":"oven","values":[-1,300],"next":{"unit":"KELVIN"},"9":7}'}),
        ("PROTOBUF", record("R", name="string"), info, {reading[:6] + delimited(3, b"\x20\x01"): '{"name":"oven","next":{"4":1}}'}),
        ("INT64", "", {}, {b"x": "1 bytes instead of 8"}),
    ]
    for number, (kind, definition, properties, payloads) in enumerate(cases):
        topic = f"typed-{number}"
        add_schema(broker, topic, kind, definition, **properties)
        raw.producer(f"persistent://public/default/{topic}", producer_id=number)
        for sequence, payload in enumerate(payloads):
            raw.publish(payload, sequence, number, schema_version=bytes(8))
        page.goto(f"/#/topic?name={topic}&tab=messages&order=oldest")
        expect(page.locator("tbody tr")).to_contain_text(list(payloads.values()))


def test_each_message_is_read_by_its_own_version_of_the_schema(page, broker, raw, look):
    add_schema(broker, "orders", "AVRO", ORDER)
    later = {**ORDER, "fields": [*ORDER["fields"], {"name": "text", "type": "string", "default": ""}]}
    add_schema(broker, "orders", "AVRO", later)
    raw.producer(ORDERS)
    raw.publish(bytes(4), 0, schema_version=bytes(8))
    raw.publish(bytes(4) + long(5000) + b"x" * 5000, 1, schema_version=struct.pack(">q", 1))
    page.goto("/#/topic?name=orders&tab=messages")
    expect(column(page, "Value")).to_contain_text(['"text":"xxx', '{"id":0,"note":null,"state":"NEW","history":[]}'])
    column(page, "Message ID").get_by_role("button").first.click()
    expect(page.get_by_role("dialog")).to_contain_text("AVRO, version 1")
    expect(page.get_by_role("dialog").locator("pre")).to_contain_text(f'"text": "{"x" * 5000}"')
    page.keyboard.press("Escape")

    link(page, "Schema").click()
    expect(column(page, "Change")).to_have_text(["Adds text.", "First version"])
    types = column(region(page, "Fields of version 1"), "Type")
    expect(types).to_have_text(["long", "null or string", "shop.State", "array<shop.State>", "string"])
    look("schema")
    link(page, "Version 0").click()
    expect(column(region(page, "Fields of version 0"), "Field")).to_have_text(["id", "note", "state", "history"])


def test_a_test_message_reaches_the_partition_of_its_key_and_adds_no_schema(page, broker, client):
    make_partitions(broker, ORDERS, 7)
    consumer = client.subscribe(ORDERS, "billing")
    page.goto("/#/topic?name=orders&tab=messages")
    expect(page.get_by_text("No messages are stored")).to_be_visible()
    button(page, "Publish a message").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Value (text)").fill("two\nlines €")
    dialog.get_by_label("Key").fill("customer-123456")
    dialog.get_by_label("Properties").fill("test")
    button(dialog, "Publish").click()
    expect(dialog.get_by_role("alert")).to_contain_text("name=value")
    dialog.get_by_label("Properties").fill("test=a=b\n by = me \n")
    confirm(page, "Publish")
    expect(column(page, "Key")).to_have_text(["customer-123456"])
    message = consumer.receive(LIMIT_MS)
    assert (message.data().decode(), message.properties()) == ("two\nlines €", {"test": "a=b", "by": "me"})
    assert admin(broker, "GET", "/admin/v2/schemas/public/default/orders/schemas") == (200, {"getSchemaResponses": []})
    assert message.topic_name() == f"{ORDERS}-partition-{java_string_hash('customer-123456') % 7}"


def test_a_test_message_begins_as_a_sample_of_the_schema(page, broker, raw, look):
    add_schema(broker, "orders", "AVRO", ORDER)
    raw.subscribe(ORDERS)
    page.goto("/#/topic?name=orders&tab=messages")
    button(page, "Publish a message").click()
    dialog = page.get_by_role("dialog")
    value = dialog.get_by_label("Value (as JSON")
    sample = json.loads(value.input_value())
    look("publish")
    value.fill(json.dumps(sample | {"state": "LOST"}))
    button(dialog, "Publish").click()
    expect(dialog.get_by_role("alert")).to_contain_text("does not fit the schema: state")
    value.fill(json.dumps(sample | {"id": 2**63 - 1}))
    confirm(page, "Publish")
    expect(column(page, "Value")).to_have_text(['{"id":9223372036854775807,"note":"","state":"NEW","history":[]}'])


def test_json_that_typed_consumers_could_not_read_is_not_published(page, broker, raw):
    add_schema(broker, "orders", "JSON", ORDER)
    raw.subscribe(ORDERS)
    page.goto("/#/topic?name=orders&tab=messages")
    button(page, "Publish a message").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Value (as JSON").fill('{"id":"not a number"}')
    button(dialog, "Publish").click()
    expect(dialog.get_by_role("alert")).to_contain_text("id: expected a value of the type long")
    assert search(broker) == []
