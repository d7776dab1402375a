"""`vela subscriptions peek` and `vela-client` show values by the topic's schema."""

import json
import random
import subprocess
from pathlib import Path

import pulsar
import pytest

from harness.polling import LIMIT_MS, eventually
from publishing import admin, admin_path
from rawpulsar import RawConnection
from typed_messages import CASES

pytestmark = [pytest.mark.vela_only, pytest.mark.restart]


class Programs:
    def __init__(self, binary, broker):
        self.binary, self.broker = Path(binary), broker

    def run(self, *command, code=0):
        ended = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=90)
        assert ended.returncode == code, ended.stderr
        return ended.stderr if code else ended.stdout

    def peek(self, topic, *flags):
        return self.run(self.binary, "subscriptions", "peek", topic, "s", "--admin-url", self.broker.admin, *flags)

    def client(self, *words, code=0):
        return self.run(self.binary.with_name("vela-client"), "--url", self.broker.url, *words, code=code)

    def messages(self, *words):
        return [it for it in map(json.loads, self.client(*words, "--json").splitlines()) if "message_id" in it]


@pytest.fixture
def programs(make_broker, vela_binary):
    return Programs(vela_binary, make_broker(arguments=["--broker-delete-inactive-topics-enabled=false"]).start())


@pytest.fixture
def official(programs):
    client = pulsar.Client(programs.broker.url, logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error))
    yield client
    client.shutdown()


def test_each_schema_type_is_shown_exactly_and_can_be_sent_again(programs, official):
    draw, broker = random.Random(2), programs.broker
    with RawConnection(broker.host, broker.port) as raw:
        raw.connect()
        for number, case in enumerate(CASES):
            topic, message = f"typed-{number}", case.draw(draw)
            case.upload(broker, topic)
            consumer = official.subscribe(topic, "s")
            raw.producer(f"persistent://public/default/{topic}", producer_id=number)
            raw.publish(message.payload, 0, number, **({"schema_version": bytes(8)} if number % 2 else {}))
            [read] = programs.messages("read", topic, "-m", "earliest")
            assert message.is_shown_as(read["value"]) and read["key"] == message.key, (case.kind, read)
            assert programs.peek(topic).decode() == read["value"]
            key = [f"--key={message.key}"] if message.key else []
            programs.client("produce", topic, "--schema-type", "auto", f"--messages={read['value']}", *key)
            assert [consumer.receive(LIMIT_MS).data() for _ in range(2)] == [message.payload] * 2, case.kind
    stored = programs.client("read", "typed-0", "-m", "earliest", "--output", "raw")
    assert stored == CASES[0].draw(random.Random(2)).payload
    assert b"id: expected" in programs.client("produce", "typed-1", "--schema-type", "auto", "-m", '{"id":"x"}', code=1)


def test_peek_shows_the_first_waiting_message_of_a_compressed_batch(programs, official):
    consumer = official.subscribe("t", "s", batch_index_ack_enabled=True)
    producer = official.create_producer("t", batching_enabled=True, batching_max_publish_delay_ms=60_000,
                                        compression_type=pulsar.CompressionType.LZ4)
    for payload in b"first", b"\x00\xff":
        producer.send_async(payload, lambda *_: None, partition_key="k")
    producer.flush()
    assert programs.peek("t") == b"first"
    shown = json.loads(programs.peek("t", "--json"))
    assert (shown["value"], shown["key"], shown["batchIndex"]) == ("first", "k", 0)
    consumer.acknowledge(consumer.receive(LIMIT_MS))
    eventually(lambda: programs.peek("t") == b"\x00\xff")


def test_a_compacted_read_has_the_last_value_of_each_key(programs, official):
    official.subscribe("prices", "s")
    producer = official.create_producer("prices")
    for n in range(9):
        producer.send(b"%d" % n, partition_key="abc"[n % 3])
    path = f"{admin_path('persistent://public/default/prices')}/compaction"
    assert admin(programs.broker, "PUT", path)[0] == 204
    eventually(lambda: admin(programs.broker, "GET", path)[1]["status"] == "SUCCESS")
    read = programs.messages("read", "prices", "--compacted", "--until-end")
    assert [(it["key"], it["value"]) for it in read] == [("a", "6"), ("b", "7"), ("c", "8")]


@pytest.mark.parametrize("partitions", [0, 1])
def test_skipping_the_first_chunk_counts_as_discarding_the_message(programs, official, partitions):
    def vela(*words, code=0):
        return programs.run(programs.binary, *words, "--admin-url", programs.broker.admin, code=code)

    vela("topics", "create", "t", *(["--partitions", "1"] * partitions))
    official.subscribe("t", "s").close()
    producer = official.create_producer("t", chunking_enabled=True)
    for payload in bytes(6_000_000), b"next":
        producer.send(payload)
    assert b"1 unacknowledged message" in vela("subscriptions", "skip", "t", "s", "1", "--no-discard", code=1)


def test_a_wrong_url_does_not_pass_for_a_missing_topic(programs):
    url = f"{programs.broker.admin}/admin/v2"
    assert b"404" in programs.run(programs.binary, "topics", "delete", "t", "--if-exists", "--admin-url", url, code=1)


def test_a_repeated_creation_adds_the_subscription_to_the_partitions_that_lack_it(programs):
    def vela(*words):
        return programs.run(programs.binary, *words, "--admin-url", programs.broker.admin)

    vela("topics", "create", "t", "--partitions", "2")
    vela("subscriptions", "create", "t-partition-0", "s")
    for _ in range(2):
        vela("subscriptions", "create", "t", "s", "--if-not-exists")
        vela("subscriptions", "show", "t-partition-1", "s")


def test_text_as_shown_is_published_one_message_at_a_time(programs):
    body = {"asShown": True, "messages": [{"payload": "a"}] * 2}
    status, answer = admin(programs.broker, "POST", "/topics/persistent/public/default/t", body)
    assert status == 400 and "one message" in str(answer)
