"""`vela-client copy` from the broker under test, which may be Apache Pulsar, to a Vela of its own."""

import json
import re
import subprocess
import uuid
from datetime import timedelta
from random import Random

import pulsar
import pytest

from certificates import Authority
from harness.broker import Broker, BrokerProcess
from harness.polling import LIMIT_MS, LIMIT_SECONDS, eventually
from harness.ports import free_port
from helpers.topic_entries import entries, get, numbered, rest
from rawpulsar import RawConnection
from rawpulsar.frames import parse_entry
from stored_data.stored_directory import call
from tokens import SecretKey
from transacting import sending

EARLIEST = {"ledgerId": -1, "entryId": -1}
SMALL = ["--segment-size-mb", "8"]


def publish(client, topic, payloads, **options):
    producer = client.create_producer(topic, block_if_queue_full=True, **options)
    for number, payload in enumerate(payloads):
        fields = {"partition_key": f"k{number}", "properties": {"n": str(number)}, "event_timestamp": number + 1}
        producer.send_async(payload, lambda *_: None, **fields)
    producer.flush()
    producer.close()


def finish(process, code=0):
    """The number of messages that a run has copied, and its warnings."""
    out, err = process.communicate(timeout=2 * LIMIT_SECONDS)
    assert process.returncode == code, err
    return json.loads(out)["summary"]["messages"], err


@pytest.fixture(scope="module")
def target(make_broker):
    process = make_broker(arguments=[*SMALL, "--broker-deduplication-enabled"]).start()
    yield process
    process.kill()


@pytest.fixture
def copy(vela_binary, broker, target, tmp_path):
    """Starts a copy."""
    processes = []

    def start(*arguments, source=broker, to=target, state="state"):
        command = [
            vela_binary.with_name("vela-client"), "copy", "--json", "--quiet", "--state-dir", tmp_path / state,
            "--url", source.url, "--admin-url", source.admin, "--to-url", to.url, "--to-admin-url", to.admin,
            *arguments,
        ]
        processes.append(subprocess.Popen(command, text=True, stdout=subprocess.PIPE, stderr=subprocess.PIPE))
        return processes[-1]

    yield start
    for process in processes:
        process.kill()
        process.wait()


def test_a_namespace_arrives_byte_for_byte_and_can_be_copied_back(broker, target, client, copy):
    namespace = f"public/copy-{uuid.uuid4().hex[:8]}"
    for where, name in ((broker, namespace), (target, namespace), (broker, f"{namespace}-back")):
        call(where, "PUT", f"/admin/v2/namespaces/{name}")
    plain, parts, empty = (f"persistent://{namespace}/{name}" for name in ("plain", "parts", "empty"))
    call(broker, "PUT", f"{rest(parts)}/partitions", 2)
    for topic in (plain, parts, empty):
        call(broker, "PUT", f"{rest(topic)}/subscription/s", {**EARLIEST, "properties": {"team": "a"}})
    call(broker, "PUT", f"{rest(plain)}/properties", {"owner": "b"})
    publish(client, parts, numbered(range(40)))
    publish(client, plain, numbered(range(12_000)), batching_enabled=True, compression_type=pulsar.CompressionType.LZ4)
    publish(client, plain, [bytes(11 << 20)], chunking_enabled=True)
    call(broker, "POST", f"{rest(plain)}/terminate")

    assert finish(copy("--namespace", namespace)) == (40 + 12_000 + 3, "")
    assert finish(copy("--namespace", namespace)) == (0, "")
    finish(copy("--namespace", namespace, "--to-namespace", f"{namespace}-back", source=target, to=broker))
    for topic in (plain, empty, f"{parts}-partition-0", f"{parts}-partition-1"):
        back = topic.replace(namespace, f"{namespace}-back")
        same = entries(broker, topic) == entries(target, topic) == entries(broker, back)
        assert same, topic
        assert get(target, topic, "subscription/s/properties") == {"team": "a"}
    assert get(target, parts, "partitions")["partitions"] == 2
    assert get(target, plain, "properties") == {"owner": "b"}
    assert get(target, plain, "internalStats")["state"] == "Terminated"


@pytest.fixture(scope="module")
def selecting_target(make_broker):
    process = make_broker(arguments=[*SMALL, "--entry-filter-names", "jms", "--managed-ledger-cache-size-mb", "1"]).start()
    yield process
    process.kill()


def publish_any(random, client, raw, topic):
    """Batches that a selector divides, entries that fill the target's cache, or a message with a chunk that was sent twice."""
    kind = random.choice(["batches", "batches", "large", "chunks"])
    if kind == "batches":
        publish(client, topic, numbered(range(9)), batching_enabled=True, batching_max_messages=3, batching_max_publish_delay_ms=5000)
    elif kind == "large":
        publish(client, topic, [bytes(300_000)] * random.randint(1, 5))
    else:
        message = {"uuid": uuid.uuid4().hex, "num_chunks_from_msg": 3, "total_chunk_msg_size": 3}
        for chunk in (0, 1, 1, 2):
            raw.publish(b"c", chunk_id=chunk, **message)


def positions(broker, topic):
    with RawConnection(broker.host, broker.port) as raw:
        raw.connect()
        raw.subscribe(topic, "vela-copy-test", durable=False, start_message_id={"ledgerId": 2**64 - 1, "entryId": 2**64 - 1})
        raw.flow(1_000_000)
        ids = [frame["message_id"] for frame in raw.messages(get(broker, topic, "internalStats")["numberOfEntries"])]
        raw.request("CLOSE_CONSUMER", consumer_id=1)
    return [(it["ledgerId"], it["entryId"]) for it in ids]


def acknowledged(broker, topic, name):
    """The numbers of the entries that a subscription has acknowledged whole."""
    cursor = get(broker, topic, "internalStats")["cursors"][name]
    text = f"-1:-1 {cursor['markDeletePosition']} {cursor['individuallyDeletedMessages']}"
    ends = [(int(ledger), int(entry)) for ledger, entry in re.findall(r"(-?\d+):(-?\d+)", text)]
    ranges = list(zip(ends[::2], ends[1::2], strict=True))
    return {number for number, at in enumerate(positions(broker, topic)) if any(after < at <= last for after, last in ranges)}


@pytest.mark.parametrize("seed", range(16))
def test_the_target_owes_the_same_entries_as_the_source_or_the_copy_says_so(broker, selecting_target, client, raw, topic, copy, seed):
    random, path, done = Random(seed), f"{rest(topic)}/subscription/s", set()
    selector = {"jms.filtering": "true", "jms.selector": "n NOT IN ('1', '4', '7')"} if seed % 2 else {}
    flags = ["--append"] if seed % 8 < 2 else []
    call(broker, "PUT", f"{rest(topic)}/subscription/idle", EARLIEST)
    call(broker, "PUT", path, {**EARLIEST, "properties": selector})
    raw.producer(topic)
    for _ in range(2):
        for _ in range(3):
            publish_any(random, client, raw, topic)
        stored = positions(broker, topic)
        done |= {*range(random.choice([0, 0, 4])), *random.sample(range(len(stored)), len(stored) // 2)} & {*range(len(stored))}
        raw.subscribe(topic, "s")
        raw.ack(*(stored[number] for number in done))
        raw.request("CLOSE_CONSUMER", consumer_id=1)
        finish(copy(topic, *flags, to=selecting_target))
        assert acknowledged(selecting_target, topic, "s") == done
    if not flags:
        back = random.choice([0, max(done), max(done) + 1])
        call(broker, "POST", f"{path}/resetcursor/1")
        raw.subscribe(topic, "s")
        raw.ack(*(stored[number] for number in done - {back}))
        raw.request("CLOSE_CONSUMER", consumer_id=1)
        assert ("still owes in the source" in finish(copy(topic, to=selecting_target), 3 * (back in done))[1]) == (back in done)


@pytest.mark.parametrize("direction", ["there", "back"])
def test_subscriptions_go_on_where_they_were(broker, target, make_client, topic, copy, direction):
    source, to = (broker, target) if direction == "there" else (target, broker)
    client, name = make_client(source.url), "a b+c:*~é"
    client.subscribe(topic, "idle").close()
    consumer = client.subscribe(topic, name, consumer_type=pulsar.ConsumerType.Shared)
    client.create_reader(topic, pulsar.MessageId.earliest)
    publish(client, topic, numbered(range(10)))
    assert finish(copy(topic, source=source, to=to)) == (10, "")
    publish(client, topic, numbered(range(10, 20)))
    left = numbered([4, 7, 8, 13, 19])
    for message in [consumer.receive(LIMIT_MS) for _ in range(20)]:
        if message.data() not in left:
            consumer.acknowledge(message)
    consumer.close()
    eventually(lambda: get(source, topic, "stats")["subscriptions"][name]["msgBacklog"] == len(left))

    assert finish(copy(topic, source=source, to=to)) == (10, "")
    subscriptions = get(to, topic, "stats")["subscriptions"].items()
    assert {name: each["msgBacklog"] for name, each in subscriptions if each["isDurable"]} == {name: 5, "idle": 20}
    moved = make_client(to.url).subscribe(topic, name, consumer_type=pulsar.ConsumerType.Shared)
    assert [moved.receive(LIMIT_MS).data() for _ in left] == left
    assert "has consumers in the target" in finish(copy(topic, source=source, to=to))[1]


def test_messages_name_the_targets_number_of_their_schema(broker, target, client, make_client, topic, copy):
    def schema(*fields):
        members = {name: pulsar.schema.String(required_default=True) for name in fields}
        record = type("Order", (pulsar.schema.Record,), members)
        return pulsar.schema.JsonSchema(record), record(a="x")

    there = make_client(target.url)
    there.create_producer(topic, schema=schema("a", "z")[0]).close()
    call(broker, "PUT", f"{rest(topic)}/subscription/s", EARLIEST)
    for version, value in (schema("a"), schema("a", "b")):
        publish(client, topic, [value], schema=version)
    assert finish(copy(topic)) == (2, "")
    consumer = there.subscribe(topic, "s")
    path = rest(topic).replace("persistent", "schemas", 1)
    for number in range(2):
        message = consumer.receive(LIMIT_MS)
        assert (message.schema_version(), message.properties()) == ("\0" * 7 + chr(number + 1), {"n": "0"})
        original, copied = broker.http(f"{path}/schema/{number}"), target.http(f"{path}/schema/{number + 1}")
        assert json.loads(original)["data"] == json.loads(copied)["data"]


def test_keys_that_only_the_compacted_view_has_are_copied(broker, target, make_broker, make_client, topic, copy):
    if isinstance(broker, BrokerProcess):
        # Pulsar begins a new ledger when a topic is unloaded; Vela does not.
        broker = make_broker(arguments=[*SMALL, "--managed-ledger-max-entries-per-ledger", "3"]).start()
    client = make_client(broker.url)
    publish(client, topic, [b"old", b"kept"])
    publish(client, topic, [b"new"])
    call(broker, "PUT", f"{rest(topic)}/compaction")
    eventually(lambda: get(broker, topic, "compaction")["status"] == "SUCCESS")
    call(broker, "PUT", f"{rest(topic)}/unload")
    publish(client, topic, [b"newer"])

    def trimmed():
        call(broker, "POST", f"{rest(topic)}/trim")
        return get(broker, topic, "internalStats")["numberOfEntries"] == 1

    eventually(trimmed)
    call(broker, "PUT", f"{rest(topic)}/subscription/late", EARLIEST)
    assert finish(copy(topic, source=broker))[0] == 3
    assert get(target, topic, "stats")["subscriptions"]["late"]["msgBacklog"] == 3
    reader = make_client(target.url).create_reader(topic, pulsar.MessageId.earliest)
    assert [reader.read_next(LIMIT_MS).data() for _ in range(3)] == [b"kept", b"new", b"newer"]


def compact_and_trim(broker, topic):
    call(broker, "PUT", f"{rest(topic)}/compaction")
    eventually(lambda: get(broker, topic, "compaction")["status"] == "SUCCESS")
    call(broker, "POST", f"{rest(topic)}/trim")


@pytest.mark.parametrize("moment", ["before", "during"])
def test_a_compacted_topic_that_is_acknowledged_loses_no_key(make_broker, make_client, topic, copy, moment):
    arguments = [*SMALL, "--managed-ledger-max-entries-per-ledger", "3"]
    source, to = (make_broker(arguments=arguments).start() for _ in range(2))
    call(source, "PUT", f"{rest(topic)}/subscription/s", EARLIEST)
    publish(make_client(source.url), topic, [each.ljust(30_000) for each in numbered(range(100))])
    rate = "/admin/v2/brokers/configuration/dispatchThrottlingRatePerSubscriptionInMsg"
    if moment == "during":
        # Without a retention policy, the source would keep what the copy has not read.
        call(source, "POST", f"{rest(topic)}/retention", {"retentionTimeInMinutes": -1, "retentionSizeInMB": 1})
        call(source, "POST", f"{rate}/1")
        running = copy(topic, source=source, to=to)
        eventually(lambda: get(source, topic, "stats")["msgOutCounter"] > 0)
    compact_and_trim(source, topic)
    call(source, "POST", f"{rest(topic)}/subscription/s/skip_all")
    eventually(lambda: get(source, topic, "internalStats")["numberOfEntries"] == (37 if moment == "during" else 1))
    call(source, "DELETE", rate)
    assert finish(running if moment == "during" else copy(topic, source=source, to=to))[0] == 100
    compact_and_trim(to, topic)
    assert get(to, topic, "internalStats")["compactedLedger"]["entries"] == 100
    source.kill()
    to.kill()


@pytest.mark.parametrize("new", ["empty", "filled", "compacted"])
def test_a_topic_that_was_created_again_delivers_only_its_new_messages(broker, target, make_client, topic, copy, new):
    call(broker, "PUT", f"{rest(topic)}/subscription/s", EARLIEST)
    publish(make_client(broker.url), topic, numbered(range(30)))
    assert finish(copy(topic)) == (30, "")
    call(broker, "DELETE", f"{rest(topic)}?force=true")
    call(broker, "PUT", f"{rest(topic)}/subscription/s", EARLIEST)
    fresh = [] if new == "empty" else numbered(range(100, 112))
    publish(make_client(broker.url), topic, fresh)
    if new == "compacted":
        compact_and_trim(broker, topic)

    copied, warnings = finish(copy(topic))
    assert copied == len(fresh)
    # Pulsar puts the new cursor after the old messages, so they look like consumed ones.
    assert "created again" in warnings or not isinstance(broker, BrokerProcess)
    assert finish(copy(topic)) == (0, "")
    assert get(target, topic, "stats")["subscriptions"]["s"]["msgBacklog"] == len(fresh)
    consumer = make_client(target.url).subscribe(topic, "s")
    assert [consumer.receive(LIMIT_MS).data() for _ in fresh] == fresh


@pytest.mark.parametrize("flags", [[], ["--append", "--backlog-only"]])
def test_a_new_subscription_keeps_what_only_the_compacted_view_has(make_broker, target, make_client, topic, copy, flags):
    source = make_broker(arguments=[*SMALL, "--managed-ledger-max-entries-per-ledger", "3"]).start()
    call(source, "PUT", f"{rest(topic)}/subscription/__compaction", EARLIEST)
    publish(make_client(source.url), topic, numbered(range(10)))
    compact_and_trim(source, topic)
    eventually(lambda: get(source, topic, "internalStats")["numberOfEntries"] == 1)
    call(source, "PUT", f"{rest(topic)}/subscription/s", EARLIEST)
    assert finish(copy(topic, *flags, source=source)) == (10, "")
    assert get(target, topic, "stats")["subscriptions"]["s"]["msgBacklog"] == 10
    source.kill()


@pytest.mark.parametrize("victim", ["copy", "target"])
def test_a_kill_while_receipts_are_outstanding_loses_and_repeats_nothing(
    broker, make_broker, client, topic, copy, victim
):
    arguments = [*SMALL, "--fault-sync-delay-millis", "100", "--max-pending-publish-requests-per-connection", "100"]
    slow = make_broker(port=free_port(), web_port=free_port(), arguments=arguments).start()
    for where in (broker, slow):
        call(where, "PUT", f"{rest(topic)}/subscription/s", EARLIEST)
    publish(client, topic, numbered(range(800)))
    running = copy(topic, to=slow)
    eventually(lambda: get(slow, topic, "internalStats")["numberOfEntries"] > 200)
    if victim == "copy":
        running.kill()
        running.wait()
        running = copy(topic, to=slow)
    else:
        slow.kill()
        slow.start()
    finish(running)
    assert entries(slow, topic) == entries(broker, topic)
    slow.kill()


def test_a_scalable_topic_that_is_left_behind_is_named(broker, target, copy):
    namespace = f"public/copy-{uuid.uuid4().hex[:8]}"
    for where in (broker, target):
        call(where, "PUT", f"/admin/v2/namespaces/{namespace}")
    call(broker, "PUT", f"/admin/v2/scalable/{namespace}/orders?numInitialSegments=1")

    warning = f"vela-client: topic://{namespace}/orders: a scalable topic is not copied\n"
    assert finish(copy("--namespace", namespace)) == (0, warning)


def test_a_target_with_other_messages_is_refused_until_it_is_deleted(broker, target, client, make_client, topic, copy):
    publish(client, topic, [b"1"])
    copied, warnings = finish(copy(f"{topic}-missing", topic), code=1)
    assert (copied, "no such topic" in warnings, "retention" in warnings) == (1, True, True)
    assert "is not the next one" in finish(copy(topic, state="other"), code=1)[1]
    publish(make_client(target.url), topic, [b"foreign"])
    assert "is not the next one" in finish(copy(topic), code=1)[1]
    publish(client, topic, [b"2"])
    assert "is not the next one" in finish(copy(topic), code=1)[1]
    call(target, "DELETE", f"{rest(topic)}?force=true")
    assert finish(copy(topic))[0] == 2
    assert entries(target, topic) == entries(broker, topic)


def test_each_side_gets_its_own_credentials_over_tls(make_broker, client, topic, copy, tmp_path, monkeypatch):
    authority, key = Authority(tmp_path), SecretKey(tmp_path)
    rights = ["--authorization-enabled", "--super-user-roles", "admin"]
    process = make_broker(arguments=[*SMALL, *authority.broker_arguments(), *key.arguments, *rights]).start()
    guarded, token = Broker(process.url_tls, process.admin_tls), key.token("admin")
    publish(client, topic, [b"1"])
    monkeypatch.setenv("PULSAR_TOKEN", token)
    there = [topic, "--to-tls-trust-cert-path", authority.pem]
    assert ": 401 " in finish(copy(*there, to=guarded), code=1)[1]
    assert finish(copy(*there, "--to-token", token, to=guarded))[0] == 1
    assert finish(copy(topic, "--tls-trust-cert-path", authority.pem, source=guarded, state="onward"))[0] == 1
    process.kill()


def without_transactions(broker, topic):
    """The payloads of all entries, none of which may name a transaction."""
    found = [parse_entry(entry) for entry in entries(broker, topic)]
    assert all(intact and "txnid_least_bits" not in metadata for intact, metadata, _ in found)
    return [payload for _, _, payload in found]


@pytest.mark.vela_only
def test_only_what_is_committed_is_copied(target, raw, topic, copy):
    raw.subscribe(topic)
    raw.producer(topic)
    assert sending(raw, topic, b"aborted first").abort() is None
    assert sending(raw, topic, b"0", b"1").commit() is None
    assert sending(raw, topic, b"aborted last").abort() is None
    assert finish(copy(topic)) == (2, "")
    assert without_transactions(target, topic) == numbered(range(2))


@pytest.mark.vela_only
def test_an_open_transaction_fails_a_topic_and_the_next_run_goes_on(target, raw, topic, copy):
    raw.subscribe(topic)
    raw.producer(topic)
    raw.publish(b"0")
    to_commit, to_abort = sending(raw, topic, b"1"), sending(raw, topic, b"aborted")
    raw.publish(b"2")
    assert "only up to its first open transaction" in finish(copy(topic), code=1)[1]
    assert without_transactions(target, topic) == [b"0"]
    assert [to_commit.commit(), to_abort.abort()] == [None, None]
    assert finish(copy(topic)) == (2, "")
    assert without_transactions(target, topic) == numbered(range(3))


def test_an_append_waits_for_the_targets_transactions_and_names_properties_that_it_leaves(broker, target, client, topic, copy):
    call(broker, "PUT", f"{rest(topic)}/subscription/s", {**EARLIEST, "properties": {"team": "a"}})
    call(broker, "PUT", f"{rest(topic)}/subscription/idle", EARLIEST)
    publish(client, topic, numbered(range(10)))
    call(broker, "POST", f"{rest(topic)}/subscription/s/skip/4")
    call(target, "PUT", f"{rest(topic)}/subscription/s", EARLIEST)
    with RawConnection(target.host, target.port) as there:
        there.connect()
        there.producer(topic)
        transaction, running = sending(there, topic, b"new"), copy(topic, "--append")
        assert 'it has {"team":"a"}' in running.stderr.readline()
        assert "trying again" in running.stderr.readline()
        assert transaction.abort() is None
    assert finish(running)[0] == 10
    assert get(target, topic, "subscription/s/properties") == {}
    with RawConnection(target.host, target.port) as there:
        there.connect()
        there.subscribe(topic, "s")
        there.flow(100)
        assert [frame.entry[2] for frame in there.messages(6)] == numbered(range(4, 10))


def test_history_passes_through_a_quota_and_a_larger_backlog_is_refused(broker, target, client, topic, copy):
    call(broker, "PUT", f"{rest(topic)}/subscription/s", EARLIEST)
    call(broker, "POST", f"{rest(topic)}/retention", {"retentionTimeInMinutes": -1, "retentionSizeInMB": -1})
    publish(client, topic, [bytes(10_000)] * 20)
    assert finish(copy(topic, "--dry-run")) == (20, "")
    assert topic not in target.http(rest(topic).rpartition("/")[0])
    call(target, "PUT", rest(topic))
    call(target, "POST", f"{rest(topic)}/backlogQuota", {"limitSize": 50_000, "policy": "consumer_backlog_eviction"})
    copied, warnings = finish(copy(topic), code=1)
    assert copied == 0 and "Raise the quota" in warnings
    call(broker, "POST", f"{rest(topic)}/subscription/s/skip/17")
    assert finish(copy(topic)) == (20, "")
    assert get(target, topic, "stats")["subscriptions"]["s"]["msgBacklog"] == 3
    publish(client, topic, [bytes(60_000)])
    call(broker, "POST", f"{rest(topic)}/subscription/s/skip_all")
    warnings = finish(copy(topic), code=1)[1]
    assert "too large for the target's backlog quota" in warnings and "trying again" not in warnings


@pytest.mark.vela_only
def test_a_backlog_that_is_too_old_for_the_target_is_refused(target, raw, topic, copy):
    raw.subscribe(topic)
    raw.producer(topic)
    raw.publish(b"old", publish_time=1)
    call(target, "PUT", rest(topic))
    call(target, "POST", f"{rest(topic)}/messageTTL?messageTTL=60")
    assert "none would stay" in finish(copy(topic, "--append"), code=1)[1]
    call(target, "POST", f"{rest(topic)}/backlogQuota?backlogQuotaType=message_age", {"limitTime": 3600, "policy": "producer_exception"})
    assert "refuses producers at an age of 1h" in finish(copy(topic), code=1)[1]


@pytest.mark.vela_only
@pytest.mark.parametrize("kind", ["Shared", *(pytest.param(it, marks=pytest.mark.long) for it in ("Key_Shared", "Failover"))])
def test_a_topic_without_exclusive_subscriptions_is_copied_in_order(broker, target, client, topic, copy, kind):
    for where in (broker, target):
        call(where, "PUT", f"{rest(topic)}/subscription/s", EARLIEST)
        call(where, "POST", f"{rest(topic)}/subscriptionTypesEnabled", [kind])
    publish(client, topic, numbered(range(200)))
    client.create_producer(topic).send(b"delayed", deliver_after=timedelta(seconds=2))
    publish(client, topic, numbered(range(5)))
    call(broker, "POST", f"{rest(topic)}/subscription/s/skip/6")
    assert finish(copy(topic)) == (206, "")
    assert get(target, topic, "stats")["subscriptions"]["s"]["msgBacklog"] == 200
    for where in (broker, target):
        call(where, "DELETE", f"{rest(topic)}/subscriptionTypesEnabled")
    assert entries(target, topic) == entries(broker, topic)


@pytest.mark.vela_only
@pytest.mark.parametrize("flags", [[], ["--append"]], ids=" ".join)
def test_the_ttl_of_a_namespace_spares_a_topic_that_overrides_it(broker, target, raw, copy, flags):
    namespace = f"public/copy-{uuid.uuid4().hex[:8]}"
    topic, ttl = f"persistent://{namespace}/t", f"/admin/v2/namespaces/{namespace}/messageTTL"
    call(broker, "PUT", f"/admin/v2/namespaces/{namespace}")
    raw.subscribe(topic, "s")
    call(broker, "POST", f"{rest(topic)}/messageTTL?messageTTL=0")
    call(broker, "POST", ttl, 60)
    raw.producer(topic)
    raw.publish(b"old", publish_time=1)
    assert finish(copy(topic, "--with-policies", *flags)) == (1, "")
    assert (get(target, topic, "stats")["subscriptions"]["s"]["msgBacklog"], target.http(ttl)) == (1, "60")


@pytest.mark.vela_only
@pytest.mark.parametrize("level", ["namespace", "topic"])
@pytest.mark.parametrize("flags", [[], ["--append"]], ids=" ".join)
def test_schemas_arrive_that_need_the_strategy_of_the_source(broker, client, copy, level, flags):
    namespace = f"public/copy-{uuid.uuid4().hex[:8]}"
    topic, path = f"persistent://{namespace}/t", f"/admin/v2/namespaces/{namespace}"
    call(broker, "PUT", path)
    call(broker, "PUT", f"{rest(topic)}/subscription/s", EARLIEST)
    call(broker, "PUT", f"{rest(topic) if level == 'topic' else path}/schemaCompatibilityStrategy", "BACKWARD")
    for names in ("ab", "a"):
        definition = {"type": "record", "name": "Order", "fields": [{"name": it, "type": "int"} for it in names]}
        publish(client, topic, [dict.fromkeys(names, 1)], schema=pulsar.schema.AvroSchema(None, schema_definition=definition))
    assert finish(copy(topic, "--with-policies", *flags)) == (2, "")


@pytest.mark.vela_only
def test_subscriptions_do_not_expire_in_the_target_while_the_source_is_in_use(broker, target, client, copy):
    namespace = f"public/copy-{uuid.uuid4().hex[:8]}"
    topic, policy = f"persistent://{namespace}/t", f"/admin/v2/namespaces/{namespace}/subscriptionExpirationTime"
    call(broker, "PUT", f"/admin/v2/namespaces/{namespace}")
    call(broker, "POST", policy, 60)
    consumer = client.subscribe(topic, "s")
    assert "is left out while the source has clients" in finish(copy(topic, "--with-policies"))[1]
    assert target.http(policy) != "60"
    consumer.close()
    assert finish(copy(topic, "--with-policies")) == (0, "")
    assert target.http(policy) == "60"


def test_a_backlog_that_the_target_has_deleted_fails_the_copy(broker, make_broker, client, topic, copy):
    to = make_broker(arguments=[*SMALL, "--managed-ledger-max-entries-per-ledger", "3"]).start()
    for name in ("fast", "slow"):
        call(broker, "PUT", f"{rest(topic)}/subscription/{name}", EARLIEST)
    publish(client, topic, numbered(range(10)))
    call(broker, "POST", f"{rest(topic)}/subscription/fast/skip/8")
    assert finish(copy(topic, to=to)) == (10, "")
    call(to, "DELETE", f"{rest(topic)}/subscription/slow")
    call(to, "POST", f"{rest(topic)}/trim")
    eventually(lambda: get(to, topic, "internalStats")["numberOfEntries"] < 10)
    for _ in range(2):
        assert "has deleted copied messages of its backlog" in finish(copy(topic, to=to), 1)[1]
    call(to, "DELETE", rest(topic))
    assert finish(copy(topic, to=to))[0] == 10
    assert get(to, topic, "stats")["subscriptions"]["slow"]["msgBacklog"] == 10


def test_a_later_run_updates_properties_and_reports_a_backlog_that_the_target_has_passed(broker, target, client, topic, copy):
    path = f"{rest(topic)}/subscription/s"
    call(broker, "PUT", path, {**EARLIEST, "properties": {"team": "a"}})
    publish(client, topic, numbered(range(10)))
    assert finish(copy(topic)) == (10, "")
    call(broker, "PUT", f"{path}/properties", {"team": "b"})
    assert finish(copy(topic)) == (0, "")
    assert get(target, topic, "subscription/s/properties") == {"team": "b"}
    call(target, "POST", f"{path}/skip/1")
    assert "still owes in the source" in finish(copy(topic), 3)[1]
    call(broker, "POST", f"{path}/skip/1")
    assert finish(copy(topic)) == (0, "")


DISPATCH = "dispatchThrottlingRateInMsg=700 ratePeriodInSecond=1"
POLICIES = {
    "retention": "retentionSizeInMB=-1 retentionTimeInMinutes=-1", "publishRate": "publishThrottlingRateInMsg=700",
    "backlogQuota.destination_storage": "limitSize=1 policy=producer_exception",
    "backlogQuota.message_age": "limitTime=700 policy=producer_exception",
    "inactiveTopicPolicies": "inactiveTopicDeleteMode=delete_when_no_subscriptions maxInactiveDurationSeconds=700",
    **dict.fromkeys(("dispatchRate", "subscriptionDispatchRate", "replicatorDispatchRate"), DISPATCH),
    "subscribeRate": "subscribeThrottlingRatePerConsumer=700 ratePeriodInSecond=1", "delayedDelivery": "tickTime=700 active=true",
    "autoTopicCreation": "allowAutoTopicCreation=false", "autoSubscriptionCreation": "allowAutoSubscriptionCreation=false",
    "subscriptionTypesEnabled": '["Exclusive"]', "subscriptionAuthMode": "Prefix", "isAllowAutoUpdateSchema": "false",
    "schemaCompatibilityStrategy": "FORWARD", "schemaAutoUpdateCompatibilityStrategy": "Forward",
    **dict.fromkeys(("deduplication", "deduplicationEnabled", "encryptionRequired", "schemaValidationEnforced"), "true"),
}


def test_a_tenant_arrives_with_every_policy_and_its_permissions(vela_binary, broker, target, client, copy):
    def vela(where, *words):
        return json.loads(subprocess.check_output([vela_binary, *words, "--json", "--admin-url", where.admin]) or "null")

    def policies(where, owner):
        return {name: it for name, it in vela(where, "policies", "list", owner).items() if not name.startswith(("offload", "replication"))}

    tenant = f"copy-{uuid.uuid4().hex[:8]}"
    namespace, topic = f"{tenant}/n", f"persistent://{tenant}/n/t"
    vela(broker, "tenants", "create", tenant, "--admin-roles", "owner")
    vela(broker, "namespaces", "create", namespace)
    call(broker, "PUT", f"{rest(topic)}/subscription/s", EARLIEST)
    publish(client, topic, numbered(range(20)))
    reserved = f"namespaces/{namespace}/permissions/subscription"
    call(broker, "POST", f"/admin/v2/{reserved}/s", ["app"])
    for owner, action in ((topic, "produce"), (namespace, "consume")):
        vela(broker, "grants", "set", owner, "app", action)
        for name in policies(target, "public/default") if owner == namespace else policies(broker, topic):
            vela(broker, "policies", "set", owner, name, *POLICIES.get(name, "70000").split())

    for owner in (topic, namespace):
        vela(broker, "grants", "set", owner, "both", "consume")
    for count in (20, 0):
        assert finish(copy("--namespace", namespace, "--with-policies"))[0] == count
    for owner in (namespace, topic):
        assert policies(target, owner) == policies(broker, owner)
    assert vela(target, "tenants", "show", tenant)["adminRoles"] == ["owner"]
    assert vela(target, "api", "GET", reserved) == {"s": ["app"]}
    assert vela(target, "grants", "list", namespace) == {"app": ["consume"], "both": ["consume"]}
    for role in ("app", "both"):
        vela(target, "grants", "delete", namespace, role)
    assert get(target, topic, "permissions") == {"app": ["produce"], "both": ["consume"]}
