"""`vela check` and `vela repair` on a directory with offloaded files."""

import json
import re
import shutil
import subprocess

import pytest

from harness.bucket_broker import environment
from helpers.bucket_rig import MIB, PREFIX, TOPIC, await_backup, publish, until
from numbered import waiting

pytest_plugins = ["helpers.bucket_fixtures"]
pytestmark = pytest.mark.restart


def offloaded(rig):
    """A stopped broker whose first segment is only in the bucket, and the numbers of its messages."""
    broker = rig.start(offload_disk_percent=0)
    numbers = publish(broker, 18 * MIB, sizes=[100_000])
    until((broker.data / "lane-0/00000001.seg.offloaded").exists, "the first segment is offloaded")
    assert broker.stop() == 0
    return broker, numbers


def repair(rig, *flags, status=0):
    return rig.vela("repair", "--data-dir", rig.folder / "first", "--yes", *flags, status=status)


def named(report):
    """The entries that a report names as lost. In a topic's first ledger they are the numbers of the messages."""
    runs = re.findall(rf"^lost: {TOPIC}, entr\w+ \d+:(\d+)(?: to \d+:(\d+))?", report, re.MULTILINE)
    return {number for first, last in runs for number in range(int(first), int(last or first) + 1)}


def early_object(rig):
    """The key of an object of the first segment."""
    return min(key for key, size in rig.objects("data/").items() if size > MIB // 2)


def damage(rig, how):
    key = early_object(rig)
    content = bytearray(rig.bucket.request("GET", key))
    content[50_000] ^= 1
    if how == "deleted":
        rig.bucket.request("DELETE", key)
    else:
        rig.bucket.request("PUT", key, body=bytes(content[:{"flipped": None, "cut": 300_000, "emptied": 0}[how]]))
    return key, content


@pytest.mark.long
@pytest.mark.parametrize("how", ["deleted", "flipped", "cut"])
def test_a_running_broker_gives_up_the_entries_that_a_check_names(rig, how):
    broker, numbers = offloaded(rig)
    damage(rig, how)
    lost = named(rig.check("--data-dir", broker.data, status=1))
    answer = json.loads(broker.start().http("/admin/v2/brokers/giveUpUnreadable", "POST", timeout=120))
    ranges = [[int(each[end].split(":")[1]) for end in ("first", "last")] for each in answer["ranges"]]
    assert [entry for first, last in ranges for entry in range(first, last + 1)] == sorted(lost)
    assert (answer["entries"], len(ranges)) == (len(lost), sum(entry - 1 not in lost for entry in lost))
    assert waiting(broker, TOPIC) == sorted(set(numbers) - lost)


@pytest.mark.parametrize("how", ["deleted", *(pytest.param(how, marks=pytest.mark.long) for how in ("flipped", "cut", "emptied"))])
def test_a_repair_gives_up_exactly_the_entries_of_a_lost_object(rig, how):
    broker, numbers = offloaded(rig)
    assert f"intact entries: {len(numbers)}" in rig.check("--data-dir", broker.data)
    key, content = damage(rig, how)
    rig.proxy.requests.clear()
    report = repair(rig, "--storage-url", rig.url)
    assert {method for method, _ in rig.proxy.requests} <= {"GET", "HEAD"}
    assert key.removeprefix(f"{PREFIX}/") in report
    assert 1 <= len(named(report)) <= (1 if how == "flipped" else len(content) // 100_000 + 2)
    assert named(rig.check(status=1)) == named(report)
    assert any(broker.data.glob("damaged/1/lane-0/*.offloaded"))
    broker.start()
    await_backup(broker)
    assert waiting(broker, TOPIC) == sorted(set(numbers) - named(report))
    assert broker.stop() == 0
    rig.check("--data-dir", broker.data)


@pytest.mark.long
def test_a_wrong_url_or_a_bucket_that_does_not_answer_costs_nothing(rig):
    broker, numbers = offloaded(rig)
    assert rig.start("other", storage_url=f"{rig.url}-other").stop() == 0
    assert f"--storage-url {rig.url}" in repair(rig, status=2)
    for url in (f"{rig.url}x", f"{rig.url}-other", f"s3://{rig.bucket.name}-missing/{PREFIX}"):
        repair(rig, "--storage-url", url, status=2)
        repair(rig, "--storage-url", url, "--bucket-is-lost", status=2)
    wrong_key = {**environment(rig.proxy.port), "AWS_SECRET_ACCESS_KEY": "wrong"}
    command = [rig.binary, "repair", "--data-dir", broker.data, "--yes", "--storage-url", rig.url]
    assert subprocess.run(command, env=wrong_key, capture_output=True, check=False).returncode == 2
    assert "Nothing is damaged" in repair(rig, "--storage-url", rig.url, "--bucket-is-lost")
    assert not (broker.data / "damaged").exists()
    assert waiting(rig.start(), TOPIC) == numbers


@pytest.mark.long
def test_a_damaged_stub_is_repaired_from_a_prefix_that_another_directory_has_taken(rig):
    broker, numbers = offloaded(rig)
    rig.restore("second")
    (broker.data / "lane-0/00000001.seg.offloaded").write_text("nonsense")
    assert f"intact entries: {len(numbers)}, lost entries: 0" in repair(rig, "--storage-url", rig.url)
    rig.check("--data-dir", broker.data)


@pytest.mark.long
@pytest.mark.parametrize("place", ["store", "mount/store"])
def test_the_local_messages_outlive_their_bucket(rig, place):
    store = rig.folder / place
    store.mkdir(parents=True)
    rig.url = store.as_uri()
    _, numbers = offloaded(rig)
    local = publish(broker := rig.start(), MIB, len(numbers))
    assert broker.stop() == 0
    copy = shutil.copytree(store, rig.folder / "copy", ignore=shutil.ignore_patterns("data"))
    assert "incomplete copy" in repair(rig, "--storage-url", copy.as_uri(), status=2)
    shutil.rmtree(store)
    # Each looks like a file system that is not mounted.
    if place == "store":
        store.mkdir()
    assert "--bucket-is-lost" in repair(rig, status=2)
    shutil.rmtree(store, ignore_errors=True)
    lost = named(repair(rig, *([] if place == "store" else ["--bucket-is-lost"])))
    assert lost and waiting(rig.start(storage_url=f"{rig.url}-new"), TOPIC) == sorted(set(numbers) - lost) + local


@pytest.mark.long
def test_a_broker_keeps_its_prefix_after_its_last_segment_is_repaired(rig):
    broker = rig.start(segment_cleaning_interval_seconds=600)
    numbers = publish(broker, 12 * MIB, sizes=[100_000])
    assert broker.stop() == 0
    with (broker.data / "lane-0/00000002.seg").open("r+b") as segment:
        segment.write(b"no")
    assert not named(repair(rig))
    broker.start()
    await_backup(broker)
    assert waiting(broker, TOPIC) == numbers
