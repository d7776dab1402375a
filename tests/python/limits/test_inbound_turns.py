"""Producers take turns at the memory for unfinished frames."""

import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest

from compare.pipeline import Pipeline, producer, push, send
from harness.polling import eventually

pytestmark = pytest.mark.vela_only


def test_producers_that_never_pause_do_not_keep_that_memory_from_another(make_broker):
    broker = make_broker(cores=1, arguments=["--memory-limit", "128", "--sync", "never"]).start()
    with ExitStack() as stack:
        other, *flooding = links = [stack.enter_context(Pipeline(broker, patience=20)) for _ in range(200)]
        for link in links:
            link.ask([producer("non-persistent://public/default/flooded")])
        stop = threading.Event()
        pushing = stack.enter_context(ThreadPoolExecutor()).submit(push, flooding, stop)
        stack.callback(stop.set)
        eventually(lambda: broker.metric("vela_bytes_in_total") > 50e6, "the flood has begun")
        before = broker.metric("vela_bytes_in_total")
        for _ in range(3):
            other.ask([send(bytes(50_000))])
        # One frame of each producer takes 20 MB.
        assert broker.metric("vela_bytes_in_total") - before < 400e6
    pushing.result()


def connect(stack, broker, count):
    links = [stack.enter_context(Pipeline(broker, patience=60)) for _ in range(count)]
    for link in links:
        link.ask([producer("non-persistent://public/default/t")])
    return links


@pytest.mark.parametrize("size", [100_000, 5_000_000])
def test_a_sender_does_not_wait_for_the_silent_frames_before_it(make_broker, size):
    broker = make_broker(cores=1, arguments=["--memory-limit", "128", "--sync", "never"]).start()
    frame = send(bytes(size))
    with ExitStack() as stack:
        pausing, healthy, *silent = connect(stack, broker, 1002)
        pausing.ask([frame])
        begun = send(bytes(size + 1))[:20_000]
        for link in silent:
            link.socket.sendall(begun)
        eventually(lambda: broker.metric("vela_frame_evictions_total") > 0, "the silent frames have filled their pool")
        healthy.ask([frame])
        time.sleep(1)
        pausing.socket.sendall(frame[:20_000])
        time.sleep(1)
        pausing.ask([frame[20_000:]])
        # In arrival order, all of them would have to be closed first.
        assert broker.metric("vela_frame_evictions_total") < len(silent) * 3 / 4

        def reasons():
            return {it["reason"] for it in json.loads(broker.http("/admin/v2/brokers/why"))["findings"]}
        eventually(lambda: reasons() >= {"slow-message", "incomplete-messages"}, reasons)


def test_new_connections_that_pause_do_not_keep_evicting_each_other(make_broker):
    broker = make_broker(cores=1, arguments=["--memory-limit", "128", "--sync", "never"]).start()

    def deliver(number):
        frame = send(bytes(3_000_000 + number))
        for attempt in range(2):
            with ExitStack() as stack, suppress(ConnectionError):
                link, = connect(stack, broker, 1)
                link.socket.setblocking(True)
                link.socket.sendall(frame[:1_500_000])
                link.socket.setblocking(False)
                time.sleep(0.7)
                link.ask([frame[1_500_000:]])
                return attempt
        raise AssertionError(f"sender {number} was closed twice")

    with ThreadPoolExecutor(8) as pool:
        assert sum(pool.map(deliver, range(8))) == broker.metric("vela_frame_evictions_total")
