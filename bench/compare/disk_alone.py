"""What the disk takes for a synced write with no broker in front of it."""

import mmap
import os
import time
from pathlib import Path

PAGE = 4096


def synced_writes_ms(directory: Path, size: int, count: int) -> list[float]:
    """Times of `count` writes of `size` bytes, one behind the other into allocated room, as a log that streams makes."""
    size = -(-size // PAGE) * PAGE
    path = directory / "disk-alone"
    file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_DIRECT | os.O_DSYNC)
    try:
        os.posix_fallocate(file, 0, size * count)
        os.fsync(file)
        times = []
        with mmap.mmap(-1, size) as block:
            block.write(os.urandom(size))
            for n in range(count):
                began = time.perf_counter()
                os.pwrite(file, block, n * size)
                times.append((time.perf_counter() - began) * 1000)
        return times
    finally:
        os.close(file)
        path.unlink()
