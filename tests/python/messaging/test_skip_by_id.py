"""skipByMessageIds: cancelling scheduled messages, and skipping any other by its id."""

import base64
import time
from datetime import timedelta

import pulsar
import pytest

from harness.polling import LIMIT_MS
from publishing import admin, admin_path, make_partitions, topic_stats
from rawpulsar import RawConnection, wire

pytestmark = pytest.mark.vela_only


def skip(broker, topic, ids, subscription="sub"):
    return admin(broker, "POST", f"{admin_path(topic)}/subscription/{subscription}/skipByMessageIds", ids)


def id_of(receipt, **more):
    return {"ledgerId": receipt.position[0], "entryId": receipt.position[1], **more}


def subscribe(broker, topic, name="sub"):
    assert admin(broker, "PUT", f"{admin_path(topic)}/subscription/{name}")[0] == 204


def backlog(broker, topic, name="sub"):
    return topic_stats(broker, topic)["subscriptions"][name]["msgBacklog"]


@pytest.mark.parametrize("kind", ["Shared", "Key_Shared"])
def test_a_skip_frees_what_waits_or_is_held_and_the_consumer_stays(broker, raw, topic, kind):
    subscribe(broker, topic, "other")
    raw.subscribe(topic, sub_type=kind)
    raw.producer(topic)
    jobs = [raw.publish(b"job", n, deliver_at_time=int(time.time() + 3600) * 1000) for n in range(3)]
    held, unread, _ = (raw.publish(payload, n) for n, payload in enumerate([b"held", b"unread", b"kept"], 3))
    raw.flow(1)
    assert raw.expect("MESSAGE").payload == b"held"
    for _ in range(2):
        assert skip(broker, topic, {"type": "messageId", "messageIds": [id_of(each) for each in (*jobs[:2], held, unread)]})[0] == 204
    stats = topic_stats(broker, topic)["subscriptions"]["sub"]
    assert (stats["msgBacklog"], stats["msgDelayed"], stats["unackedMessages"], backlog(broker, topic, "other")) == (2, 1, 0, 6)
    raw.flow(1)
    assert raw.expect("MESSAGE").payload == b"kept"


def test_skipped_entries_chunks_and_parts_of_batches_stay_skipped_after_a_crash(make_broker, make_client, topic):
    broker = make_broker(arguments=["--fault-unload-topics", "true"]).start()
    subscribe(broker, topic)
    with RawConnection(broker.host, broker.port) as raw:
        raw.connect()
        raw.producer(topic)

        def chunk(uuid, number):
            return raw.publish(uuid.encode(), uuid=uuid, chunk_id=number, num_chunks_from_msg=2, total_chunk_msg_size=2)

        first, _ = chunk("a", 0), chunk("b", 0)
        batches = [raw.publish_batch([b"%d" % n, b"middle", b"end"]) for n in range(100)]
        _, last, plain = chunk("b", 1), chunk("a", 1), raw.publish(b"plain")
        raw.publish(b"last")
    broker.stop()
    broker.start()
    chunked = base64.b64encode(wire.encode("MessageIdData", id_of(last, first_chunk_message_id=id_of(first)))).decode()
    parts = [id_of(batch, batchIndex=index) for batch in batches for index in (2, 1)]
    assert skip(broker, topic, [chunked, id_of(plain, batchIndex=0), *parts, id_of(batches[0], batchIndex=0)])[0] == 204
    broker.kill()
    broker.start()
    assert backlog(broker, topic) == 99 + 2 + 1
    consumer = make_client(broker.url).subscribe(topic, "sub")
    assert [consumer.receive(LIMIT_MS).data() for _ in range(101)] == [*(b"%d" % n for n in range(1, 100)), b"bb", b"last"]
    consumer.close()


def test_serialized_ids_find_their_partitions(broker, client, topic):
    make_partitions(broker, topic, 3)
    subscribe(broker, topic)
    producer = client.create_producer(topic, batching_enabled=False)
    ids = [producer.send(b"%d" % n, deliver_after=timedelta(hours=1)) for n in range(9)]
    assert skip(broker, topic, {"type": "byteArray", "messageIds": [base64.b64encode(id.serialize()).decode() for id in ids[:6]]})[0] == 204
    kept = {"ledgerId": ids[8].ledger_id(), "entryId": ids[8].entry_id()}
    assert skip(broker, topic, [kept])[0] == 405
    assert skip(broker, topic, [kept | {"partitionIndex": 3}])[0] == 412
    assert skip(broker, f"{topic}-partition-1", [kept | {"partitionIndex": 2}])[0] == 412
    consumer = client.subscribe(topic, "sub", pulsar.ConsumerType.Exclusive)
    assert sorted(consumer.receive(LIMIT_MS).data() for _ in range(3)) == [b"6", b"7", b"8"]


def test_a_wrong_request_is_explained_and_skips_nothing(broker, raw, topic):
    subscribe(broker, topic)
    raw.producer(topic)
    id = id_of(raw.publish(b"job"))
    for body, status, words in [
        (None, 400, "at least one id"),
        ({"messageIds": []}, 400, "at least one id"),
        ([id, "5:17"], 400, "base64"),
        ([id, 7], 400, "JSON object"),
        ([id, {"ledgerId": 1}], 400, "entryId"),
        ([id | {"batchIndex": 2**31}], 400, "batchIndex"),
        ([id | {"batchIndex": 1}], 409, "no batch index 1"),
        ([id, id | {"entryId": 1}], 409, "has no message"),
        ([id] * 1001, 413, "1000"),
    ]:
        answer = skip(broker, topic, body)
        assert answer[0] == status and words in str(answer[1]), (body, answer)
    assert [skip(broker, topic, [id], "missing")[0], skip(broker, f"{topic}-missing", [id])[0]] == [404, 404]
    assert backlog(broker, topic) == 1
