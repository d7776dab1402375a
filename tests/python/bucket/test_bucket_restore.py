"""`vela restore` and `vela check --storage-url`, on MinIO and on a directory."""

import re
import shutil
import time
from datetime import UTC, datetime

import pytest

from harness.children import run
from helpers.bucket_rig import MIB, PREFIX, TOPIC, await_backup, await_offload, publish
from numbered import connected, offline, waiting
from stored_data.stored_directory import call

pytest_plugins = ["helpers.bucket_fixtures"]
pytestmark = pytest.mark.restart

RFC_3339 = r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?(Z|[+-]\d\d:\d\d)"


def next_id(broker, topic=TOPIC):
    with connected(broker) as connection:
        connection.producer(topic)
        return connection.publish(b"").position


def test_a_clean_stop_loses_nothing_and_its_restore_does_not_wait(rig):
    broker = rig.start(backup_interval_seconds=600)
    numbers = publish(broker, 10 * MIB)
    assert broker.stop() == 0
    rig.restore("second")
    assert waiting(rig.start("second"), TOPIC) == numbers


def test_a_listed_point_or_a_time_is_restored_as_it_was(rig):
    broker = rig.start()
    early = publish(broker, MIB)
    await_backup(broker)
    listed, between = rig.points()[-1], datetime.now(UTC).isoformat()
    # A list may show whole seconds.
    time.sleep(1)
    late = publish(broker, MIB, len(early))
    highest = next_id(broker)
    assert broker.stop() == 0
    points = rig.points()
    assert listed in points[:-1] and all(re.fullmatch(RFC_3339, point) for point in points)
    rig.check("--at", listed)

    rig.restore("listed", "--copy", "--at", listed)
    assert waiting(rig.start("listed", storage_url=None), TOPIC) == early
    rig.restore("newest", "--copy", "--at", points[-1])
    assert waiting(rig.start("newest", storage_url=None), TOPIC) == early + late

    rig.restore("earlier", "--at", between)
    broker = rig.start("earlier")
    assert next_id(broker) > highest
    assert waiting(broker, TOPIC) == early
    # The newest point is now one of the restored broker, without the messages that were given up.
    other = publish(broker, MIB, 10_000)
    assert broker.stop() == 0
    rig.restore("again")
    assert waiting(rig.start("again"), TOPIC) == early + other


@pytest.mark.long
def test_a_deleted_topic_comes_back_from_a_copy(rig):
    broker = rig.start()
    numbers = publish(broker, MIB)
    await_backup(broker)
    call(broker, "DELETE", f"/admin/v2/{TOPIC.replace('://', '/')}?force=true")
    await_backup(broker)
    [deleted_at] = [line.split()[0] for line in broker.log(1000).splitlines() if "method=DELETE" in line]
    rig.restore("before", "--copy", "--at", deleted_at)
    before = rig.start("before", storage_url=None)
    run(rig.binary.with_name("vela-client"), "copy", TOPIC, "--state-dir", rig.folder / "undo",
        "--url", before.url, "--admin-url", before.admin, "--to-url", broker.url, "--to-admin-url", broker.admin)
    assert waiting(broker, TOPIC) == numbers


def test_ids_that_the_bucket_never_saw_are_not_given_out_again(rig):
    broker, new = rig.start(managed_ledger_max_entries_per_ledger=2), f"{TOPIC}-new"
    numbers = publish(broker, MIB)
    await_backup(broker)
    rig.proxy.refuse()
    for _ in range(3):
        broker.kill()
        broker.start()
        highest = {topic: max(next_id(broker, topic) for _ in range(10)) for topic in (TOPIC, new)}
    rig.lose(broker)
    rig.proxy.come_back()
    rig.restore("second", "--force")
    broker = rig.start("second")
    assert all(next_id(broker, topic) > position for topic, position in highest.items())
    assert waiting(broker, TOPIC) == numbers


def test_a_copy_has_offloaded_files_too_and_leaves_bucket_and_broker_alone(rig):
    broker = rig.start(offload_disk_percent=0)
    numbers = publish(broker, 24 * MIB)
    await_offload(broker, 8 * MIB)
    await_backup(broker)
    rig.restore("beside", "--copy")
    more = publish(broker, MIB, len(numbers))
    await_backup(broker)
    assert broker.stop() == 0

    rig.proxy.requests.clear()
    rig.restore("copy", "--copy")
    assert {method for method, _ in rig.proxy.requests} <= {"GET", "HEAD"}
    rig.proxy.refuse()
    checked = offline(rig.binary, "check", rig.folder / "copy")
    assert checked.returncode == 0, checked
    assert waiting(rig.start("beside", storage_url=None), TOPIC) == numbers
    assert waiting(rig.start("copy", storage_url=None), TOPIC) == numbers + more


@pytest.mark.long
def test_check_names_a_damaged_and_a_missing_object(rig):
    # One point has all messages, so the largest object is one that it needs.
    broker = rig.start(backup_interval_seconds=600, segment_cleaning_interval_seconds=600)
    publish(broker, 10 * MIB)
    assert broker.stop() == 0
    rig.proxy.requests.clear()
    rig.check()
    sizes = rig.objects("data/")
    key = max(sizes, key=sizes.get)
    name, sound = key.removeprefix(f"{PREFIX}/"), rig.bucket.request("GET", key)
    flipped = bytearray(sound)
    flipped[len(sound) // 2] ^= 4
    for wrong in (bytes(flipped), sound[:len(sound) // 2]):
        rig.bucket.request("PUT", key, body=wrong)
        assert name in rig.check(status=1)
        rig.restore("copy", "--copy", status=2)
    rig.bucket.request("DELETE", key)
    assert name in rig.check(status=1)
    rig.bucket.request("PUT", key, body=sound)
    rig.check()
    assert {method for method, _ in rig.proxy.requests} <= {"GET", "HEAD"}
    # What the failed restores have left is not in the way.
    rig.restore("copy", "--copy")


def test_check_names_a_damaged_restore_point(rig):
    broker = rig.start()
    publish(broker, MIB)
    assert broker.stop() == 0
    keys = rig.objects("points/")
    for key in keys:
        content = bytearray(rig.bucket.request("GET", key))
        content[len(content) // 2] ^= 4
        rig.bucket.request("PUT", key, body=bytes(content))
    report = rig.check(status=1)
    assert any(key.removeprefix(f"{PREFIX}/") in report for key in keys), report
    rig.restore("second", status=2)


def test_a_restore_that_cannot_be_made_says_so_and_changes_nothing(rig):
    rig.restore("second", status=2)
    rig.check(status=2)
    assert not rig.objects()
    broker = rig.start()
    numbers = publish(broker, MIB)
    assert broker.stop() == 0
    before = rig.objects()
    rig.restore("first", status=2)
    rig.restore("second", "--at", "2001-01-01T00:00:00Z", status=2)
    rig.restore("second", "--at", "yesterday", status=2)
    rig.check("--at", "2001-01-01T00:00:00Z", status=2)
    rig.vela("check", "--storage-url", f"s3://{rig.bucket.name}-missing/{PREFIX}", status=2)
    assert rig.objects() == before
    broker.start()
    assert waiting(broker, TOPIC) == numbers


def test_a_directory_serves_as_a_bucket(rig):
    store = rig.folder / "store"
    store.mkdir()
    rig.url = f"file://{store}"
    broker = rig.start(offload_disk_percent=0)
    numbers = publish(broker, 24 * MIB)
    await_offload(broker, 8 * MIB)
    await_backup(broker)
    assert rig.refusal(rig.broker("other"))
    rig.lose(broker)
    assert {folder.name for folder in store.iterdir()} == {"writers", "points", "data"}
    rig.check()
    rig.restore("second", "--force")
    assert waiting(broker := rig.start("second"), TOPIC) == numbers
    broker.kill()
    shutil.rmtree(store / "data")
    assert "data/" in rig.check(status=1)
    assert rig.proxy.connections == 0
