"""A broker with a bucket keeps more messages than its volume holds."""

import contextlib
import errno

import pytest

from harness.volume import small_volume
from helpers import faulty_disk
from helpers.bucket_rig import MIB, TOPIC, await_backup, publish, until
from numbered import body, connected, waiting
from rawpulsar import frames
from rawpulsar.connection import ConnectionClosed, UnexpectedFrame

pytest_plugins = ["helpers.bucket_fixtures"]
pytestmark = [pytest.mark.restart, pytest.mark.skipif(not faulty_disk.available(), reason="needs root, loop devices and e2fsprogs")]


@pytest.mark.long
def test_more_is_kept_than_the_volume_holds(rig):
    with small_volume(rig.folder, 128 * MIB):
        broker = rig.start("volume/data", offload_disk_percent=None, segment_size_mb=None)
        numbers = publish(broker, 320 * MIB)
        assert broker.figure("vela_publish_errors_total") == 0
        assert waiting(broker, TOPIC) == numbers
        assert broker.figure("vela_offload_cache_bytes") <= 128 * MIB / 16
        assert broker.stop() == 0
        # A volume that is no larger takes the restored broker too.
        rig.lose(broker.start())
        rig.restore("volume/restored", "--force")
        broker = rig.start("volume/restored", offload_disk_percent=None, segment_size_mb=None)
        assert waiting(broker, TOPIC) == numbers
        broker.kill()


def publish_in_turn(broker, topics, size, most):
    """Publishes so many messages to each topic, or until one is refused. How many all topics have receipts for."""
    done = 0
    with contextlib.suppress(UnexpectedFrame, ConnectionClosed, ConnectionError), connected(broker) as connection:
        for number, topic in enumerate(topics):
            connection.producer(topic, producer_id=number)
        while done < most:
            entry = frames.entry_bytes(body(done, size), checksum="none", sequence_id=done)
            sends = (frames.send_frame(entry, producer_id=number, sequence_id=done, num_messages=1) for number in range(len(topics)))
            connection.write(b"".join(sends))
            for _ in topics:
                connection.expect("SEND_RECEIPT")
            done += 1
    return done


def take_all_room(volume):
    with open(volume / "other", "wb", buffering=0) as other, pytest.raises(OSError, check=lambda error: error.errno == errno.ENOSPC):
        while True:
            other.write(bytes(MIB))


@pytest.mark.parametrize(("size", "is_crowded"), [(96, False), (400, True)], ids=["alone", "beside another program"])
@pytest.mark.long
def test_a_volume_that_filled_during_an_outage_empties_after_it(rig, size, is_crowded):
    """Each entry needs a row of its own, so the index of the unsorted segments is larger than the free room."""
    topics, store = [f"{TOPIC}{number}" for number in range(500)], rig.folder / "mounted"
    store.mkdir()
    rig.url = f"file://{store}/bucket"
    with small_volume(rig.folder, 80 * MIB) as volume:
        broker = rig.start("volume/data", "--default-retention-time-in-minutes=-1", "--default-retention-size-in-mb=-1",
                           offload_disk_percent=None, segment_size_mb=None, segment_cleaning_interval_seconds=600)
        await_backup(broker)
        store.rename(rig.folder / "away")
        stored = publish_in_turn(broker, topics, size, 10_000)
        assert 100 < stored < 10_000 and broker.figure("vela_offloaded_bytes") == 0
        if is_crowded:
            take_all_room(volume)
        (rig.folder / "away").rename(store)
        until(lambda: publish_in_turn(broker, [TOPIC], size, 1), "a publish is taken again")
        for topic in (topics[0], topics[-1]):
            assert waiting(broker, topic)[:stored] == list(range(stored))
        broker.kill()
