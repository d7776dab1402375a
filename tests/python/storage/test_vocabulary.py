"""The reader of vocabulary/ knows what the last release has stored, and reports what is planted in that."""

import json
import struct
import tarfile
from base64 import b64decode

import google_crc32c
import pytest

from harness.programs import ROOT
from numbered import connected
from rawpulsar.wire import varint
from vocabulary import RELEASED_FORMAT
from vocabulary.encodings import delimited, number_at, unframed
from vocabulary.reader import BLOCK_HEADER, PAGE, Reader
from vocabulary.stores import create_directory, read_backup, read_cluster_bucket, read_directory, read_etcd

pytestmark = pytest.mark.restart

DATA = ROOT / "tests/data"
TOPIC_ID = CHECKSUM = bytes(4)
FIELD_13 = b"\x68\x01"
RECORDS = {
    "record 24": b"\x18" + TOPIC_ID,
    "record 2: bytes follow the last field": b"\x02" + TOPIC_ID + b"more",
    "transaction-change 17": b"\x14" + TOPIC_ID + b"\x11",
    "topic-property planted": b"\x0c" + TOPIC_ID + b"\x07\0\0\0planted",
    "record 19: a flag is 2": b"\x13" + TOPIC_ID + b"\0\0\0\0\x02",
}


def unknown(read, stored):
    reader = Reader(RELEASED_FORMAT)
    read(reader, stored)
    return list(reader.unknown)


def block(header, record):
    """A block with one record, and otherwise this header."""
    size = struct.pack("<I", len(record))
    framed = size + struct.pack("<I", google_crc32c.extend(number_at(header, 48, 4), size + record)) + record
    return header[:40] + struct.pack("<II", len(framed), 1) + header[48:] + framed


def archived(name, folder):
    with tarfile.open(DATA / name / "data.tar.gz") as archive:
        return {each.name.removeprefix(folder): archive.extractfile(each).read()
                for each in archive if each.isfile() and each.name.startswith(folder)}


@pytest.fixture(scope="module")
def backup():
    return archived("bucket-5", "bucket/")


@pytest.fixture
def directory(make_broker):
    broker = make_broker(arguments=["--segment-size-mb=8"], cores=1)
    create_directory(broker.data, RELEASED_FORMAT, shards=1)
    with connected(broker.start()) as raw:
        raw.subscribe("t")
    assert broker.stop() == 0
    assert unknown(read_directory, broker.data) == []
    return broker.data


def test_the_released_backup_and_cluster_have_nothing_unknown(backup):
    pairs = json.loads(archived("cluster-7", "etcd.")["json"])
    assert unknown(read_etcd, [(b64decode(each["key"]).decode(), b64decode(each["value"])) for each in pairs]) == []
    assert unknown(read_cluster_bucket, archived("cluster-7", "bucket/vela/")) == []
    assert unknown(read_backup, backup) == []


def test_a_directory_of_a_later_format_fails_the_check(tmp_path):
    create_directory(tmp_path / "data", RELEASED_FORMAT + 1, shards=1)
    read_directory(reader := Reader(RELEASED_FORMAT), tmp_path / "data")
    with pytest.raises(AssertionError, match=r"format-line version=\d+, in .*/format"):
        reader.assert_all_known()


def test_planted_records_of_a_segment_are_reported(directory):
    with min(directory.glob("lane-0/*.seg")).open("r+b") as segment:
        header = segment.read(PAGE + BLOCK_HEADER)[PAGE:]
        segment.seek(2 * PAGE)
        segment.writelines(block(header, record).ljust(PAGE, b"\0") for record in RECORDS.values())
    assert unknown(read_directory, directory) == list(RECORDS)


def test_a_planted_file_key_and_version_of_a_directory_are_reported(directory):
    (directory / "lane-0/planted").touch()
    for name, known, planted in ("meta.redb", b"furnished", b"furbished"), ("lane-0/manifest", b"VMAN\x01", b"VMAN\x02"):
        (directory / name).write_bytes((directory / name).read_bytes().replace(known, planted))
    assert sorted(unknown(read_directory, directory)) == ["file lane-0/planted", "manifest-header VMAN 2", "metadata-key furbished"]


@pytest.mark.parametrize("name", ["00000056.catalog", "00000029-0004.sorted", "00000037.index"])
def test_a_file_that_a_kill_has_left_unfinished_is_not_reported(name, tmp_path):
    whole = archived("format-9", f"data/lane-0/{name}")[""]
    (tmp_path / "lane-0").mkdir()
    for size in range(0, len(whole), PAGE):
        (tmp_path / "lane-0" / name).write_bytes(whole[:size])
        assert unknown(read_directory, tmp_path) == []


def test_a_planted_version_of_an_unfinished_file_is_reported(tmp_path):
    (tmp_path / "lane-0").mkdir()
    (tmp_path / "lane-0/00000001-0001.sorted").write_bytes(b"VSRT\x02\0\0\0")
    assert unknown(read_directory, tmp_path) == ["sorted-header VSRT 2"]


def test_an_unfinished_catalog_in_a_bucket_is_reported():
    name = "shards/0000/00000001.catalog"
    assert unknown(read_cluster_bucket, {name: bytes(PAGE) + CHECKSUM}) == [f"cluster-object {name}: the states have no copy"]


def test_a_planted_object_key_and_field_of_a_backup_are_reported(backup):
    objects = {name: stored.replace(b"furnished", b"furbished") for name, stored in backup.items() if not name.startswith("points/")}
    newest = max(backup.keys() - objects.keys())
    point = delimited(unframed(backup[newest])) + FIELD_13
    objects |= {newest: varint(len(point)) + point + CHECKSUM, "planted": b""}
    assert unknown(read_backup, objects) == ["BackupPoint 13", "metadata-key furbished", "backup-object planted"]


def test_a_planted_object_and_planted_records_of_a_journal_are_reported():
    blocks = [block(b"VCHK\x01".ljust(BLOCK_HEADER, b"\0"), record) for record in RECORDS.values()]
    journal = b"".join(b"\x12" + varint(len(each)) + each for each in blocks) + CHECKSUM
    objects = {"journal/00000001/000000000001": journal, "shards/0000/00000001.planted.0": b""}
    assert unknown(read_cluster_bucket, objects) == [*RECORDS, "cluster-object shards/0000/00000001.planted"]


@pytest.mark.parametrize(("key", "value", "reported"), [
    ("planted", b"", "etcd-key planted"),
    ("meta/planted", b"", "metadata-key planted"),
    ("meta/intent/t/", b'{"call": {"Planted": "t"}}', "Intent Planted"),
    ("shards/0", b"\x1a\x02" + FIELD_13, "Manifest 13"),
    ("cluster", b"\x08\x0a", "cluster-format 10"),
    ("starts", b"3 format 10", "starts 3 format 10"),
], ids=["key", "metadata", "intent", "field", "format", "starts"])
def test_a_planted_pair_of_etcd_is_reported(key, value, reported):
    assert unknown(read_etcd, [(f"/vela/standalone/{key}", value)]) == [reported]
