"""A package that is larger than the broker's memory, through a backup and a restore."""

import random
import re
from pathlib import Path

import pytest

from harness.broker import BrokerProcess
from helpers.bucket_rig import Rig, await_backup
from stored_data.stored_packages import MIB, Packages

pytest_plugins = ["helpers.bucket_fixtures"]
pytestmark = pytest.mark.restart


def assert_within_limit(broker: BrokerProcess) -> None:
    peak = int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{broker.child.pid}/status").read_text())[1]) << 10
    print(f"the broker's peak: {peak // MIB} MiB")
    assert peak < 128 * MIB


@pytest.mark.parametrize("size", [10 * MIB, pytest.param(200 * MIB, marks=pytest.mark.long)])
def test_a_package_passes_a_small_broker_and_survives_a_restore(rig: Rig, size: int) -> None:
    file, first = random.Random(1).randbytes(size), rig.start(memory_limit="128M")
    Packages(first).upload("large/1", file)
    Packages(first).assert_file("large/1", file)
    await_backup(first)
    assert_within_limit(first)
    rig.lose(first)
    rig.restore("second")
    second = rig.start("second", memory_limit="128M")
    Packages(second).assert_file("large/1", file)
    assert_within_limit(second)
