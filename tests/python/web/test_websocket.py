"""The WebSocket API: producers, consumers and readers, beside the official client."""

import base64
import json
import os
import time
from socket import IPPROTO_TCP, TCP_INFO
from urllib.parse import quote

import pulsar
import pytest

from harness.polling import LIMIT_MS, eventually
from helpers.raw_websocket import BINARY, CONTINUATION, PING, PONG, TEXT, encoded, frame, header, payload_of
from helpers.web_port import WebPort, path_of

pytestmark = pytest.mark.vela_only

NUMBERS = [b"%d" % number for number in range(8)]


@pytest.fixture
def web(broker):
    port = WebPort(broker)
    yield port
    port.close()


def take(socket, count):
    return [socket.receive() for _ in range(count)]


def payloads(socket, count):
    return [payload_of(delivery) for delivery in take(socket, count)]


def test_a_message_keeps_its_fields(web, client, topic):
    official, consumer = client.subscribe(topic, "official"), web.consumer(topic)
    fields = {"properties": {"p": 'é"'}, "key": "k", "eventTime": "2024-01-02T03:04:05.670+01:00"}
    answer = web.producer(topic, "producerName=me").ask({"payload": "aGk", "context": 5, "unknown": 1, **fields})
    stored = answer.pop("messageId")
    assert answer == {"result": "ok", "context": "5", "errorCode": 0, "schemaVersion": 0}
    message = official.receive(LIMIT_MS)
    assert (message.data(), message.properties(), message.partition_key()) == (b"hi", fields["properties"], "k")
    assert (message.event_timestamp(), message.producer_name()) == (1704161045670, "me")
    assert pulsar.MessageId.deserialize(base64.b64decode(stored)).entry_id() == message.message_id().entry_id()
    delivery = consumer.receive()
    assert delivery.pop("publishTime").endswith("Z")
    assert delivery == fields | {
        "messageId": stored, "payload": "aGk=", "redeliveryCount": 0, "eventTime": "2024-01-02T02:04:05.67Z",
    }
    consumer.ack(delivery)
    consumer.close()
    subscription = web.subscription(topic)
    assert (subscription["msgBacklog"], subscription["consumers"]) == (0, [])


def test_batches_compression_and_chunks_arrive_as_messages(web, client, topic):
    consumer, large = web.consumer(topic), os.urandom(6_000_001)
    batching = client.create_producer(
        topic, batching_enabled=True, batching_max_publish_delay_ms=60_000, compression_type=pulsar.CompressionType.ZSTD)
    for payload in NUMBERS:
        batching.send_async(payload, None)
    batching.flush()
    client.create_producer(topic, chunking_enabled=True).send(large, event_timestamp=2**62)
    query = "batchingEnabled=true&batchingMaxMessages=8&batchingMaxPublishDelay=60000&compressionType=LZ4"
    web.producer(topic, query).publish(*NUMBERS)
    deliveries = take(consumer, 17)
    assert [payload_of(each) for each in deliveries] == [*NUMBERS, large, *NUMBERS]
    assert web.subscription(topic)["msgBacklog"] == 4
    for delivery in deliveries:
        consumer.ack(delivery)
    eventually(lambda: web.subscription(topic)["msgBacklog"] == 0)


def test_pipelined_messages_keep_their_order(web, topic):
    consumer, producer, sent = web.consumer(topic, "receiverQueueSize=50"), web.producer(topic), []
    for part in range(3):
        sent += [b"%d-%d" % (part, number) for number in range(500)]
        producer.publish(*sent[-500:])
    for payload in sent:
        delivery = consumer.receive()
        assert payload_of(delivery) == payload
        consumer.ack(delivery)


def test_what_was_sent_before_a_close_is_stored(web, topic):
    consumer, producer = web.consumer(topic), web.producer(topic, "batchingEnabled=true&batchingMaxPublishDelay=60000")
    for payload in NUMBERS:
        producer.send({"payload": encoded(payload)})
    producer.close()
    assert payloads(consumer, 8) == NUMBERS


def test_the_window_opens_with_each_acknowledgment(web, topic):
    consumer = web.consumer(topic, "receiverQueueSize=3")
    web.producer(topic).publish(*NUMBERS)
    first = take(consumer, 3)
    consumer.send({"type": "permit", "permitMessages": 5})
    assert consumer.is_quiet()
    consumer.ack(first[1])
    assert payloads(consumer, 1) == [b"3"] and consumer.is_quiet()
    # Further entries wait for the socket, and the answer of the topic is behind them.
    consumer.send({"type": "unsubscribe"})
    eventually(lambda: web.admin("GET", f"{topic}/subscriptions") == [])
    assert consumer.ask({"type": "isEndOfTopic"}) == {"endOfTopic": False}


def test_pull_mode_delivers_only_what_is_permitted(web, topic):
    consumer = web.consumer(topic, "pullMode=true")
    web.producer(topic).publish(*NUMBERS)
    consumer.send({"type": "permit", "permitMessages": 0})
    assert consumer.is_quiet()
    consumer.send({"type": "permit", "permitMessages": 3})
    consumer.ack(take(consumer, 3)[0])
    assert consumer.is_quiet()
    consumer.close()
    assert payloads(web.consumer(topic), 7) == NUMBERS[1:]


def test_a_message_that_keeps_failing_becomes_a_dead_letter(web, topic):
    dead = web.consumer(f"{topic}-s-DLQ")
    consumer = web.consumer(topic, "subscriptionType=Shared&negativeAckRedeliveryDelay=10&maxRedeliverCount=2")
    web.producer(topic).publish(b"poison", key="k", properties={"p": "v"})
    for count in range(3):
        delivery = consumer.receive()
        assert delivery["redeliveryCount"] == count
        consumer.ack(delivery, type="negativeAcknowledge")
    letter = dead.receive()
    assert (payload_of(letter), letter["key"]) == (b"poison", "k")
    assert {"p": "v", "REAL_TOPIC": topic, "REAL_SUBSCRIPTION": "s"}.items() <= letter["properties"].items()
    eventually(lambda: web.subscription(topic)["msgBacklog"] == 0)
    assert consumer.is_quiet()


@pytest.mark.vela_only
def test_a_dead_letter_that_cannot_be_stored_does_not_stop_its_worker(web, topic):
    web.consumer(f"{topic}-s-DLQ")
    web.admin("POST", f"{topic}-s-DLQ/terminate")
    consumer = web.consumer(topic, "subscriptionType=Shared&negativeAckRedeliveryDelay=10&maxRedeliverCount=1")
    producer = web.producer(topic)
    producer.publish(b"poison")
    for _ in range(2):
        consumer.ack(consumer.receive(), type="negativeAcknowledge")
    eventually(lambda: web.subscription(topic)["msgOutCounter"] > 3)
    producer.publish(b"healthy")
    consumer.ack(delivery := consumer.receive())
    assert payload_of(delivery) == b"healthy"
    eventually(lambda: web.subscription(topic)["msgBacklog"] == 1)


def test_ack_timeout_and_delayed_delivery(web, topic):
    consumer, producer = web.consumer(topic, "subscriptionType=Shared&ackTimeoutMillis=100"), web.producer(topic)
    producer.publish(b"later", deliverAfterMs=600_000)
    producer.publish(b"much later", deliverAt=2**63 - 1)
    producer.publish(b"now")
    assert [(payload_of(each), each["redeliveryCount"]) for each in take(consumer, 2)] == [(b"now", 0), (b"now", 1)]


@pytest.mark.parametrize("kind", ["Exclusive", "Failover", "Shared", "Key_Shared"])
@pytest.mark.parametrize("batching", ["false", "true"])
def test_deliveries_that_time_out_leave_the_window(web, topic, kind, batching):
    consumer = web.consumer(topic, f"subscriptionType={kind}&receiverQueueSize=2&ackTimeoutMillis=200")
    web.producer(topic, f"batchingEnabled={batching}&batchingMaxMessages=4&batchingMaxPublishDelay=60000").publish(*NUMBERS)
    take(consumer, 2)
    done = set()
    while done != set(NUMBERS):
        consumer.ack(delivery := consumer.receive())
        done.add(payload_of(delivery))


@pytest.mark.parametrize("cause", ["unload", "reset", "negative acknowledgment"])
def test_a_message_has_one_place_in_the_window_however_often_it_is_delivered_or_answered(web, topic, cause):
    consumer, producer = web.consumer(topic, "receiverQueueSize=3&negativeAckRedeliveryDelay=1"), web.producer(topic)
    producer.publish(*NUMBERS[:2])
    first, second = take(consumer, 2)
    if cause == "unload":
        web.admin("PUT", f"{topic}/unload")
    elif cause == "reset":
        web.admin("POST", f"{topic}/subscription/s/resetcursor/0")
    else:
        consumer.ack(second, type="negativeAcknowledge")
    assert payloads(consumer, 2) == NUMBERS[:2]
    producer.publish(*NUMBERS[2:])
    assert payloads(consumer, 1) == [b"2"]
    consumer.ack(first), consumer.ack(first)
    assert payloads(consumer, 1) == [b"3"] and consumer.is_quiet()


def test_a_name_and_a_subscription_are_free_as_soon_as_their_socket_is_closed(web, topic):
    for payload in NUMBERS[:4]:
        consumer, producer = web.consumer(topic), web.producer(topic, "producerName=one")
        producer.publish(payload)
        consumer.ack(delivery := consumer.receive())
        assert payload_of(delivery) == payload
        producer.close(), consumer.close()


def test_readers(web, topic):
    web.admin("PUT", topic)
    web.admin("PUT", f"{topic}/subscription/keep")
    producer = web.producer(topic)
    ids = producer.publish(*NUMBERS)
    assert payloads(web.reader(topic, f"messageId={quote(ids[4], safe='')}"), 3) == NUMBERS[5:]
    latest, reader = web.reader(topic), web.reader(topic, "messageId=earliest&receiverQueueSize=2")
    assert payloads(reader, 2) == NUMBERS[:2] and reader.is_quiet()
    assert payload_of(reader.ask({})) == b"2"
    producer.publish(b"new")
    assert payloads(latest, 1) == [b"new"]
    web.admin("POST", f"{topic}/terminate")
    eventually(lambda: latest.ask({"type": "isEndOfTopic"})["endOfTopic"])
    assert producer.ask({"payload": ""})["result"] == "send-error:8"
    assert web.refusal(f"v2/producer/{path_of(topic)}").status == 503
    web.close()
    eventually(lambda: web.admin("GET", f"{topic}/subscriptions") == ["keep"])


def test_partitions_with_a_backlog(web, topic):
    web.admin("PUT", f"{topic}/partitions", 4)
    web.admin("PUT", f"{topic}/subscription/s")
    web.producer(topic, "messageRoutingMode=RoundRobinPartition").publish(*NUMBERS)
    assert web.subscription(f"{topic}-partition-3")["msgBacklog"] == 2
    consumer = web.consumer(topic)
    deliveries = take(consumer, 8)
    assert sorted(map(payload_of, deliveries)) == NUMBERS
    for delivery in deliveries:
        consumer.ack(delivery)
    eventually(lambda: web.subscription(topic, "partitioned-stats")["msgBacklog"] == 0)


@pytest.mark.vela_only
def test_a_reader_resumes_by_id_only_in_the_partition_of_that_id(web, topic):
    web.admin("PUT", f"{topic}/partitions", 2)
    ids = web.producer(topic, "messageRoutingMode=RoundRobinPartition").publish(*NUMBERS)
    start = f"messageId={quote(ids[0], safe='')}"
    assert web.refusal(f"v2/reader/{path_of(topic)}?{start}").status == 400
    first = {payload_of(web.reader(f"{topic}-partition-{n}", "messageId=earliest").receive()): n for n in range(2)}
    own = first[NUMBERS[0]]
    assert web.refusal(f"v2/reader/{path_of(topic)}-partition-{1 - own}?{start}").status == 400
    assert payload_of(web.reader(f"{topic}-partition-{own}", start).receive()) == NUMBERS[2]


@pytest.mark.parametrize("query", ["topics={0}-a,{0}-b", "topicsPattern={0}-.*"])
def test_several_topics(web, query):
    # The broker watches only short patterns; the others are polled once a minute.
    topic = f"persistent://public/default/{os.urandom(4).hex()}"
    names = [f"{topic}-a", f"{topic}-b"]
    first = web.producer(names[0])
    consumer = web.open(f"v3/consumer/s?{query.format(topic)}")
    first.publish(b"a")
    # A pattern finds this topic only now.
    web.admin("PUT", f"{names[1]}/subscription/keep")
    web.producer(names[1]).publish(b"b")
    deliveries = take(consumer, 2)
    assert sorted(map(payload_of, deliveries)) == [b"a", b"b"]
    for delivery in deliveries:
        consumer.ack(delivery)
    eventually(lambda: [web.subscription(name)["msgBacklog"] for name in names] == [0, 0])


def test_no_non_persistent_message_is_lost(web, topic):
    topic = f"non-{topic}"
    producer = web.producer(topic)
    sockets = [web.consumer(topic), web.reader(topic)]
    for payload in NUMBERS:
        producer.publish(payload)
        for socket in sockets:
            delivery = socket.receive()
            assert payload_of(delivery) == payload
            socket.ack(delivery)
    for size in (2, 5):
        query = f"batchingEnabled=true&batchingMaxMessages={size}&batchingMaxPublishDelay=60000"
        web.producer(topic, query).publish(*NUMBERS[:size])
        assert payloads(sockets[0], size) == NUMBERS[:size]


def test_sockets_outlast_an_unload(web, topic):
    consumer, producer = web.consumer(topic), web.producer(topic)
    web.admin("PUT", f"{topic}/unload")
    producer.publish(b"after")
    assert payloads(consumer, 1) == [b"after"]


def test_a_payload_that_the_client_has_encrypted(web, topic):
    keys = {"k1": {"keyValue": encoded(b"wrapped"), "metadata": {"a": "b"}}}
    consumer = web.consumer(topic, "cryptoFailureAction=CONSUME")
    query = f"batchingEnabled=true&compressionType=ZSTD&encryptionKeys={quote(encoded(json.dumps(keys).encode()), safe='')}"
    producer = web.producer(topic, query)
    assert producer.ask({"payload": ""})["result"] == "send-error:7"
    fields = {"compressionType": "LZ4", "uncompressedMessageSize": 99}
    producer.publish(b"one", b"two", encryptionParam=encoded(b"iv"), **fields)
    for payload in (b"one", b"two"):
        delivery = consumer.receive()
        assert payload_of(delivery) == payload
        assert delivery["encryptionContext"] == {"keys": keys, "param": encoded(b"iv"), "batchSize": None, **fields}


def test_names_in_the_path_are_decoded_once(web, topic):
    web.consumer(f"{topic}+%C3%A9", subscription="a%2Fb%2525")
    assert web.admin("GET", f"{topic}%20%C3%A9/subscriptions") == ["a/b%25"]


def test_refusals_are_statuses_with_a_reason(web, topic):
    name = path_of(topic)
    web.consumer(topic), web.producer(topic, "producerName=one")
    for path, status, word in [
        (f"v2/consumer/{name}/s", 409, "Exclusive"),
        (f"v2/producer/{name}?producerName=one", 409, "one"),
        (f"v2/consumer/{name}/x?subscriptionType=shared", 400, "subscriptionType"),
        (f"v2/consumer/{name}/x?subscriptionType=Shared&maxRedeliverCount=0", 400, "maxRedeliverCount"),
        (f"v2/consumer/{name}/x?receiverQueueSize=-1", 400, "receiverQueueSize"),
        (f"v2/producer/{name}?sendTimeoutMillis=x", 400, "sendTimeoutMillis"),
        (f"v2/producer/{name}?encryptionKeys=name", 400, "encryptionKeys"),
        (f"v2/reader/{name}?messageId=*", 400, "messageId"),
        (f"v2/consumer/{name}", 400, "{subscription}"),
        ("v2/producer/other/public/default/t", 400, "domain"),
        ("v3/consumer/s", 400, "topics"),
        ("v3/consumer/s?topics=a&topicsPattern=b", 400, "topics"),
        ("v3/consumer/s?topicsPattern=(", 400, "pattern"),
        ("v2/producer/persistent/public/none/t", 404, "Namespace"),
        ("v3/consumer/s?topics=persistent://public/none/t", 404, "public/none"),
    ]:
        refused = web.refusal(path)
        assert refused.status == status and word in refused.text, (path, refused)
    assert web.call("GET", f"/ws/v2/producer/{name}")[0] == 405
    for headers, status in [({"Sec-WebSocket-Version": "8"}, 426), ({"Sec-WebSocket-Key": "x"}, 400)]:
        assert web.refusal(f"v2/producer/{name}", headers=headers).status == status


def test_a_producer_answers_bad_messages_in_order_and_goes_on(web, topic):
    producer = web.producer(topic)
    bad = [
        ("{", 3), ("[]", 3), ("[" * 100_000, 3), ({}, 7), ({"payload": "*"}, 7), ({"payload": "", "properties": [1]}, 7),
        ({"payload": "", "eventTime": 1700000000000}, 7), ({"payload": "", "deliverAt": "soon"}, 7),
    ]
    producer.send({"payload": ""})
    producer.socket.sendall(frame(BINARY, b'{"payload":""}'))
    for message, _ in bad:
        producer.send(message)
    assert [each["result"] for each in take(producer, len(bad) + 1)] == ["ok", *(f"send-error:{code}" for _, code in bad)]
    producer.publish(b"still open")


def test_a_bad_command_closes_a_consumer_with_a_reason(web, topic):
    huge_batch = encoded(b"\x08\x01\x10\x01\x20\x00\x30\xff\xff\xff\xff\x07")
    for command, word in [
        ("{", "JSON"), ({}, "messageId"), ({"messageId": "*"}, "messageId"), ({"messageId": "AAAA"}, "messageId"),
        ({"messageId": huge_batch}, "messageId"), ({"type": "permit"}, "permitMessages"),
        ({"type": "permit", "permitMessages": -1}, "permitMessages"),
    ]:
        consumer = web.consumer(topic)
        consumer.send(command)
        closed = consumer.end()
        assert closed.code == 1011 and word in closed.reason, command


def test_frames_of_any_length_may_be_cut_anywhere(web, topic):
    consumer, producer = web.consumer(topic), web.producer(topic)
    sent = [bytes(range(size % 256)) * (1 + size // 200) for size in [*range(75, 107), 65_535] for _ in range(2)]
    frames = [frame(TEXT, json.dumps({"payload": encoded(data), "context": '"' + "c" * n}).encode()) for n, data in enumerate(sent)]
    rest = frames[0]
    for n, following in enumerate([*frames[1:], b""]):
        # The answer shows that the broker has read the first part of the following frame.
        producer.socket.sendall(rest + following[:n % 18])
        assert producer.receive()["context"] == '"' + "c" * n
        rest = following[n % 18:]
    assert payloads(consumer, len(sent)) == sent


def test_fragments_with_a_ping_in_between(web, topic):
    consumer, producer, payload = web.consumer(topic), web.producer(topic), os.urandom(200_000)
    text = json.dumps({"key": "é", "payload": encoded(payload)}, ensure_ascii=False).encode()
    # The first cut is inside a character.
    producer.socket.sendall(frame(TEXT, text[:10], False) + frame(PING, b"x") + frame(CONTINUATION, text[10:99_999], False))
    assert producer.next_frame() == (PONG, b"x")
    for byte in frame(CONTINUATION, b"", False):
        producer.socket.sendall(bytes([byte]))
        time.sleep(0.005)
    producer.socket.sendall(frame(CONTINUATION, text[99_999:]))
    assert producer.receive()["result"] == "ok" and payloads(consumer, 1) == [payload]


@pytest.mark.parametrize(("sent", "code"), [
    pytest.param(header(TEXT, 2, masked=False) + b"{}", 1002, id="not masked"),
    pytest.param(b"\xc1" + frame(TEXT, b"{}")[1:], 1002, id="reserved bit"),
    pytest.param(frame(3, b""), 1002, id="reserved opcode"),
    pytest.param(frame(CONTINUATION, b"{}"), 1002, id="continues nothing"),
    pytest.param(frame(TEXT, b"{", False) + frame(TEXT, b"}"), 1002, id="begins twice"),
    pytest.param(frame(PING, bytes(126)), 1002, id="long ping"),
    pytest.param(frame(8, b"\x00\x03"), 1002, id="bad close code"),
    pytest.param(frame(TEXT, b"\xff"), 1007, id="not UTF-8"),
    pytest.param(frame(8, b"\x03\xe8\xff"), 1007, id="close reason not UTF-8"),
    pytest.param(header(TEXT, 2**64 - 1), 1009, id="announces too much"),
    pytest.param(frame(TEXT, bytes(1 << 20), False) + frame(CONTINUATION, b"x"), 1009, id="too much in fragments"),
])
def test_frames_that_break_the_protocol(web, topic, sent, code):
    producer = web.producer(topic)
    producer.socket.sendall(sent)
    assert producer.end().code == code


def test_waiting_deliveries_share_their_writes(web, topic):
    web.admin("PUT", f"{topic}/subscription/s")
    web.producer(topic, "batchingEnabled=true").publish(*[b"x"] * 500)
    consumer = web.consumer(topic)
    assert payloads(consumer, 500) == [b"x"] * 500
    # This is `tcpi_data_segs_in` of Linux's `struct tcp_info`.
    segments = int.from_bytes(consumer.socket.getsockopt(IPPROTO_TCP, TCP_INFO, 160)[152:156], "little")
    assert 0 < segments < 250
