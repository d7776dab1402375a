"""A broker with a bucket behind it."""

import os
import time
from collections.abc import Sequence
from pathlib import Path

from harness.broker import BrokerProcess
from harness.minio import credentials

#: All that is inherited. Any other variable could lead the client of the bucket to other credentials, hosts or proxies.
INHERITED = ("VELA_IO_URING", "RUST_BACKTRACE", "_VELA_UNDER_TEST")


def environment(port: int) -> dict[str, str]:
    """The whole environment of a broker or a command whose bucket is at this port of loopback."""
    return {name: os.environ[name] for name in INHERITED if name in os.environ} | credentials(port)


class BucketBroker(BrokerProcess):
    """Its log is written to `log_path`; `port` is that of MinIO or of a proxy."""

    def __init__(self, binary: Path, data: Path, log_path: Path, port: int, arguments: Sequence[str], cores: int = 1,
                 own_ports: tuple[int, int] = (0, 0)) -> None:
        super().__init__(binary, data, log_path, cores, *own_ports, arguments)
        self.command = ["env", "-i", *(f"{name}={value}" for name, value in environment(port).items()), *self.command]

    def figure(self, name: str) -> float:
        """The sum of a metric that must exist. The name may end with labels."""
        values = [float(line.split()[-1]) for line in self.http("/metrics").splitlines() if line.startswith((name + " ", name + "{"))]
        if not values:
            raise LookupError(f"the broker has no metric {name}")
        return sum(values)

    def backed_up_until(self) -> float:
        """What had its answer before this moment (seconds since 1970) is in the bucket, as the broker says."""
        asked = time.time()
        return asked - self.figure("vela_backup_lag_seconds")
