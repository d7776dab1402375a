"""Scalable topics in a backup, and segments whose messages are offloaded."""

import pytest

from helpers.bucket_rig import MIB, SEGMENT, await_backup, await_offload, publish
from helpers.scalable_topic import TIDYING, ScalableTopic
from stored_data.stored_scalable import assert_scalable, store_scalable

pytest_plugins = ["helpers.bucket_fixtures"]
pytestmark = pytest.mark.restart


def test_a_restore_has_layouts_backlogs_and_marks(rig):
    broker = rig.start()
    store_scalable(broker)
    await_backup(broker)
    rig.lose(broker)
    rig.check()
    rig.restore("second")
    assert_scalable(rig.start("second"))


@pytest.mark.long
def test_a_sealed_segment_is_read_from_the_bucket_after_a_restore_and_then_deleted(rig):
    broker = rig.start("first", *TIDYING, offload_disk_percent=0, scalable_topic_auto_scale_enabled="false")
    topic = ScalableTopic(broker).create()
    numbers = publish(broker, 32 * MIB, topic=topic.segment(0))
    topic.do("POST", "/split/0")
    await_offload(broker, 32 * MIB - 2 * SEGMENT)
    await_backup(broker)
    rig.lose(broker)
    rig.restore("second")
    topic.broker = rig.start("second", *TIDYING, offload_disk_percent=0)
    assert topic.broker.figure("vela_offloaded_bytes") > 0
    assert [int.from_bytes(payload[:8], "big") for payload in topic.drain(0)] == numbers
    topic.await_ids(1, 2)
