"""The rows of the binary protocol. The steps of most would take well over 128 MiB if nothing bounded them."""

import json
import time
from contextlib import suppress
from functools import lru_cache

from compare.pipeline import Pipeline, ack, flow, producer, send, subscribe
from rawpulsar import wire
from rawpulsar.connection import Frame
from rawpulsar.frames import command_frame

from .rows import Rows, long_name
from .tenant import DAY_MS, Tenant

ROWS = Rows()
BACKLOG = 20_000


@lru_cache
def pairs(count: int, size: int) -> list[dict[str, str]]:
    return [{"key": str(each), "value": "x" * size} for each in range(count)]


def avro(step: int, size: int) -> str:
    return json.dumps({"type": "record", "name": "r", "doc": long_name(step, size=size), "fields": []})


@lru_cache(1)
def every_second(ledger: int, entries: int, words: int) -> bytes:
    """The fields of an ACK for every second entry, or for most messages in each of them, if they have 64 times `words`."""
    ids = [{"ledgerId": ledger, "entryId": entry, "ack_set": [0x55] * words} for entry in range(2, entries, 2)]
    return wire.encode("CommandAck", {"message_id": ids, "request_id": 1})


def backlog_consumer(tenant: Tenant, step: int, message: bytes, count: int = BACKLOG) -> Pipeline:
    """A new subscription of one topic, which gets its messages if it has none."""
    link = tenant.connect()
    tenant.ask(link, [subscribe(tenant.topic(), subscription=f"s{step}"), producer(tenant.topic())])
    last = Frame(link.ask([command_frame("GET_LAST_MESSAGE_ID", consumer_id=1, request_id=1)])[0])["last_message_id"]
    if last["entryId"] == wire.NO_ID:
        tenant.ask(link, [message] * count)
    return link


@ROWS.add(80, "CONNECT", is_stored=False)
def connections(tenant: Tenant, step: int) -> None:
    for _ in range(60):
        tenant.connect(long_name(step, size=30_000))


@ROWS.add(50, "PRODUCER", "SEND")
def topics(tenant: Tenant, step: int) -> None:
    with tenant.connect() as link:
        tenant.ask(link, [producer(tenant.topic(f"{step}-{n}"), n, initial_subscription_name="s") for n in range(500)])
        tenant.ask(link, [send(b"x", n) for n in range(500)])


@ROWS.add(200, "PRODUCER")
def long_topics(tenant: Tenant, step: int) -> None:
    with tenant.connect() as link:
        tenant.ask(link, [producer(tenant.topic(long_name(step, n)), n) for n in range(200)])


@ROWS.add(200, "PRODUCER", "SUBSCRIBE", is_stored=False)
def non_persistent_topics(tenant: Tenant, step: int) -> None:
    names = [tenant.topic(long_name(step, n), "non-persistent") for n in range(100)]
    tenant.ask(tenant.connect(), [command(name, n) for n, name in enumerate(names) for command in (producer, subscribe)])


@ROWS.add(100, "LOOKUP", "PARTITIONED_METADATA", "SCALABLE_TOPIC_LOOKUP", "GET TOPIC/partitions")
def looked_up_topics(tenant: Tenant, step: int) -> None:
    """Each new topic takes a sync of the metadata, so they are few, and each has many sessions of V5."""
    tenant.call("POST NAMESPACE/autoTopicCreation", {"allowAutoTopicCreation": True, "topicType": "partitioned", "defaultNumPartitions": 2})
    tenant.call("GET TOPIC/partitions?checkAllowAutoCreation=true", topic=long_name(step))
    link, names = tenant.connect(), [tenant.topic(long_name(step, n)) for n in range(2)]
    tenant.ask(link, [command_frame(kind, topic=name, request_id=n) for kind in ("PARTITIONED_METADATA", "LOOKUP")
                      for n, name in enumerate(names)])
    tenant.ask(link, [command_frame("SCALABLE_TOPIC_LOOKUP", topic=name, session_id=n) for n, name in enumerate(names * 100)])


@ROWS.add(100, "PRODUCER", is_stored=False)
def producers(tenant: Tenant, step: int) -> None:
    tenant.ask(tenant.connect(), [producer(tenant.topic(step), n, producer_name=long_name(n), metadata=pairs(1, 8000)) for n in range(200)])


@ROWS.add(200, "PRODUCER", "SEND")
def producer_names(tenant: Tenant, step: int) -> None:
    tenant.call("POST NAMESPACE/deduplication", True)
    with tenant.connect() as link:
        tenant.ask(link, [producer(tenant.topic(step // 10), n, producer_name=long_name(step, n)) for n in range(200)])
        tenant.ask(link, [send(b"x", n, producer_name=long_name(step, n)) for n in range(200)])


@ROWS.add(200, "SUBSCRIBE", is_stored=False)
def consumers(tenant: Tenant, step: int) -> None:
    fields = {"subType": "Key_Shared" if step % 2 else "Shared", "metadata": pairs(1, 1000)}
    tenant.ask(tenant.connect(), [subscribe(tenant.topic(f"{step}-{n % 10}"), n, consumer_name=long_name(n), **fields) for n in range(200)])


@ROWS.add(200, "SUBSCRIBE", is_stored=False)
def readers(tenant: Tenant, step: int) -> None:
    """A scrape repeats the topic's name for each."""
    tenant.ask(tenant.connect(), [subscribe(tenant.topic(long_name(step)), n, subscription=str(n), durable=False) for n in range(300)])


@ROWS.add(200, "SUBSCRIBE")
def subscriptions(tenant: Tenant, step: int) -> None:
    with tenant.connect() as link:
        tenant.ask(link, [subscribe(tenant.topic(step // 10), n, subscription=long_name(step, n)) for n in range(200)])


@ROWS.add(300, "SUBSCRIBE")
def subscription_properties(tenant: Tenant, step: int) -> None:
    """Many short properties take far more memory than bytes on the wire. The consumers stay, so the topics are not idle."""
    command = subscribe(tenant.topic("<topic>"), subscription_properties=pairs(1200, 1) if step % 2 else pairs(1, 60_000))
    for n in range(10):
        tenant.ask(tenant.connect(), [command.replace(b"<topic>", b"%06d%d" % (step, n))])


@ROWS.add(300, "GET_OR_CREATE_SCHEMA", "PRODUCER")
def schemas(tenant: Tenant, step: int) -> None:
    link, topic = tenant.connect(), tenant.topic(step)
    first, second = ({"name": "s", "type": "Avro", "schema_data": avro(n, 300_000).encode()} for n in range(2))
    tenant.ask(link, [producer(topic, schema=first)])
    tenant.ask(link, [command_frame("GET_OR_CREATE_SCHEMA", request_id=2, topic=topic, schema=second)])


@ROWS.add(100, "WATCH_TOPIC_LIST", is_stored=False)
def watchers(tenant: Tenant, step: int) -> None:
    """Each knows 200 KB of names."""
    link = tenant.connect()
    link.ask([producer(tenant.topic(long_name(n)), n) for n in range(50)])
    tenant.ask(link, [command_frame("WATCH_TOPIC_LIST", request_id=n, watcher_id=n, namespace=f"{tenant.name}/n",
                                    topics_pattern=tenant.topic(".*")) for n in range(20)])


@ROWS.add(100, "GET_TOPICS_OF_NAMESPACE", is_stored=False)
def unread_lists(tenant: Tenant, step: int) -> None:
    """Of eight answers of 2 MB, one is read."""
    if step == 0:
        tenant.call("PUT TOPIC/partitions", 500, topic=long_name(0))
    tenant.ask(tenant.connect(), [command_frame("GET_TOPICS_OF_NAMESPACE", request_id=1, namespace=f"{tenant.name}/n")] * 8, 1)


@ROWS.add(200, "SCALABLE_TOPIC_SUBSCRIBE", is_stored=False)
def scalable_consumers(tenant: Tenant, step: int) -> None:
    link = tenant.connect()
    tenant.ask(link, [command_frame("SCALABLE_TOPIC_SUBSCRIBE", request_id=n, consumer_id=n, topic=tenant.topic(), consumer_type=0,
                                    subscription=long_name(step, n), consumer_name=long_name(n)) for n in range(100)])


@ROWS.add(100, "FLOW", "REDELIVER_UNACKNOWLEDGED_MESSAGES", is_stored=False)
def unacknowledged(tenant: Tenant, step: int) -> None:
    link = backlog_consumer(tenant, step, send(b"x"))
    tenant.ask(link, [flow(BACKLOG)], BACKLOG)
    tenant.ask(link, [command_frame("REDELIVER_UNACKNOWLEDGED_MESSAGES", consumer_id=1), flow(1)], 1)


def receive_late(tenant: Tenant, step: int, kind: str) -> None:
    """The consumers give their permits when memory is full, and acknowledge nothing."""
    link, topic, consumers, messages = tenant.connect(), tenant.topic(step), 1000, 200

    def receive() -> None:
        tenant.ask(link, [flow(messages, n) for n in range(consumers)])
        link.patience = 0.5
        with suppress(TimeoutError):
            while True:
                link.read()

    link.ask([producer(topic)])
    tenant.ask(link, [subscribe(topic, n, subscription=str(n), subType=kind) for n in range(consumers)])
    link.ask([send(b"x", partition_key=str(n)) for n in range(messages)])
    tenant.use_later(receive)


@ROWS.add(100, "SUBSCRIBE")
def late_deliveries(tenant: Tenant, step: int) -> None:
    receive_late(tenant, step, "Shared")


@ROWS.add(100, "SUBSCRIBE")
def late_keys(tenant: Tenant, step: int) -> None:
    receive_late(tenant, step, "Key_Shared")


@ROWS.add(100, "PRODUCER")
def late_entries(tenant: Tenant, step: int) -> None:
    link = tenant.connect()
    tenant.ask(link, [producer(tenant.topic(f"{step}-{n}"), n) for n in range(1000)])
    tenant.use_later(lambda: link.ask([send(b"x", n) for n in range(1000)]))


@ROWS.add(300, "FLOW", is_stored=False)
def unread_deliveries(tenant: Tenant, step: int) -> None:
    tenant.ask(backlog_consumer(tenant, step, send(bytes(1 << 20)), 20), [flow(20)], 1)


@ROWS.add(150, "SEND", "FLOW", is_stored=False)
def delayed(tenant: Tenant, step: int) -> None:
    link = backlog_consumer(tenant, step, send(b"x", deliver_at_time=int(time.time() * 1000) + DAY_MS))
    link.ask([send(b"due")])
    tenant.ask(link, [flow(1)], 1)


@ROWS.add(200, "ACK")
def holes(tenant: Tenant, step: int) -> None:
    with backlog_consumer(tenant, step, send(b"x")) as link:
        (first,) = link.ask([flow(1)])
        tenant.ask(link, [ack(first, every_second(Frame(first).position[0], BACKLOG, 0))])


@ROWS.add(400, "ACK")
def partly_acknowledged(tenant: Tenant, step: int) -> None:
    count, words = 3000, 32
    with backlog_consumer(tenant, step, send(bytes(64 * words), num_messages_in_batch=64 * words), count) as link:
        (first,) = link.ask([flow(1)])
        tenant.ask(link, [ack(first, every_second(Frame(first).position[0], count, words))])


@ROWS.add(160, "NEW_TXN")
def transactions(tenant: Tenant, step: int) -> None:
    with tenant.connect() as link:
        tenant.ask(link, [command_frame("NEW_TXN", request_id=1, txn_ttl_millis=DAY_MS, tc_id=step % 16)] * 1000)


@ROWS.add(100, "ADD_PARTITION_TO_TXN", "ADD_SUBSCRIPTION_TO_TXN")
def transaction_names(tenant: Tenant, step: int) -> None:
    with tenant.connect() as link:
        txn, names = tenant.begin(link, step), [tenant.topic(long_name(step, n)) for n in range(400)]
        subscribed = [{"topic": name, "subscription": "s"} for name in names[200:]]
        tenant.ask(link, [command_frame("ADD_PARTITION_TO_TXN", request_id=1, partitions=names[:200], **txn),
                          command_frame("ADD_SUBSCRIPTION_TO_TXN", request_id=2, subscription=subscribed, **txn)])


@ROWS.add(100, "ACK")
def transaction_acks(tenant: Tenant, step: int) -> None:
    """Ten subscriptions of a topic stay within its bound."""
    with tenant.connect() as link:
        txn, topic, count = tenant.begin(link, step), tenant.topic(step), 2000
        link.ask([producer(topic), *(subscribe(topic, n, subscription=f"s{n}") for n in range(10))])
        link.ask([send(b"x")] * count)
        link.ask([command_frame("ADD_PARTITION_TO_TXN", request_id=1, partitions=[topic], **txn)])
        firsts = link.ask([flow(1, n) for n in range(10)])
        rest = every_second(Frame(firsts[0]).position[0], count, 0) + wire.encode("CommandAck", txn)
        tenant.ask(link, [ack(first, rest) for first in firsts])


@ROWS.add(50, "SEND", "END_TXN")
def aborted_entries(tenant: Tenant, step: int) -> None:
    with tenant.connect() as link:
        txn, topic = tenant.begin(link, step), tenant.topic()
        link.ask([producer(topic), subscribe(topic)])
        link.ask([command_frame("ADD_PARTITION_TO_TXN", request_id=1, partitions=[topic], **txn)])
        tenant.ask(link, [send(b"x", 1, **txn), send(b"x")] * 5000)
        tenant.ask(link, [command_frame("END_TXN", request_id=1, txn_action="ABORT", **txn)])
