"""Small entries that unpack to more than a broker of 128 MiB has, read on the web port."""

import contextlib
import re
import zlib
from pathlib import Path

import pytest

from harness.polling import eventually
from helpers.raw_websocket import TEXT, Refused, header, payload_of
from helpers.web_port import WebPort
from publishing import admin, admin_path
from rawpulsar import RawConnection
from rawpulsar.frames import batch_payload

pytestmark = pytest.mark.vela_only

MIB = 1 << 20


@pytest.fixture(scope="module")
def small(make_broker):
    arguments = ["--sync", "never", "--buffer-memory", "64", "--memory-limit", "128M", "--max-http-server-connections", "48"]
    return make_broker(arguments=arguments).start()


@pytest.fixture
def web(small):
    port = WebPort(small)
    yield port
    port.close()


def resident(web):
    status = Path(f"/proc/{web.broker.process.pid}/status").read_text()
    return int(re.search(r"RssAnon:\s+(\d+)", status)[1]) << 10


def publish(web, topic, data, ending=zlib.Z_FINISH, **metadata):
    """One compressed entry and a plain one or the last chunk, for the subscription `s`."""
    with RawConnection(web.broker.host, web.broker.port) as raw:
        raw.connect()
        raw.subscribe(topic, "s", "Shared")
        raw.producer(topic)
        stream = zlib.compressobj()
        raw.publish(stream.compress(data) + stream.flush(ending), 0, **{"compression": "ZLIB", "uncompressed_size": len(data), **metadata})
        raw.publish(b"next", 1, **({**metadata, "chunk_id": 1} if "chunk_id" in metadata else {}))


def test_a_large_message_is_decompressed_as_it_is_sent(web, topic):
    data = bytes(range(251)) * 34_000
    publish(web, topic, data)
    before, readers = resident(web), [web.reader(topic, "messageId=earliest") for _ in range(2)]
    # The first is not read. With the whole message in the pool, it would be closed for the second.
    assert [payload_of(readers[-1].receive()) for _ in range(2)] == [data, b"next"]
    assert len(web.admin("GET", f"{topic}/subscriptions")) == 3 and resident(web) - before < len(data)


@pytest.mark.parametrize("size", [5, 9 * MIB])
def test_a_stream_that_is_only_flushed_as_in_java_is_delivered(web, topic, size):
    publish(web, topic, bytes(size), zlib.Z_SYNC_FLUSH)
    assert payload_of(web.reader(topic, "messageId=earliest").receive()) == bytes(size)


def test_a_large_message_of_a_wrong_size_is_left_out(web, topic):
    publish(web, topic, bytes(9 * MIB), uncompressed_size=10 * MIB)
    assert payload_of(web.reader(topic, "messageId=earliest").receive()) == b"next"


@pytest.mark.long
def test_a_dead_letter_has_the_whole_payload(web, topic):
    publish(web, topic, bytes(9 * MIB))
    letters = web.consumer(f"{topic}-s-DLQ")
    consumer = web.consumer(topic, "subscriptionType=Shared&maxRedeliverCount=1&negativeAckRedeliveryDelay=1", "s")
    for _ in range(3):
        if payload_of(delivery := consumer.receive()) != b"next":
            consumer.send({"type": "negativeAcknowledge", "messageId": delivery["messageId"]})
    assert payload_of(letters.receive()) == bytes(9 * MIB)


def test_a_batch_is_taken_apart_as_it_is_sent(web, topic):
    publish(web, topic, batch_payload([b"a", b"b"]) * 100_000, num_messages_in_batch=200_000)
    before, reader = resident(web), web.reader(topic, "messageId=earliest&receiverQueueSize=3")
    assert [payload_of(reader.receive()) for _ in range(3)] == [b"a", b"b", b"a"]
    assert resident(web) - before < 20 * MIB


def test_what_does_not_fit_closes_the_socket_and_stays_in_the_backlog(web, topic):
    # 300,000 properties, and the size of the payload.
    single = b"\x0a\x06\x0a\x01k\x12\x01v" * 300_000 + b"\x18\x01"
    entries = {
        f"{topic}-properties": (len(single).to_bytes(4, "big") + single + b"x", {"num_messages_in_batch": 1}),
        f"{topic}-block": (b"", {"compression": "LZ4", "uncompressed_size": 200 * MIB}),
        f"{topic}-chunks": (b"", {"uuid": "u", "chunk_id": 0, "num_chunks_from_msg": 2, "total_chunk_msg_size": 200 * MIB}),
    }
    consumers = {}
    for name, (data, metadata) in entries.items():
        publish(web, name, data, **metadata)
        consumers[name] = web.consumer(name, "subscriptionType=Shared", "s")
    status, found = admin(web.broker, "POST", f"{admin_path(topic)}-properties/searchMessages", {})
    abridged = found["messages"][1]
    assert status == 200 and 1000 < len(abridged["properties"]) < 5000 and "not shown in full" in abridged["problem"]
    for name, consumer in consumers.items():
        end = consumer.end()
        assert end.code == 1013 and "memoryLimit" in end.reason
        assert web.admin("GET", f"{name}/stats")["subscriptions"]["s"]["msgBacklog"] == 2


def test_a_tenant_that_has_all_sockets_and_the_pool_leaves_room_for_another(web, topic):
    def outbound():
        return float(re.search(r'\{holder="outbound"\} (\S+)', web.broker.http("/metrics"))[1])

    def is_opened():
        with contextlib.suppress(Refused):
            producers.append(web.producer(topic))
        return len(producers) == 24

    producers = []
    # The sockets of earlier tests may still be closing.
    eventually(is_opened)
    with pytest.raises(Refused):
        web.producer(topic)
    for producer in producers:
        producer.socket.sendall(header(TEXT, MIB))
    eventually(lambda: outbound() >= 7 * MIB)
    web.producer("persistent://pulsar/system/quiet").publish(bytes(500_000))
    # In the order of arrival, 17 would have had to be closed first.
    assert len(web.admin("GET", f"{topic}/stats")["publishers"]) > 7
