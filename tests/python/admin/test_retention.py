"""What is kept of acknowledged messages, and that the rest leaves the disk."""

import json
import tarfile
import uuid
from pathlib import Path

import pulsar
import pytest

from harness.archives import extract
from harness.polling import LIMIT_MS, eventually
from harness.programs import ROOT
from stored_data.stored_directory import CLEANING, call, connect, thin_out
from waiting import drain

LEDGER = 10


@pytest.fixture(scope="module")
def broker(broker, pytestconfig, request):
    if pytestconfig.getoption("--broker"):
        yield broker
        return
    make_broker = request.getfixturevalue("make_broker")
    process = make_broker(arguments=["--managed-ledger-max-entries-per-ledger", str(LEDGER)]).start()
    yield process
    process.kill()


def retain(broker, path, minutes, mebibytes):
    policy = {"retentionTimeInMinutes": minutes, "retentionSizeInMB": mebibytes}
    call(broker, "POST", path + "/retention", policy)
    return policy


def test_readers_and_new_subscriptions_get_what_is_retained(broker, client):
    name = f"public/retention-{uuid.uuid4().hex[:8]}"
    namespace, topic, path = f"/admin/v2/namespaces/{name}", f"persistent://{name}/t", f"/admin/v2/persistent/{name}/t"
    call(broker, "PUT", namespace, {})
    retain(broker, namespace, -1, -1)
    client.subscribe(topic, "s").close()
    # Four closed ledgers of 0.4 MB, and an open one. Pulsar closes a ledger when its topic is unloaded.
    payloads = [b"%02d" % number * 20_000 for number in range(45)]
    for first in range(0, 45, LEDGER):
        call(broker, "PUT", path + "/unload")
        producer = client.create_producer(topic)
        for payload in payloads[first:first + LEDGER]:
            producer.send(payload)
        producer.close()

    def trims_to(count):
        def stored():
            assert call(broker, "POST", path + "/trim") == ""
            return json.loads(broker.http(path + "/internalStats"))["numberOfEntries"]

        eventually(lambda: stored() == count, stored)
        reader = client.create_reader(topic, pulsar.MessageId.earliest)
        assert [reader.read_next(LIMIT_MS).data() for _ in range(count)] == payloads[-count:]
        reader.close()

    for subscription in ("s", "late"):
        consumer = client.subscribe(topic, subscription, initial_position=pulsar.InitialPosition.Earliest)
        assert drain(consumer, 45, quiet_ms=50, ack=True) == payloads
        consumer.close()
        trims_to(45)
    policy = retain(broker, namespace, 60, 1)
    trims_to(35)
    assert json.loads(broker.http(path + "/retention?applied=true")) == policy
    retain(broker, path, 0, 0)
    trims_to(5)


@pytest.mark.restart
def test_a_topic_that_nobody_reads_does_not_keep_the_segments_of_others(make_broker):
    broker = make_broker(arguments=["--shards", "1", "--segment-size-mb", "8", *CLEANING]).start()
    data = Path(broker.log_path).parent / "data"
    left = thin_out(broker, 40)
    broker.kill()
    broker.start()
    eventually(lambda: len(list(data.glob("lane-0/*.seg"))) <= 2, lambda: sorted(data.glob("lane-0/*")))
    broker.kill()
    broker.start()
    client = connect(broker)
    for topic, texts in left.items():
        assert drain(client.subscribe(topic, "s"), len(texts), quiet_ms=50) == [text.encode() for text in texts]
    client.close()
    broker.kill()


@pytest.mark.restart
def test_an_upgrade_names_the_topics_that_will_lose_messages(make_broker):
    broker = make_broker(arguments=["--managed-ledger-max-ledger-rollover-time-minutes", "30", "--default-retention-time-in-minutes=0"])
    with tarfile.open(ROOT / "tests/data/format-1/data.tar.gz") as archive:
        extract(archive, Path(broker.log_path).parent)
    client = connect(broker.start())
    client.subscribe("backlog", "s").close()
    for name in ("backlog", "retained", "unclaimed"):
        client.create_producer(name).send(b"m")
    client.close()
    retain(broker, "/admin/v2/persistent/public/default/retained", -1, -1)
    broker.kill()
    broker.start()
    eventually(lambda: "public/default/unclaimed" in broker.log(), broker.log)
    broker.stop()
    assert broker.log().count("raise the topic's retention") == 1
