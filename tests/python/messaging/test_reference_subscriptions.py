"""Observed behaviour of Apache Pulsar 5.0.1, subscriptions and dispatch: joining, starting, permits, redelivery."""

import time

import pytest

from rawpulsar import NO_ID, RawConnection
from waiting import collect

MARKER_EARLIEST = {"ledgerId": NO_ID, "entryId": NO_ID}
MARKER_LATEST = {"ledgerId": 2**63 - 1, "entryId": 2**63 - 1}


@pytest.fixture
def fill(make_raw, topic):
    """fill(count, batch=0): positions of that many entries with the bodies b"0", b"1", …"""
    writer = make_raw()
    writer.producer(topic)

    def fill(count, batch=0, start=0):
        if batch:
            return [writer.publish_batch([b"%d" % n] * batch, sequence_id=n * batch).position for n in range(start, start + count)]
        return [writer.publish(b"%d" % n, sequence_id=n).position for n in range(start, start + count)]

    return fill


def redeliver(raw, *positions, consumer_id=1, **fields):
    ids = [{"ledgerId": ledger, "entryId": entry} for ledger, entry in positions]
    raw.send("REDELIVER_UNACKNOWLEDGED_MESSAGES", consumer_id=consumer_id, message_ids=ids, **fields)


def bodies(messages):
    return [int(m.payload) for m in messages]


def refused(raw, topic, subscription="sub", sub_type="Exclusive", consumer_id=1, **fields):
    return raw.request(
        "SUBSCRIBE", "ERROR", topic=topic, subscription=subscription, subType=sub_type, consumer_id=consumer_id, **fields)


class TestJoining:
    def test_the_answer_is_only_a_success(self, raw, topic):
        assert set(raw.subscribe(topic).fields) == {"request_id"}

    def test_a_known_consumer_id_succeeds_whatever_it_asks(self, raw, topic, fill):
        fill(2)
        raw.subscribe(topic, "s", "Exclusive")
        raw.subscribe(topic, "other", "Shared")
        assert raw.stats()["type"] == "Exclusive"
        raw.flow(10)
        assert bodies(raw.messages(2)) == [0, 1]
        raw.expect_silence(0.1)

    @pytest.mark.parametrize("size, accepted", [(1024, True), (1025, False)])
    def test_consumer_metadata_has_a_limit(self, raw, topic, size, accepted, is_vela):
        metadata = [{"key": "k" * 24, "value": "v" * (size - 24)}]
        if accepted:
            raw.subscribe(topic, metadata=metadata)
        else:
            # Clients retry Pulsar's MetadataError until they time out.
            assert refused(raw, topic, metadata=metadata)["error"] == ("NotAllowedError" if is_vela else "MetadataError")

    def test_a_missing_topic_is_named(self, raw, topic):
        assert refused(raw, topic, force_topic_creation=False)["message"] == f"Topic {topic} does not exist"

    def test_a_compacted_view_is_for_one_consumer(self, raw, topic):
        assert refused(raw, topic, sub_type="Shared", read_compacted=True)["error"] == "NotAllowedError"

    @pytest.mark.parametrize("name", ["", " ", "pulsar.repl.other", "pulsar.dedup"])
    def test_reserved_and_empty_names_are_refused(self, raw, topic, name):
        assert refused(raw, topic, subscription=name, sub_type="Shared")["error"] == "ProducerBusy"

    def test_a_mix_of_types_names_both(self, raw, topic):
        raw.subscribe(topic, "s", "Shared")
        answer = refused(raw, topic, "s", "Exclusive", consumer_id=2)
        assert answer["error"] == "ConsumerBusy"
        assert "Shared" in answer["message"] and "Exclusive" in answer["message"]

    def test_a_second_exclusive_says_why(self, raw, topic):
        raw.subscribe(topic, "s", consumer_id=1)
        answer = refused(raw, topic, "s", consumer_id=2)
        assert answer["error"] == "ConsumerBusy" and "Exclusive" in answer["message"]

    @pytest.mark.parametrize("first", [True, False], ids=["durable-first", "durable-second"])
    def test_durable_and_not_durable_do_not_share_a_name(self, raw, topic, first):
        raw.subscribe(topic, "s", "Shared", durable=first)
        assert refused(raw, topic, "s", "Shared", consumer_id=2, durable=not first)["error"] == "NotAllowedError"

    def test_the_next_subscriber_decides_the_type_of_an_empty_one(self, raw, topic, fill):
        fill(3)
        for kind in ("Shared", "Exclusive", "Shared"):
            raw.subscribe(topic, "s", kind)
            assert raw.stats()["type"] == kind
            raw.flow(10)
            assert bodies(raw.messages(3)) == [0, 1, 2]
            raw.request("CLOSE_CONSUMER", consumer_id=1)

    def test_a_refused_consumer_leaves_no_trace(self, raw, topic):
        raw.subscribe(topic, "s", consumer_id=1)
        for _ in range(20):
            refused(raw, topic, "s", consumer_id=2)
        raw.request("CLOSE_CONSUMER", consumer_id=1)
        raw.subscribe(topic, "s", consumer_id=2)
        raw.request("UNSUBSCRIBE", consumer_id=2)


class TestStartPositions:
    @pytest.mark.parametrize("start, position, expected", [
        (MARKER_EARLIEST, "Latest", [0, 1, 2, 3, 4]), (MARKER_LATEST, "Latest", []), (None, "Latest", []),
        (MARKER_LATEST, "Earliest", [0, 1, 2, 3, 4]),
    ], ids=["earliest", "latest", "absent", "beyond-everything"])
    def test_of_readers_by_marker(self, raw, topic, fill, start, position, expected):
        fill(5)
        raw.subscribe(topic, "r", durable=False, start_message_id=start, position=position)
        raw.flow(10)
        assert bodies(raw.messages(len(expected))) == expected
        raw.expect_silence(0.2)

    @pytest.mark.parametrize("position, expected", [("Latest", []), ("Earliest", [0, 1, 2])])
    def test_past_the_end_the_initial_position_counts(self, raw, topic, fill, position, expected):
        ledger, entry = fill(3)[-1]
        raw.subscribe(topic, "r", durable=False, start_message_id={"ledgerId": ledger, "entryId": entry + 50}, position=position)
        raw.flow(10)
        assert bodies(raw.messages(len(expected))) == expected
        raw.expect_silence(0.2)
        fill(1, start=7)
        assert raw.expect("MESSAGE").payload == b"7"

    def test_an_id_inside_a_batch_starts_with_the_whole_entry(self, raw, topic, fill):
        ledger, entry = fill(2, batch=5)[1]
        raw.subscribe(topic, "r", durable=False, start_message_id={"ledgerId": ledger, "entryId": entry, "batch_index": 3})
        raw.flow(10)
        assert raw.expect("MESSAGE").position == (ledger, entry)

    def test_a_rollback_of_hours_starts_at_the_first_message(self, raw, topic, fill):
        fill(3)
        raw.subscribe(topic, "r", durable=False, start_message_id=MARKER_LATEST, start_message_rollback_duration_sec=3600)
        raw.flow(10)
        assert bodies(raw.messages(3)) == [0, 1, 2]

    def test_a_reader_goes_with_its_connection(self, make_raw, raw, topic, fill):
        positions = fill(3)
        start = {"ledgerId": positions[0][0], "entryId": positions[0][1]}
        with make_raw() as gone:
            gone.subscribe(topic, "r", durable=False, start_message_id=start)
            gone.flow(10)
            gone.ack(gone.messages(3)[-1].position, ack_type="Cumulative")
        deadline = time.monotonic() + 60
        while True:
            raw.send("SUBSCRIBE", topic=topic, subscription="r", subType="Exclusive", consumer_id=1, request_id=700, durable=True,
                     initialPosition="Earliest")
            answer = raw.next()
            if answer.type == "SUCCESS":
                break
            assert answer["error"] == "NotAllowedError" and time.monotonic() < deadline
            time.sleep(0.02)
        raw.flow(10)
        assert bodies(raw.messages(3)) == [0, 1, 2]


class TestMessageFields:
    def test_of_a_plain_message(self, raw, topic, fill):
        fill(1)
        raw.subscribe(topic, "s", "Shared")
        raw.flow(1)
        message = raw.expect("MESSAGE")
        assert message["message_id"]["partition"] == -1
        assert "ack_set" not in message.fields and "consumer_epoch" not in message.fields
        assert message.get("redelivery_count", 0) == 0


class TestSharedTurns:
    def test_few_permits_and_large_batches_give_one_entry_each(self, make_raw, topic, fill):
        fill(10, batch=10)
        pair = [make_raw(), make_raw()]
        for consumer in pair:
            consumer.subscribe(topic, "s", "Shared")
        for consumer in pair:
            consumer.flow(10)
        got = [consumer.expect("MESSAGE") for consumer in pair]
        assert got[0].position != got[1].position
        for consumer in pair:
            consumer.expect_silence(0.2)
            assert consumer.stats()["availablePermits"] == 0

    def test_a_better_priority_is_served_first(self, make_raw, topic, fill):
        low, high = make_raw(), make_raw()
        low.subscribe(topic, "s", "Shared", priority_level=1)
        high.subscribe(topic, "s", "Shared", priority_level=0)
        low.flow(5)
        high.flow(5)
        assert low.stats()["availablePermits"] == high.stats()["availablePermits"] == 5
        fill(8)
        assert len(high.messages(5)) == 5 and len(low.messages(3)) == 3
        high.expect_silence(0.1)
        low.expect_silence(0.1)

    def test_a_consumer_in_debt_does_not_hold_back_the_others(self, make_raw, topic, fill):
        debtor, healthy = make_raw(), make_raw()
        fill(1, batch=100)
        debtor.subscribe(topic, "s", "Shared")
        debtor.flow(10)
        debtor.expect("MESSAGE")
        assert debtor.stats()["availablePermits"] == -90
        healthy.subscribe(topic, "s", "Shared")
        healthy.flow(1000)
        fill(50, start=1000)
        assert len(healthy.messages(50)) == 50
        debtor.close()
        assert healthy.expect("MESSAGE").entry[1]["num_messages_in_batch"] == 100

    def test_credit_adds_up(self, raw, topic, fill):
        raw.subscribe(topic, "s", "Shared")
        for permits in (1, 2, 3, 1000):
            raw.flow(permits)
        assert raw.stats()["availablePermits"] == 1006
        fill(3)
        raw.messages(3)
        assert raw.stats()["availablePermits"] == 1003


class TestRedelivery:
    def test_lowest_positions_come_first(self, raw, topic, fill):
        positions = fill(10)
        raw.subscribe(topic, "s", "Shared")
        raw.flow(10)
        raw.messages(10)
        redeliver(raw, *(positions[n] for n in (8, 2, 5)))
        raw.expect_silence(0.1)
        raw.flow(3)
        assert bodies(raw.messages(3)) == [2, 5, 8]

    def test_costs_credit_like_any_other(self, raw, topic, fill):
        positions = fill(100)
        raw.subscribe(topic, "s", "Shared")
        raw.flow(100)
        raw.messages(100)
        redeliver(raw, *positions)
        raw.expect_silence(0.2)
        raw.flow(10)
        assert bodies(raw.messages(10)) == list(range(10))
        raw.expect_silence(0.2)

    def test_foreign_and_unknown_ids_are_ignored(self, make_raw, topic, fill):
        positions = fill(4)
        one, two = make_raw(), make_raw()
        one.subscribe(topic, "s", "Shared")
        one.flow(4)
        one.messages(4)
        two.subscribe(topic, "s", "Shared")
        two.flow(10)
        ledger, entry = positions[-1]
        redeliver(two, positions[0], positions[1], (ledger, entry + 7), (ledger + 9, 0))
        two.expect_silence(0.2)
        assert (one.stats()["unackedMessages"], two.stats()["unackedMessages"]) == (4, 0)

    def test_without_ids_means_all_of_this_consumer_only(self, pytestconfig, make_raw, topic, fill):
        fill(6)
        one, two = make_raw(), make_raw()
        one.subscribe(topic, "s", "Shared")
        one.flow(3)
        one.messages(3)
        two.subscribe(topic, "s", "Shared")
        two.flow(3)
        two.messages(3)
        redeliver(one)
        one.flow(10)
        again = one.messages(3)
        assert bodies(again) == [0, 1, 2]
        # Pulsar also counts the messages that the consumer has only prefetched.
        assert {m.get("redelivery_count", 0) for m in again} in (({0}, {1}) if pytestconfig.getoption("--broker") else ({0},))
        one.expect_silence(0.1)
        assert two.stats()["unackedMessages"] == 3

    def test_the_count_outlasts_the_last_consumer_only_on_vela(self, pytestconfig, make_raw, topic, fill):
        position, = fill(1)
        one, two = make_raw(), make_raw()
        one.subscribe(topic, "s", "Shared")
        one.flow(10)
        for count in range(3):
            assert one.expect("MESSAGE").get("redelivery_count", 0) == count
            if count < 2:
                redeliver(one, position)
        two.subscribe(topic, "s", "Shared")
        two.flow(10)
        one.request("CLOSE_CONSUMER", consumer_id=1)
        assert two.expect("MESSAGE").get("redelivery_count", 0) == 2
        two.request("CLOSE_CONSUMER", consumer_id=1)
        one.subscribe(topic, "s", "Shared")
        one.flow(1)
        assert one.expect("MESSAGE").get("redelivery_count", 0) in ((0, 2) if pytestconfig.getoption("--broker") else (2,))

    def test_a_partial_ack_starts_the_count_again(self, raw, topic, fill):
        (ledger, entry), = fill(1, batch=10)
        raw.subscribe(topic, "s", "Shared")
        raw.flow(100)
        raw.expect("MESSAGE")
        redeliver(raw, (ledger, entry))
        assert raw.expect("MESSAGE")["redelivery_count"] == 1
        raw.ack({"ledgerId": ledger, "entryId": entry, "ack_set": [0b1111100000], "batch_size": 10})
        redeliver(raw, (ledger, entry))
        assert raw.expect("MESSAGE")["redelivery_count"] == 1

    def test_on_exclusive_brings_everything_unacked_in_order(self, raw, topic, fill):
        positions = fill(6)
        raw.subscribe(topic, "s", "Exclusive")
        raw.flow(100)
        raw.messages(6)
        raw.ack(positions[0], ack_type="Cumulative")
        raw.ack(positions[3])
        redeliver(raw, positions[4], consumer_epoch=1)
        again = raw.messages(4)
        assert bodies(again) == [1, 2, 4, 5]
        assert [m.get("redelivery_count", 0) for m in again] == [0] * 4
        assert [m.get("consumer_epoch") for m in again] == [1] * 4
        raw.expect_silence(0.1)

    def test_what_is_acked_meanwhile_does_not_come(self, raw, topic, fill):
        positions = fill(3)
        raw.subscribe(topic, "s", "Shared")
        raw.flow(3)
        raw.messages(3)
        redeliver(raw, *positions)
        raw.ack(positions[1])
        raw.flow(10)
        assert bodies(raw.messages(2)) == [0, 2]
        raw.expect_silence(0.1)


@pytest.fixture(scope="module")
def limited(make_broker):
    arguments = ["--max-unacked-messages-per-consumer", "100", "--max-unacked-messages-per-subscription", "150"]
    return make_broker(arguments=arguments).start()


class TestUnackedLimits:
    """On a broker of our own with small limits. Apache Pulsar 5.0.1 with the same limits was seen to do the same, except that
    its subscription limit is overshot by up to a whole read."""

    pytestmark = pytest.mark.restart

    @pytest.fixture
    def pair(self, limited, topic):
        pair = [RawConnection(limited.host, limited.port) for _ in range(2)]
        for connection in pair:
            connection.connect()
        pair[0].producer(topic, producer_id=9)
        yield pair
        for connection in pair:
            connection.close()

    @staticmethod
    def publish(raw, count):
        return [raw.publish(b"%d" % n, sequence_id=n, producer_id=9).position for n in range(count)]

    def test_a_consumer_stops_at_its_limit_and_goes_on_at_half(self, pair, topic):
        raw, _ = pair
        positions = self.publish(raw, 130)
        raw.subscribe(topic, "s", "Shared")
        raw.flow(1000)
        raw.messages(100)
        raw.expect_silence(0.2)
        stats = raw.stats()
        assert (stats["unackedMessages"], stats["blockedConsumerOnUnackedMsgs"], stats["availablePermits"]) == (100, True, 900)
        raw.flow(7)
        assert raw.stats()["availablePermits"] == 900
        raw.ack(*positions[:49])
        raw.expect_silence(0.2)
        assert raw.stats()["blockedConsumerOnUnackedMsgs"] is True
        raw.ack(positions[49], receipt=False)
        raw.messages(30)
        stats = raw.stats()
        assert (stats["unackedMessages"], stats["blockedConsumerOnUnackedMsgs"], stats["availablePermits"]) == (80, False, 877)

    def test_redelivery_releases_a_blocked_consumer(self, pair, topic):
        raw, _ = pair
        self.publish(raw, 120)
        raw.subscribe(topic, "s", "Shared")
        raw.flow(200)
        raw.messages(100)
        raw.flow(7)
        redeliver(raw)
        again = raw.messages(100)
        assert sorted(bodies(again)) == list(range(100))
        raw.expect_silence(0.2)
        stats = raw.stats()
        assert (stats["unackedMessages"], stats["blockedConsumerOnUnackedMsgs"], stats["availablePermits"]) == (100, True, 7)

    def test_exclusive_is_never_blocked(self, pair, topic):
        raw, _ = pair
        self.publish(raw, 170)
        raw.subscribe(topic, "s", "Exclusive")
        raw.flow(1000)
        raw.messages(170)
        assert raw.stats()["blockedConsumerOnUnackedMsgs"] is False

    def test_a_subscription_stops_at_its_limit_and_goes_on_below_half(self, pair, topic):
        one, two = pair
        self.publish(one, 200)
        for consumer in pair:
            consumer.subscribe(topic, "s", "Shared")
        for consumer in pair:
            consumer.flow(90)
        got = {consumer: [m.position for m in messages] for consumer, messages in zip(pair, collect(pair, 150))}
        total = sum(map(len, got.values()))
        assert 150 <= total <= 180
        assert one.stats()["unackedMessages"] + two.stats()["unackedMessages"] == total
        one.ack(*got[one], receipt=False)
        two.ack(*got[two][:20], receipt=False)
        for consumer in pair:
            consumer.flow(100)
        for consumer, messages in zip(pair, collect(pair, 200 - total, 0.5)):
            got[consumer] += [m.position for m in messages]
        assert len(got[one] + got[two]) == len(set(got[one] + got[two])) == 200


class TestPartsOfAConsumersStats:
    def test_of_a_nameless_consumer(self, raw, topic):
        raw.subscribe(topic)
        stats = raw.stats()
        assert stats["consumerName"] == ""
        assert "error_code" not in stats.fields and "error_message" not in stats.fields

    def test_the_backlog_counts_entries(self, raw, topic, fill):
        fill(3, batch=10)
        raw.subscribe(topic, "s", "Shared")
        raw.flow(100)
        raw.messages(3)
        stats = raw.stats()
        assert (stats["msgBacklog"], stats["unackedMessages"], stats["availablePermits"]) == (3, 30, 70)
