"""The broker on the kernels, disks and control groups of other machines."""

import os
import sys
from pathlib import Path

import pytest

from guest import Guest

SECONDS = 900
#: Each has the options of workload.py.
MACHINES = {
    "6.1-1GiB-striped": (Guest("6.1", file_system="xfs", volume="striped", request_kib=512, mtu=9000),
                         ["--limit-mib=1024", "--steps=publish sort kill read hang flood freeze kill read"]),
    "6.1-128MiB": (Guest("6.1"), ["--locked-kib=64"]),
    "6.12-128MiB-4-cpus": (Guest("6.12", cpus=4, file_system="xfs", sector_bytes=4096, request_kib=32, mtu=65536), ["--cores=4"]),
    "6.12-1GiB-encrypted": (Guest("6.12", volume="encrypted"), ["--limit-mib=1024", "--cpu-quota=80000", "--cores=1", "--sync=interval"]),
    "5.10-128MiB": (Guest("5.10", sector_bytes=4096), ["--locked-kib=64", "--connections=400"]),
}
pytestmark = pytest.mark.timeout(SECONDS + 60)


def check(folder, guest, options):
    command = [sys.executable, str(Path(__file__).with_name("workload.py")), *options]
    console = guest.run(folder, Path(os.environ["VELA_BIN"]), command, SECONDS)
    print(console)
    assert "exit status 0" in console


def test_debian_12_with_short_disk_requests_in_128_mib(tmp_path):
    check(tmp_path, Guest("6.1", cpus=1), ["--cores=1", "--connections=200"])


@pytest.mark.long
@pytest.mark.parametrize("name", MACHINES)
def test_other_machines(tmp_path, name):
    check(tmp_path, *MACHINES[name])
