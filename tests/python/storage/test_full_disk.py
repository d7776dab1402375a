"""A real volume fills up or fails. It is a tmpfs, so these tests need the right to mount one."""

import json
import subprocess
import time
import urllib.error
import urllib.request
from pathlib import Path

import pulsar
import pytest

from harness.broker import BrokerProcess
from harness.polling import eventually
from helpers.scalable_topic import ScalableTopic

pytestmark = pytest.mark.restart

TOPIC = "persistent://public/default/t"
QUICK = ("--retention-check-interval-in-seconds", "1", "--segment-cleaning-interval-seconds", "1")


@pytest.fixture
def volume(tmp_path):
    path = tmp_path / "volume"
    path.mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64m", "tmpfs", path], capture_output=True, check=False).returncode:
        pytest.skip("cannot mount a tmpfs")
    yield path
    subprocess.run(["umount", "--lazy", path], check=True)


@pytest.fixture
def broker(vela_binary, volume, tmp_path):
    process = BrokerProcess(vela_binary, volume / "data", tmp_path / "broker.log", arguments=QUICK).start()
    yield process
    process.kill()


def call(broker, method, path, body=None):
    """The status of an admin request."""
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(f"{broker.admin}/admin/v2/{path}", data, {"Content-Type": "application/json"}, method=method)
    try:
        with urllib.request.urlopen(request, timeout=60) as answer:
            return answer.status
    except urllib.error.HTTPError as error:
        return error.code


def retain(broker, limit):
    policy = {"retentionTimeInMinutes": limit, "retentionSizeInMB": limit}
    assert call(broker, "POST", "namespaces/public/default/retention", policy) == 204


def result_of_send(producer, size):
    """`send` itself would block the test run if the client never gave up."""
    results = []
    producer.send_async(b"x" * size, lambda result, _: results.append(result))
    eventually(lambda: results, "the send ends")
    return results[0]


def test_a_send_times_out_and_a_lower_retention_frees_the_disk(broker, client):
    retain(broker, -1)
    producer = client.create_producer(TOPIC, send_timeout_millis=2000)
    assert broker.metric("vela_disk_room_bytes") > 8 << 20
    while not broker.metric("vela_shard_disk_full"):
        result_of_send(producer, 1_000_000)
    assert result_of_send(producer, 1) == pulsar.Result.Timeout
    # The client backs off and does not send its queue again and again.
    assert broker.metric("vela_publish_errors_total") <= 3
    assert broker.metric("vela_producers_refused_total") > 0
    assert broker.metric("vela_disk_room_bytes") == 0
    assert call(broker, "GET", "brokers/health") == 200
    retain(broker, 0)
    eventually(lambda: result_of_send(producer, 1) == pulsar.Result.Ok, "publishing goes on")


def test_a_reader_that_fills_the_disk_is_named_and_overtaken(broker: BrokerProcess, client: pulsar.Client, vela_binary: Path) -> None:
    def why(*flags: str) -> str:
        return subprocess.check_output([vela_binary, "why", "--admin-url", broker.admin, *flags], text=True)

    assert "No topic stores" in why("--disk")
    reader = client.create_reader(TOPIC, pulsar.MessageId.earliest, receiver_queue_size=2, subscription_role_prefix="forgotten")
    producer = client.create_producer(TOPIC, send_timeout_millis=1000)
    while not broker.metric("vela_shard_disk_full"):
        result_of_send(producer, 1_000_000)
    assert 'MiB because reader "forgotten' in why()
    eventually(lambda: result_of_send(producer, 1) == pulsar.Result.Ok, "publishing goes on")
    assert [len(reader.read_next(10_000).data()) for _ in range(3)] == [1_000_000, 1_000_000, 1]


@pytest.mark.long
def test_a_split_on_a_full_disk_is_done_whole_or_not_at_all(broker, client):
    topic = ScalableTopic(broker, "scaled").create(1, ["s"])
    topic.publish(0, b"before")
    retain(broker, -1)
    producer = client.create_producer(TOPIC, send_timeout_millis=2000)
    while not broker.metric("vela_shard_disk_full"):
        result_of_send(producer, 1_000_000)
    status, text = topic.call("POST", "/split/0")
    assert status in (204, 503), text
    retain(broker, 0)
    eventually(lambda: result_of_send(producer, 1) == pulsar.Result.Ok, "publishing goes on")
    eventually(lambda: topic.call("POST", "/split/0")[0] in (204, 412), "the split is done")
    topic.publish(1, b"after")
    assert topic.backlog() == {0: [b"before"], 1: [b"after"]}


def test_metadata_can_be_changed_and_deleted_when_other_files_take_all_room(broker, volume):
    assert call(broker, "PUT", "namespaces/public/old") == 204
    subprocess.run(["dd", "if=/dev/zero", f"of={volume}/filler", "bs=1M"], capture_output=True, check=False)
    tenant = {"adminRoles": ["r" * 30_000], "allowedClusters": ["standalone"]}
    deadline, number = time.monotonic() + 120, 0
    while call(broker, "PUT", f"tenants/t{number}", tenant) == 204:
        number += 1
        assert time.monotonic() < deadline
    assert number > 0
    assert call(broker, "GET", f"tenants/t{number}") == 404
    assert broker.metric("vela_metadata_errors_total") > 0
    assert call(broker, "GET", "brokers/health") == 200
    retain(broker, 0)
    assert call(broker, "DELETE", "namespaces/public/old") == 204
    (volume / "filler").unlink()
    assert call(broker, "PUT", f"tenants/t{number}", tenant) == 204
