"""A disk of a given speed, below a real file system, so that it is equally slow for any program. Needs root.

It keeps its contents in memory and serves one request at a time, so the disk of the machine has no part in its speed."""

import mmap
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager

from helpers import faulty_disk

from .case import GIB
from .processes import require
from .servers import new_folder


class SlowMedium:
    """As fast as it can be, until it gets the command `BYTES_PER_SECOND FLUSH_SECONDS`."""

    size = 8 * GIB

    def __init__(self) -> None:
        self._data = mmap.mmap(-1, self.size, mmap.MAP_PRIVATE)
        self._rate, self._flush_seconds = float("inf"), 0.0

    def command(self, line: str) -> str:
        self._rate, self._flush_seconds = map(float, line.split())
        return ""

    def read(self, offset: int, size: int) -> bytes:
        with self._transfer(size):
            return self._data[offset : offset + size]

    def write(self, offset: int, written: bytes) -> None:
        with self._transfer(len(written)):
            self._data[offset : offset + len(written)] = written

    def flush(self) -> None:
        time.sleep(self._flush_seconds)

    @contextmanager
    def _transfer(self, size: int) -> Iterator[None]:
        end = time.monotonic() + size / self._rate
        yield
        time.sleep(max(0, end - time.monotonic()))


class SlowDisk(faulty_disk.ServedDisk):
    def slow_down(self, bytes_per_second: float, flush_seconds: float) -> None:
        self.tell(f"{bytes_per_second} {flush_seconds}")

    def speed_up(self) -> None:
        self.slow_down(float("inf"), 0)


@contextmanager
def slow_disk() -> Iterator[SlowDisk]:
    require(faulty_disk.available(), "the slow disk needs root, FUSE, loop devices and e2fsprogs")
    with new_folder() as folder, closing(SlowDisk(folder, __name__)) as disk:
        yield disk


if __name__ == "__main__":
    faulty_disk.serve(sys.argv[1], SlowMedium())
