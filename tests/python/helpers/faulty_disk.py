"""A disk that fails on request, for real file systems: a loop device over a file that this module serves through FUSE. Needs root.

The disk has a volatile write cache. A write is durable only after a flush, so a cut of power keeps any part of the others."""

import ctypes
import errno
import os
import random
import select
import shutil
import struct
import subprocess
import sys
import time
from pathlib import Path
from typing import Protocol

from harness.children import run
from harness.polling import eventually
from harness.programs import ROOT

SIZE = 256 << 20
SECTOR = 512
#: A flush takes this long, so that writes overlap as on a real disk.
FLUSH_SECONDS = 0.001

# From <linux/fuse.h>, protocol 7.31.
LOOKUP, FORGET, GETATTR, SETATTR, OPEN, READ, WRITE, STATFS, RELEASE, FSYNC, FLUSH, INIT = 1, 2, 3, 4, 14, 15, 16, 17, 18, 20, 25, 26
INTERRUPT, BATCH_FORGET = 36, 42
REQUEST, TRANSFER = struct.Struct("<IIQQ16x"), struct.Struct("<8xQI20x")
FILE_NODE, DIRECT_IO, BIG_WRITES, MAX_PAGES = 2, 1, 1 << 5, 1 << 22
WRITE_MAX = 1 << 20


class Medium(Protocol):
    """What a served disk keeps its bytes on. `command` answers a line of `ServedDisk.tell`."""

    size: int

    def command(self, line: str) -> str: ...
    def read(self, offset: int, size: int) -> bytes: ...
    def write(self, offset: int, written: bytes) -> None: ...
    def flush(self) -> None: ...


class Platter:
    """The contents of the disk, and the fault that is due."""

    size = SIZE

    def __init__(self, seed: int) -> None:
        self.data = bytearray(SIZE)
        #: Writes since the last flush: offset, the bytes before, the bytes written.
        self.cached: list[tuple[int, bytes, bytes]] = []
        self.random = random.Random(seed)
        self.powered = True
        self.due = ""

    def command(self, line: str) -> str:
        """`cut` and `on` switch the power. `write`, `flush` and `read` make the next such request fail; `forget` is a flush that fails
        and loses the cache. Answers what was still due."""
        was, self.due = self.due, ""
        if line == "cut":
            self.lose_cache(self.random.choice([0, SECTOR, 8 * SECTOR, WRITE_MAX]))
            self.powered = False
        elif line == "on":
            self.powered = True
        elif line != "clear":
            self.due = line
        return was

    def lose_cache(self, piece: int) -> None:
        """Takes back the cached writes, then lets half of their pieces of this size land; none if it is 0."""
        for offset, before, _ in reversed(self.cached):
            self.data[offset : offset + len(before)] = before
        for offset, _, written in self.cached if piece else []:
            for at in range(0, len(written), piece):
                if self.random.random() < 0.5:
                    part = written[at : at + piece]
                    self.data[offset + at : offset + at + len(part)] = part
        self.cached.clear()

    def check(self, request: str) -> None:
        """Fails a request without power, or if its fault is due."""
        if self.due == request:
            self.due = ""
        elif self.powered:
            return
        raise OSError(errno.EIO, request)

    def read(self, offset: int, size: int) -> bytes:
        self.check("read")
        return bytes(self.data[offset : offset + size])

    def write(self, offset: int, written: bytes) -> None:
        self.check("write")
        self.cached.append((offset, bytes(self.data[offset : offset + len(written)]), written))
        self.data[offset : offset + len(written)] = written

    def flush(self) -> None:
        time.sleep(FLUSH_SECONDS)
        if self.due == "forget":
            self.lose_cache(0)
            self.due = "flush"
        self.check("flush")
        self.cached.clear()


def attributes(node: int, file_size: int) -> bytes:
    """struct fuse_attr of the folder or of its one file."""
    size, mode = (file_size, 0o100600) if node == FILE_NODE else (0, 0o40700)
    return struct.pack("<QQQ36xII12xI4x", node, size, size // SECTOR, mode, 1, 4096)


def answer(platter: Medium, opcode: int, node: int, body: bytes) -> bytes:
    """The reply to one request of the kernel. Raises OSError for an error."""
    if opcode in (READ, WRITE):
        offset, size = TRANSFER.unpack_from(body)
        if opcode == READ:
            return platter.read(offset, size)
        platter.write(offset, body[TRANSFER.size :])
        return struct.pack("<I4x", size)
    if opcode == FSYNC:
        platter.flush()
    replies = {
        INIT: struct.pack("<IIII4xI4xH34x", 7, 31, 0, BIG_WRITES | MAX_PAGES, WRITE_MAX, WRITE_MAX // 4096),
        LOOKUP: struct.pack("<Q32x", FILE_NODE) + attributes(FILE_NODE, platter.size),
        GETATTR: bytes(16) + attributes(node, platter.size),
        SETATTR: bytes(16) + attributes(node, platter.size),
        OPEN: struct.pack("<8xI4x", DIRECT_IO),
        STATFS: struct.pack("<40xIII28x", 4096, 255, 4096),
        FSYNC: b"",
        FLUSH: b"",
        RELEASE: b"",
    }
    if opcode not in replies:
        raise OSError(errno.ENOSYS, f"request {opcode}")
    return replies[opcode]


def serve(folder: str, platter: Medium) -> None:
    """Mounts the folder and serves it, with commands from standard input, until that ends."""
    fuse = os.open("/dev/fuse", os.O_RDWR)
    options = f"fd={fuse},rootmode=40000,user_id=0,group_id=0".encode()
    if ctypes.CDLL(None, use_errno=True).mount(b"faulty", folder.encode(), b"fuse", 0, options):
        raise OSError(ctypes.get_errno(), "mount")
    print(flush=True)
    while True:
        if sys.stdin in select.select([sys.stdin, fuse], [], [])[0]:
            line = sys.stdin.readline()
            if not line:
                return
            print(platter.command(line.strip()), flush=True)
            continue
        request = os.read(fuse, WRITE_MAX + 8192)
        _, opcode, unique, node = REQUEST.unpack_from(request)
        if opcode in (FORGET, BATCH_FORGET, INTERRUPT):
            continue
        try:
            error, reply = 0, answer(platter, opcode, node, request[REQUEST.size :])
        except OSError as failure:
            error, reply = failure.errno or errno.EIO, b""
        os.writev(fuse, [struct.pack("<IiQ", 16 + len(reply), -error, unique), reply])


def available() -> bool:
    """Whether this process can make such a disk."""
    devices = all(os.access(device, os.W_OK) for device in ("/dev/fuse", "/dev/loop-control"))
    return os.geteuid() == 0 and devices and all(map(shutil.which, ("losetup", "mkfs.ext4", "e2fsck")))


def is_mounted(device: str) -> bool:
    """In any mount namespace."""
    try:
        os.close(os.open(device, os.O_RDONLY | os.O_EXCL))
    except OSError as error:
        if error.errno == errno.EBUSY:
            return True
        raise
    return False


class ServedDisk:
    """An ext4 file system at `volume`. The program `module` gets a folder and `arguments`, and calls `serve`."""

    def __init__(self, folder: Path, module: str, *arguments: object, journal: bool = True) -> None:
        self.served, self.volume, self.loop = folder / "fuse", folder / "volume", ""
        self.served.mkdir()
        self.volume.mkdir()
        command = [sys.executable, "-m", module, str(self.served), *map(str, arguments)]
        # In a group of its own, so that Ctrl-C does not end it before its disk is unmounted.
        self.server = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, process_group=0,
                                       env={**os.environ, "PYTHONPATH": f"{ROOT / 'tests/python'}:{ROOT / 'bench'}"})
        self.reply()
        self.attach()
        features = "has_journal" if journal else "^has_journal"
        run("mkfs.ext4", "-q", "-b", "4096", "-m", "0", "-O", features, "-E", "lazy_itable_init=0,lazy_journal_init=0", self.loop)
        run("mount", self.loop, self.volume)

    def attach(self) -> None:
        """Makes the loop device, with requests that FUSE takes whole. Of one that it divides, a later part could fail, and the
        loop driver reports such a short write as a success."""
        self.loop = run("losetup", "--find", "--show", self.served / "disk")
        Path(f"/sys/block/{Path(self.loop).name}/queue/max_sectors_kb").write_text(str(WRITE_MAX // 2 >> 10))

    def reply(self) -> str:
        assert self.server.stdout is not None
        return self.server.stdout.readline().strip()

    def tell(self, command: str) -> str:
        print(command, file=self.server.stdin, flush=True)
        return self.reply()

    def detach(self) -> None:
        # The kernel closes the files of a killed process's io_uring in the background. Until then the volume is busy.
        end = time.monotonic() + 60
        while os.path.ismount(self.volume):
            run("umount", self.volume, allowed=(0, 32) if time.monotonic() < end else (0,))
            time.sleep(0.01)
        if self.loop:
            # A mount namespace that was made meanwhile has a copy of the mount, whose file system would write to the disk
            # beside the next one. Removing the mount point unmounts all copies.
            self.volume.rmdir()
            self.volume.mkdir()
            eventually(lambda: not is_mounted(self.loop), f"{self.loop} is unmounted everywhere")
            run("losetup", "--detach", self.loop)
            self.loop = ""

    def close(self) -> None:
        try:
            self.detach()
        finally:
            self.server.communicate(timeout=60)
            run("umount", "--lazy", self.served)


class FaultyDisk(ServedDisk):
    """A disk that `tell` gives the commands of `Platter.command`."""

    def __init__(self, folder: Path, seed: int, journal: bool) -> None:
        super().__init__(folder, __name__, seed, journal=journal)
        #: What e2fsck printed at the last reboot.
        self.last_check = ""

    def reboot(self) -> None:
        """Cuts the power if it is on, drops all that the kernel has cached, and checks and mounts the file system as a boot does."""
        self.tell("cut")
        self.detach()
        self.tell("on")
        self.attach()
        self.last_check = run("e2fsck", "-f", "-y", self.loop, allowed=(0, 1))
        run("mount", self.loop, self.volume)


if __name__ == "__main__":
    serve(sys.argv[1], Platter(int(sys.argv[2])))
