"""A directory with offloaded files gets a new prefix, by the commands that the broker names."""

import shutil

import pytest

from helpers.bucket_rig import MIB, SEGMENT, TOPIC, await_backup, await_offload, publish, until
from helpers.dry_runs import unchanged
from numbered import waiting

pytest_plugins = ["helpers.bucket_fixtures"]
pytestmark = pytest.mark.restart


def offloading(rig):
    broker = rig.start(offload_disk_percent=0)
    numbers = publish(broker, 16 * MIB, sizes=[200_000])
    await_offload(broker, SEGMENT // 2)
    await_backup(broker)
    return broker, numbers


def assert_moves(rig, name, numbers):
    assert "vela relocate" in rig.refusal(rig.broker(name))
    old, rig.url = rig.objects(), f"{rig.url}-new"
    assert "vela relocate" in rig.refusal(rig.broker(name))
    assert "copying" in rig.vela("relocate", "--data-dir", rig.folder / name, "--storage-url", rig.url)
    assert rig.objects() == old
    for key in old:
        rig.bucket.request("DELETE", key)
    broker = rig.start(name)
    assert waiting(broker, TOPIC) == numbers
    await_backup(broker)
    rig.check()


def test_a_replaced_broker_keeps_all_its_messages_at_a_new_prefix(rig):
    broker, numbers = offloading(rig)
    rig.restore("second", "--force")
    numbers += publish(broker, MIB, len(numbers))
    until(lambda: "vela relocate" in rig.vela("why", "--admin-url", broker.admin), "`vela why` names the command")
    assert "in use" in rig.vela("relocate", "--data-dir", broker.data, "--storage-url", f"{rig.url}-new", status=2)
    broker.kill()
    assert_moves(rig, "first", numbers)


def test_dry_runs_change_neither_the_directory_nor_the_bucket(rig):
    def dry(*words, url=rig.url, status=0):
        return rig.vela(*words, "--dry-run", "--data-dir", broker.data, "--storage-url", url, status=status)

    broker, _ = offloading(rig)
    assert "is running" in rig.restore("second", "--dry-run", status=2)
    assert "take over the prefix" in rig.restore("second", "--dry-run", "--force")
    assert "in use" in dry("reshard", "--shards=3", status=1)
    await_backup(broker)
    assert broker.stop() == 0
    with unchanged(rig.folder, rig.bucket):
        for flags in [], ["--force"], ["--copy"], ["--salvage"]:
            assert "would restore" in rig.restore("second", "--dry-run", *flags)
        assert "not empty" in dry("restore", status=2)
        assert "3 shards instead of 1" in dry("reshard", "--shards=3")
        assert "already" in dry("reshard", "--shards=1")
        assert "would allow" in dry("allow-settings", "defaultRetentionSizeInMB=0")
        assert "not a guarded setting" in dry("allow-settings", "port=1", status=2)
        assert "would move" in dry("relocate", url=f"file://{rig.folder}/new")
        assert "nor a copy" in dry("relocate", f"--from={rig.url}-other", url=f"{rig.url}-new", status=2)
        size = dry("relocate", url=f"{rig.url}-new").split("and copy ")[1].split(".")[0]
    assert f" {size} were copied" in rig.vela("relocate", "--data-dir", broker.data, "--storage-url", f"{rig.url}-new")
    (broker.data / "reshard").mkdir()
    (broker.data / "reshard/committed").write_text("1")
    with unchanged(rig.folder):
        assert "last step" in dry("relocate", status=2)


@pytest.mark.long
def test_an_older_copy_of_the_directory_serves_at_a_new_prefix(rig):
    broker, numbers = offloading(rig)
    assert broker.stop() == 0
    shutil.copytree(broker.data, rig.folder / "copy")
    broker.start()
    publish(broker, MIB, len(numbers))
    assert broker.stop() == 0
    assert_moves(rig, "copy", numbers)


@pytest.mark.long
def test_a_lost_offloaded_object_is_named_and_a_repair_lets_the_rest_move(rig):
    broker, numbers = offloading(rig)
    assert broker.stop() == 0
    objects = rig.objects("data/")
    key = min(key for key, size in objects.items() if size > MIB)
    rig.bucket.request("DELETE", key)
    broker = rig.start()
    until(lambda: broker.figure("vela_bucket_missing_objects") == 1, "the loss is found before a read")
    name = key.split("/")[-1]
    assert all(name in text and "vela repair" in text for text in (rig.vela("why", "--admin-url", broker.admin), broker.log()))
    assert broker.stop() == 0
    move = ("relocate", "--data-dir", broker.data, "--storage-url", f"{rig.url}-new")
    assert name in rig.vela(*move, status=2)
    rig.vela("repair", "--data-dir", broker.data, "--storage-url", rig.url, "--yes")
    rig.vela(*move)
    rig.url += "-new"
    broker = rig.start()
    assert 0 < len(set(numbers) - set(waiting(broker, TOPIC))) <= SEGMENT // 200_000
    await_backup(broker)
    assert broker.figure("vela_bucket_missing_objects") == 0
    rig.check()
