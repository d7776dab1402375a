"""What earlier versions stored opens whole: `tests/data/format-N` has a data directory of each format (`stored_directory.py`)."""

import shutil
import time

import pytest

from harness.polling import LIMIT_SECONDS, eventually
from numbered import offline
from sorting import tables
from stored_data.archives import NEWEST, SMALL, STORED, assert_whole, number, run, unpack
from stored_data.formats import RELEASED_FORMAT
from stored_data.stored_directory import CLEANING, connect, first_entry
from stored_data.stored_large import SETS, assert_ack_sets
from stored_data.stored_producers import assert_producers
from stored_data.stored_scalable import assert_scalable
from stored_data.stored_topics import catalogs

pytestmark = pytest.mark.restart


def continued(version):
    return max(version, RELEASED_FORMAT) if version >= 9 else NEWEST


@pytest.mark.parametrize("how", ["as found", pytest.param("resharded", marks=pytest.mark.long)])
@pytest.mark.parametrize("stored", STORED, ids=lambda path: path.name)
def test_everything_that_was_not_acknowledged_is_there(make_broker, stored, how):
    broker = make_broker()
    data = unpack(broker, stored)
    run(broker, "check", data)
    if how == "resharded":
        run(broker, "reshard", data, "--shards", "3", *SMALL)
    broker.start()
    assert f"version={continued(number(stored))}" in (data / "format").read_text()
    assert_whole(broker, stored)


@pytest.mark.parametrize("how", ["undisturbed", "killed", "resharded"])
@pytest.mark.parametrize("stored", STORED[:3], ids=lambda path: path.name)
def test_an_earlier_format_is_converted_in_the_background(make_broker, stored, how):
    broker = make_broker(arguments=[*SMALL, *CLEANING])
    data = unpack(broker, stored)
    old = list(data.glob("lane-*/*.seg"))
    # When a sort has begun to write, and when it has all but ended.
    for written in ("lane-*/*.sorted", "lane-*/*.index") if how == "killed" else ():
        before, end = set(data.glob(written)), time.monotonic() + LIMIT_SECONDS
        broker.start()
        while not set(data.glob(written)) - before and any(segment.exists() for segment in old):
            assert time.monotonic() < end, f"no new {written}"
        broker.kill()
        run(broker, "check", data)
    broker.start()
    eventually(lambda: not any(segment.exists() for segment in old), "the old segments are gone")
    eventually(lambda: broker.metric("vela_tables"), "their entries are in tables")
    broker.kill()
    if how == "resharded":
        run(broker, "reshard", data, "--shards", "3", *SMALL)
    run(broker, "check", data)
    assert_whole(broker.start(), stored)


@pytest.mark.parametrize("name", ["format-7", "format-8"])
def test_a_directory_has_stored_topics_and_a_damaged_place_in_each_catalog_costs_nothing(make_broker, name):
    broker, stored = make_broker(), STORED[0].with_name(name)
    data = unpack(broker, stored)
    for file in data.glob("lane-*/*.catalog"):
        file.write_bytes(bytes(512) + file.read_bytes()[512:])
    assert ".catalog does not match its checksums" in offline(broker.command[0], "check", data).stdout
    run(broker, "repair", data, "--yes")
    run(broker, "check", data)
    assert any(b"end-of-stored" in each for each in catalogs(data))
    assert_whole(broker.start(), stored)


@pytest.mark.parametrize("how", ["as found", "repaired", "resharded"])
def test_large_topics_in_a_catalog_and_in_parts_in_the_log_keep_their_ack_sets(make_broker, how):
    broker = make_broker()
    data = unpack(broker, STORED[0].with_name("large-7"))
    if how == "repaired":
        for file in data.glob("lane-*/*.catalog"):
            file.write_bytes(bytes(512) + file.read_bytes()[512:])
        run(broker, "repair", data, "--yes")
    if how == "resharded":
        run(broker, "reshard", data, "--shards", "2", *SMALL)
    run(broker, "check", data)
    broker.start()
    for topic in SETS:
        assert_ack_sets(broker, topic)


def test_the_directory_of_format_4_has_all_that_is_new_in_it(make_broker):
    broker = make_broker()
    shards = [tables(lane) for lane in unpack(broker, STORED[3]).glob("lane-*")]
    assert any(len({table.level for table in found}) > 1 for found in shards)
    assert any(table.in_segments for found in shards for table in found)
    client = connect(broker.start())
    assert first_entry(client, "trimmed") > 0
    client.close()


def test_the_directory_of_format_8_has_a_schedule_and_a_bookmark(make_broker):
    data = unpack(make_broker(), STORED[0].with_name("format-8"))
    assert any(table.has_schedule for lane in data.glob("lane-*") for table in tables(lane))
    assert any(b"bookmark/" in each for each in catalogs(data))


def test_the_directory_of_format_12_knows_what_its_producers_have_sent(make_broker):
    broker = make_broker()
    unpack(broker, STORED[0].with_name("format-12"))
    broker.start()
    for part in ("checkpointed", "logged"):
        assert_producers(broker, part)


@pytest.mark.parametrize("how", ["as found", "restored", "copied"])
@pytest.mark.parametrize(("name", "version"), [
    ("bucket-1", 5), ("bucket-2", 6), pytest.param("bucket-3", 7, marks=pytest.mark.long), ("bucket-4", 8), ("bucket-5", 9),
    pytest.param("bucket-10", 10, marks=pytest.mark.long), ("bucket-11", 11), ("bucket-12", 12),
])
def test_each_format_of_a_bucket_has_everything(make_broker, tmp_path, name, version, how):
    stored, bucket = STORED[0].with_name(name), ["--storage-url", (tmp_path / "bucket").as_uri()]
    broker = make_broker(arguments=[] if how == "copied" else bucket)
    data = unpack(broker, stored)
    assert f"version={version}" in (data / "format").read_text() and any(data.glob("lane-*/*.seg.offloaded"))
    data.with_name("bucket").rename(tmp_path / "bucket")
    run(broker, "check", data, *bucket)
    if how != "as found":
        shutil.rmtree(data)
        run(broker, "restore", data, *bucket, *(["--copy"] if how == "copied" else []))
    assert any(catalogs(data)) == (version >= 7) and not any(data.glob("lane-*/*.catalog.offloaded"))
    if how == "copied":
        run(broker, "reshard", data, "--shards", "3", *SMALL)
    broker.start()
    assert broker.metric("vela_storage_format") == continued(version)
    if version >= 9:
        assert_scalable(broker)
    if version >= 12 and how != "copied":
        assert_producers(broker, "logged")
    assert_whole(broker, stored)
