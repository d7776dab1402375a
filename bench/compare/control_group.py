"""A memory control group for a broker."""

import itertools
import os
from contextlib import suppress
from pathlib import Path
from typing import Self

from harness.polling import eventually

GROUPS = Path("/sys/fs/cgroup")
PREFIX = "vela-compare-"
_NUMBERS = itertools.count()


def own_group(memberships: str) -> tuple[Path, str, str] | None:
    """By the text of /proc/self/cgroup: the group's folder, the file of its limit, and the file in which 0 forbids swapping."""
    paths = {controller: path.lstrip("/") for _, controllers, path in (line.split(":", 2) for line in memberships.splitlines())
             for controller in controllers.split(",")}
    if "memory" in paths:
        return GROUPS / "memory" / paths["memory"], "memory.limit_in_bytes", "memory.swappiness"
    return (GROUPS / paths[""], "memory.max", "memory.swap.max") if "" in paths else None


def charged_bytes(group: Path) -> int:
    """What a group is charged and cannot free at once: private memory, sockets, dirty pages, and in version 2 objects such as rings."""
    stat = {name: int(value) for name, value in map(str.split, (group / "memory.stat").read_text().splitlines())}
    if "sock" not in stat:
        return stat["rss"] + stat["dirty"] + stat["writeback"] + int((group / "memory.kmem.tcp.usage_in_bytes").read_text())
    objects = stat["kernel"] - stat["slab_reclaimable"] if "kernel" in stat else stat["slab_unreclaimable"] + stat["kernel_stack"]
    return stat["anon"] + stat["sock"] + stat["file_dirty"] + stat["file_writeback"] + objects


class ControlGroup:
    """Always a child of the group of this program, whose limits therefore hold for the broker too."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    @classmethod
    def create(cls, limit_bytes: int) -> Self | None:
        """None where this user may not create one, or where children of our group have no memory controller."""
        own = own_group(Path("/proc/self/cgroup").read_text())
        if not own or not (own[0] / "cgroup.procs").exists():
            return None
        parent, limit, swap = own
        folder = parent / f"{PREFIX}{os.getpid()}-{next(_NUMBERS)}"
        try:
            folder.mkdir()
        except OSError:
            return None
        try:
            (folder / limit).write_text(str(limit_bytes))
            if (folder / swap).exists():
                (folder / swap).write_text("0")
            # Version 1 counts sockets only if they have a limit of their own.
            if (sockets := folder / "memory.kmem.tcp.limit_in_bytes").exists():
                sockets.write_text(str(1 << 40))
        except OSError:
            folder.rmdir()
            return None
        return cls(folder)

    def add(self, pid: int) -> None:
        (self._folder / "cgroup.procs").write_text(str(pid))

    def launcher(self) -> list[str]:
        """The words before a command that is to see the limit from its start."""
        return ["sh", "-c", 'echo $$ >"$0" && exec "$@"', str(self._folder / "cgroup.procs")]

    def remove(self) -> None:
        def is_removed() -> bool:
            # The group is busy until the last thread of a killed process has left.
            with suppress(OSError):
                self._folder.rmdir()
            return not self._folder.exists()

        eventually(is_removed, f"{self._folder} is removed", pause=0.1)
