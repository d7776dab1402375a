"""Transactions frame by frame: rights, late and repeated commands, bad input, bounds, restarts and backups."""

import json
import shutil
import subprocess
import time
from dataclasses import replace

import pytest

from harness.polling import LIMIT_SECONDS, eventually
from helpers.secured import TOPIC, secured_broker
from helpers.transaction_topics import delivered, furnish
from numbered import connected
from publishing import admin
from rawpulsar.frames import command_frame, entry_bytes, send_frame
from transacting import COORDINATORS, HOUR_MS, Transaction, begin, sending

pytestmark = pytest.mark.vela_only

NOT_ALLOWED, NOT_FOUND = "NotAllowedError", "TransactionNotFound"
HUGE = 2**64 - 1


def backlog(broker, topic):
    stats = json.loads(broker.http(f"/admin/v2/{topic.replace('://', '/')}/stats"))
    return stats["subscriptions"]["sub"]["msgBacklog"]


def pipelined(connection, frames, answer):
    """The answers to many frames, of which 500 are under way at once."""
    answers = []
    for at in range(0, len(frames), 500):
        connection.write(b"".join(frames[at : at + 500]))
        answers += [connection.expect(answer) for _ in frames[at : at + 500]]
    assert not any(each.get("error") for each in answers)
    return answers


def assert_refused(response, error, words):
    assert response.get("error") == error and words in response["message"], response


@pytest.fixture(scope="module")
def secured(make_broker, tmp_path_factory):
    with secured_broker(make_broker, tmp_path_factory.mktemp("keys")) as broker:
        yield broker


class TestRights:
    def test_a_role_without_rights_to_the_system_tenant_finds_the_coordinators(self, secured):
        with secured.connect("producer") as raw:
            def ask(command, topic):
                return raw.request(command, f"{command}_RESPONSE", topic=topic)

            assert ask("PARTITIONED_METADATA", COORDINATORS)["partitions"] == 16
            for number in range(16):
                assert ask("LOOKUP", f"{COORDINATORS}-partition-{number}")["response"] == "Connect"
                found = raw.request("TC_CLIENT_CONNECT_REQUEST", "TC_CLIENT_CONNECT_RESPONSE", tc_id=number)
                assert found.get("error") is None
                assert begin(raw, coordinator=number).commit() is None
            assert ask("LOOKUP", "persistent://pulsar/system/other")["error"] == "AuthorizationError"

    def test_finding_a_coordinator_gives_no_right_to_its_topic(self, secured):
        topic = f"{COORDINATORS}-partition-0"
        with secured.connect("producer") as raw:
            assert begin(raw).add(topic) == "AuthorizationError"
            assert raw.request("PRODUCER", "ERROR", topic=topic, producer_id=1)["error"] == "AuthorizationError"
            fields = {"topic": topic, "subscription": "s", "subType": "Shared", "consumer_id": 1}
            assert raw.request("SUBSCRIBE", "ERROR", **fields)["error"] == "AuthorizationError"

    @pytest.mark.parametrize("role, produces, consumes", [
        ("stranger", False, False), ("neighbour", False, False), ("producer", True, False), ("consumer", False, True),
        ("admin", True, True), ("super", True, True),
    ])
    def test_a_topic_needs_produce_and_a_subscription_consume(self, secured, role, produces, consumes):
        with secured.connect(role) as raw:
            transaction = begin(raw)
            assert transaction.add(TOPIC) == (None if produces else "AuthorizationError")
            assert transaction.add_subscription(TOPIC) == (None if consumes else "AuthorizationError")
            assert transaction.commit() is None

    def test_one_forbidden_topic_refuses_all_of_the_command(self, secured):
        with secured.connect("producer") as raw:
            raw.producer(TOPIC)
            transaction = begin(raw)
            assert transaction.add(TOPIC, "persistent://other/ns/t") == "AuthorizationError"
            assert transaction.send(b"m") == NOT_ALLOWED

    def test_only_its_role_and_a_super_user_steer_a_transaction(self, secured):
        with secured.connect("producer") as owner, secured.connect("admin") as other, secured.connect("super") as root:
            transaction = begin(owner)
            foreign = transaction.on(other)
            steps = [foreign.add(TOPIC), foreign.add_subscription(TOPIC), foreign.commit(), foreign.abort()]
            assert steps == [NOT_FOUND] * 4
            with secured.connect("producer") as second:
                assert transaction.on(second).commit() is None
            transaction = begin(owner)
            assert [transaction.on(root).add(TOPIC), transaction.on(root).abort()] == [None, None]
            assert transaction.commit() == NOT_FOUND

    def test_only_its_role_and_a_super_user_send_and_acknowledge_in_a_transaction(self, secured):
        topic = f"{TOPIC}-foreign"
        secured.do("POST", "/admin/v2/namespaces/sec/ns/permissions/both", ["produce", "consume"])
        with secured.connect("both") as owner, secured.connect("admin") as other, secured.connect("super") as root:
            for each in (other, root):
                each.subscribe(topic, "sub", "Shared")
                each.producer(topic)
            position = other.publish(b"plain").position
            transaction = begin(owner)
            assert transaction.on(root).add(topic) is None
            for each, error in ((other, NOT_ALLOWED), (root, None)):
                assert [transaction.on(each).send(b"m"), transaction.on(each).ack(position)] == [error] * 2
            assert transaction.commit() is None

    def test_one_call_aborts_the_transactions_of_a_role_and_no_others(self, secured):
        path = "/admin/v3/transactions/abortTransactions"
        with secured.connect("greedy") as greedy, secured.connect("producer") as quiet:
            left, kept = [begin(greedy, coordinator=number % 16) for number in range(20)], begin(quiet)
            assert secured.call("admin", "POST", f"{path}?role=greedy")[0] == 401
            assert secured.call("super", "POST", path)[0] == 400
            for count in (20, 0):
                status, text = secured.call("super", "POST", f"{path}?role=greedy")
                assert (status, json.loads(text)) == (200, {"aborted": count})
            assert {each.commit() for each in left} == {NOT_FOUND} and kept.commit() is None


class TestLateAndRepeated:
    def test_an_end_gets_the_same_answer_again_and_the_opposite_one_is_refused(self, broker, raw, make_raw, topic):
        furnish(raw, topic)
        committed, aborted = sending(raw, topic, b"kept"), sending(raw, topic, b"dropped")
        for connection in (raw, raw, make_raw()):
            assert [committed.on(connection).commit(), aborted.on(connection).abort()] == [None, None]
            assert committed.on(connection).abort() == "InvalidTxnStatus"
            # Flink would take InvalidTxnStatus for "committed already".
            assert aborted.on(connection).commit() == NOT_FOUND
        assert delivered(broker, topic, 1) == [b"kept"]

    def test_of_ends_that_are_under_way_together_the_first_decides(self, broker, raw, topic):
        furnish(raw, topic)
        transaction = sending(raw, topic, b"m")
        actions = ["COMMIT", "ABORT", "COMMIT"]
        raw.write(b"".join(
            command_frame("END_TXN", request_id=number, txn_action=action, **transaction.id)
            for number, action in enumerate(actions)))
        errors = {each["request_id"]: each.get("error") for each in (raw.expect("END_TXN_RESPONSE") for _ in actions)}
        assert errors == {0: None, 1: "InvalidTxnStatus", 2: None}
        assert delivered(broker, topic, 1) == [b"m"]

    @pytest.mark.parametrize("end", ["commit", "abort"])
    def test_a_late_send_is_refused_and_harms_nothing(self, broker, raw, topic, end):
        furnish(raw, topic)
        transaction = sending(raw, topic, b"in time")
        assert getattr(transaction, end)() is None
        assert transaction.add(topic) == ("InvalidTxnStatus" if end == "commit" else NOT_FOUND)
        assert transaction.send(b"late") == NOT_ALLOWED
        assert sending(raw, topic, b"next").commit() is None
        expected = [b"in time", b"next"] if end == "commit" else [b"next"]
        assert delivered(broker, topic, len(expected)) == expected

    @pytest.mark.parametrize("end", ["commit", "abort"])
    def test_a_late_ack_is_refused_and_hides_nothing(self, broker, raw, topic, end):
        [position] = furnish(raw, topic, b"m")
        transaction = begin(raw)
        assert [transaction.add_subscription(topic), getattr(transaction, end)()] == [None, None]
        assert transaction.ack(position) == NOT_ALLOWED
        raw.flow(1)
        assert raw.expect("MESSAGE").payload == b"m"

    def test_a_topic_that_was_not_added_takes_nothing(self, broker, raw, topic):
        [position] = furnish(raw, topic, b"plain")
        transaction = begin(raw)
        assert [transaction.send(b"m"), transaction.ack(position), transaction.commit()] == [NOT_ALLOWED] * 2 + [None]
        assert delivered(broker, topic, 1) == [b"plain"] and backlog(broker, topic) == 1

    def test_after_its_time_out_a_transaction_takes_nothing(self, broker, raw, topic):
        [position] = furnish(raw, topic, b"before")
        transaction = sending(raw, topic, b"timed out", timeout_ms=3000)
        raw.publish(b"behind")
        assert delivered(broker, topic, 2) == [b"before", b"behind"]
        assert [transaction.send(b"late"), transaction.ack(position)] == [NOT_ALLOWED] * 2
        assert [transaction.add(topic), transaction.commit(), transaction.abort()] == [NOT_FOUND, NOT_FOUND, None]


class TestBadInput:
    @pytest.mark.parametrize("number", [16, 2**32, HUGE])
    def test_an_unknown_coordinator(self, raw, topic, number):
        found = raw.request("TC_CLIENT_CONNECT_REQUEST", "TC_CLIENT_CONNECT_RESPONSE", tc_id=number)
        assert_refused(found, "ServiceNotReady", f"coordinator {number}")
        opened = raw.request("NEW_TXN", "NEW_TXN_RESPONSE", tc_id=number, txn_ttl_millis=1000)
        assert_refused(opened, "TransactionCoordinatorNotFound", f"coordinator {number}")
        assert opened["txnid_most_bits"] == number
        [position] = furnish(raw, topic, b"m")
        unknown = Transaction(raw, number, 1)
        steps = [unknown.add(topic), unknown.add_subscription(topic), unknown.commit()]
        assert steps == ["TransactionCoordinatorNotFound"] * 3
        assert [unknown.send(b"m"), unknown.ack(position)] == [NOT_ALLOWED] * 2

    @pytest.mark.parametrize("least", [2**52, 2**56, 2**63, HUGE])
    def test_an_id_that_was_never_given(self, broker, raw, topic, least):
        [position] = furnish(raw, topic, b"before")
        unknown = replace(begin(raw), least=least)
        assert [unknown.add(topic), unknown.add_subscription(topic), unknown.commit(), unknown.abort()] == [NOT_FOUND] * 4
        assert [unknown.send(b"m"), unknown.ack(position)] == [NOT_ALLOWED] * 2
        raw.publish(b"behind")
        assert delivered(broker, topic, 2) == [b"before", b"behind"]

    def test_the_longest_time_out_is_a_day(self, raw):
        for timeout_ms in (24 * HOUR_MS + 1, 2**63, HUGE):
            assert_refused(raw.request("NEW_TXN", "NEW_TXN_RESPONSE", txn_ttl_millis=timeout_ms), NOT_ALLOWED, "86400000 ms")
        assert begin(raw, 24 * HOUR_MS).commit() is None

    def test_a_time_out_of_zero_is_over_at_once(self, raw):
        assert begin(raw, 0).commit() == NOT_FOUND

    def test_an_end_without_an_action_decides_nothing(self, raw):
        transaction = begin(raw)
        assert_refused(transaction.ask("END_TXN"), NOT_ALLOWED, "COMMIT or ABORT")
        assert transaction.commit() is None

    @pytest.mark.parametrize("name", [
        "", "a/b", "persistent://", "persistent://public/default/", "other://public/default/t", "persistent://a b/c d/t",
        pytest.param("t" * 100_000, id="long"),
    ])
    def test_a_bad_topic_name(self, raw, name):
        transaction = begin(raw)
        assert [transaction.add(name), transaction.add_subscription(name), transaction.commit()] == [NOT_ALLOWED] * 2 + [None]

    def test_adding_what_does_not_exist_creates_nothing(self, broker, raw, topic):
        transaction = begin(raw)
        steps = [transaction.add(), transaction.add(topic, topic), transaction.add("persistent://no/such/topic")]
        assert [*steps, transaction.add_subscription(topic), transaction.commit()] == [None] * 5
        assert topic not in json.loads(broker.http("/admin/v2/persistent/public/default"))

    def test_a_non_persistent_topic_takes_no_part(self, raw, topic):
        topic = f"non-{topic}"
        furnish(raw, topic)
        transaction = sending(raw, topic)
        assert [transaction.send(b"m"), transaction.ack((0, 0)), transaction.commit()] == [NOT_ALLOWED] * 2 + [None]
        raw.publish(b"plain")

    def test_an_ack_of_what_was_never_published_reserves_nothing(self, broker, raw, topic):
        [position] = furnish(raw, topic, b"m")
        transaction = sending(raw, topic)
        for missing in ((position[0], 1), (2**62, 0), (HUGE, HUGE)):
            assert transaction.ack(position, missing) == "TransactionConflict"
        assert transaction.commit() is None and backlog(broker, topic) == 1


@pytest.mark.restart
class TestBounds:
    @pytest.fixture
    def broker(self, make_broker):
        return make_broker(arguments=["--sync", "never"]).start()

    def test_open_transactions_of_a_coordinator_by_the_setting(self, make_broker):
        with connected(make_broker(arguments=["--max-active-transactions-per-coordinator", "2"]).start()) as raw:
            first, _ = begin(raw), begin(raw)
            refusal = raw.request("NEW_TXN", "NEW_TXN_RESPONSE", txn_ttl_millis=HOUR_MS)
            assert_refused(refusal, NOT_ALLOWED, "maxActiveTransactionsPerCoordinator")
            begin(raw, coordinator=1)
            assert first.abort() is None
            begin(raw)

    def test_open_transactions_of_a_coordinator_and_of_a_topic(self, broker, topic):
        with connected(broker) as raw:
            furnish(raw, topic)
            new = command_frame("NEW_TXN", request_id=0, txn_ttl_millis=HOUR_MS)
            opened = pipelined(raw, [new] * 10_000, "NEW_TXN_RESPONSE")
            transactions = [Transaction(raw, 0, each["txnid_least_bits"]) for each in opened]
            assert len({each.least for each in transactions}) == 10_000
            assert_refused(raw.request("NEW_TXN", "NEW_TXN_RESPONSE", txn_ttl_millis=HOUR_MS), NOT_ALLOWED, "10000 open")
            adds = [command_frame("ADD_PARTITION_TO_TXN", request_id=0, partitions=[topic], **each.id) for each in transactions]
            pipelined(raw, adds, "ADD_PARTITION_TO_TXN_RESPONSE")
            extra = begin(raw, coordinator=1)
            assert_refused(extra.ask("ADD_PARTITION_TO_TXN", partitions=[topic]), NOT_ALLOWED, "10000 open")
            assert extra.send(b"refused") == NOT_ALLOWED
            assert [transactions[0].abort(), extra.add(topic), extra.send(b"m"), extra.commit()] == [None] * 4
        assert delivered(broker, topic, 1) == [b"m"]

    def test_topics_of_a_command_of_a_transaction_and_of_a_coordinator(self, broker):
        def add(transaction, numbers):
            return transaction.ask("ADD_PARTITION_TO_TXN", partitions=[f"t{number}" for number in numbers])

        with connected(broker) as raw:
            transactions = [begin(raw) for _ in range(64)]
            assert_refused(add(transactions[0], range(1001)), NOT_ALLOWED, "1000 topics")
            for transaction in transactions:
                for first in range(0, 4096, 1000):
                    assert add(transaction, range(first, min(first + 1000, 4096))).get("error") is None
            assert_refused(add(transactions[0], [4096]), NOT_ALLOWED, "4096 topics")
            assert add(transactions[0], [0]).get("error") is None
            extra = begin(raw)
            assert_refused(add(extra, [0]), NOT_ALLOWED, "262144 topics")
            assert transactions[0].commit() is None
            eventually(lambda: add(extra, [0]).get("error") is None, "the topics of a transaction that is done are free")

    def test_reserved_entries_of_a_topic(self, broker, topic):
        """100 subscriptions reserve the same 1,000 entries."""
        with connected(broker) as raw:
            raw.producer(topic)
            for number in range(101):
                raw.subscribe(topic, f"s{number}", consumer_id=number)
            send = send_frame(entry_bytes(b"m"), producer_id=1, sequence_id=0, num_messages=1)
            positions = [receipt.position for receipt in pipelined(raw, [send] * 1000, "SEND_RECEIPT")]
            full, extra = sending(raw, topic), sending(raw, topic)
            assert {full.ack(*positions, consumer_id=number) for number in range(100)} == {None}
            assert extra.ack(positions[0], consumer_id=100) == NOT_ALLOWED
            assert [full.abort(), extra.ack(positions[0], consumer_id=100)] == [None, None]

    def test_ranges_of_a_topic(self, broker, topic):
        """Two transactions send in turn, so each entry is a range."""
        with connected(broker) as raw:
            furnish(raw, topic)
            first, second = sending(raw, topic), sending(raw, topic)
            frames = (first.send_frame(b"") + second.send_frame(b"")) * 512
            for _ in range(1_048_576 // 1024):
                raw.write(frames)
                skip_frames(raw, 1024)
            raw.write(first.send_frame(b""))
            assert_refused(raw.expect("SEND_ERROR"), NOT_ALLOWED, "too many ranges")
            raw.publish(b"plain")
            assert [first.commit(), second.send(b"")] == [None, None]


def skip_frames(connection, count):
    """Takes frames without decoding them, which would take most of the time. A PING does not count."""
    at, buffer, ping = 0, connection.buffer, command_frame("PING")
    while count:
        while len(buffer) < at + 4 or len(buffer) < (end := at + 4 + int.from_bytes(buffer[at : at + 4])):
            data = connection.socket.recv(1 << 20)
            assert data, "closed by the broker"
            buffer += data
        if buffer.startswith(ping, at):
            connection.send("PONG")
        else:
            count -= 1
        at = end
    del buffer[:at]


@pytest.mark.restart
class TestRestart:
    def test_switched_off(self, make_broker, topic):
        broker = make_broker().start()
        with connected(broker) as raw:
            [position] = furnish(raw, topic, b"before")
            left_open = sending(raw, topic, b"open", timeout_ms=3000)
            raw.publish(b"behind")
        broker.kill()
        broker.command += ["--transaction-coordinator-enabled", "false"]
        with connected(broker.start()) as raw:
            for command, fields in [
                ("TC_CLIENT_CONNECT_REQUEST", {"tc_id": 0}), ("NEW_TXN", {}), ("ADD_PARTITION_TO_TXN", left_open.id),
                ("ADD_SUBSCRIPTION_TO_TXN", left_open.id), ("END_TXN", {"txn_action": "COMMIT", **left_open.id}),
            ]:
                assert_refused(raw.request(command, "ERROR", **fields), NOT_ALLOWED, "transactionCoordinatorEnabled")
            raw.send("WATCH_TC_ASSIGNMENTS", watch_id=1)
            raw.expect("WATCH_TC_ASSIGNMENTS_UPDATE", error="ServiceNotReady")
            furnish(raw, topic)
            assert [left_open.on(raw).send(b"m"), left_open.on(raw).ack(position)] == [NOT_ALLOWED] * 2
        assert admin(broker, "POST", "/admin/v3/transactions/transactionCoordinator/replicas", 17)[0] == 503
        assert delivered(broker, topic, 2) == [b"before", b"behind"]

    @pytest.mark.parametrize("overdue", [False, True])
    def test_a_time_out_runs_although_no_client_asks_for_the_coordinator(self, make_broker, topic, overdue):
        broker = make_broker(cores=2).start()
        with connected(broker) as raw:
            [position] = furnish(raw, topic, b"reserved")
            begun = time.monotonic()
            transaction = sending(raw, topic, b"open", timeout_ms=3000)
            assert transaction.ack(position) is None
            raw.publish(b"behind")
        broker.kill()
        if overdue:
            time.sleep(3)
        with connected(broker.start()) as raw:
            raw.subscribe(topic, sub_type="Shared")
            raw.flow(10)
            first = raw.expect("MESSAGE")
            assert time.monotonic() - begun > 2.9
            assert {first.payload, raw.expect("MESSAGE").payload} == {b"reserved", b"behind"}
            assert transaction.on(raw).commit() == NOT_FOUND

    @pytest.mark.parametrize("how", ["kill", "stop", "restore after a stop", "restore after a loss"])
    def test_outcomes_open_transactions_and_reservations_are_kept(self, make_broker, vela_binary, tmp_path, topic, how):
        bucket = ["--storage-url", f"file://{tmp_path}/bucket"] if how.startswith("restore") else []
        broker = make_broker(cores=2, arguments=[*bucket, *(["--backup-interval-seconds", "1"] if bucket else [])]).start()
        source = f"{topic}-source"
        with connected(broker) as raw:
            positions = furnish(raw, source, b"0", b"1", b"2", b"3")
            raw.request("CLOSE_PRODUCER", producer_id=1)
            raw.producer(topic)
            raw.subscribe(topic, consumer_id=2)
            transactions = [sending(raw, topic, b"out %d" % number, coordinator=number) for number in range(4)]
            for transaction, position in zip(transactions, positions, strict=True):
                assert [transaction.add_subscription(source), transaction.ack(position)] == [None, None]
            assert [transactions[0].commit(), transactions[1].abort()] == [None, None]
        if how == "restore after a loss":
            now = time.time()
            eventually(lambda: time.time() - broker.metric("vela_backup_lag_seconds") > now + 1, "a restore point has everything")
        if how.endswith("stop"):
            assert broker.stop() == 0
        broker.kill()
        if bucket:
            data = broker.command[broker.command.index("--data-dir") + 1]
            shutil.rmtree(data)
            subprocess.run([vela_binary, "restore", *bucket, "--data-dir", data, "--force"], check=True, timeout=LIMIT_SECONDS)

        with connected(broker.start()) as raw:
            committed, aborted, to_commit, to_abort = (each.on(raw) for each in transactions)
            assert delivered(broker, topic, 1) == [b"out 0"]
            assert delivered(broker, source, 1, "sub") == [b"1"]
            assert [committed.commit(), committed.abort()] == [None, "InvalidTxnStatus"]
            assert [aborted.commit(), aborted.abort()] == [NOT_FOUND, None]
            assert all(begin(raw, coordinator=each.most).least > each.least for each in transactions)
            assert [to_commit.commit(), to_abort.abort()] == [None, None]
        assert delivered(broker, topic, 2) == [b"out 0", b"out 2"]
        assert delivered(broker, source, 2, "sub") == [b"1", b"3"]

    def test_a_restore_gives_no_id_again_that_the_bucket_never_saw(self, make_broker, vela_binary, tmp_path):
        bucket = ["--storage-url", f"file://{tmp_path}/bucket"]
        broker = make_broker(arguments=[*bucket, "--backup-interval-seconds", "600"]).start()
        with connected(broker) as raw:
            assert begin(raw).commit() is None
        assert broker.stop() == 0
        shutil.copytree(tmp_path / "bucket", tmp_path / "earlier")
        with connected(broker.start()) as raw:
            lost = begin(raw)
            assert lost.commit() is None
        broker.kill()
        data = broker.command[broker.command.index("--data-dir") + 1]
        shutil.rmtree(data)
        # As if the bucket had been out of reach since the stop.
        shutil.rmtree(tmp_path / "bucket")
        (tmp_path / "earlier").rename(tmp_path / "bucket")
        subprocess.run([vela_binary, "restore", *bucket, "--data-dir", data, "--force"], check=True, timeout=LIMIT_SECONDS)
        with connected(broker.start()) as raw:
            assert begin(raw).least > lost.least
            assert lost.on(raw).commit() == NOT_FOUND
