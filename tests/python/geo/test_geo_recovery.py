"""Replication goes on after an outage, a refusal or a restore, with nothing lost. In `long`, the target is also Apache Pulsar."""

import shutil
import subprocess

import pytest

from harness.bucket_broker import environment
from harness.polling import LIMIT_SECONDS, eventually
from harness.regions import new_name
from helpers import bucket_rig
from helpers.bucket_rig import MIB, SEGMENT, until
from helpers.geo_topics import namespace_of, new_topic, publish, read_until
from numbered import waiting

pytest_plugins = ["helpers.geo_fixtures"]
pytestmark = pytest.mark.restart

QUICK_BUCKET = ["--backup-interval-seconds=1", "--segment-cleaning-interval-seconds=1", "--retention-check-interval-in-seconds=1"]


@pytest.fixture(scope="module", params=["to-vela", pytest.param("to-pulsar", marks=pytest.mark.long)])
def target(request, shared_regions):
    return shared_regions.vela("target") if request.param == "to-vela" else request.getfixturevalue("apache")


@pytest.fixture
def start(regions, target):
    """Starts a source, and names a topic that it replicates. Only Pulsar needs deduplication to drop what comes again."""

    def start_source(*flags, **options):
        source = regions.vela(new_name(), *flags, **options)
        regions.join(source, target)
        topic = new_topic(source, target, sources=[source])
        target.admin("POST", f"{namespace_of(topic)}/deduplication", target.name == "apache")
        return source, topic

    return start_source


@pytest.fixture
def vela(vela_binary):
    """The output of a command."""
    return lambda *words, env=None: subprocess.check_output([vela_binary, *words], env=env or {}, text=True, timeout=2 * LIMIT_SECONDS)


def replicate(source, target, topic, *payloads):
    publish(source, topic, *payloads)
    source.await_sent(topic, target)


def test_entries_whose_receipts_were_lost_are_stored_once(start, target):
    source, topic = start()
    link = source.links[target.name]
    replicate(source, target, topic, b"1")
    link.lose_answers()
    publish(source, topic, b"2")
    read_until(target, topic, b"2")
    publish(source, topic, b"3")
    link.cut()
    link.mend()
    publish(source, topic, b"4")
    assert read_until(target, topic, b"4") == [b"1", b"2", b"3", b"4"]


def test_a_broker_with_replication_off_calls_no_target_and_keeps_its_backlog(start, target, vela_binary):
    source, topic = start("--replication-enabled=false")
    publish(source, topic, b"1")
    why = [vela_binary, "why", "--admin-url", source.broker.admin, "--topic", topic]
    eventually(lambda: "replicationEnabled=false" in subprocess.run(why, capture_output=True, text=True, timeout=LIMIT_SECONDS).stdout)
    link = source.links[target.name]
    assert (link.connections, link.web_connections) == (0, 0)
    source.broker.stop()
    source.broker.command.remove("--replication-enabled=false")
    source.broker.start()
    assert read_until(target, topic, b"1") == [b"1"]


def test_the_backlog_of_an_idle_topic_is_sent_after_a_crash_without_any_client(start, target):
    source, topic = start("--fault-unload-topics=true")
    source.links[target.name].cut()
    publish(source, topic, b"1", b"2")
    source.broker.kill()
    source.links[target.name].mend()
    source.broker.start()
    assert read_until(target, topic, b"2") == [b"1", b"2"]


@pytest.mark.long
def test_partitions_that_were_made_or_added_during_an_outage_reach_the_target(start, target):
    source, topic = start()
    for method, count in (("PUT", 2), ("POST", 3)):
        last = f"{topic}-partition-{count - 1}"
        source.links[target.name].cut()
        source.admin(method, f"{topic}/partitions", count)
        source.links[target.name].mend()
        replicate(source, target, last, b"m")
        assert target.admin("GET", f"{topic}/partitions")["partitions"] == count
        assert read_until(target, last, b"m") == [b"m"]


def test_a_refused_entry_is_named_stops_only_its_topic_and_is_not_overtaken(start, target, vela):
    source, topic = start()
    link, limit, payloads = source.links[target.name], f"{topic}/maxMessageSize", [b"before", b"x" * 20_000, b"behind", b"last"]
    target.admin("PUT", topic)
    target.admin("POST", limit, 2000)
    until(lambda: str(target.admin("GET", limit)) == "2000", "the limit holds")
    replicate(source, target, topic, payloads[0])
    # As a backlog, the entries can be on their way together.
    link.cut()
    (ledger, entry), _ = publish(source, topic, *payloads[1:3])
    link.mend()

    def why():
        return vela("why", "--admin-url", source.broker.admin, "--topic", topic)

    until(lambda: f"refuses entry {ledger}:{entry} " in why(), why)
    publish(source, f"{topic}-other", b"free")
    assert read_until(target, f"{topic}-other", b"free") == [b"free"]
    assert source.backlog(topic, target) == 2
    target.admin("DELETE", limit)
    publish(source, topic, b"last")
    assert [each[:6] for each in read_until(target, topic, b"last")] == [each[:6] for each in payloads]


def test_a_source_that_returns_to_a_copy_of_its_directory_is_not_taken_for_a_duplicate(start, target, tmp_path):
    source, topic = start()
    replicate(source, target, topic, b"1")
    assert source.broker.stop() == 0
    shutil.copytree(source.data, tmp_path / "copy")
    source.broker.start()
    replicate(source, target, topic, b"2", b"3", b"4")
    source.broker.kill()
    shutil.rmtree(source.data)
    (tmp_path / "copy").rename(source.data)
    source.broker.start()
    publish(source, topic, b"5", b"6")
    assert read_until(target, topic, b"6") == [b"1", b"2", b"3", b"4", b"5", b"6"]


@pytest.mark.long
def test_a_source_that_is_restored_from_an_earlier_backup_is_not_taken_for_a_duplicate(regions, start, target, vela):
    url, bucket = f"s3://{regions.minio.bucket().name}/source", environment(regions.minio.port)
    source, topic = start(storage_url=url)
    replicate(source, target, topic, b"1")
    assert source.broker.stop() == 0
    point = max(line.split()[0] for line in vela("restore", "--storage-url", url, "--list", env=bucket).splitlines())
    source.broker.start()
    replicate(source, target, topic, b"2", b"3", b"4")
    assert source.broker.stop() == 0
    shutil.rmtree(source.data)
    vela("restore", "--storage-url", url, "--data-dir", source.data, "--at", point, env=bucket)
    source.broker.start()
    publish(source, topic, b"5", b"6")
    assert read_until(source, topic, b"6") == [b"1", b"5", b"6"]
    assert read_until(target, topic, b"6") == [b"1", b"2", b"3", b"4", b"5", b"6"]


def test_a_topic_that_is_made_anew_is_not_taken_for_a_duplicate(start, target):
    source, topic = start()
    replicate(source, target, topic, b"1", b"2", b"3")
    source.admin("POST", f"{namespace_of(topic)}/replication", [source.name])
    source.admin("DELETE", f"{topic}?force=true")
    source.admin("POST", f"{namespace_of(topic)}/replication", [source.name, target.name])
    publish(source, topic, b"4", b"5")
    assert read_until(target, topic, b"5") == [b"1", b"2", b"3", b"4", b"5"]


@pytest.mark.long
def test_a_source_that_is_rebuilt_under_its_name_is_not_taken_for_a_duplicate(start, target):
    source, topic = start()
    replicate(source, target, topic, b"1", b"2", b"3")
    records = {path: source.admin("GET", path) for path in (f"clusters/{target.name}", f"tenants/{topic.split('/')[2]}")}
    source.broker.kill()
    shutil.rmtree(source.data)
    source.broker.start()
    for path, record in records.items():
        source.admin("PUT", path, record)
    source.admin("PUT", namespace_of(topic), {"replication_clusters": [source.name, target.name]})
    publish(source, topic, b"4", b"5")
    assert read_until(target, topic, b"5") == [b"1", b"2", b"3", b"4", b"5"]


@pytest.mark.long
def test_a_backlog_that_has_left_the_disk_is_sent_from_the_bucket(regions, start, target):
    source, topic = start(*QUICK_BUCKET, "--offload-disk-percent=0", storage_url=f"s3://{regions.minio.bucket().name}/source")
    source.admin("DELETE", f"{namespace_of(topic)}/retention")
    source.links[target.name].cut()
    numbers = bucket_rig.publish(source.broker, 40 * MIB, topic=topic)
    source.admin("DELETE", f"{topic}/subscription/s")
    bucket_rig.await_offload(source.broker, 40 * MIB - 2 * SEGMENT)
    until(lambda: bucket_rig.message_bytes(source.broker) <= 3 * SEGMENT, "the files have left the disk")
    # The restart empties the caches.
    assert source.broker.stop() == 0
    source.links[target.name].mend()
    source.broker.start()
    source.await_sent(topic, target)
    assert waiting(target.broker, topic) == numbers
