"""The stored data directories of tests/data: unpacking one, and checking that a broker serves all of it."""

import json
import tarfile
from pathlib import Path

import pulsar
import pytest

from harness.archives import extract
from harness.broker import BrokerProcess
from harness.programs import ROOT
from numbered import offline
from stored_data.stored_directory import FILLING, NAMESPACE, call, connect
from stored_data.stored_jobs import JOBS_TOPIC, REJECTED, REJECTIONS, WAITING_JOBS
from stored_data.stored_packages import assert_packages
from stored_data.stored_schemas import assert_schemas


def number(stored: Path) -> int:
    return int(stored.name.split("-")[1])


STORED = sorted((ROOT / "tests/data").glob("format-*"), key=number)
CLUSTER_1 = STORED[0].with_name("cluster-1")
FORMAT_9, NEWEST = STORED[0].with_name("format-9"), number(STORED[-1])
SMALL = ["--segment-size-mb", "8"]


def unpack(broker: BrokerProcess, stored: Path) -> Path:
    with tarfile.open(stored / "data.tar.gz") as archive:
        extract(archive, Path(broker.log_path).parent)
    return Path(broker.log_path).parent / "data"


def run(broker: BrokerProcess, command: str, data: Path, *flags: str) -> None:
    done = offline(broker.command[0], command, data, *flags)
    assert done.returncode == 0, done


def assert_receives(consumer: pulsar.Consumer, texts: list[str]) -> None:
    messages = [consumer.receive(20_000) for _ in texts]
    assert sorted(message.value().rstrip(FILLING) for message in messages) == texts, consumer.topic()
    assert all(message.redelivery_count() == REJECTIONS for message in messages if message.value() == REJECTED), consumer.topic()
    with pytest.raises(pulsar.Timeout):
        consumer.receive(100)


def assert_whole(broker: BrokerProcess, stored: Path) -> None:
    client = connect(broker)
    for topic, left in json.loads((stored / "expected.json").read_text()).items():
        consumer = client.subscribe(topic, "s", consumer_type=pulsar.ConsumerType.Shared, schema=pulsar.schema.StringSchema())
        assert_receives(consumer, left)
        if topic == JOBS_TOPIC:
            call(broker, "POST", f"{NAMESPACE}/delayedDelivery", {"active": False, "tickTime": 1000})
            assert_receives(consumer, WAITING_JOBS)
            call(broker, "DELETE", f"{NAMESPACE}/delayedDelivery")
        consumer.close()
    assert broker.http(f"{NAMESPACE}/maxConsumersPerTopic") == "77"
    if number(stored) >= 11:
        assert_schemas(broker)
        assert_packages(broker)
    client.close()
    broker.stop()
