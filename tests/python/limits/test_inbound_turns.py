"""Producers take turns at the memory for unfinished frames."""

import threading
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
