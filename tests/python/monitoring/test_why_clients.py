"""`vela why` and the log about clients that are refused, or that do not acknowledge."""

import json
import subprocess
import time
from urllib.parse import quote

import pytest

from harness.polling import LIMIT_SECONDS, eventually
from helpers.secured import NAMESPACE, TOPIC, secured_broker
from publishing import admin, admin_path
from rawpulsar import RawConnection
from rawpulsar.frames import entry_bytes, send_frame

pytestmark = pytest.mark.vela_only

TYPES = ("Exclusive", "Failover", "Shared", "Key_Shared")
TEXT, NUMBER = ({"name": "s", "schema_data": b"", "type": it} for it in ("String", "Int64"))


@pytest.fixture(scope="module")
def broker(make_broker, request):
    """The refusals of other tests would use up the lines of the log. With two cores, a client and its topic can be on different ones."""
    return make_broker(request, cores=2).start()


def findings(broker, topic):
    """Those that report a problem."""
    answer = json.loads(broker.http(f"/admin/v2/brokers/why?topic={quote(topic)}"))
    return [it for it in answer["findings"] if it["state"] != "ok"]


def refuse(raw, command, topic, **fields):
    own = {"PRODUCER": {"producer_id": 9}, "SUBSCRIBE": {"consumer_id": 9, "subscription": "sub", "subType": "Exclusive"}}[command]
    return raw.request(command, "ERROR", topic=topic, **own | fields)


def test_traffic_does_not_hide_a_message_that_is_not_acknowledged(broker, make_raw, raw, topic):
    consumers = {(habit, kind): make_raw() for habit in ("silent", "forgetful", "healthy") for kind in TYPES}
    for (habit, kind), each in consumers.items():
        each.subscribe(topic, f"{habit}-{kind}", kind, consumer_name=habit)
        each.flow(10_000)
    reader = make_raw()
    reader.subscribe(topic, "reader", durable=False)
    reader.flow(10_000)
    raw.producer(topic)
    batches, found, end = 0, {}, time.monotonic() + 30
    while len(found) < 2 * len(TYPES) and time.monotonic() < end:
        batches += 1
        raw.publish_batch([b"x"] * batches, sequence_id=batches)
        for (habit, _), each in consumers.items():
            message = each.expect("MESSAGE", skip=("ACTIVE_CONSUMER_CHANGE",))
            if habit == "healthy" or (habit == "forgetful" and batches > 1):
                each.ack(message.position)
        time.sleep(0.3)
        found = {it["subscription"]: it for it in findings(broker, topic)}
    assert set(found) == {f"{habit}-{kind}" for habit, kind in consumers if habit != "healthy"}
    assert all(it["reason"] == "awaiting-acks" and name.startswith(it["consumer"]) for name, it in found.items())
    stats, total = json.loads(broker.http(admin_path(topic) + "/stats"))["subscriptions"], batches * (batches + 1) // 2
    for kind in TYPES:
        silent = stats[f"silent-{kind}"]
        assert (silent["unackedMessages"], silent["consumers"][0]["unackedMessages"]) == (total, total)
        assert f"has received {total} messages" in found[f"silent-{kind}"]["sentence"]
        assert stats[f"healthy-{kind}"]["unackedMessages"] == 0


@pytest.mark.parametrize(("command", "fields", "reason"), [
    ("PRODUCER", {"producer_name": "first", "schema": TEXT}, "refused-busy"),
    ("PRODUCER", {"producer_name": "other", "schema": NUMBER}, "refused-schema"),
    ("PRODUCER", {"producer_name": "other", "producer_access_mode": "Exclusive"}, "refused-fenced"),
    ("SUBSCRIBE", {"consumer_name": "other"}, "refused-busy"),
    ("SUBSCRIBE", {"consumer_name": "other", "subscription": "new", "schema": NUMBER}, "refused-schema"),
    ("SUBSCRIBE", {"consumer_name": "other", "subscription": "new", "subType": "Shared", "read_compacted": True}, "refused-request"),
])
def test_a_refusal_is_named_and_logged_once(broker, raw, topic, command, fields, reason):
    raw.producer(topic, producer_name="first", schema=TEXT)
    raw.subscribe(topic)
    name = fields.get("producer_name", "other")
    error = [refuse(raw, command, topic, **fields) for _ in range(3)][-1]
    [found] = eventually(lambda: [it for it in findings(broker, topic) if "3 times" in it["cause"]])
    assert (found["reason"], found["state"], found["producer"] or found["consumer"]) == (reason, "stopped", name)
    assert error["message"] in found["sentence"] and found["address"] in found["sentence"]
    assert sum("a client is refused" in line and f'"{topic}"' in line for line in broker.log(1000).splitlines()) == 1


def test_a_client_that_is_admitted_later_is_not_reported(broker, make_raw, raw, topic):
    raw.producer(topic, producer_name="p")
    raw.subscribe(topic)
    raw.flow(1)
    refuse(raw, "PRODUCER", topic, producer_name="p")
    refuse(raw, "SUBSCRIBE", topic, consumer_name="once")
    raw.producer(topic, producer_id=2, producer_name="another")
    eventually(lambda: len(findings(broker, topic)) == 2)
    assert "refused-busy" in broker.http("/admin/v2/brokers/why?consumer=once")
    raw.request("CLOSE_PRODUCER", producer_id=1)
    raw.request("CLOSE_CONSUMER", consumer_id=1)
    make_raw().producer(topic, producer_name="p")
    make_raw().subscribe(topic, consumer_name="again")
    assert "refused" not in str([it["reason"] for it in findings(broker, topic)])


def test_a_refusal_does_not_return_with_its_shard(make_broker, topic):
    broker = make_broker(cores=2, arguments=["--shards=1"]).start()

    def move(core):
        eventually(lambda: admin(broker, "POST", f"/admin/v2/brokers/shards/0/core/{core}")[0] < 300)

    with RawConnection(broker.host, broker.port) as raw:
        raw.connect()
        move(1)
        raw.producer(topic, schema=TEXT)
        raw.request("CLOSE_PRODUCER", producer_id=1)
        refuse(raw, "PRODUCER", topic, producer_name="p", schema=NUMBER)
        eventually(lambda: findings(broker, topic))
        move(0)
        raw.producer(topic, producer_name="p", schema=TEXT)
        move(1)
        assert not findings(broker, topic)


def test_a_refused_message_is_listed_but_a_probe_is_not(broker, raw, topic):
    raw.request("PARTITIONED_METADATA", "PARTITIONED_METADATA_RESPONSE", topic=topic, metadata_auto_creation_enabled=False)
    raw.producer(topic, producer_name="p")
    raw.write(send_frame(entry_bytes(b"x", checksum="bad"), producer_id=1, sequence_id=0, num_messages=1))
    raw.expect("SEND_ERROR")
    [found] = eventually(lambda: findings(broker, topic))
    assert (found["producer"], found["state"]) == ("p", "waiting") and "a message was refused" in found["sentence"]
    assert sum("a client is refused" in line and topic in line for line in broker.log(1000).splitlines()) == 1


def test_routine_answers_are_not_reported(broker, raw, topic):
    missing = "persistent://no/such/" + topic.rpartition("/")[2]
    for name in (missing + "-RETRY", missing + "-DLQ", missing):
        assert raw.request("PARTITIONED_METADATA", "PARTITIONED_METADATA_RESPONSE", topic=name)["error"] == "TopicNotFound"
    raw.subscribe(topic, consumer_name="a-seg-0")
    refuse(raw, "SUBSCRIBE", topic, consumer_name="b-seg-0")

    def refused():
        found = json.loads(broker.http("/admin/v2/brokers/why"))["findings"]
        return [(it["topic"], it["reason"]) for it in found if "refused" in it["reason"] and topic.rpartition("/")[2] in str(it["topic"])]

    assert eventually(refused) == [(missing, "refused-not-found")]


def test_a_quota_names_the_producer_and_a_backlog_counts_messages(broker, make_raw, raw, topic):
    assert admin(broker, "PUT", admin_path(topic) + "/subscription/s")[0] == 204
    raw.producer(topic)
    for number in range(3):
        raw.publish_batch([bytes(100)] * 7, sequence_id=10 * number)
    assert "a backlog of 21 messages and" in findings(broker, topic)[0]["sentence"]
    assert admin(broker, "POST", admin_path(topic) + "/backlogQuota", {"limitSize": 100, "policy": "producer_exception"})[0] == 204
    refuse(make_raw(), "PRODUCER", topic, producer_name="checkout")
    expected = ("checkout", "backlog-quota", 100)
    eventually(lambda: expected in [(it["producer"], it["reason"], it["limit"]) for it in findings(broker, topic)])
    assert admin(broker, "DELETE", admin_path(topic) + "/backlogQuota")[0] == 204
    eventually(lambda: [it["reason"] for it in findings(broker, topic)] == ["no-consumer"])


def test_a_flood_of_refusals_is_bounded_in_the_log_and_in_memory(make_broker):
    broker = make_broker(cores=1).start()
    with RawConnection(broker.host, broker.port) as raw:
        raw.connect()
        for number in range(200):
            raw.request("LOOKUP", "LOOKUP_RESPONSE", topic=f"persistent://no/such/{number}")
    eventually(lambda: "no/such/199" in broker.http("/admin/v2/brokers/why"))
    assert json.loads(broker.http("/admin/v2/brokers/why"))["counts"] == {"stopped": 128}
    assert broker.log(1000).count("a client is refused") == 15


def test_refusals_on_many_partitions_leave_room_for_others(make_broker):
    broker = make_broker(cores=1).start()
    early, late = "persistent://no/such/early", "persistent://late/such/topic"
    partitions = [f"persistent://no/such/wide-partition-{number}" for number in range(150)]
    with RawConnection(broker.host, broker.port) as raw:
        raw.connect()
        for name in [early, *partitions, *(f"persistent://no/such/{number}" for number in range(40)), late]:
            raw.request("LOOKUP", "LOOKUP_RESPONSE", topic=name)
    eventually(lambda: late in broker.log(1000))
    topics = [it["topic"] for it in json.loads(broker.http("/admin/v2/brokers/why"))["findings"]]
    assert early in topics and sum("wide" in it for it in topics) == 1
    assert sum("a client is refused" in line and "wide" in line for line in broker.log(1000).splitlines()) == 1


def test_a_request_for_redelivery_does_not_restart_a_stall(broker, make_raw, raw, topic):
    consumers = [make_raw() for _ in TYPES]
    for kind, each in zip(TYPES, consumers, strict=True):
        each.subscribe(topic, kind, kind)
        each.flow(10_000)
    raw.producer(topic)
    raw.publish(b"x")
    for _ in range(3):
        time.sleep(2.2)
        for each in consumers:
            each.expect("MESSAGE", skip=("ACTIVE_CONSUMER_CHANGE",))
            each.send("REDELIVER_UNACKNOWLEDGED_MESSAGES", consumer_id=1)
    for each in consumers:
        each.expect("MESSAGE")
    assert {it["subscription"] for it in findings(broker, topic) if it["reason"] == "awaiting-acks"} == set(TYPES)


def test_an_estimate_of_unacknowledged_messages_says_so(broker, raw, topic):
    def stats():
        return json.loads(broker.http(admin_path(topic) + "/stats"))["subscriptions"]["sub"]

    raw.subscribe(topic)
    raw.producer(topic)
    raw.publish_batch([b"x"] * 99)
    raw.publish_batch([b"x"], sequence_id=100)
    raw.flow(1000)
    first, _ = raw.messages(2)
    assert (stats()["unackedMessages"], "unackedEstimated" in stats()) == (100, False)
    raw.ack(first.position)
    eventually(lambda: stats().get("unackedEstimated") == stats()["unackedMessages"])


def test_a_role_sees_only_its_own_clients(make_broker, vela_binary, tmp_path):
    with secured_broker(make_broker, tmp_path) as broker, broker.connect("consumer") as mine, broker.connect("rival") as theirs:
        def why(role, *flags):
            command = [vela_binary, "why", "--admin-url", broker.process.admin, "--token", broker.token(role), *flags]
            return subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_SECONDS).stdout

        broker.do("POST", f"{NAMESPACE}/permissions/rival", ["produce", "consume"])
        eventually(lambda: theirs.request("LOOKUP", "LOOKUP_RESPONSE", topic=TOPIC).get("error") is None)
        mine.subscribe(TOPIC, sub_type="Shared", consumer_name="mine")
        theirs.subscribe(TOPIC, sub_type="Shared", consumer_name="rival-1")
        theirs.subscribe(TOPIC, "rival-2", consumer_id=2)
        theirs.producer(TOPIC, producer_name="rival-3")
        theirs.publish(b"x")
        refuse(theirs, "PRODUCER", TOPIC, producer_name="rival-3")
        refuse(mine, "PRODUCER", TOPIC, producer_name="forbidden")
        with broker.open() as stranger:
            stranger.send("CONNECT", **broker.credentials("expired"))
            stranger.expect("ERROR")
        eventually(lambda: all(it in why("super") for it in ("rival-1", "rival-2", "rival-3", "forbidden", "Failed to authenticate")))
        for flags in [], ["--topic", TOPIC]:
            first, second = sorted(why("consumer", *flags).splitlines())
            assert first.startswith('Consumer "mine"') and "no permits" in first and "rival" not in first
            assert second.startswith('Producer "forbidden"') and "not authorized" in second
        assert why("stranger") == "No producer, consumer or subscription is waiting.\n"
        assert why("stranger", "--topic", TOPIC) == why("consumer", "--consumer", "rival-1") == ""
        assert "Failed to authenticate" not in why("admin")
        assert "keepers" not in json.loads(broker.call("consumer", "GET", "/admin/v2/brokers/why/own?disk=true&memory=true")[1])
