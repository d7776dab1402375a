"""Producers take turns at the memory for unfinished frames."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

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


@pytest.mark.parametrize("size", [100_000, 5_000_000])
def test_a_sender_does_not_wait_for_the_silent_frames_before_it(make_broker, size):
    broker = make_broker(cores=1, arguments=["--memory-limit", "128", "--sync", "never"]).start()
    frame = send(bytes(size))
    with ExitStack() as stack:
        pausing, healthy, *silent = links = [stack.enter_context(Pipeline(broker, patience=60)) for _ in range(502)]
        for link in links:
            link.ask([producer("non-persistent://public/default/t")])
        pausing.ask([frame])
        for link in silent:
            link.socket.sendall(frame[:20_000])
        eventually(lambda: broker.metric("vela_frame_evictions_total") > 0, "the silent frames have filled their pool")
        healthy.ask([frame])
        pausing.socket.sendall(frame[:20_000])
        time.sleep(1)
        pausing.ask([frame[20_000:]])
        # In arrival order, all of them would have to be closed first.
        assert broker.metric("vela_frame_evictions_total") < len(silent) / 2
