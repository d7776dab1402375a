"""Broker entry metadata with the real binary: kill -9, `vela reshard`, `vela-client copy`, and the headers of a peek."""

import struct
import subprocess
import time
import urllib.request
import uuid
from datetime import datetime

import pytest

from harness.polling import LIMIT_SECONDS
from rawpulsar import RawConnection, wire

pytestmark = pytest.mark.restart

TOPIC = "persistent://public/default/indexed"
PACKAGE = "org.apache.pulsar.common.intercept"
NAMES = [f"{PACKAGE}.AppendBrokerTimestampMetadataInterceptor", f"{PACKAGE}.AppendIndexMetadataInterceptor", "com.example.Own"]
SMALL = ["--segment-size-mb", "8"]


@pytest.fixture
def start(make_broker, tmp_path):
    conf = tmp_path / "broker.conf"
    conf.write_text(f"brokerEntryMetadataInterceptors={','.join(NAMES)}\nexposingBrokerEntryMetadataToClientEnabled=true\n")
    brokers = []

    def started():
        brokers.append(make_broker(arguments=[*SMALL, "--conf", str(conf)]).start())
        return brokers[-1]

    yield started
    for broker in brokers:
        broker.kill()


def publish(broker):
    """A message and a batch of three."""
    with RawConnection(broker.host, broker.port) as raw:
        raw.connect()
        raw.subscribe(TOPIC, "keep")
        raw.producer(TOPIC)
        raw.publish(b"one")
        raw.publish_batch([b"a", b"b", b"c"], 1)


def indexes(broker, count):
    with RawConnection(broker.host, broker.port) as raw:
        raw.connect(feature_flags={"supports_broker_entry_metadata": True})
        raw.subscribe(TOPIC, uuid.uuid4().hex)
        raw.flow(1000)
        found = []
        for frame in raw.messages(count):
            magic, size = struct.unpack_from(">HI", frame.rest)
            assert magic == 0x0E02
            found.append(wire.decode("BrokerEntryMetadata", frame.rest[6 : 6 + size])["index"])
        return found


def run(*command):
    done = subprocess.run(command, capture_output=True, text=True, timeout=2 * LIMIT_SECONDS, check=False)
    assert done.returncode == 0, done.stderr


def test_the_index_continues_after_a_kill_and_a_reshard_and_a_copy_gets_its_own(start, vela_binary, tmp_path):
    source, target = start(), start()
    publish(source)
    source.kill()
    publish(source.start())
    source.kill()
    run(vela_binary, "reshard", "--data-dir", source.log_path.with_name("data"), "--shards", "2", *SMALL)
    publish(source.start())
    assert indexes(source, 6) == [0, 3, 4, 7, 8, 11]

    copy = [
        vela_binary.with_name("vela-client"), "copy", "--state-dir", tmp_path / "state", TOPIC,
        "--url", source.url, "--admin-url", source.admin, "--to-url", target.url, "--to-admin-url", target.admin,
    ]
    run(*copy)
    publish(source)
    run(*copy)
    assert indexes(target, 8) == [0, 3, 4, 7, 8, 11, 12, 15]


def test_a_peek_shows_time_and_index_and_an_unknown_interceptor_is_warned_of(start):
    broker = start()
    assert "com.example.Own is ignored" in broker.log(200)
    before = time.time()
    publish(broker)
    url = f"{broker.admin}/admin/v2/{TOPIC.replace('://', '/')}/subscription/keep/position/2"
    with urllib.request.urlopen(url, timeout=LIMIT_SECONDS) as answer:
        assert answer.headers["X-Pulsar-Broker-Entry-METADATA-index"] == "3"
        stored = datetime.fromisoformat(answer.headers["X-Pulsar-Broker-Entry-METADATA-timestamp"])
    assert before - 1 < stored.timestamp() < time.time() + 1
