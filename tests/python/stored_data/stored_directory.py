"""Makes a data directory that later versions must open whole, and says what is in it.

    PYTHONPATH=tests/python target/tools/venv/bin/python -m stored_data.stored_directory path/to/vela tests/data/format-12

writes `data.tar.gz`, what a broker left behind that was killed, and `expected.json`, what its clients had been promised."""

import json
import sys
import tarfile
import tempfile
import urllib.request
from pathlib import Path

import pulsar

from harness.broker import BrokerProcess
from harness.polling import eventually
from sorting import tables
from stored_data.stored_jobs import reject, store_jobs
from stored_data.stored_packages import store_packages
from stored_data.stored_producers import store_producers
from stored_data.stored_scalable import store_scalable
from stored_data.stored_schemas import store_schemas
from stored_data.stored_topics import UNLOADING, catalogs, load_again, riddle, store

NAMESPACE = "/admin/v2/namespaces/public/default"
UPGRADE = "/admin/v2/brokers/storage-format/upgrade"
EACH = 120
MOVED = "vela_segment_cleaning_moved_bytes_total"
#: Long messages are filled up with this, which `expected.json` leaves out.
FILLING = "~"
CLEANING = ["--segment-cleaning-interval-seconds", "1"]


def call(broker: BrokerProcess, method: str, path: str, body: object = None) -> str:
    """The text of an answer of the admin API to a call with a JSON body."""
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(broker.admin + path, data, {"Content-Type": "application/json"}, method=method)
    with urllib.request.urlopen(request, timeout=20) as answer:
        return answer.read().decode()


def connect(broker: BrokerProcess) -> pulsar.Client:
    """An official client that logs errors only."""
    return pulsar.Client(broker.url, logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error))


def publish(client: pulsar.Client, topic: str, texts: list[str], **options: object) -> None:
    """Publishes texts, all of them confirmed."""
    producer = client.create_producer(topic, schema=pulsar.schema.StringSchema(), **options)
    for text in texts:
        producer.send_async(text, lambda *_: None)
    producer.flush()
    producer.close()


def acknowledge(client: pulsar.Client, topic: str, kind: pulsar.ConsumerType, texts: list[str]) -> list[str]:
    """Acknowledges every third message one by one or, on an Exclusive subscription, the first third at once: who is left."""
    consumer = client.subscribe(topic, "s", consumer_type=kind, schema=pulsar.schema.StringSchema())
    got = [consumer.receive(20_000) for _ in texts]
    if kind == pulsar.ConsumerType.Exclusive:
        consumer.acknowledge_cumulative(got[len(got) // 3 - 1])
        left = got[len(got) // 3:]
    else:
        for message in got[::3]:
            consumer.acknowledge(message)
        left = [message for number, message in enumerate(got) if number % 3]
    consumer.close()
    return sorted(message.value() for message in left)


def fill(broker: BrokerProcess, part: str) -> dict[str, list[str]]:
    """Messages in topics of all kinds: what subscription `s` of each has not acknowledged."""
    client, left = connect(broker), {}
    texts = [f"{part} {number:03} " + "x" * (number * 7 % 90) for number in range(EACH)]
    kinds = {
        "single": (pulsar.ConsumerType.Shared, {}),
        "cumulative": (pulsar.ConsumerType.Exclusive, {}),
        "keyed": (pulsar.ConsumerType.KeyShared, {"compression_type": pulsar.CompressionType.LZ4}),
    }
    for name, (kind, options) in kinds.items():
        topic = f"persistent://public/default/{part}-{name}"
        client.subscribe(topic, "s", consumer_type=kind).close()
        publish(client, topic, texts, **options)
        left[topic] = acknowledge(client, topic, kind, texts)
    for name in ("batched", "partitioned"):
        topic = f"persistent://public/default/{part}-{name}"
        if name == "partitioned":
            call(broker, "PUT", f"/admin/v2/persistent/public/default/{part}-{name}/partitions", 3)
        client.subscribe(topic, "s", consumer_type=pulsar.ConsumerType.Shared).close()
        publish(client, topic, texts, batching_enabled=True, batching_max_messages=7)
        left[topic] = sorted(texts)
    client.close()
    return left


def thin_out(broker: BrokerProcess, mebibytes: int) -> dict[str, list[str]]:
    """Small messages that stay, between large ones that are deleted. Returns when a sort has copied some."""
    client, topic = connect(broker), "persistent://public/default/unread"
    client.subscribe(topic, "s").close()
    unread, bulk = client.create_producer(topic, schema=pulsar.schema.StringSchema()), client.create_producer("bulk")
    texts = [f"unread {number:03}" for number in range(mebibytes)]
    for text in texts:
        unread.send(text)
        bulk.send(bytes(1 << 20))
    client.close()
    call(broker, "DELETE", "/admin/v2/persistent/public/default/bulk?force=true")
    eventually(lambda: broker.metric(MOVED), "entries are moved")
    return {topic: texts}


def trim_partly(broker: BrokerProcess) -> dict[str, list[str]]:
    """More than a segment of messages that are consumed at once, and some that stay. Returns when the first are trimmed."""
    client, topic = connect(broker), "persistent://public/default/trimmed"
    consumer = client.subscribe(topic, "s", schema=pulsar.schema.StringSchema())
    producer = client.create_producer(topic, schema=pulsar.schema.StringSchema())
    for _ in range(30):
        producer.send(FILLING * (1 << 20))
        consumer.acknowledge_cumulative(consumer.receive(20_000))
    consumer.close()
    texts = [f"kept {number:03}" for number in range(70)]
    for text in texts:
        producer.send(text)
    # A reader would keep the entries.
    eventually(lambda: broker.metric("vela_tables"), "a sort has trimmed them")
    assert first_entry(client, topic) > 0
    client.close()
    return {topic: texts}


def first_entry(client: pulsar.Client, topic: str) -> int:
    """The number that the first entry of a topic has in its ledger."""
    reader = client.create_reader(topic, pulsar.MessageId.earliest, receiver_queue_size=1)
    first = int(reader.read_next(20_000).message_id().entry_id())
    reader.close()
    return first


def deepen(broker: BrokerProcess, data: Path) -> dict[str, list[str]]:
    """Long messages, a sort for every few, until a shard has tables of two levels. Returns with the broker stopped."""
    topic = "persistent://public/default/long"
    texts: list[str] = []
    for _ in range(20):
        client, more = connect(broker), [f"long {len(texts) + number:03}" for number in range(12)]
        client.subscribe(topic, "s").close()
        moved = broker.metric(MOVED)
        publish(client, topic, [text + FILLING * 100_000 for text in more])
        client.close()
        texts += more
        eventually(lambda moved=moved: broker.metric(MOVED) != moved, "they are sorted")
        broker.stop()
        for found in map(tables, data.glob("lane-*")):
            if len({table.level for table in found}) > 1 and any(table.in_segments for table in found):
                return {topic: texts}
        broker.start()
    raise RuntimeError("no tables were merged")


def write(binary: Path, target: Path) -> None:
    """A clean stop between two rounds, and a kill behind them: an index on disk, and a log that goes on behind it."""
    with tempfile.TemporaryDirectory() as folder:
        data = Path(folder) / "data"
        small = ["--shards", "2", "--segment-size-mb", "8", *CLEANING]
        broker = BrokerProcess(binary, data, Path(folder) / "broker.log", arguments=small).start()
        call(broker, "POST", f"{NAMESPACE}/maxConsumersPerTopic", 77)
        left = fill(broker, "first")
        left |= trim_partly(broker)
        left |= deepen(broker, data)
        broker.command += UNLOADING
        left |= store(broker.start(), "stored", lambda: catalogs(data))
        left |= store_jobs(broker, lambda: catalogs(data))
        left |= riddle(broker, "checkpointed") | reject(broker, "checkpointed")
        store_producers(broker, "checkpointed")
        broker.stop()
        stored = store(broker.start(), "loaded", lambda: catalogs(data))
        left |= fill(broker, "second") | load_again(broker, stored) | reject(broker, "logged")
        store_scalable(broker)
        store_schemas(broker)
        store_packages(broker)
        store_producers(broker, "logged")
        broker.kill()
        target.mkdir(parents=True, exist_ok=True)
        with tarfile.open(target / "data.tar.gz", "w:gz") as archive:
            archive.add(data, "data")
    (target / "expected.json").write_text(json.dumps(left, indent=0) + "\n")


if __name__ == "__main__":
    write(Path(sys.argv[1]), Path(sys.argv[2]))
