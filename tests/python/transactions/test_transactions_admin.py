"""What operators see of transactions, and what they can do to them: REST, statistics, metrics and `vela why`."""

import json
import subprocess
import time
import urllib.request
from datetime import datetime

import pytest

from harness.polling import LIMIT_SECONDS, eventually
from helpers.metric_samples import Scrape
from helpers.secured import TOPIC, secured_broker
from publishing import admin, admin_path, make_partitions, topic_stats
from rawpulsar import RawConnection
from transacting import COORDINATORS, HOUR_MS, begin, sending

pytestmark = pytest.mark.vela_only

BASE = "/admin/v3/transactions"


def get(broker, path):
    status, answer = admin(broker, "GET", f"{BASE}/{path}")
    assert status == 200, (path, status, answer)
    return answer


def rest(topic):
    return topic.removeprefix("persistent://")


def numbers(txn):
    return f"{txn.most}/{txn.least}"


def name(txn):
    return f"({txn.most},{txn.least})"


def abort(broker, txn):
    return admin(broker, "POST", f"{BASE}/abortTransaction/{numbers(txn)}")[0]


def connect(broker):
    connection = RawConnection(broker.host, broker.port)
    connection.connect()
    return connection


def counts(stats):
    return [stats[f"{kind}TxnCount"] for kind in ("ongoing", "committed", "aborted")]


def test_an_open_transaction_is_shown_and_aborted(broker, raw, topic):
    raw.subscribe(topic)
    raw.producer(topic)
    ledger, entry = raw.publish(b"before").position
    txn = sending(raw, topic, b"stuck")
    raw.publish(b"behind")
    in_buffer = {"startPosition": f"{ledger}:{entry + 1}", "aborted": False}

    metadata = get(broker, f"transactionMetadata/{numbers(txn)}")
    assert get(broker, "slowTransactions/0")[name(txn)] == metadata
    assert name(txn) in get(broker, "slowTransactions/0?coordinatorId=0")
    assert name(txn) not in get(broker, "slowTransactions/0?coordinatorId=1")
    assert name(txn) not in get(broker, f"slowTransactions/{HOUR_MS}")
    assert abs(metadata.pop("openTimestamp") / 1000 - time.time()) < 600
    assert metadata == {
        "txnId": name(txn), "status": "OPEN", "timeoutAt": HOUR_MS, "producedPartitions": {topic: in_buffer},
        "ackedPartitions": {},
    }
    stats = get(broker, "coordinatorStats?coordinatorId=0")
    assert stats["ongoingTxnSize"] >= 1 and stats["lowWaterMark"] < txn.least == stats["leastSigBits"]
    buffer = get(broker, f"transactionBufferStats/{rest(topic)}")
    assert (buffer["maxReadPosition"], buffer["ongoingTxnSize"]) == (f"{ledger}:{entry}", 1)
    assert get(broker, f"transactionInBufferStats/{rest(topic)}/{numbers(txn)}") == in_buffer
    assert counts(topic_stats(broker, topic)) == [1, 0, 0]

    assert [abort(broker, txn), abort(broker, txn)] == [204, 204]
    assert txn.commit() == "TransactionNotFound"
    raw.flow(10)
    assert [frame.payload for frame in raw.messages(2)] == [b"before", b"behind"]
    status, refusal = admin(broker, "GET", f"{BASE}/transactionMetadata/{numbers(txn)}")
    assert status == 404 and "was aborted" in refusal["reason"]
    assert get(broker, f"transactionInBufferStats/{rest(topic)}/{numbers(txn)}") == {"aborted": True}
    assert get(broker, f"transactionInBufferStats/{rest(topic)}/0/0") == {"aborted": False}
    assert get(broker, f"transactionBufferStats/{rest(topic)}")["totalAbortedTransactions"] == 1
    assert counts(topic_stats(broker, topic)) == [0, 0, 1]


def test_acknowledgments_are_shown(broker, raw, topic):
    raw.subscribe(topic)
    raw.producer(topic)
    first, second = raw.publish(b"1").position, raw.publish(b"2").position
    batch = raw.publish_batch([b"a", b"b", b"c"]).position
    raw.flow(10)
    raw.messages(3)
    sub = f"{rest(topic)}/sub"

    def state(at, query=""):
        return get(broker, f"positionStatsInPendingAck/{sub}/{at[0]}/{at[1]}{query}")["state"]

    def ack(txn, kind, at, **more):
        assert txn.add_subscription(topic) is None
        ids = [{"ledgerId": at[0], "entryId": at[1], **more}]
        assert not raw.request("ACK", "ACK_RESPONSE", consumer_id=1, ack_type=kind, message_id=ids, **txn.id).get("error")

    single, cumulative = begin(raw), begin(raw)
    ack(single, "Individual", batch, ack_set=[0b101], batch_size=3)
    ack(cumulative, "Cumulative", first)
    assert [state(at) for at in (first, second, batch)] == ["PendingAck", "NotInPendingAck", "PendingAck"]
    assert [state(batch, f"?batchIndex={index}") == "PendingAck" for index in range(4)] == [False, True, False, False]
    assert get(broker, f"pendingAckStats/{sub}")["ongoingTxnSize"] == 2
    assert get(broker, f"transactionInPendingAckStats/{sub}/{numbers(single)}") == {}
    through = {"cumulativeAckPosition": f"{first[0]}:{first[1]}"}
    assert get(broker, f"transactionInPendingAckStats/{sub}/{numbers(cumulative)}") == through
    metadata = get(broker, f"transactionMetadata/{numbers(cumulative)}")
    assert (metadata["producedPartitions"], metadata["ackedPartitions"]) == ({}, {topic: {"sub": through}})

    assert cumulative.commit() is None and abort(broker, single) == 204
    assert [state(first), state(batch)] == ["MarkDelete", "NotInPendingAck"]
    assert abort(broker, cumulative) == 409
    found = Scrape(broker.http("/metrics"))
    for outcome in ("committed", "aborted"):
        assert found.of(f"pulsar_txn_tp_{outcome}_count_total", topic=topic, subscription="sub", status="succeed") == 1


def test_coordinators_and_logs_are_listed(broker, raw, topic):
    topic += " é"
    raw.subscribe(topic)
    raw.producer(topic)
    raw.publish(b"x")
    coordinators = get(broker, "coordinators")
    assert [each["id"] for each in coordinators] == list(range(16))
    assert all(each["brokerServiceUrl"].startswith("pulsar://") for each in coordinators)
    assert {key: each["state"] for key, each in get(broker, "coordinatorStats").items()} == dict.fromkeys(map(str, range(16)), "Ready")
    path = rest(topic).replace(" é", "+%C3%A9")
    logs = [
        get(broker, "coordinatorInternalStats/15")["transactionLogStats"],
        get(broker, f"transactionBufferInternalStats/{path}")["singleSnapshotSystemTopicInternalStats"],
        get(broker, f"pendingAckInternalStats/{path}/sub")["pendingAckLogStats"],
    ]
    assert [log["managedLedgerInternalStats"]["numberOfEntries"] for log in logs] == [0, 1, 1]
    assert logs[0]["managedLedgerName"] == "pulsar/system/persistent/transaction_coordinator_assign-partition-15"


def test_mistakes_get_clear_errors(broker, raw, topic):
    raw.subscribe(topic)
    make_partitions(broker, f"{topic}-p", 2)
    for method, path, body, status, words in [
        ("GET", "coordinatorStats?coordinatorId=16", None, 404, "0 to 15"),
        ("GET", "coordinatorStats?coordinatorId=x", None, 400, "coordinatorId"),
        ("GET", "coordinatorInternalStats/-1", None, 400, "coordinatorId"),
        ("GET", "slowTransactions/soon", None, 400, "timeout"),
        ("GET", "transactionMetadata/0/0", None, 404, "(0,0)"),
        ("GET", "transactionMetadata/99/1", None, 404, "(99,1)"),
        ("POST", f"abortTransaction/0/{2**55}", None, 404, "not known"),
        ("POST", "abortTransaction/0/x", None, 400, "leastSigBits"),
        ("GET", f"transactionBufferStats/{rest(topic)}-none", None, 404, "not found"),
        ("GET", "transactionBufferStats/public/none/t", None, 404, "Namespace"),
        ("GET", f"transactionBufferStats/{rest(topic)}-p", None, 405, "partitions"),
        ("GET", f"pendingAckStats/{rest(topic)}/none", None, 404, "Subscription none"),
        ("GET", f"pendingAckInternalStats/{rest(topic)}/none", None, 404, "Subscription none"),
        ("GET", f"positionStatsInPendingAck/{rest(topic)}/sub/1/1?batchIndex=x", None, 400, "batchIndex"),
        ("POST", "transactionCoordinator/replicas", 15, 406, "always 16"),
        ("POST", "transactionCoordinator/replicas", 17, 406, "always 16"),
        ("POST", "transactionCoordinator/replicas", "many", 400, "whole number"),
        ("POST", "transactionCoordinator/replicas", 16, 204, ""),
    ]:
        got, text = admin(broker, method, f"{BASE}/{path}", body)
        assert got == status and words in str(text), (path, got, text)


def test_the_counts_of_partitions_are_added(broker, raw, topic):
    make_partitions(broker, topic, 2)
    transactions = [begin(raw) for _ in range(3)]
    for txn in transactions:
        assert txn.add(f"{topic}-partition-0", f"{topic}-partition-1") is None
    assert transactions[0].commit() is None and transactions[1].commit() is None
    assert counts(admin(broker, "GET", f"{admin_path(topic)}/partitioned-stats")[1]) == [2, 4, 0]
    assert admin(broker, "PUT", f"{admin_path(topic)}/unload")[0] == 204
    assert counts(admin(broker, "GET", f"{admin_path(topic)}/partitioned-stats")[1]) == [2, 0, 0]
    assert transactions[2].abort() is None


def test_peeked_messages_say_what_their_transactions_are(broker, raw, topic):
    raw.subscribe(topic)
    raw.producer(topic)
    ledger, first = raw.publish(b"plain").position
    assert sending(raw, topic, b"committed").commit() is None
    assert sending(raw, topic, b"aborted").abort() is None
    txn = sending(raw, topic, b"open")
    raw.publish(b"behind")

    def headers(path):
        with urllib.request.urlopen(f"{broker.admin}{admin_path(topic)}/{path}", timeout=LIMIT_SECONDS) as answer:
            return answer.headers

    for index, expected in enumerate([
        (None, None, "true"), ("false", "false", "true"), ("true", "false", "true"), ("false", "true", "false"),
        (None, None, "false"),
    ]):
        for path in (f"subscription/sub/position/{index + 1}", f"ledger/{ledger}/entry/{first + index}"):
            found = headers(path)
            assert tuple(found[f"X-Pulsar-txn-{kind}"] for kind in ("aborted", "uncommitted", "consumable")) == expected, path
    found = headers("subscription/sub/position/4")
    assert [found[f"X-Pulsar-txnid-{half}-bits"] for half in ("most", "least")] == [str(txn.most), str(txn.least)]
    assert txn.abort() is None


@pytest.mark.restart
def test_metrics_count_transactions(make_broker, topic):
    broker = make_broker().start()
    with connect(broker) as raw:
        raw.producer(topic)
        raw.publish(b"plain")
        assert "_txn_" not in broker.http("/metrics")
        for _ in range(3):
            assert sending(raw, topic, b"x", coordinator=7).commit() is None
        assert sending(raw, topic, b"x", coordinator=7).abort() is None
        begin(raw, timeout_ms=1, coordinator=7)
        sending(raw, topic, b"x", coordinator=7)
    expected = {"active_count": 1, "created_total": 6, "committed_total": 3, "aborted_total": 2, "timeout_total": 1}

    def values():
        found = Scrape(broker.http("/metrics"))
        return {key: found.of(f"pulsar_txn_{key}", coordinator_id="7") for key in expected}

    eventually(lambda: values() == expected, values)
    found = Scrape(broker.http("/metrics"))
    assert [found.of(f"pulsar_txn_tb_{kind}_total", topic=topic) for kind in ("active", "committed", "aborted")] == [1, 3, 1]
    # Six were opened, five have added a topic, and five were decided and done.
    assert found.of("pulsar_txn_append_log_total", coordinator_id="7") == 21
    assert 0 <= found.of("vela_txn_oldest_active_seconds", coordinator_id="7") < 600
    assert sum(key.startswith("pulsar_txn_execution_latency_le_") for key in found.samples) == 14


def test_why_names_the_transaction(make_broker, vela_binary, tmp_path):
    with secured_broker(make_broker, tmp_path) as broker, broker.connect("admin") as raw:
        def findings(query):
            return broker.do("GET", f"/admin/v2/brokers/why?{query}")["findings"]

        raw.producer(TOPIC)
        raw.subscribe(TOPIC, consumer_name="c")
        at = raw.publish(b"before").position
        raw.flow(10)
        raw.messages(1)
        acks = begin(raw)
        assert acks.add_subscription(TOPIC) is None and acks.ack(at) is None
        txn = sending(raw, TOPIC, b"stuck")
        assert broker.do("GET", f"{BASE}/transactionMetadata/{numbers(txn)}")["owner"] == "admin"
        for query in (f"topic={TOPIC}", "subscription=sub", "consumer=c"):
            (found,) = [each for each in findings(query) if each["reason"] == "open-transaction"]
            assert (found["transaction"]["id"], found["transaction"]["role"]) == (name(txn), "admin")
            assert abs(datetime.fromisoformat(found["transaction"]["deadline"]).timestamp() - time.time() - 3600) < 600
        expected = {("open-transaction", name(txn)), ("transaction-acks", name(acks))}
        eventually(lambda: {(each["reason"], (each["transaction"] or {}).get("id")) for each in findings("")} == expected)

        command = [vela_binary, "why", "--admin-url", broker.process.admin, "--token", broker.token("super")]
        printed = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_SECONDS, check=True).stdout
        assert f'transaction {name(txn)} of role "admin", which times out at' in printed
        assert f"`vela transactions abort {txn.most},{txn.least}`" in printed
        broker.do("POST", f"{BASE}/abortTransaction/{numbers(txn)}")
        assert "open-transaction" not in json.dumps(findings(f"topic={TOPIC}"))


def test_any_role_finds_the_coordinators_over_http(make_broker, tmp_path):
    with secured_broker(make_broker, tmp_path, "--allow-auto-topic-creation", "false") as broker:
        path = admin_path(COORDINATORS)
        status, text = broker.call("stranger", "GET", f"{path}/partitions?checkAllowAutoCreation=true")
        assert (status, json.loads(text)["partitions"]) == (200, 16)
        lookup = path.replace("/admin/v2", "/lookup/v2/topic")
        assert [broker.call("stranger", "GET", f"{lookup}-partition-{index}")[0] for index in (15, 16)] == [200, 401]
        assert broker.call("nobody", "GET", f"{path}/partitions")[0] == 401
        assert broker.call("stranger", "GET", f"{path}-partition-0/stats")[0] == 401


@pytest.mark.restart
def test_no_admin_call_loses_an_outcome(make_broker, topic):
    forced = ["--force-delete-namespace-allowed", "true", "--force-delete-tenant-allowed", "true"]
    broker = make_broker(arguments=forced).start()
    with connect(broker) as raw:
        raw.producer(topic)
        committed, still_open = sending(raw, topic, b"1"), sending(raw, topic, b"2")
        assert committed.commit() is None
    assert admin(broker, "PUT", "/admin/v2/namespaces/pulsar/other")[0] == 204
    make_partitions(broker, COORDINATORS, 2)
    own, namespace = admin_path(f"{COORDINATORS}-partition-0"), "/admin/v2/namespaces/pulsar/system"
    for path in (own, f"{admin_path(COORDINATORS)}/partitions", namespace, "/admin/v2/tenants/pulsar"):
        status, refusal = admin(broker, "DELETE", f"{path}?force=true")
        assert status == 405 and "transaction outcomes" in refusal["reason"], path
    assert admin(broker, "DELETE", namespace)[0] == 405
    assert admin(broker, "GET", "/admin/v2/namespaces/pulsar")[1] == ["pulsar/other", "pulsar/system"]
    assert admin(broker, "GET", f"{namespace}/topics") == admin(broker, "GET", "/admin/v2/persistent/pulsar/system") == (200, [])
    assert f"{COORDINATORS}-partition-0" in admin(broker, "GET", f"{namespace}/topics?includeSystemTopic=true")[1]
    # These concern messages, and a coordinator has none.
    for method, action in (("DELETE", "truncate"), ("POST", "trim"), ("PUT", "unload"), ("POST", "terminate")):
        assert admin(broker, method, f"{own}/{action}")[0] < 300, action
    broker.kill()
    with connect(broker.start()) as raw:
        assert committed.on(raw).commit() is None and still_open.on(raw).commit() is None
        assert begin(raw).commit() is None


@pytest.mark.restart
def test_outcomes_outlive_a_namespace_that_was_deleted_before(make_broker):
    broker = make_broker().start()
    assert admin(broker, "DELETE", "/admin/v2/namespaces/pulsar/system")[0] == 204
    with connect(broker) as raw:
        txn = begin(raw)
        assert txn.commit() is None
    broker.kill()
    with connect(broker.start()) as raw:
        assert txn.on(raw).commit() is None
