"""A broker starts with the idle topics that it has admitted, and `vela check` and `vela repair` fit into its memory."""

import json
import re
import subprocess
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from harness.broker import BrokerProcess
from harness.polling import eventually
from rawpulsar.connection import RawConnection
from rawpulsar.frames import command_frame

pytestmark = [pytest.mark.restart, pytest.mark.vela_only]
LIMIT_MIB = 64
LIMIT = f"--memory-limit={LIMIT_MIB}M"
AT_ONCE = 1000


def peak_mib(process: subprocess.Popen[bytes]) -> int:
    """Samples the anonymous memory of a process until it ends."""
    peak = 0
    try:
        while found := re.search(r"RssAnon:\s*(\d+)", Path(f"/proc/{process.pid}/status").read_text()):
            peak = max(peak, int(found[1]) >> 10)
            time.sleep(0.005)
    except (FileNotFoundError, ProcessLookupError):
        pass
    return peak


def subscribe_and_leave(broker: BrokerProcess, first: int, each: int) -> None:
    def frame(number: int) -> bytes:
        topic, name = divmod(number, each)
        return command_frame("SUBSCRIBE", topic=f"persistent://public/default/{topic}", subscription=f"{name:060}", subType="Shared",
                             consumer_id=number, request_id=number)

    def is_accepted() -> bool:
        address = urlsplit(broker.url)
        with RawConnection(address.hostname, address.port) as connection:
            connection.connect()
            connection.write(b"".join(map(frame, range(first, first + AT_ONCE))))
            return all(connection.next().get("error") is None for _ in range(AT_ONCE))

    eventually(is_accepted, lambda: f"refused after {first} subscriptions")


@pytest.mark.parametrize(("topics", "each"), [(400, 125), (30_000, 1)])
def test_a_check_a_repair_and_a_start_stay_within_the_limit(make_broker: Callable[..., BrokerProcess], topics: int, each: int) -> None:
    broker = make_broker(cores=1, arguments=[LIMIT, "--shards=1"]).start()
    for first in range(0, topics * each, AT_ONCE):
        subscribe_and_leave(broker, first, each)
    broker.kill()
    for catalog in broker.data.rglob("*.catalog"):
        with catalog.open("r+b") as file:
            file.write(bytes(100))

    for command, code in (["check"], 1), (["repair", "--yes"], 0), (["check"], 0):
        with subprocess.Popen([broker.command[0], *command, LIMIT, "--data-dir", broker.data]) as tool:
            assert peak_mib(tool) < LIMIT_MIB
            assert tool.wait() == code

    with ThreadPoolExecutor() as pool:
        broker.launch()
        peak = pool.submit(peak_mib, broker.child)
        try:
            broker.await_ready()
            for topic in 0, topics - 1:
                assert len(json.loads(broker.http(f"/admin/v2/persistent/public/default/{topic}/subscriptions"))) == each
        finally:
            broker.stop()
        assert peak.result() < LIMIT_MIB
