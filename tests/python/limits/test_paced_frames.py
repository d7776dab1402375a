"""Frames that wait for a publish rate keep no memory from other clients, and the rate still holds."""

import pytest

from harness.polling import eventually
from numbered import connected
from publishing_load import Load

pytestmark = [pytest.mark.restart, pytest.mark.vela_only]
SMALL_BUFFER = ["--max-message-publish-buffer-size-in-mb=4", "--in-progress-request-frame-memory-limit-enabled=enabled"]
RATE = "/admin/v2/brokers/configuration/maxPublishRatePerTopicInMessages"


@pytest.fixture
def flood():
    loads = []

    def start(broker, count, size):
        raw = connected(broker)
        raw.producer("limited")
        loads.append(Load(raw))
        loads[-1].publish([1], count, size)
        return loads[-1]

    yield start
    for load in loads:
        load.stop()


@pytest.mark.parametrize(("cores", "count", "size"), [(1, 100, 1000), (2, 100, 1000), (1, 4, 100_000)])
def test_another_topic_is_served_while_a_rate_holds_more_than_the_buffer(make_broker, flood, cores, count, size):
    broker = make_broker(arguments=SMALL_BUFFER, cores=cores).start()
    broker.http(f"{RATE}/1", method="POST")
    loads = [flood(broker, count, size) for _ in range(100)]
    for load in loads:
        load.wait_for(1)
    with connected(broker) as raw:
        raw.producer("other")
        raw.publish(bytes(size))
    assert sum(len(load.receipts) for load in loads) < 0.75 * 100 * count
    broker.http(RATE, method="DELETE")
    for load in loads:
        load.wait_for(count)
        assert load.ids() == list(range(count))


def test_messages_that_are_too_large_to_wait_keep_their_rate(make_broker, flood):
    broker = make_broker(arguments=SMALL_BUFFER, cores=1).start()
    broker.http(f"{RATE}/5", method="POST")
    load = flood(broker, 20, 1_000_000)
    load.wait_for(20)
    assert load.exceeds(5, 5 + 3) is None
    eventually(lambda: broker.metric("vela_frame_debts_total") > 0)
