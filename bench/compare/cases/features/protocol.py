"""The binary protocol. Where the broker does the work, the client is raw frames, which cost Python the least."""

import re
import zlib
from collections.abc import Sequence
from typing import Any

from rawpulsar import NO_ID, RawConnection
from rawpulsar.connection import Frame
from rawpulsar.frames import command_frame, split_batch
from transacting import COORDINATORS, HOUR_MS, Transaction, begin

from ...pipeline import Pipeline, flow, producer, selecting, subscribe
from ...processes import require
from .messages import Messages, avro_record, by_consumer, now_ms, numbers, receive, sent, take
from .operation import CALLS, Interface, Trial, Turn, expect, partitions_of

operation = Interface("protocol")


def time_publishing(t: Trial, frames: Sequence[bytes], **producer_fields: object) -> None:
    topic = t.topic()
    link, data = t.producer(topic, **producer_fields), b"".join(frames)
    with t.timed():
        link.exchange(data, len(frames))
    t.expect_backlog(topic, len(frames))


def consumers(t: Trial, topic: str, count: int = 1, **fields: object) -> Pipeline:
    link = t.link(topic)
    for number in range(1, count + 1):
        link.queue(subscribe(topic, number, consumer_name=f"c{number}", **fields))
        take(link, "SUCCESS", 1)
    return link


def time_consuming(t: Trial, kind: str, count: int) -> list[bytes]:
    topic = t.filled()
    link = consumers(t, topic, count, subType=kind)
    with t.timed():
        got = receive(link, t.n, count)
    expect(sorted(numbers(got)), list(range(t.n)), "the messages")
    t.expect_backlog(topic, 0)
    return got


def time_reading(t: Trial, topic: str, wanted: Sequence[int], **fields: Any) -> None:
    link = t.link(topic)
    start = {"ledgerId": NO_ID, "entryId": NO_ID}
    request = subscribe(topic, subscription="reader", subType="Exclusive", durable=False, start_message_id=start, **fields)
    with t.timed():
        link.ask([request])
        got = receive(link, len(wanted), acknowledges=False)
    expect(numbers(got), list(wanted), "the messages")


def schema(version: int) -> dict[str, object]:
    return {"name": "Event", "type": "Avro", "schema_data": avro_record(version).encode()}


def official_client(t: Trial) -> Any:
    import pulsar

    client = pulsar.Client(t.site.broker.url, logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error))
    t.stack.callback(client.close)
    return client


@operation(20)
def connect(t: Trial) -> None:
    """n connections with their handshakes"""
    with t.timed():
        for _ in range(t.n):
            Pipeline(t.site.broker).close()


@operation(200)
def lookup(t: Trial) -> None:
    """the partitions and the owner of n topics"""
    link = t.connect(t.site.broker)
    requests = [command_frame(kind, topic=topic, request_id=2 * number + second)
                for number, topic in enumerate(t.names(t.n)) for second, kind in enumerate(("PARTITIONED_METADATA", "LOOKUP"))]
    with t.timed():
        answers = link.ask(requests)
    expect(sum("brokerServiceUrl" in Frame(each).fields for each in answers), t.n, "the owners")


def time_producers(t: Trial, **fields: object) -> None:
    t.new_namespace()
    topics = t.names(t.n)
    links = t.links(topics)
    with t.timed():
        for link, own in links.items():
            for number, topic in enumerate(own):
                link.ask([producer(topic, number, **fields)])
    expect(t.listed(), set(topics), "the topics")


@operation(5)
def create_producers(t: Trial) -> None:
    """n producers, each on a new topic"""
    time_producers(t)


@operation(3)
def create_producers_with_schema(t: Trial) -> None:
    """n producers, each on a new topic and with a schema"""
    time_producers(t, schema=schema(0))


@operation(10)
def create_subscriptions(t: Trial) -> None:
    """n new subscriptions of one topic"""
    topic = t.topic()
    link = t.link(topic)
    with t.timed():
        for number in range(t.n):
            link.ask([subscribe(topic, number, subscription=f"s{number}")])
    expect(len(t.http.get(f"{topic}/subscriptions")), t.n + 1, "the subscriptions")


@operation(5)
def subscribe_partitioned(t: Trial) -> None:
    """the official client subscribes to n partitions, and gets a message from each"""
    t.new_namespace()
    time_subscribing(t, t.spread(t.n))


@operation(5)
def subscribe_pattern(t: Trial) -> None:
    """the same with a pattern, which matches half of the namespace"""
    t.new_namespace()
    t.topic(t.n)
    time_subscribing(t, re.compile(f"{t.spread(t.n)}(-.*)?"))


def time_subscribing(t: Trial, topic: str | re.Pattern[str]) -> None:
    client = official_client(t)
    with t.timed():
        consumer = client.subscribe(topic, "s")
        got = [consumer.receive(60_000) for _ in range(t.n)]
    expect(len({each.topic_name() for each in got}), t.n, "the partitions with a message")


@operation(20)
def publish_one_by_one(t: Trial) -> None:
    """n messages, each after the receipt of the last"""
    topic = t.topic()
    link, frames = t.producer(topic), t.messages.singles(t.n)
    with t.timed():
        for frame in frames:
            link.exchange(frame, 1)
    t.expect_backlog(topic, t.n)


@operation(20)
def round_trip(t: Trial) -> None:
    """n messages, each after the delivery of the last"""
    topic = t.topic()
    link, frames, got = consumers(t, topic), t.messages.singles(t.n), []
    link.exchange(flow(t.n) + producer(topic, 1), 1)
    with t.timed():
        for frame in frames:
            link.queue(frame)
            got += take(link, "MESSAGE", 1)
    expect(numbers(got), list(range(t.n)), "the messages")


@operation(2000)
def publish_unbatched(t: Trial) -> None:
    """n messages"""
    time_publishing(t, t.messages.singles(t.n))


@operation(5000)
def publish_batched(t: Trial) -> None:
    """n messages in batches"""
    time_publishing(t, t.messages.batches(t.n))


@operation(5000)
def publish_compressed(t: Trial) -> None:
    """n messages in compressed batches"""
    time_publishing(t, t.messages.batches(t.n, is_compressed=True))


@operation(20, is_bulk=True)
def publish_large(t: Trial) -> None:
    """n messages of about 100 KB"""
    time_publishing(t, Messages(t.draw, 80_000, 120_000).singles(t.n))


def chunked(t: Trial) -> list[bytes]:
    return Messages(t.draw, 15_000, 25_000).chunks(t.n, t.draw.randint(3, 6))


@operation(10)
def publish_chunked(t: Trial) -> None:
    """n messages in chunks"""
    time_publishing(t, chunked(t))


@operation(2000)
def publish_deduplicated(t: Trial) -> None:
    """n messages with deduplication, and then a tenth of them again"""
    t.http.ask("POST", f"namespaces/{t.new_namespace()}/deduplication", True)
    topic, frames = t.topic(), t.messages.singles(t.n)
    link = t.producer(topic, producer_name="raw")
    with t.timed():
        link.ask(frames)
        link.ask(frames[:t.n // 10])
    t.expect_backlog(topic, t.n)


@operation(1000)
def publish_with_schema(t: Trial) -> None:
    """n messages of a producer with a schema"""
    time_publishing(t, t.messages.singles(t.n, lambda _: {"schema_version": bytes(8)}), schema=schema(0))


@operation(2000)
def publish_partitioned(t: Trial) -> None:
    """n messages, in turn to each of about 16 partitions"""
    t.new_namespace()
    count = t.draw.randint(12, 20)
    topic, frames = t.topic(count), {}
    for link, own in t.links(partitions_of(topic, count)).items():
        link.ask([producer(name, number) for number, name in enumerate(own)])
        frames[link] = [sent(t.messages.payload(n), n, number) for n in range(-(-t.n // count)) for number in range(len(own))]
    with t.timed():
        for link, own_frames in frames.items():
            link.ask(own_frames)
    t.expect_backlog(topic, sum(map(len, frames.values())), "partitioned-stats")


@operation(50)
def non_persistent(t: Trial) -> None:
    """n rounds of ten messages through a non-persistent topic"""
    topic = t.name("non-persistent")
    link, frames, got = consumers(t, topic), t.messages.singles(10 * t.n), []
    link.exchange(flow(10 * t.n) + producer(topic, 1), 1)
    with t.timed():
        for first in range(0, len(frames), 10):
            link.queue(b"".join(frames[first:first + 10]))
            got += take(link, "MESSAGE", 10)
    expect(sorted(numbers(got)), list(range(10 * t.n)), "the messages")


@operation(2000)
def consume_exclusive(t: Trial) -> None:
    """a backlog of n messages, with acknowledgments"""
    expect(numbers(time_consuming(t, "Exclusive", 1)), list(range(t.n)), "the order")


@operation(2000)
def consume_failover(t: Trial) -> None:
    """the same with two Failover consumers"""
    expect(by_consumer(time_consuming(t, "Failover", 2)), [list(range(t.n))], "the messages of the active consumer")


@operation(2000)
def consume_shared(t: Trial) -> None:
    """the same with several Shared consumers"""
    time_consuming(t, "Shared", t.draw.randint(3, 8))


@operation(2000)
def consume_key_shared(t: Trial) -> None:
    """the same with several Key_Shared consumers"""
    shares = by_consumer(time_consuming(t, "Key_Shared", t.draw.randint(3, 8)))
    expect(sum(len(set(map(t.messages.key, own))) for own in shares), min(t.n, t.messages.keys), "the keys of all consumers")


@operation(5000)
def consume_compressed(t: Trial) -> None:
    """a backlog of n messages in compressed batches"""
    frames = t.messages.batches(t.n, is_compressed=True)
    link = consumers(t, t.filled(frames))
    with t.timed():
        got = receive(link, len(frames), batch=t.messages.batch)
    payloads = [payload for _, metadata, body in (Frame(each).entry for each in got)
                for _, payload in split_batch(zlib.decompress(body), metadata["num_messages_in_batch"])]
    expect(sorted(numbers(payloads)), list(range(t.n)), "the messages")


@operation(10)
def consume_chunked(t: Trial) -> None:
    """a backlog of n messages in chunks, with two Shared consumers"""
    frames = chunked(t)
    link = consumers(t, t.filled(frames), 2)
    with t.timed():
        got = receive(link, len(frames), 2)
    expect(sorted(numbers(got)), list(range(len(frames))), "the chunks")


@operation(5)
def fan_out(t: Trial) -> None:
    """about 400 messages to each of n subscriptions"""
    topic, count = t.topic(), t.draw.randint(300, 500)
    link = t.link(topic)
    link.ask([subscribe(topic, number + 1, subscription=f"s{number}") for number in range(t.n)])
    t.filled(t.messages.singles(count), topic)
    with t.timed():
        got = receive(link, count * t.n, t.n)
    expect([sorted(own) for own in by_consumer(got)], [list(range(count))] * t.n, "the messages")


@operation(1000)
def redeliver_holes(t: Trial) -> None:
    """acknowledging every other one of n messages, and the redelivery of the rest"""
    link = consumers(t, t.filled())
    got = receive(link, t.n, acknowledges=False)
    with t.timed():
        link.acknowledge(got[::2])
        link.queue(command_frame("REDELIVER_UNACKNOWLEDGED_MESSAGES", consumer_id=1))
        again = receive(link, t.n // 2)
    expect(sorted(numbers(again)), sorted(numbers(got[1::2])), "the redelivered messages")


@operation(2000, on_pulsar=False)
def consume_selected(t: Trial) -> None:
    """a selector takes one in about 20 of n messages"""
    step = t.draw.randint(10, 30)
    topic = t.filled(t.messages.singles(t.n, lambda n: {"properties": [{"key": "kind", "value": str(n % step)}]}))
    wanted = list(range((t.n - 1) % step, t.n, step))
    link = consumers(t, topic, metadata=selecting(f"kind = {wanted[0]}", "drop"))
    with t.timed():
        got = receive(link, len(wanted))
    expect(sorted(numbers(got)), wanted, "the messages")


@operation(2000)
def read(t: Trial) -> None:
    """a reader gets n messages from the start"""
    time_reading(t, t.filled(), range(t.n))


@operation(1000)
def read_compacted(t: Trial) -> None:
    """a reader gets the compacted view of n messages, of which half are replaced"""
    keys = -(-t.n // 2)
    topic = t.filled(t.messages.singles(t.n, lambda n: {"partition_key": str(n % keys)}))
    t.compact(topic)
    time_reading(t, topic, range(t.n - keys, t.n), read_compacted=True)


@operation(2000, on_pulsar=False, turn=Turn.LAST)
def read_after_restart(t: Trial) -> None:
    """a reader gets n messages of about 1 KB from a broker that has just started"""
    topic = t.filled(Messages(t.draw, 800, 1200).singles(t.n))
    t.restart()
    time_reading(t, topic, range(t.n))


@operation(50)
def last_message_id(t: Trial) -> None:
    """n questions for the id of the last message"""
    topic = t.topic()
    last = Frame(t.producer(topic).ask(t.messages.singles(10))[-1]).position
    link, request = consumers(t, topic), command_frame("GET_LAST_MESSAGE_ID", consumer_id=1, request_id=2)
    with t.timed():
        answers = [link.exchange(request, 1)[0] for _ in range(t.n)]
    found = Frame(answers[-1])["last_message_id"]
    expect((found["ledgerId"], found["entryId"]), last, "the last id")


def time_seeks(t: Trial, by_time: bool) -> None:
    topic = t.topic()
    receipts, connection = t.producer(topic).ask(t.messages.singles(t.n)), t.raw(topic)
    wanted, got = [int(t.draw.random() * t.n) for _ in range(CALLS)], []
    targets = [{"message_publish_time": t.messages.time_ms(n, t.n)} if by_time else {"message_id": Frame(receipts[n])["message_id"]}
               for n in wanted]
    connection.subscribe(topic, "seeking", consumer_id=0)
    with t.timed():
        for number, target in enumerate(targets):
            connection.request("SEEK", skip=("CLOSE_CONSUMER",), consumer_id=number, **target)
            connection.subscribe(topic, "seeking", consumer_id=number + 1, skip=("CLOSE_CONSUMER",))
            connection.flow(1, number + 1)
            got.append(connection.expect("MESSAGE").rest)
    expect(numbers(got), wanted, "the first messages after the seeks")


@operation(1000)
def seek_by_id(t: Trial) -> None:
    """ten seeks in n messages, each up to the first delivery"""
    time_seeks(t, by_time=False)


@operation(1000)
def seek_by_time(t: Trial) -> None:
    """the same by publish time"""
    time_seeks(t, by_time=True)


@operation(2000)
def delayed_passed_over(t: Trial) -> None:
    """a consumer gets the message behind n that are due in the next hours"""
    due = [now_ms() + t.draw.randint(HOUR_MS, 10 * HOUR_MS) for _ in range(t.n)]
    link = consumers(t, t.filled(t.messages.singles(t.n + 1, lambda n: {"deliver_at_time": due[n]} if n < t.n else {})))
    with t.timed():
        got = receive(link, 1)
    expect(numbers(got), [t.n], "the messages")


@operation(500)
def delayed_due(t: Trial) -> None:
    """n messages that are due at the same time, from the first delivery on"""
    topic = t.topic()
    link = consumers(t, topic)
    # Pulsar delivers at once what is due within its tick of a second.
    due = now_ms() + 1500 + t.n // 10
    t.filled(t.messages.singles(t.n + 1, lambda _: {"deliver_at_time": due}), topic)
    require(now_ms() < due, "the messages were due before they were stored")
    got = link.exchange(flow(1), 1)
    with t.timed():
        got += receive(link, t.n)
    expect(sorted(numbers(got)), list(range(t.n + 1)), "the messages")


def coordinator(t: Trial) -> RawConnection:
    connection = t.raw(f"{COORDINATORS}-partition-0")
    expect(connection.request("TC_CLIENT_CONNECT_REQUEST", "TC_CLIENT_CONNECT_RESPONSE", tc_id=0).get("error"), None, "the coordinator")
    return connection


def succeeds(error: object) -> None:
    expect(error, None, "the error of a transaction")


def sent_in(transaction: Transaction, payload: bytes, sequence_id: int) -> bytes:
    return sent(payload, sequence_id, 1, **transaction.id)


@operation(5)
def transactions(t: Trial) -> None:
    """n transactions that write to two topics; every third is aborted"""
    topics, connection = [t.topic(), t.topic()], coordinator(t)
    links = [t.producer(topic) for topic in topics]
    with t.timed():
        for number in range(t.n):
            transaction = begin(connection)
            succeeds(transaction.add(*topics))
            for link in links:
                link.exchange(sent_in(transaction, t.messages.payload(number), number), 1)
            succeeds(transaction.abort() if number % 3 == 1 else transaction.commit())
    wanted = [number for number in range(t.n) if number % 3 != 1]
    for topic in topics:
        expect(numbers(receive(consumers(t, topic, subType="Exclusive"), len(wanted))), wanted, "the committed messages")


@operation(5)
def transactions_acknowledging(t: Trial) -> None:
    """n transactions that acknowledge a message each"""
    topic, connection = t.filled(), coordinator(t)
    consumer = t.raw(topic)
    consumer.subscribe(topic, "s", "Shared")
    consumer.flow(t.n)
    positions = [each.position for each in consumer.messages(t.n)]
    with t.timed():
        for position in positions:
            transaction = begin(connection)
            succeeds(transaction.add_subscription(topic, "s"))
            succeeds(transaction.on(consumer).ack(position))
            succeeds(transaction.commit())
    t.expect_backlog(topic, 0)


@operation(1000)
def transaction_large(t: Trial) -> None:
    """a transaction with n messages, up to their delivery"""
    topic, transaction = t.topic(), begin(coordinator(t))
    frames = [sent_in(transaction, t.messages.payload(n), n) for n in range(t.n)]
    link, consumer = t.producer(topic), consumers(t, topic, subType="Exclusive")
    with t.timed():
        succeeds(transaction.add(topic))
        link.ask(frames)
        succeeds(transaction.commit())
        got = receive(consumer, t.n)
    expect(numbers(got), list(range(t.n)), "the messages")
