"""Tables with schedules and removed entries: in a backup, offloaded, repaired, resharded and in a cluster."""

import json
import time

import pytest

from harness.cluster import SUITE_FLAGS, Cluster
from helpers.bucket_rig import TOPIC, await_backup, await_offload, until
from numbered import body, connected, waiting

pytest_plugins = ["helpers.bucket_fixtures"]
pytestmark = pytest.mark.restart

ROUTE = "/admin/v2/" + TOPIC.replace("://", "/")
MESSAGES = 1200
DELAYED = list(range(0, MESSAGES, 10))
#: Entries with a copy in the schedule, with a piece of their own, and long ones that stay in their segments.
SIZES = [64, 4096, 40_000]


def is_removed(broker, position):
    try:
        broker.http(f"{ROUTE}/ledger/{position[0]}/entry/{position[1]}")
    except UnicodeDecodeError:
        return False
    except OSError as error:
        assert "404" in str(error)
        return True
    return False


def purged(broker):
    """Publishes delayed messages among acknowledged ones, and waits for a purge. Returns the delivery times, in order."""
    tomorrow = int(time.time() + 86_400) * 1000
    times = {number: tomorrow + number * 7919 % 10_007 for number in DELAYED}
    with connected(broker) as raw:
        raw.subscribe(TOPIC, "s", "Shared")
        raw.producer(TOPIC)
        plain = []
        for number in range(MESSAGES):
            delay = {"deliver_at_time": times[number]} if number in times else {}
            receipt = raw.publish(body(number, SIZES[number % 3]), number, checksum="none", **delay)
            plain += [] if delay else [receipt.position]
        raw.ack(*plain)
        until(lambda: any(is_removed(broker, at) for at in plain[::100]), "an acknowledged entry is removed")
        raw.request("CLOSE_CONSUMER", consumer_id=1)
    return sorted(times.values())


def assert_whole(broker, times):
    def ahead():
        return [entry["deliverAt"] for entry in json.loads(broker.http(f"{ROUTE}/subscription/s/scheduled?next=100"))["next"]]

    until(lambda: ahead() == times[:100], "the next messages are known")
    assert waiting(broker, TOPIC) == DELAYED


def test_a_purged_backlog_is_restored_repaired_resharded_and_offloaded(rig):
    broker = rig.start()
    times = purged(broker)
    await_backup(broker)
    rig.lose(broker)
    rig.check()
    rig.restore("repaired", "--copy")
    rig.restore("resharded", "--copy")
    rig.restore("offloaded")

    rig.vela("reshard", "--data-dir", rig.folder / "resharded", "--shards", "3", "--segment-size-mb", "8")
    assert_whole(rig.start("resharded", storage_url=None), times)

    data = rig.folder / "repaired"
    rig.vela("check", "--data-dir", data)
    for index in data.glob("lane-*/*.index"):
        # Only a schedule has entries, and it comes last.
        raw = index.read_bytes()
        if any(body(number, 64) in raw for number in DELAYED[1:]):
            index.write_bytes(raw[:-1] + bytes([raw[-1] ^ 1]))
    assert "a page of the index" in rig.vela("check", "--data-dir", data, status=1)
    rig.vela("repair", "--data-dir", data, "--yes")
    rig.vela("check", "--data-dir", data)
    assert_whole(rig.start("repaired", storage_url=None), times)

    broker = rig.start("offloaded", offload_disk_percent=0)
    await_offload(broker, 1)
    assert_whole(broker, times)


@pytest.mark.long
def test_a_purged_backlog_moves_to_another_broker(vela_binary, tmp_path, minio):
    flags = [*SUITE_FLAGS, "--shards=2", "--segment-cleaning-interval-seconds=1", "--segment-size-mb=8"]
    with Cluster(vela_binary, tmp_path, minio.bucket(), flags) as cluster:
        first = cluster.start(2).owner(TOPIC)
        times = purged(first)
        first.kill()
        cluster.settle()
        assert_whole(cluster.owner(TOPIC), times)
