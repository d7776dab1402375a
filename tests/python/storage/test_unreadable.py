"""Giving up the unreadable entries of a running broker."""

import json
import re
import time
from pathlib import Path

import pytest

from harness.polling import eventually
from numbered import body, connected, waiting
from rawpulsar import frames
from stored_data.stored_directory import call

pytestmark = pytest.mark.restart

PATH = "/admin/v2/persistent/public/default/t"
TOPIC = "persistent://public/default/t-partition-1"
NUMBERS = [(0x5EED << 48) + index for index in range(120)]


def test_the_advised_call_gives_up_the_damaged_entry_and_no_delayed_one(make_broker):
    broker = make_broker(arguments=["--shards", "1", "--segment-size-mb", "8"]).start()
    call(broker, "PUT", f"{PATH}/partitions", 2)
    call(broker, "PUT", f"{PATH}/subscription/s")
    later = {"deliver_at_time": int(time.time() + 3600) * 1000}
    with connected(broker) as connection:
        connection.producer(TOPIC)
        entries = [frames.entry_bytes(body(number, 64), sequence_id=at, **(later if at < 20 else {})) for at, number in enumerate(NUMBERS)]
        connection.write(b"".join(frames.send_frame(entry, producer_id=1, sequence_id=at) for at, entry in enumerate(entries)))
        positions = [connection.expect("SEND_RECEIPT").position for _ in NUMBERS]
    broker.stop()
    segment = Path(broker.log_path).parent / "data/lane-0/00000001.seg"
    content = bytearray(segment.read_bytes())
    at = content.index(body(NUMBERS[70], 64))
    header = content.rindex(b"VCHK", 0, at)
    content[at] ^= 1
    content[header:header + 64] = bytes(64)
    segment.write_bytes(content)

    with connected(broker.start()) as connection:
        connection.subscribe(TOPIC, "s", "Shared")
        connection.flow(200)
        assert [connection.expect("MESSAGE").position for _ in range(50)] == positions[20:70]
        advised = eventually(lambda: re.search(r"`POST (\S+)`", broker.http("/admin/v2/brokers/why")))[1]
        lost = "{}:{}".format(*positions[70])
        expected = {"entries": 1, "ranges": [{"topic": TOPIC, "first": lost, "last": lost, "compacted": False}], "reason": None}
        for scope in (PATH, "/admin/v2/namespaces/public/default", "/admin/v2/brokers"):
            assert json.loads(call(broker, "POST", f"{scope}/giveUpUnreadable?dryRun=true")) == expected
        for bound in ("to={}:{}".format(*positions[69]), "from={}:{}".format(*positions[71])):
            assert json.loads(call(broker, "POST", f"{advised}?{bound}"))["entries"] == 0
        assert connection.stats()["availablePermits"] == 150
        assert json.loads(call(broker, "POST", advised)) == expected
        assert [connection.expect("MESSAGE").position for _ in range(49)] == positions[71:]
    broker.kill()
    broker.start()
    for subscription in ("s", "new"):
        assert waiting(broker, TOPIC, subscription) == NUMBERS[:70] + NUMBERS[71:]


def test_a_segment_that_is_deleted_under_the_broker_is_not_skipped_in_silence(make_broker):
    broker, topic = make_broker(arguments=["--shards", "1"]).start(), "persistent://public/default/t"
    with connected(broker) as connection:
        connection.subscribe(topic, "s")
        connection.producer(topic)
        for number in range(5):
            connection.publish(b"x", number)
    broker.stop()
    broker.start()
    (Path(broker.log_path).parent / "data/lane-0/00000001.seg").unlink()
    with connected(broker) as connection:
        connection.subscribe(topic, "s")
        connection.flow(10)
        eventually(lambda: "unreadable-entry" in broker.http("/admin/v2/brokers/why"))
        with pytest.raises(OSError, match="HTTP Error 4"):
            broker.http("/admin/v2/brokers/giveUpUnreadable?dryrun=true", "POST")
        assert json.loads(call(broker, "POST", f"{PATH}/giveUpUnreadable"))["entries"] == 5
        eventually(lambda: connection.stats()["msgBacklog"] == 0)
