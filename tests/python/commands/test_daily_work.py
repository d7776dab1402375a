"""The commands for schemas, clients, compaction and transactions, and what changes report, against the official client."""

import json
import re
import subprocess
import uuid
from concurrent.futures import ThreadPoolExecutor

import pulsar
import pytest

from harness.children import spawn
from harness.polling import eventually
from helpers.avro_schema import Avro
from helpers.commands import Commands
from helpers.scalable_topic import ScalableTopic
from numbered import connected
from transacting import sending

pytestmark = [pytest.mark.vela_only, pytest.mark.restart]


@pytest.fixture(scope="module")
def broker(make_broker):
    return make_broker(arguments=["--broker-delete-inactive-topics-enabled=false"]).start()


@pytest.fixture
def vela(vela_binary, broker):
    return Commands(vela_binary, broker)


def record(name, **fields):
    fields = [{"name": field} | (it if "default" in it else {"type": it}) for field, it in fields.items()]
    return {"type": "record", "name": name, "fields": fields}


def order(zip_type="int", **more):
    return record("Order", id="long", addr=record("Address", zip=zip_type, **more))


def send_batches(client, topic, *sizes, partition=None):
    name = topic if partition is None else f"{topic}-partition-{partition}"
    producer = client.create_producer(name, batching_enabled=True, batching_max_publish_delay_ms=60_000)
    for size in sizes:
        for _ in range(size):
            producer.send_async(b"m", None)
        producer.flush()
    producer.close()


def test_a_schema_evolves_and_a_refusal_names_the_field(vela, client, topic, tmp_path):
    file = tmp_path / "order.json"
    client.create_producer(topic, schema=Avro(order())).close()
    file.write_text(json.dumps(order(), indent=2))
    assert vela(f"schemas upload {topic} {file} --json") == {"version": 0}
    assert "as version 0" in vela(f"schemas check {topic} {file}")
    assert "fewer than two" in vela(f"schemas compare {topic}", 1)
    for bad, reason in [(order("string"), "in the field zip of Address, int cannot be read as string"),
                        (order(["null", "boolean"]), "in the field zip of Address, no branch"),
                        (order(country="string"), "field country of Address has no default")]:
        file.write_text(json.dumps(bad))
        for line in f"check {topic} {file}", f"upload {topic} {file}", f"upload {topic} {file} --dry-run":
            refusal = vela(f"schemas {line}", 1)
            assert reason in refusal and "Stacktrace" not in refusal and "{" not in refusal, refusal
    second = order(country={"type": "string", "default": "DE"})
    file.write_text(json.dumps(second))
    assert vela(f"schemas check {topic} {file} --json") == {"compatible": True, "strategy": "FULL", "version": None}
    vela(f"schemas upload {topic} {file} --dry-run")
    assert len(vela(f"schemas list {topic} --json")) == 1
    assert vela(f"schemas upload {topic} {file} --json")["version"] == 1
    client.create_producer(topic, schema=Avro(second)).close()
    assert re.findall(r"(?m)^(\d) +AVRO +20\d\d-", vela(f"schemas list {topic}")) == ["0", "1"]
    assert (json.loads(vela(f"schemas show {topic} 0")), json.loads(vela(f"schemas show {topic}"))) == (order(), second)
    assert "no schema version 7" in vela(f"schemas show {topic} 7", 1)
    assert re.search(r"(?m)^addr.country +added +- +string", vela(f"schemas compare {topic}"))
    assert re.search(r"(?m)^addr.country +removed", vela(f"schemas compare {topic} 1 0"))

    assert "need to decode" in vela(f"schemas delete {topic} --force --no-discard", 1)
    vela(f"schemas delete {topic} --dry-run")
    vela(f"schemas delete {topic} --no-discard")
    assert "version 1 (AVRO) -> absent" in vela.report
    assert "does not exist" in vela(f"schemas delete {topic}", 1)
    vela(f"schemas delete {topic} --if-exists")
    vela(f"schemas upload {topic} --type string")
    client.create_producer(topic, schema=pulsar.schema.StringSchema()).close()


def test_definition_files_are_read_as_people_save_them(vela, topic, tmp_path):
    definition = order() | {"doc": "Größe"}
    text, file = json.dumps(definition, indent=2, ensure_ascii=False), tmp_path / "ORDER.AVSC"
    file.write_text(text)
    vela(f"schemas upload {topic} {file}")
    forms = [text.replace("\n", "\r\n").encode("utf-8-sig"), text.encode("utf-16"), f"// The order\n{text}\n\n".encode(),
             *(json.dumps(it).encode() for it in [
                 vela(f"schemas show {topic} --json"), {"type": "AVRO", "schema": text, "properties": {}},
                 {"version": 0, "schemaInfo": {"name": "t", "type": "AVRO", "schema": definition, "properties": {}}}])]
    for form in forms:
        file.write_bytes(form)
        assert vela(f"schemas upload {topic} {file} --json") == {"version": 0}, form
    assert "the file has a schema of type AVRO" in vela(f"schemas upload {topic} {file} --type JSON", 1)
    for form, reason in [(b"", "it is empty"), (text.encode("latin-1"), "not UTF-8"), (text[:-1].encode(), "line"),
                         (b'{"type": "object", "properties": {}}', "JSON Schema document"), (b" " * (5 << 20), "larger than")]:
        file.write_bytes(form)
        assert reason in vela(f"schemas upload {topic} {file}", 1)
    (tmp_path / "order.json").write_text(text)
    assert "--type" in vela(f"schemas upload {topic}-new {tmp_path}/order.json", 1)


def test_a_key_value_schema_is_copied_and_its_refusal_names_the_part(vela, topic, tmp_path):
    def upload(value):
        properties = {"key.schema.type": "STRING", "value.schema.type": "AVRO", "kv.encoding.type": "INLINE"}
        file.write_text(json.dumps({"type": "KEY_VALUE", "schema": {"key": "", "value": value}, "properties": properties}))
        return f"schemas upload {topic} {file}"

    file = tmp_path / "pair.json"
    vela(upload(order()))
    assert re.search("In the value .* field zip of Address", vela(upload(order("string")), 1))
    file.write_text(vela(f"schemas show {topic}"))
    assert vela(f"schemas upload {topic} {file} --json") == {"version": 0}


def descriptor_set(*fields, imports=b""):
    def part(number, *content):
        return bytes([number << 3 | 2, len(b"".join(content))]) + b"".join(content)

    strings = [part(2, part(1, name), bytes([0x18, number, 0x20, 1, 0x28, 9])) for number, name in enumerate(fields, 1)]
    return part(1, part(1, b"lab.proto"), part(2, b"lab"), imports and part(3, imports), part(4, part(1, b"Reading"), *strings))


def test_a_protobuf_schema_comes_from_a_descriptor_set(vela, topic, tmp_path):
    file = tmp_path / "lab.desc"
    file.write_bytes(descriptor_set(b"name"))
    for flags in "", "--message Reading":
        assert "--message: lab.Reading" in vela(f"schemas upload {topic} {file} {flags}", 1)
    vela(f"schemas upload {topic} {file} --message lab.Reading")
    assert "PROTOBUF_NATIVE" in vela.report
    file.write_bytes(descriptor_set(b"name", b"unit"))
    vela(f"schemas upload {topic} {file}")
    assert "does not check the fields" in vela.report
    assert [it["path"] for it in vela(f"schemas compare {topic} --json")["differences"]] == ["unit"]
    file.write_bytes(descriptor_set(b"name", imports=b"other.proto"))
    assert "--include_imports" in vela(f"schemas upload {topic} {file}", 1)
    assert "protoc" in vela(f"schemas upload {topic} lab.proto", 1)


def test_clients_are_listed_with_their_lag_in_messages(vela, broker, make_client):
    namespace = f"public/{uuid.uuid4().hex}"
    plain, parted, forsaken = (f"persistent://{namespace}/{it}" for it in ("plain", "parted", "forsaken"))
    vela(f"namespaces create {namespace}")
    vela(f"topics create {parted} --partitions 3")
    vela(f"subscriptions create {forsaken} s")
    clients = make_client(), make_client()
    shared = {"consumer_type": pulsar.ConsumerType.Shared, "consumer_name": "worker"}
    kept = [it.subscribe(parted, "s", **shared) for it in clients] + [clients[0].subscribe(plain, "s", **shared)]
    kept.append(clients[0].create_producer(parted, producer_name="till"))
    for name, sizes, partition in (plain, (10, 20), None), (parted, (7,), 1), (forsaken, (2, 2), None):
        send_batches(clients[0], name, *sizes, partition=partition)
    scalable = ScalableTopic(broker, "scalable", namespace).create(2, ["s"])
    scalable.publish(0, b"a")

    def lags(target):
        return [(it["topic"], it["name"], it["lag"]["messages"], it["lag"]["precision"])
                for it in vela(f"consumers {target} --json")["consumers"] if namespace in it["topic"]]

    with scalable.consumer(0, consumer_name="member"), scalable.producer(1, producer_name="feeder"):
        expected = [(plain, "worker", 30, "exact"), *[(parted, "worker", 7, "exact")] * 2, (forsaken, None, 4, "exact"),
                    (scalable.name, "member", 1, "exact")]
        eventually(lambda: lags(namespace) == expected, lambda: lags(namespace), pause=0.2)
        assert lags("") == expected
        for name in plain, parted, forsaken, scalable.name:
            assert lags(name) == [it for it in expected if it[0] == name]
        assert lags(scalable.path) == expected[-1:]
        producers = vela(f"producers {namespace} --json")["producers"]
        assert [(it["topic"], it["name"], it["partitions"]) for it in producers] == [(parted, "till", 3), (scalable.name, "feeder", None)]
    workers = vela(f"consumers {parted} --json")["consumers"]
    assert len({it["address"] for it in workers}) == 2 and sorted(it["unacknowledged"] for it in workers) == [0, 7]
    assert re.search(r"plain +s +30 +\S+ +worker +30 +30 +\? +- +127\.0\.0\.1:\d+\n", vela(f"consumers {plain}"))
    assert "not measured yet" in vela.report
    assert "does not exist" in vela(f"consumers {plain}-missing", 1)
    assert "not exist" in vela("producers public/missing", 1)


def test_a_watch_shows_changes_and_ends_with_its_reader(vela, client, topic):
    consumer = client.subscribe(topic, "s", consumer_type=pulsar.ConsumerType.Shared)
    with spawn(vela.command(f"consumers {topic} --watch --json"), stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as watch:
        try:
            lags = (json.loads(line)["consumers"][0]["lagEntries"] for line in watch.stdout)
            assert next(lags) == 0
            send_batches(client, topic, 1)
            assert 1 in (next(lags) for _ in range(10))
            watch.stdout.close()
            assert watch.wait(60) == 0
        finally:
            watch.kill()
    consumer.close()


@pytest.mark.parametrize("partitions", [0, 2])
def test_changes_count_the_messages_in_batches(vela, client, topic, partitions):
    vela(f"topics create {topic}" + (f" --partitions {partitions}" if partitions else ""))
    vela(f"policies set {topic} retention retentionTimeInMinutes=-1 retentionSizeInMB=-1")
    vela(f"subscriptions create {topic} s")
    for number, size in enumerate([5, 7, 11, 13]):
        send_batches(client, topic, size, partition=(1, 0, 0, 1)[number] if partitions else None)
    vela(f"topics unload {topic}")
    for line, before, after, effect in [
        (f"subscriptions skip {topic} s 2", 36, 24, "discards? 12 unacknowledged messages"),
        (f"subscriptions reset {topic} s earliest", 24, 36, "delivers? 12 acknowledged messages again"),
        (f"subscriptions skip {topic} s 1", 36, 31, "discards? 5 unacknowledged messages"),
        (f"subscriptions reset {topic} s 2999-01-01T00:00:00Z", 31, 0, "discards? 31 unacknowledged messages"),
        (f"subscriptions reset {topic} s 1h", 0, 36, "delivers? 36 acknowledged messages again"),
    ]:
        for flag in "--dry-run", "":
            vela(f"{line} {flag}")
            assert f"a backlog of {before} messages -> a backlog of {after} messages" in vela.report, line
            assert re.search(effect, vela.report), vela.report
    for line in f"subscriptions skip {topic} s all", f"subscriptions delete {topic} s", f"topics delete {topic}":
        assert vela(f"{line} --dry-run --json")["discarded"] == {"messages": 36, "precision": "exact"}
    assert vela("policies set public/default messageTTL 1h --dry-run --json")["discarded"] == {"messages": None, "precision": "unknown"}
    assert vela(f"policies set {topic} messageTTL 1h --dry-run --json")["discarded"] == {"messages": 0, "precision": "exact"}
    eventually(lambda: vela(f"policies set {topic} messageTTL 1s --dry-run --json")["discarded"]["messages"] == 36)
    vela(f"topics delete {topic}")
    assert re.search(r"discards 36 stored messages \(.+\), with 36 unacknowledged messages", vela.report)


@pytest.mark.parametrize("partitions", [0, 2])
def test_a_compaction_is_awaited_and_counted(vela, client, topic, partitions):
    assert "not found" in vela(f"topics compact {topic}", 1)
    vela(f"topics create {topic}" + (f" --partitions {partitions}" if partitions else ""))
    producer = client.create_producer(topic)
    for number in range(12):
        producer.send(b"%d" % number, partition_key=f"key {number % 4}")
    vela(f"topics compact {topic} --dry-run")
    assert "would compact 12 entries" in vela.report and vela(f"subscriptions list {topic} --json") == {}
    assert vela(f"topics compact {topic} --json")["removedMessages"] == 8
    consumer = client.subscribe(topic, "s", is_read_compacted=True, initial_position=pulsar.InitialPosition.Earliest)
    assert sorted(int(consumer.receive(60_000).data()) for _ in range(4)) == [8, 9, 10, 11]
    vela(f"topics compact {topic}")
    assert "Compacting 0 entries" in vela.report and "removed 0 messages" in vela.report


def test_an_abort_releases_the_messages_behind_a_transaction(vela, broker, client, topic):
    consumer = client.subscribe(topic, "s")
    with connected(broker) as raw:
        raw.producer(topic)
        stuck = sending(raw, topic, b"stuck", coordinator=3)
        client.create_producer(topic).send(b"behind")
        name = f"3,{stuck.least}"
        assert re.search(rf"(?m)^{name} +OPEN +- +\d+ +3600 +{topic} +-$", vela("transactions list"))
        assert f"unknown number of uncommitted messages in {topic}" in vela(f"transactions abort {name} --no-discard", 1)
        vela(f"transactions abort {name} --dry-run")
        assert [it["id"] for it in vela("transactions list --json")["transactions"]] == [name]
        assert vela(f"subscriptions peek {topic} s --json")["transaction"] == "open"
        assert vela(f"transactions abort '({name})' --json")["after"] == "aborted"
        assert vela(f"subscriptions peek {topic} s") == "behind"
        vela(f"subscriptions skip {topic} s all --dry-run")
        assert "would discard 1 unacknowledged message." in vela.report
        assert consumer.receive(60_000).data() == b"behind"
        eventually(lambda: vela("transactions list --json") == {"transactions": [], "omitted": 0})
        done = sending(raw, topic, b"done")
        assert done.commit() is None
        assert "committed" in vela(f"transactions abort 0,{done.least}", 1)
    assert "not known" in vela("transactions abort 5,1", 1)
    assert "3,17" in vela("transactions abort 17", 2)


def test_every_create_and_delete_can_be_repeated(vela, vela_binary, broker):
    steps = [("tenants", "again", ""), ("namespaces", "again/n", ""), ("topics", "again/n/t", "--partitions 2"),
             ("subscriptions", "again/n/t s", ""), ("grants", "again/n app", "consume"), ("grants", "again/n/t app", "consume"),
             ("policies", "again/n maxProducersPerTopic", "5"), ("policies", "again/n/t maxProducers", "6")]
    for is_first in True, False:
        for kind, name, value in steps:
            assert vela(f"{kind} create {name} {value} --if-not-exists --json")["changed"] == is_first, (kind, name)
    vela("topics create again/n/t --if-not-exists --dry-run")
    assert "already exists (2 partitions)" in vela.report
    vela("topics create again/n/t", 1)
    vela("topics create again/missing/t --if-not-exists", 1)
    for is_first in True, False:
        for kind, name, _ in reversed(steps):
            assert vela(f"{kind} delete {name} --if-exists --json")["changed"] == is_first, (kind, name)
    vela("topics delete again/n/t", 1)
    vela("tenants delete public --if-exists", 1)
    with ThreadPoolExecutor(4) as pool:
        for line in "topics create raced --if-not-exists", "topics delete raced --if-exists":
            list(pool.map(Commands(vela_binary, broker), [line] * 4))
