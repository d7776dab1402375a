"""A real volume fills up or fails. It is a tmpfs, so these tests need the right to mount one."""

import json
import subprocess
import time
import urllib.error
import urllib.request

import pulsar
import pytest

from harness.broker import BrokerProcess
from harness.polling import eventually
from helpers.scalable_topic import ScalableTopic

pytestmark = pytest.mark.restart

TOPIC = "persistent://public/default/t"
QUICK = ("--retention-check-interval-in-seconds", "1", "--segment-cleaning-interval-seconds", "1")


@pytest.fixture
def volume(tmp_path, request):
    path = tmp_path / "volume"
    path.mkdir()
    size = f"size={getattr(request, 'param', 64)}m"
    if subprocess.run(["mount", "-t", "tmpfs", "-o", size, "tmpfs", path], capture_output=True, check=False).returncode:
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


def why(broker, vela_binary, *flags):
    return subprocess.check_output([vela_binary, "why", "--admin-url", broker.admin, *flags], text=True)


def send_numbered(producer, numbers):
    """Sends a megabyte for each number, about 30 per second."""
    for number in numbers:
        producer.send(str(number).encode().ljust(1_000_000))
        time.sleep(0.03)


def await_last_eviction(broker, topic):
    """Waits until the topic takes no more room than is left, and then keeps its messages, so that none goes under a reader."""
    def has_made_way():
        stats = json.loads(broker.http(f"/admin/v2/persistent/public/default/{topic}/stats"))
        return stats["storageSize"] <= broker.metric("vela_disk_room_bytes")

    eventually(has_made_way, "enough messages are deleted")
    retain(broker, -1)


def read_to_the_end(reader):
    numbers = []
    while reader.has_message_available():
        numbers.append(int(reader.read_next(10_000).data()))
    return numbers


@pytest.mark.parametrize("volume", [256], indirect=True)
def test_unclaimed_messages_make_way_oldest_first_and_stop_no_producer(broker, client, vela_binary):
    old, flood, kept = (client.create_producer(name) for name in ("old", "flood", "kept"))
    client.subscribe("kept", "s").close()
    send_numbered(old, range(20))
    assert "wait for a first durable subscription" in why(broker, vela_binary, "--disk")
    send_numbered(kept, range(20))
    send_numbered(flood, range(300))
    assert broker.metric("vela_publish_errors_total") == 0
    await_last_eviction(broker, "flood")

    old, flood, kept = (read_to_the_end(client.create_reader(name, pulsar.MessageId.earliest)) for name in ("old", "flood", "kept"))
    assert (old, kept) == ([], list(range(20)))
    assert len(flood) >= 10 and flood == list(range(300 - len(flood), 300))
    eventually(lambda: broker.metric("vela_discarded_messages_total") >= 320 - len(flood), "the deletions are counted")
    assert "has discarded 20 of its messages because the disk was filling up" in why(broker, vela_binary)
    assert "messages are deleted because the disk was filling up" in broker.log()


@pytest.mark.parametrize("volume", [256], indirect=True)
def test_unclaimed_messages_make_way_although_they_share_their_files_with_a_backlog(vela_binary, volume, tmp_path):
    broker = BrokerProcess(vela_binary, volume / "data", tmp_path / "broker.log").start()
    client = pulsar.Client(broker.url)
    try:
        producers = [client.create_producer(f"t{number}") for number in range(5)]
        client.subscribe("t0", "s").close()
        for number in range(3000):
            producers[number % 5].send(bytes(100_000))
            time.sleep(0.008)
        assert broker.metric("vela_publish_errors_total") == 0
    finally:
        client.close()
        broker.kill()


@pytest.mark.parametrize("volume", [256], indirect=True)
def test_a_reader_that_would_fill_the_disk_is_named_and_overtaken(broker, client, vela_binary):
    assert "No topic stores" in why(broker, vela_binary, "--disk")
    reader = client.create_reader(TOPIC, pulsar.MessageId.earliest, receiver_queue_size=2, subscription_role_prefix="forgotten")
    producer = client.create_producer(TOPIC)
    client.subscribe(TOPIC, "s", message_listener=lambda consumer, message: consumer.acknowledge(message))
    send_numbered(producer, range(30))
    assert 'MiB because reader "forgotten' in why(broker, vela_binary, "--disk")
    send_numbered(producer, range(30, 300))
    assert broker.metric("vela_publish_errors_total") == 0
    await_last_eviction(broker, "t")
    read = read_to_the_end(reader)
    assert read[:2] == [0, 1] and 30 < read[2] < 290 and read[2:] == list(range(read[2], 300))
    assert "because the disk was filling up" in why(broker, vela_binary)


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
