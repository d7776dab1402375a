"""Runs any command of vela-bench for its report in JSON. load.py makes the runs that leave files."""

import json
import os
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Self

from harness.children import START_LIMIT_SECONDS, spawn
from harness.polling import eventually

from .processes import require

EXIT_INVALID = 3

Watch = Callable[[], object]


class Generator:
    """One process, which does not outlive its `with`. `flags` have `_` for `-`; `more` is passed on as it is."""

    def __init__(self, program: Path, command: str, /, *more: str, **flags: object) -> None:
        words = [*command.split(), "--json", *(f"--{key.replace('_', '-')}={value}" for key, value in flags.items()), *more]
        self._output, self._errors = tempfile.TemporaryFile(), tempfile.TemporaryFile()
        # In our session, so that Ctrl-C also ends a load for which another thread waits.
        self.child = spawn([program, *words], stdout=self._output, stderr=self._errors, start_new_session=False)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.child.kill()
        self.child.wait()
        self._output.close()
        self._errors.close()

    def ends_within(self, seconds: float) -> bool:
        try:
            self.child.wait(seconds)
        except subprocess.TimeoutExpired:
            return False
        return True

    def await_first_second(self) -> None:
        """Returns one second after the load of a `run` began, when it prints its first rates."""
        eventually(lambda: "  out " in self._said() or self.ends_within(0), "the load has begun", START_LIMIT_SECONDS, pause=0.02)
        require("  out " in self._said(), f"the load has ended in its first second: {self._last_words()}")

    def report(self, watch: Watch = lambda: None, allows_invalid: bool = False) -> Any:
        """Waits for the end, and calls `watch` ten times a second meanwhile."""
        while self.child.poll() is None:
            watch()
            time.sleep(0.1)
        self._output.seek(0)
        report, code = json.loads(self._output.read() or "{}"), self.child.returncode
        faults = report.get("faults") or report.get("fault") or self._last_words()
        require(code == 0 or (allows_invalid and code == EXIT_INVALID), f"vela-bench ended with {code}: {faults}")
        return report

    def _said(self) -> str:
        file = self._errors.fileno()
        return os.pread(file, os.fstat(file).st_size, 0).decode(errors="replace")

    def _last_words(self) -> str:
        return " ".join(self._said().split())[-300:]


def generate(program: Path, command: str, watch: Watch = lambda: None, /, **flags: object) -> Any:
    """The report of a load, which must be valid."""
    with Generator(program, command, **flags) as load:
        return load.report(watch)


def publish_ms(report: Any, rank: str) -> float:
    """A percentile such as `p99` of a `run`, or its `max`."""
    require(report["publish"]["latency_us"] is not None, "the publisher measured nothing")
    return float(report["publish"]["latency_us"][rank]) / 1000


def all_sent(report: Any) -> Any:
    """The report of a `run` that must have kept its rate."""
    require(report["publish"]["unsent"] == 0, "the publisher could not send all that was due")
    return report


def failed_sends(report: Any) -> int:
    """The messages of a `run` that were due and got no receipt."""
    publish = report["publish"]
    return int(publish["sent"] - publish["acknowledged"] + publish["unsent"])
