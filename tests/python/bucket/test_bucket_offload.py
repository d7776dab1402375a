"""Messages that have left the disk are read from the bucket, and leave the bucket when nothing needs them."""

import itertools
import time
from concurrent.futures import ThreadPoolExecutor

import pulsar
import pytest

from harness.polling import LIMIT_MS, LIMIT_SECONDS
from helpers.bucket_rig import (
    MIB,
    MIXED,
    PREFIX,
    SEGMENT,
    STAYING,
    TOPIC,
    await_backup,
    await_offload,
    message_bytes,
    offloaded,
    publish,
    until,
)
from helpers.web_port import WebPort
from numbered import body, connected, seeded, waiting
from sorting import Scatterer, scattered
from stored_data.stored_directory import connect

pytest_plugins = ["helpers.bucket_fixtures"]
pytestmark = pytest.mark.restart


def read(broker, numbers):
    """By an official reader, which goes on where it was if the broker closes it."""
    client = connect(broker)
    try:
        reader = client.create_reader(TOPIC, pulsar.MessageId.earliest)
        for number in numbers:
            is_whole = reader.read_next(LIMIT_MS).data() == body(number, MIXED[number % len(MIXED)])
            assert is_whole, f"message {number} is missing or has wrong bytes"
    finally:
        client.close()


@pytest.mark.long
def test_offloaded_messages_are_skipped_by_id(rig):
    broker, numbers = offloaded(rig)
    web = WebPort(broker)
    ledgers = web.admin("GET", f"{TOPIC}/internalStats")["ledgers"]
    # A batch index has the broker read the entry.
    skipped = range(1, ledgers[0]["entries"] or len(numbers), 7)[:200]
    ids = [{"ledgerId": ledgers[0]["ledgerId"], "entryId": entry, "batchIndex": 0} for entry in skipped]
    path = f"/admin/v2/{TOPIC.replace('://', '/')}/subscription/s/skipByMessageIds"
    until(lambda: web.call("POST", path, ids)[0] == 204, "all are skipped")
    broker.kill()
    broker.start()
    assert waiting(broker, TOPIC) == [number for number in numbers if number not in skipped]


def test_offloaded_messages_are_read_whole_after_a_stop_and_a_kill(rig):
    broker, numbers = offloaded(rig, offload_cache_mb=16)
    assert waiting(broker, TOPIC) == numbers
    assert broker.figure("vela_bucket_downloaded_bytes_total") >= 16 * MIB
    assert broker.figure('vela_bucket_requests_total{kind="get"}') > 0
    assert broker.figure("vela_offload_cache_bytes") <= 16 * MIB and message_bytes(broker) <= STAYING
    assert broker.stop() == 0
    assert "--storage-url" in rig.refusal(rig.broker(storage_url=None))
    broker.start()
    assert waiting(broker, TOPIC) == numbers
    numbers += publish(broker, 16 * MIB, len(numbers))
    broker.kill()
    broker.start()
    assert waiting(broker, TOPIC) == numbers
    assert broker.figure("vela_bucket_checksum_errors_total") == 0


def test_reading_one_of_many_interleaved_topics_fetches_little_more_than_its_bytes(rig):
    broker, topics, bodies = rig.start(offload_disk_percent=0), 16, [body(number, 64_000) for number in range(40)]
    with connected(broker) as raw:
        for number in range(topics):
            raw.producer(f"{TOPIC}-{number}", producer_id=number)
            raw.subscribe(f"{TOPIC}-{number}", "s", consumer_id=number)
        for each, number in itertools.product(bodies, range(topics)):
            raw.publish(each, producer_id=number)
    await_offload(broker, 3 * SEGMENT)
    assert broker.stop() == 0
    # A merge would read from the bucket too.
    broker = rig.start(segment_cleaning_rate_mb=0)
    before = broker.figure("vela_bucket_downloaded_bytes_total")
    with connected(broker) as raw:
        raw.subscribe(f"{TOPIC}-5", "s")
        raw.flow(len(bodies))
        assert all(message.payload == each for message, each in zip(raw.messages(len(bodies)), bodies, strict=True))
    assert 0 < broker.figure("vela_bucket_downloaded_bytes_total") - before <= 3 * sum(map(len, bodies))


@pytest.mark.long
def test_a_kill_while_many_topics_are_sorted_merged_and_offloaded_loses_nothing(rig):
    random, topics = seeded(), scattered(1)
    broker = rig.start(offload_disk_percent=0, buffer_memory=8)
    for topic in topics:
        publish(broker, 0, topic=topic)
    promised, first = {topic: [] for topic in topics}, 0
    for _ in range(2):
        before, scatterer = broker.figure("vela_offloaded_bytes"), Scatterer(broker, topics, first)
        await_offload(broker, before + 4 * MIB)
        time.sleep(random.uniform(0, 1))
        broker.kill()
        scatterer.join()
        first = scatterer.next
        promised = {topic: promised[topic] + scatterer.receipts[topic] for topic in topics}
        broker.start()
    for topic in topics:
        got = waiting(broker, topic)
        assert got == sorted(set(got)) and not set(promised[topic]) - set(got), topic
    assert broker.stop() == 0
    rig.check()


def test_wrong_bytes_from_the_bucket_are_never_delivered(rig):
    broker, numbers = offloaded(rig)
    broker.kill()
    broker.start()
    rig.proxy.flips = seeded()
    with ThreadPoolExecutor(1) as thread:
        reading = thread.submit(read, broker, numbers)
        until(lambda: reading.done() or broker.figure("vela_bucket_checksum_errors_total") >= 2, "wrong bytes are noticed")
        rig.proxy.flips = None
        reading.result()
    assert broker.figure("vela_bucket_checksum_errors_total") >= 2
    # Nothing wrong has stayed in the cache.
    assert waiting(broker, TOPIC) == numbers


@pytest.mark.long
def test_a_reader_of_offloaded_messages_waits_for_the_bucket_and_holds_up_nobody(rig):
    broker, numbers = offloaded(rig)
    broker.kill()
    broker.start()
    rig.proxy.refuse()
    with ThreadPoolExecutor(1) as thread:
        reading = thread.submit(read, broker, numbers)
        until(lambda: reading.done() or broker.figure('vela_bucket_errors_total{kind="get"}'), "a read fails")
        other = publish(broker, MIB, topic=f"{TOPIC}-other")
        assert waiting(broker, f"{TOPIC}-other") == other
        assert not reading.done(), reading.result()
        rig.proxy.come_back()
        reading.result()


@pytest.mark.long
def test_what_retention_deletes_and_what_a_kill_orphans_leaves_the_bucket(rig):
    neighbours = {f"{PREFIX}-2/data/0", "some/data/0"}
    for key in neighbours:
        rig.bucket.request("PUT", key, body=b"not Vela's")
    broker, numbers = offloaded(rig, backup_retention_seconds=2, managed_ledger_max_entries_per_ledger=20)
    # Objects that no point names: theirs never arrives.
    await_backup(broker)
    hold = rig.proxy.hold("/points/")
    numbers += publish(broker, 4 * MIB, len(numbers))
    assert hold.caught.wait(LIMIT_SECONDS)
    broker.kill()
    hold.end(arrives=False)
    old = set(rig.objects("data/"))
    broker.start()
    until(lambda: broker.figure("vela_bucket_swept_objects_total"), "a sweep")
    assert waiting(broker, TOPIC) == numbers

    # Other messages fill the segment that has the last of the old ones.
    web = WebPort(broker)
    kept = publish(broker, 3 * SEGMENT // 2, topic=f"{TOPIC}-kept")
    web.admin("POST", f"{TOPIC}/subscription/s/skip_all")
    until(lambda: sum(size for key, size in rig.objects("data/").items() if key in old) < SEGMENT, "the old objects are gone")
    until(lambda: sum(rig.objects().values()) < STAYING and len(rig.objects("points/")) < 10, "the bucket has only what is needed")
    assert broker.figure("vela_offloaded_bytes") < STAYING
    assert neighbours <= set(rig.bucket.objects())
    assert broker.stop() == 0
    rig.check()
    rig.restore("second")
    assert waiting(rig.start("second"), f"{TOPIC}-kept") == kept


@pytest.mark.long
def test_an_old_point_keeps_what_the_broker_has_deleted(rig):
    broker, numbers = offloaded(rig, backup_retention_seconds=20)
    await_backup(broker)
    point = rig.points()[-1]
    WebPort(broker).admin("DELETE", f"{TOPIC}?force=true")
    until(lambda: broker.figure("vela_offloaded_bytes") < 2 * SEGMENT, "the broker has let go of the files")
    # A sweep comes every five seconds.
    time.sleep(6)
    rig.restore("copy", "--copy", "--at", point)
    assert waiting(rig.start("copy", storage_url=None), TOPIC) == numbers
