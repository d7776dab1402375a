"""Runs steps as processes, each with a log, and measures them."""

import ctypes
import os
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from . import brokers
from .schedule import Schedule
from .step import ROOT, Kind, Step

#: For a step to stop its servers and unmount its disks after an interrupt.
GRACE_SECONDS = 20
#: Other steps wait for the compilers. None waits for what computes, so that only gets the time that is left over.
NICENESS = {Kind.COMPILES: 5, Kind.COMPUTES: 19}
#: Between two looks for brokers in the checkout, and for steps that have ended.
POLL_SECONDS = 0.05
#: Between two reports of what the running steps do.
PROGRESS_SECONDS = 20
PR_SET_CHILD_SUBREAPER = 36


@dataclass(frozen=True)
class Result:
    step: Step
    #: Has its log and its reports.
    folder: Path
    has_passed: bool
    #: Seconds from the start of the run to the start of the step.
    start: float
    wall: float
    #: Scheduled seconds of the step's process, and of all descendants that ended before it.
    cpu: float


@dataclass(frozen=True)
class Running:
    step: Step
    process: subprocess.Popen[bytes]
    #: Its TMPDIR, which stays if it fails: the brokers' logs and data are there.
    scratch: Path
    start: float
    #: Descriptions of its brokers that were seen in the checkout. One is enough to fail it.
    misplaced: set[str] = field(default_factory=set)


def adopt_orphans() -> None:
    """Makes the calling process the parent of its orphaned descendants, such as Chromium's, so that their CPU time counts."""
    if ctypes.CDLL(None, use_errno=True).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0):
        raise OSError(ctypes.get_errno(), "cannot become a subreaper")


def launch(step: Step, logs: Path, start: float) -> Running:
    folder = logs / step.name
    if folder.exists():
        shutil.rmtree(folder)
    folder.mkdir(parents=True)
    script = f'. "$REPORTS/../setup/variables"; {step.command}' if "setup" in step.after else step.command
    # Without `exit`, bash would become the last command, which does not wait for orphans.
    command = ["nice", "-n", str(NICENESS.get(step.kind, 0)), "bash", "-euo", "pipefail", "-c", f"{script}\nexit"]
    # Not below the repository: the path of a Unix socket is short, and other users must be able to reach it.
    scratch = tempfile.mkdtemp(prefix="vela-")
    os.chmod(scratch, 0o755)
    variables = os.environ | brokers.TRIPWIRE | {"REPORTS": str(folder), "TMPDIR": scratch}
    with open(folder / "log", "wb") as log:
        process = subprocess.Popen(command, cwd=ROOT, env=variables, stdin=subprocess.DEVNULL, stdout=log, stderr=log,
                                   process_group=0, preexec_fn=adopt_orphans)
    return Running(step, process, Path(scratch), start)


def last_line(log: Path) -> str:
    with open(log, "rb") as file:
        file.seek(max(0, log.stat().st_size - 4096))
        return file.read().decode(errors="replace").strip().rpartition("\n")[2].strip()


def signal_group(process: subprocess.Popen[bytes], number: signal.Signals) -> None:
    with suppress(ProcessLookupError):
        os.killpg(process.pid, number)


class Execution:
    """Yields the result of each step when it ends. Leaving `with` ends the steps that still run."""

    def __init__(self, schedule: Schedule, logs: Path) -> None:
        self._schedule, self._logs, self._began = schedule, logs, time.monotonic()
        self._running: dict[int, Running] = {}

    def seconds(self) -> float:
        return time.monotonic() - self._began

    def __iter__(self) -> Iterator[Result]:
        progress_due: float = PROGRESS_SECONDS
        while True:
            while step := self._schedule.start_next():
                print(f"== {step.name} starts", flush=True)
                running = launch(step, self._logs, self.seconds())
                self._running[running.process.pid] = running
            if not self._running:
                return
            pid, status, usage = os.wait4(-1, os.WNOHANG)
            # Any other child is an orphan, which the first process of a container inherits.
            if pid in self._running:
                yield self._end(pid, status, usage.ru_utime + usage.ru_stime)
            elif not pid:
                for owner, description in brokers.in_checkout(self._running):
                    self._running[owner].misplaced.add(description)
                time.sleep(POLL_SECONDS)
            if self.seconds() >= progress_due:
                progress_due = self.seconds() + PROGRESS_SECONDS
                self._show_progress()

    def _show_progress(self) -> None:
        minutes, seconds = divmod(int(self.seconds()), 60)
        for step in self.unfinished():
            print(f"   {minutes}:{seconds:02} {step.name}: {last_line(self._logs / step.name / 'log'):.100}", flush=True)

    def _end(self, pid: int, status: int, cpu: float) -> Result:
        ended = self._running.pop(pid)
        has_passed = status == 0 and not ended.misplaced
        ended.process.returncode = os.waitstatus_to_exitcode(status)
        signal_group(ended.process, signal.SIGKILL)
        for description in sorted(ended.misplaced):
            print(f"== {ended.step.name}: {description}")
        if has_passed:
            shutil.rmtree(ended.scratch, onerror=lambda _, path, error: print(f"== cannot remove {path}: {error[1]}"))
        else:
            print(f"== the files of {ended.step.name} stay in {ended.scratch}")
        self._schedule.end(ended.step, has_passed)
        return Result(ended.step, self._logs / ended.step.name, has_passed, ended.start, self.seconds() - ended.start, cpu)

    def unfinished(self) -> list[Step]:
        return [running.step for running in self._running.values()]

    def __enter__(self) -> "Execution":
        return self

    def __exit__(self, *_: object) -> None:
        processes = [running.process for running in self._running.values()]
        deadline = time.monotonic() + GRACE_SECONDS
        for process in processes:
            signal_group(process, signal.SIGINT)
        for process in processes:
            with suppress(subprocess.TimeoutExpired):
                process.wait(max(0, deadline - time.monotonic()))
            signal_group(process, signal.SIGKILL)
            process.wait()
