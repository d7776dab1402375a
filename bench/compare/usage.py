"""What groups of processes take during a load, and what the host of a virtual machine takes from them."""

import os
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from .processes import Unable, cpu_seconds, proc_figure

TICKS = os.sysconf("SC_CLK_TCK")
#: For each server, what finds its processes. A parent comes before its children.
Groups = Mapping[str, Callable[[], list[int]]]


def total(figure: Callable[[int], float], pids: Iterable[int]) -> float:
    """A process that has ended meanwhile adds nothing."""
    value = 0.0
    for pid in pids:
        with suppress(Unable, FileNotFoundError, ProcessLookupError):
            value += figure(pid)
    return value


def cpu_with_ended_children(pid: int) -> float:
    """Scheduled seconds. The kernel rounds those of the children to 10 ms."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return float(cpu_seconds(pid) + (int(fields[13]) + int(fields[14])) / TICKS)


def proportional_mib(pids: Iterable[int]) -> float:
    """PSS, in which the buffers that PostgreSQL's processes share count once. Reading it can stall them."""
    return total(lambda pid: proc_figure(pid, "smaps_rollup", "Pss") / 1024, pids)


class Meter:
    """Counts from its creation."""

    def __init__(self, groups: Groups) -> None:
        self._groups = groups
        self._cpu, self._stolen, self._began = self._read_cpu(), self._read_stolen(), time.monotonic()

    def cores(self) -> dict[str, float]:
        """How many CPUs each group has kept busy."""
        now, seconds = self._read_cpu(), time.monotonic() - self._began
        return {name: (now[name] - self._cpu[name]) / seconds for name in now}

    def steal_percent(self) -> float:
        """The share of the time in which the CPUs of this machine waited for their host."""
        return 100 * (self._read_stolen() - self._stolen) / (time.monotonic() - self._began) / (os.cpu_count() or 1)

    def _read_cpu(self) -> dict[str, float]:
        return {name: total(cpu_with_ended_children, pids()) for name, pids in self._groups.items()}

    @staticmethod
    def _read_stolen() -> float:
        return int(Path("/proc/stat").read_text().split()[8]) / TICKS
