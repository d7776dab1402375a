"""REST produce, with the official client as the consumer."""

import json
import struct
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection

import pulsar
import pytest

from harness.polling import LIMIT_MS, eventually
from helpers.raw_websocket import encoded
from helpers.secured import TOPIC, secured_broker
from helpers.web_port import WebPort, path_of
from waiting import drain

pytestmark = pytest.mark.vela_only

RECORD = {"type": "record", "name": "R", "namespace": "n", "fields": [
    {"name": "int", "type": "int"},
    {"name": "maybe", "type": ["null", "string", "R"]},
    {"name": "list", "type": {"type": "array", "items": "long"}},
    {"name": "map", "type": {"type": "map", "values": "boolean"}},
    {"name": "enum", "type": {"type": "enum", "name": "E", "symbols": ["A", "B"]}},
    {"name": "bytes", "type": "bytes"},
    {"name": "fixed", "type": {"type": "fixed", "name": "F", "size": 1}},
    {"name": "double", "type": "double"},
]}
INNER = {"int": 0, "maybe": None, "list": [], "map": {}, "enum": "A", "bytes": "", "fixed": "a", "double": 0}
OUTER = {"int": -65, "maybe": {"n.R": INNER}, "list": [1, 64], "map": {"k": True}, "enum": "B", "bytes": "\xff", "fixed": "b", "double": 1}
BINARY = b"\x81\x01\x04" + bytes(6) + b"a" + bytes(8) + b"\x04\x02\x80\x01\x00\x02\x02k\x01\x00\x02\x02\xffb" + struct.pack("<d", 1)


@pytest.fixture
def web(broker):
    return WebPort(broker)


def schema(kind, definition=None):
    return json.dumps({"type": kind, "schema": encoded(json.dumps(definition).encode()) if definition else ""})


def post(web, topic, *messages, **fields):
    body = {"messages": [each if isinstance(each, dict) else {"payload": each} for each in messages], **fields}
    return web.call("POST", f"/topics/{path_of(topic)}", body)


def results(web, topic, *messages, **fields):
    status, answer = post(web, topic, *messages, **fields)
    assert status == 200, answer
    return answer["messagePublishResults"]


def codes(web, topic, *messages, **fields):
    return [each["errorCode"] for each in results(web, topic, *messages, **fields)]


def test_messages_keep_their_fields_and_register_their_schema(web, client, topic):
    consumer = client.subscribe(topic, "s")
    first = {"payload": "é", "key": "k", "properties": {"p": "v"}, "eventTime": "1700000000000"}
    status, answer = post(web, topic, first, "two", producerName="me")
    one, two = consumer.receive(LIMIT_MS), consumer.receive(LIMIT_MS)
    ids = [f"{each.message_id().ledger_id()}:{each.message_id().entry_id()}:-1" for each in (one, two)]
    expected = [{"messageId": each, "errorCode": 0, "schemaVersion": 0} for each in ids]
    assert (status, answer) == (200, {"messagePublishResults": expected, "schemaVersion": 0})
    assert (one.data().decode(), one.partition_key(), one.properties()) == ("é", "k", {"p": "v"})
    assert (one.event_timestamp(), one.producer_name(), two.data()) == (1700000000000, "me", b"two")
    assert web.admin("GET", f"schemas/{topic.split('://')[1]}/schema")["type"] == "STRING"
    assert web.admin("GET", f"{topic}/stats")["publishers"] == []
    status, refused = post(web, topic, "1", valueSchema=schema("INT32"))
    assert status == 500 and "Incompatible" in refused["reason"]


@pytest.mark.parametrize(("kind", "definition", "good", "stored", "bad"), [
    ("BOOLEAN", None, "True", b"\x01", ["yes"]),
    ("INT8", None, "-1", b"\xff", ["128"]),
    ("INT32", None, "258", b"\0\0\1\2", ["many", ""]),
    ("DOUBLE", None, "1.5", struct.pack(">d", 1.5), ["x"]),
    ("TIMESTAMP", None, "1700000000000", struct.pack(">q", 1700000000000), ["today"]),
    ("INSTANT", None, "1969-12-31T23:59:59.25Z", struct.pack(">qi", -1, 250_000_000), ["1970-01-01"]),
    ("LOCAL_DATE_TIME", None, "1969-12-30T00:00:01", struct.pack(">qq", -2, 10**9), ["1970-02-30T00:00"]),
    ("JSON", RECORD, '{"z": "a \\" \\\\", "a": 1.10}', b'{"z":"a \\" \\\\","a":1.10}', ["{"]),
    ("AVRO", RECORD, json.dumps(OUTER), BINARY, [
        json.dumps(INNER | wrong) for wrong in ({"int": 2**31}, {"maybe": "x"}, {"enum": "C"}, {"bytes": "€"}, {"fixed": ""})
    ] + ["{}"]),
])
def test_a_payload_is_encoded_by_its_schema_or_refused(web, client, topic, kind, definition, good, stored, bad):
    consumer = client.subscribe(topic, "s")
    assert codes(web, topic, *bad, good, valueSchema=schema(kind, definition)) == [2] * len(bad) + [0]
    assert codes(web, topic, good, schemaVersion=0) == [0]
    assert [consumer.receive(LIMIT_MS).data() for _ in range(2)] == [stored, stored]


def test_pairs(web, client, topic):
    separated, inline = client.subscribe(topic, "s"), client.subscribe(f"{topic}-inline", "s")
    assert codes(web, topic, {"payload": "v", "key": "1"}, keySchema=schema("INT8")) == [0]
    message = separated.receive(LIMIT_MS)
    assert (message.partition_key(), message.data()) == (encoded(b"\x01"), b"v")
    properties = {"key.schema.type": "INT8", "value.schema.type": "STRING", "kv.encoding.type": "INLINE"}
    stored = {"type": "KEY_VALUE", "schema": '{"key":"","value":""}', "properties": properties}
    web.admin("POST", f"schemas/{topic.split('://')[1]}-inline/schema", stored)
    assert codes(web, f"{topic}-inline", {"payload": "v", "key": "1"}, {"payload": "v", "key": "x"}, schemaVersion=0) == [0, 2]
    assert inline.receive(LIMIT_MS).data() == b"\0\0\0\1\1\0\0\0\1v"


def test_partitions(web, topic):
    def partitions(path, count=1):
        return [(each["errorCode"], each["messageId"].split(":")[-1]) for each in results(web, path, *"x" * count)]

    web.admin("PUT", f"{topic}/partitions", 3)
    assert partitions(topic, 4) == [(0, "0"), (0, "1"), (0, "2"), (0, "0")]
    assert partitions(f"{topic}/partitions/2") == [(0, "2")]
    assert partitions(f"{topic}-partition-1") == [(0, "1")]
    assert partitions(f"{topic}/partitions/7") == [(2, "7")]
    web.admin("POST", f"{topic}-partition-1/terminate")
    assert partitions(topic, 3) == [(0, "0"), (2, "1"), (0, "2")]


def test_delays_need_no_event_time(web, client, topic):
    consumer, now = client.subscribe(topic, "s", pulsar.ConsumerType.Shared), int(time.time() * 1000)
    later = [{"payload": "later", "deliverAt": now + 600_000}, {"payload": "later", "deliverAfterMs": 600_000}]
    results(web, topic, *later, {"payload": "due", "eventTime": now - 700_000, "deliverAfterMs": 600_000})
    assert drain(consumer, 1) == [b"due"]


def test_concurrent_requests_and_deduplication(web, client, topic):
    consumer = client.subscribe(topic, "s")
    web.admin("POST", f"{topic}/deduplicationEnabled", True)
    eventually(lambda: web.admin("GET", f"{topic}/stats")["deduplicationStatus"] == "Enabled")
    requests = [("unnamed", {}), ({"payload": "numbered", "sequenceId": 0}, {}), ("named", {"producerName": "a"}),
                ({"payload": "once", "sequenceId": 5}, {"producerName": "b"})]
    with ThreadPoolExecutor(12) as pool:
        assert list(pool.map(lambda each: codes(web, topic, each[0], **each[1]), requests * 6)) == [[0]] * 24
    assert sorted(drain(consumer, 19)) == sorted([b"unnamed", b"numbered", b"named"] * 6 + [b"once"])
    held = client.create_producer(topic, producer_name="a")
    assert post(web, topic, "x", producerName="a")[0] == 409
    held.close()


def test_a_request_waits_for_a_name_that_is_about_to_be_freed(web, client, topic):
    held = client.create_producer(topic, producer_name="a")
    with ThreadPoolExecutor(1) as pool:
        answer = pool.submit(codes, web, topic, "x", producerName="a")
        time.sleep(0.2)
        held.close()
        assert answer.result() == [0]


@pytest.mark.long
@pytest.mark.parametrize("fields", [{}, {"producerName": "hooks"}], ids=["unnamed", "named"])
def test_requests_that_their_clients_abandon_do_not_fail_others(web, topic, fields):
    web.admin("PUT", f"{topic}/partitions", 2)
    body = json.dumps({"messages": [{"payload": "abandoned"}] * 2, **fields})

    def abandon_and_post(milliseconds):
        with closing(HTTPConnection(web.broker.admin.removeprefix("http://"))) as connection:
            connection.request("POST", f"/topics/{path_of(topic)}", body, {"Content-Type": "application/json"})
            time.sleep(milliseconds / 1000)
        return codes(web, topic, "a", "b", **fields)

    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(abandon_and_post, range(30))) == [[0, 0]] * 30


def test_bad_requests_store_nothing(web, topic):
    status, refused = post(web, topic, "x")
    assert status == 500 and "not found" in refused["reason"]
    web.admin("PUT", topic)
    good = {"payload": "x"}
    for body, status, word in [
        (b"", 500, "body"), (b"{", 400, "EOF"), ([], 400, "object"), ({}, 500, "messages"),
        ({"messages": [good, {}]}, 500, "payload"),
        ({"messages": [good, {"payload": {}}]}, 400, "payload"),
        ({"messages": [good | {"eventTime": "2024-01-02T03:04:05Z"}]}, 500, "eventTime"),
        ({"messages": [good], "schemaVersion": 9}, 500, "version 9"),
        ({"messages": [good], "valueSchema": "{"}, 500, "valueSchema"),
        ({"messages": [good], "valueSchema": schema("OTHER")}, 500, "OTHER"),
        ({"messages": [good], "valueSchema": schema("PROTOBUF_NATIVE")}, 500, "PROTOBUF_NATIVE"),
        ({"messages": [good], "valueSchema": schema("AVRO", {"type": "x"})}, 500, "Avro"),
        ({"messages": [good] * 10_001}, 413, "10000"),
    ]:
        answer = web.call("POST", f"/topics/{path_of(topic)}", body)
        assert answer[0] == status and word in str(answer[1]), (str(body)[:80], answer)
    assert post(web, f"{topic}/partitions/0", "x")[0] == 500
    assert web.admin("GET", f"{topic}/stats")["msgInCounter"] == 0


def test_permissions_and_limits_of_the_broker_apply(make_broker, tmp_path):
    with secured_broker(make_broker, tmp_path, "--max-message-size", "4096") as secured:
        def send(role, domain="persistent", **fields):
            body = {"messages": [{"payload": "x"}, {"payload": "x" * 5000}], **fields}
            return secured.call(role, "POST", f"/topics/{domain}/sec/ns/t", body)

        assert [send(role)[0] for role in ("nobody", "consumer", "stranger")] == [401, 401, 401]
        assert send("producer", producerName="pulsar.repl.west")[0] == 401
        fits, large = json.loads(send("producer")[1])["messagePublishResults"]
        assert (fits["errorCode"], large["errorCode"]) == (0, 2) and "4096" in large["errorMsg"]
        secured.do("POST", f"/admin/v2/{path_of(TOPIC)}/permissions/stranger", ["produce"])
        assert [send("stranger", domain)[0] for domain in ("persistent", "non-persistent")] == [200, 401]


def call_on(connection, topic, headers=()):
    body = json.dumps({"messages": [{"payload": "x"}]})
    connection.request("POST", f"/topics/{path_of(topic)}", body, {"Content-Type": "application/json", **dict(headers)})
    answer = connection.getresponse()
    answer.read()
    return answer.status


def test_consecutive_requests_share_a_connection_and_leave_no_producer(make_broker, topic):
    broker = make_broker().start()
    with closing(HTTPConnection(broker.admin.removeprefix("http://"))) as connection:
        web = WebPort(broker)
        web.admin("PUT", topic)
        assert [call_on(connection, topic) for _ in range(20)] == [200] * 20
        assert web.admin("GET", f"{topic}/stats")["publishers"] == []
        web.admin("DELETE", topic)
        assert call_on(connection, topic) == 500
        eventually(lambda: broker.metric("pulsar_connection_created_total_count") > 0, "the connections are counted")
        eventually(lambda: broker.metric("pulsar_active_connections") == 0, "the idle connection to the core is closed")
        assert broker.metric("pulsar_connection_created_total_count") < 5


def test_idle_http_connections_take_no_place_under_a_connection_limit(make_broker, topic):
    broker = make_broker(arguments=["--broker-max-connections-per-ip", "4"]).start()
    WebPort(broker).admin("PUT", topic)
    with ExitStack() as stack:
        for _ in range(8):
            connection = stack.enter_context(closing(HTTPConnection(broker.admin.removeprefix("http://"))))
            assert call_on(connection, topic) == 200


def test_a_request_does_not_inherit_the_role_of_the_one_before(make_broker, tmp_path):
    with secured_broker(make_broker, tmp_path) as secured:
        with closing(HTTPConnection(secured.process.admin.removeprefix("http://"))) as connection:
            def send(role):
                return call_on(connection, TOPIC, {"Authorization": f"Bearer {secured.token(role)}"})

            assert [send(role) for role in ("producer", "stranger", "producer")] == [200, 401, 200]
            secured.do("DELETE", "/admin/v2/namespaces/sec/ns/permissions/producer")
            assert send("producer") == 401
