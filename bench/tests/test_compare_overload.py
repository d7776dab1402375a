"""Tests of `scripts/compare under-overload`: what counts as memory, the slow disk, the table and the chart."""

import os
import socket
import time
from pathlib import Path
from xml.etree import ElementTree

import pytest

from compare import timeline
from compare.cases.under_overload import queued_bytes
from compare.slow_disk import slow_disk
from compare.timeline import OverloadChart, Timeline
from helpers import faulty_disk

SERVED = Timeline([(-1, 40), (1, 1200.4), (3, 50)], [(-0.5, 9), (0.1, 0.002), (0.6, 0.004), (1.5, 0.1), (2.5, 1.26)])
ENDED = Timeline([(-1, 900), (1, 1500)], [(-0.5, 0.01), (1.5, None), (2.5, None)], (1.2, "exits out of memory"))
STALLED = Timeline([(-1, 900)], ENDED.waits)


def test_the_table_has_the_median_of_the_overload_and_the_longest_wait_since_its_start():
    rows = timeline.markdown({"a": {"Vela": SERVED, "Pulsar": ENDED}, "b": {"Pulsar": STALLED}}, 2).splitlines()
    assert rows[2:] == ["| a | 1,200 MiB | 1,500 MiB | 4 ms / 1.3 s | **broker exits out of memory after 1 s** |",
                        "| b |  | 900 MiB |  | **2 messages waited over 10 s** |"]


def test_the_chart_shows_each_seconds_longest_wait_and_hides_no_missing_message():
    assert SERVED.longest_by_second() == [(-0.5, 9), (0.5, 0.004), (1.5, 0.1), (2.5, 1.26)]
    chart = OverloadChart({"a < b": {"Vela": SERVED, "Pulsar": ENDED}}, 1, 2, 1)
    drawn = ElementTree.fromstring(chart.svg("title", "caption"))
    words = {(each.get("class"), each.text) for each in drawn.findall("{*}text")}
    assert {("ink", "a < b"), ("Pulsar", "exits out of memory"), ("Pulsar", "not delivered")} <= words
    assert ("Vela", "not delivered") not in words
    waits = drawn.findall("{*}polyline[@class='Vela']")[-1].get("points").split()
    assert float(waits[2].split(",")[1]) == {words: y for y, words in chart.marks()}["100 ms"]


def test_bytes_that_a_server_has_not_read_count_as_its_memory():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        accepted, _ = server.accept()
        with accepted:
            client.sendall(bytes(1000))
            accepted.recv(1000, socket.MSG_PEEK | socket.MSG_WAITALL)
            accepted.recv(300)
            assert queued_bytes(Path("/proc/net/tcp").read_text(), server.getsockname()[1]) == 700


@pytest.mark.skipif(not faulty_disk.available(), reason="needs root, FUSE, loop devices and e2fsprogs")
def test_a_synced_write_waits_for_the_transfer_and_the_flush():
    with slow_disk() as disk, open(disk.volume / "file", "wb", buffering=0) as file:
        for rate, flush_seconds in ((5e6, 0), (float("inf"), 0.2)):
            disk.slow_down(rate, flush_seconds)
            began = time.monotonic()
            os.pwrite(file.fileno(), bytes(1_000_000), 0)
            os.fdatasync(file.fileno())
            assert time.monotonic() - began >= 0.2
        disk.speed_up()
