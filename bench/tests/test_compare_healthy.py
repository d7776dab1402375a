"""Tests of how the overload checks time and judge their healthy clients."""

import itertools
import threading

import pytest

from checks.healthy.clients import SIZE_CLASSES, Messages, judge, scripts
from checks.healthy.connections import Target, shard_of
from checks.healthy.process import ANY_REFUSAL, SHORT_OF_MEMORY, ClientProcess, Script
from compare.pipeline import Refused
from harness.polling import eventually

TARGET = Target("pulsar://127.0.0.1:1", "http://127.0.0.1:1", shards=8, owned=(1, 3, 5, 7))


class Served(Script):
    name, tour_steps = "a served client", 3

    def step(self, number, timer):
        with timer.waiting_for(f"answer {number}"):
            pass


class Stalled(Script):
    name, pause = "a stalled client", 0

    def step(self, number, timer):
        with timer.waiting_for("a receipt"):
            threading.Event().wait()


class Failing(Script):
    name = "a failing client"

    def __init__(self, error, expected_refusal):
        self.error, self.expected_refusal = error, expected_refusal

    def step(self, number, timer):
        with timer.waiting_for("its producer"):
            raise self.error


def test_a_tour_takes_all_steps_of_a_script():
    with ClientProcess([Served()]) as process:
        eventually(process.tour())
    assert [wait.what for wait in process.waits] == ["answer 0", "answer 1", "answer 2"]
    assert judge([process], 60)[0]


def test_a_wait_that_never_ends_is_named():
    with ClientProcess([Served(), Stalled()]) as process:
        process.tour()
        eventually(lambda: process.longest and process.longest.seconds > 0.2 and process.longest.client == Stalled.name)
    holds, evidence = judge([process], 0.2)
    assert not holds and evidence.startswith("a stalled client waited") and "for a receipt" in evidence
    assert process.longest in process.waits


@pytest.mark.parametrize(("error", "expected", "holds"), [
    (Refused("short of memory"), SHORT_OF_MEMORY, True), (Refused("short of memory"), None, False),
    (Refused("TooManyRequests"), SHORT_OF_MEMORY, False), (Refused("503"), ANY_REFUSAL, True), (ConnectionError(), ANY_REFUSAL, False),
])
def test_only_an_expected_refusal_is_no_failure(error, expected, holds):
    with ClientProcess([Failing(error, expected)]) as process:
        eventually(process.tour())
    verdict, evidence = judge([process], 60)
    assert verdict is holds
    assert ("1 expected refusals" if holds else f"a failing client failed at its producer: {error!r}") in evidence


def test_clients_that_were_never_served_do_not_pass():
    with ClientProcess([Served()]) as process:
        eventually(process.is_prepared)
    assert judge([process], 60) == (False, "no client was served; 0 of 0 waits took over 1 s, and 60 s are allowed")


def test_a_tour_has_each_size_class_on_each_kind_of_connection_and_each_shard():
    tour = [(script.sizes, pair) for script in scripts(TARGET, "tenant", "a tenant") if isinstance(script, Messages)
            for pair in script.pairs[: script.tour_steps]]
    assert {(tuple(sizes), pair.PROTOCOL, pair.is_long_lived) for sizes, pair in tour} == set(
        itertools.product(SIZE_CLASSES, ("binary", "WebSocket"), (True, False)))
    topics = [topic for _, pair in tour for topic in pair.topics]
    assert len(set(topics)) == len(topics) and all(map(TARGET.owns, topics))
    assert any({shard_of(topic, 8) for topic in pair.topics} == set(TARGET.owned) for _, pair in tour)
