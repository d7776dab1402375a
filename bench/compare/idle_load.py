"""Keeps a load generator out of the latency that is measured beside it.

SCHED_IDLE ranks a thread only within its scheduling group. The kernel's worker that completes a synced write is in
another group, and would wait for a scheduler tick behind the load, as it never does where clients have machines of
their own.
"""

import contextlib
import os
import threading
from collections.abc import Iterator
from pathlib import Path

CPU_CGROUPS = Path("/sys/fs/cgroup/cpu")


@contextlib.contextmanager
def idle_load() -> Iterator[None]:
    """The calling thread, and those that it starts, run only when nothing else wants their CPU."""
    os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
    with contextlib.ExitStack() as undo:
        try:
            group = own_group() / f"vela-load-{threading.get_native_id()}"
            group.mkdir()
            undo.callback(remove, group)
            (group / "cpu.idle").write_text("1")
            (group / "tasks").write_text("0")
        except OSError as error:
            print(f"    the load has no idle cgroup and may delay the kernel's disk worker: {error}", flush=True)
        yield


def own_group() -> Path:
    """The calling thread's CPU cgroup, of version 1."""
    for line in Path("/proc/thread-self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        if "cpu" in controllers.split(","):
            return CPU_CGROUPS / path.lstrip("/")
    raise OSError("no CPU controller of cgroup v1")


def remove(group: Path) -> None:
    """Moves its threads back, and removes the cgroup."""
    for thread in (group / "tasks").read_text().split():
        with contextlib.suppress(ProcessLookupError):
            (group.parent / "tasks").write_text(thread)
    group.rmdir()
