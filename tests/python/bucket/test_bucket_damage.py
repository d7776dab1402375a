"""A bucket that has lost something, and a directory that has."""

import os

import pytest

from helpers.bucket_rig import MIB, PREFIX, SEGMENT, TOPIC, await_backup, await_offload, publish, until
from helpers.web_port import WebPort
from numbered import waiting

pytest_plugins = ["helpers.bucket_fixtures"]
pytestmark = pytest.mark.restart


def whole_objects(rig):
    """The keys of the data objects of the largest size, oldest first."""
    sizes = rig.objects("data/")
    return sorted(key for key, size in sizes.items() if size == max(sizes.values()))


@pytest.mark.long
@pytest.mark.parametrize(("method", "body"), [("DELETE", b""), ("PUT", b"cut short")], ids=["deleted", "cut"])
def test_a_file_does_not_leave_the_disk_while_the_bucket_lacks_its_objects(rig, method, body):
    broker = rig.start(managed_ledger_max_entries_per_ledger=50)
    numbers = publish(broker, 40 * MIB, sizes=[200_000])
    await_backup(broker)
    for key in whole_objects(rig):
        rig.bucket.request(method, key, body=body)
    at_once = {"managedLedgerOffloadThresholdInBytes": 0, "managedLedgerOffloadDeletionLagInMillis": 0}
    WebPort(broker).admin("POST", f"{TOPIC}/offloadPolicies", at_once)
    await_offload(broker, 2 * SEGMENT)
    assert waiting(broker, TOPIC) == numbers


@pytest.mark.long
def test_a_start_uploads_again_what_the_bucket_has_lost(rig):
    broker = rig.start(segment_cleaning_interval_seconds=600)
    numbers = publish(broker, 20 * MIB)
    assert broker.stop() == 0
    for key in whole_objects(rig):
        rig.bucket.request("DELETE", key)
    rig.check(status=1)
    broker.start()
    await_backup(broker)
    assert broker.stop() == 0
    rig.restore("second")
    assert waiting(rig.start("second"), TOPIC) == numbers


def test_a_running_broker_uploads_again_what_the_bucket_has_lost(rig):
    broker = rig.start(backup_retention_seconds=4, segment_cleaning_interval_seconds=600)
    numbers = publish(broker, 10 * MIB)
    await_backup(broker)
    keys = {whole_objects(rig)[0], *rig.objects("writers/")}
    for key in keys:
        rig.bucket.request("DELETE", key)
    until(lambda: keys <= set(rig.objects()) and broker.figure("vela_bucket_lost_objects_total") >= 2, "the objects are back")
    assert broker.figure("vela_bucket_missing_objects") == 0
    rig.lose(broker)
    rig.restore("second", "--copy")
    assert waiting(rig.start("second", storage_url=None), TOPIC) == numbers


def test_a_salvage_and_a_repair_keep_what_a_lost_object_did_not_have(rig):
    broker = rig.start(backup_interval_seconds=600, segment_cleaning_interval_seconds=600)
    numbers = publish(broker, 30 * MIB, sizes=[100_000])
    assert broker.stop() == 0
    rig.bucket.request("DELETE", whole_objects(rig)[2])
    assert "--salvage" in rig.restore("second", "--copy", status=2)
    assert not (rig.folder / "second").exists()
    assert "zeros" in rig.restore("second", "--salvage")
    rig.vela("repair", "--data-dir", rig.folder / "second", "--yes")
    left = waiting(rig.start("second", storage_url=None), TOPIC)
    assert left == sorted(set(left)) and set(left) < set(numbers)
    assert len(numbers) - len(left) <= SEGMENT // 100_000 + 1


@pytest.mark.long
def test_a_damaged_writer_leaves_a_copy_possible(rig):
    broker = rig.start()
    numbers = publish(broker, MIB)
    assert broker.stop() == 0
    rig.bucket.request("PUT", max(rig.objects("writers/")), body=b"nonsense")
    rig.restore("second", "--salvage")
    assert waiting(rig.start("second", storage_url=None), TOPIC) == numbers


@pytest.mark.long
def test_a_start_goes_on_after_its_own_damaged_writer(rig):
    broker = rig.start()
    assert broker.stop() == 0
    broker.start()
    numbers = publish(broker, MIB)
    assert broker.stop() == 0
    rig.bucket.request("PUT", max(rig.objects("writers/")), body=b"nonsense")
    broker.start()
    numbers += publish(broker, MIB, len(numbers))
    await_backup(broker)
    assert broker.stop() == 0
    rig.restore("second")
    assert waiting(rig.start("second"), TOPIC) == numbers


@pytest.mark.long
def test_only_force_takes_the_place_of_a_damaged_writer_of_another_directory(rig):
    broker = rig.start()
    numbers = publish(broker, MIB)
    assert broker.stop() == 0
    rig.restore("second")
    rig.bucket.request("PUT", max(rig.objects("writers/")), body=b"nonsense")
    writers = rig.objects("writers/")
    broker.start()
    until(lambda: "may be another broker's" in rig.vela("why", "--admin-url", broker.admin), "the broker names the cause")
    broker.kill()
    assert "--force" in rig.restore("third", status=2)
    assert rig.objects("writers/") == writers
    rig.restore("third", "--force")
    assert waiting(rig.start("third"), TOPIC) == numbers


@pytest.mark.long
def test_stray_names_in_a_directory_do_not_stop_its_backup(rig):
    store = rig.folder / "store"
    rig.url = f"file://{store}"
    broker = rig.start()
    numbers = publish(broker, MIB)
    assert broker.stop() == 0
    for folder in store.iterdir():
        for name in (b"caf\xe9", b"line\nbreak"):
            (folder / os.fsdecode(name)).touch()
    broker.start()
    numbers += publish(broker, MIB, len(numbers))
    await_backup(broker)
    assert broker.stop() == 0
    rig.check()
    rig.restore("second")
    assert waiting(rig.start("second"), TOPIC) == numbers


@pytest.mark.long
def test_a_broker_returns_from_a_mistyped_prefix(rig):
    broker = rig.start()
    numbers = publish(broker, MIB)
    assert broker.stop() == 0
    astray = rig.start(storage_url=rig.url.replace(PREFIX, "some/prefx"))
    numbers += publish(astray, MIB, len(numbers))
    assert astray.stop() == 0
    broker.start()
    assert broker.stop() == 0
    rig.restore("second")
    assert waiting(rig.start("second"), TOPIC) == numbers


def test_the_check_of_a_damaged_directory_names_its_backup(rig):
    broker = rig.start(segment_cleaning_interval_seconds=600)
    publish(broker, 20 * MIB)
    assert broker.stop() == 0
    assert "vela restore" not in rig.vela("check", "--data-dir", broker.data)
    min(broker.data.glob("lane-0/*.seg")).unlink()
    assert "vela restore" in rig.vela("check", "--data-dir", broker.data, status=1)
