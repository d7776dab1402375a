"""Runs clients in a process of their own, so that the delays of a load generator are not counted as their waits.

The parent writes the pickled scripts, and then a line for each tour. The child answers with lines of JSON.
"""

import json
import os
import pickle
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import NamedTuple, Self

from compare.pipeline import Refused
from harness.children import spawn

REPORT_SECONDS = 0.05
SHORT_OF_MEMORY, ANY_REFUSAL = "short of memory", ""


class Wait(NamedTuple):
    seconds: float
    #: By `time.monotonic`, which all processes share.
    began: float
    client: str
    what: str
    topics: Sequence[str] = ()

    def __str__(self) -> str:
        return f"{self.client} waited {self.seconds:.2f} s for {self.what}"


class Timer:
    """Records the waits of one thread. `client` is the one that the thread acts for at the moment."""

    def __init__(self, client: str) -> None:
        self.client, self.what = client, "its start"
        self.topics: Sequence[str] = ()
        self.finished: deque[Wait] = deque()
        self._open: Wait | None = None

    @contextmanager
    def waiting_for(self, what: str, since: float | None = None) -> Iterator[None]:
        self.what, self._open = what, Wait(0, since or time.monotonic(), self.client, what, self.topics)
        try:
            yield
        finally:
            self.finished.extend(self.unfinished())
            self._open = None

    def unfinished(self) -> list[Wait]:
        return [wait._replace(seconds=time.monotonic() - wait.began)] if (wait := self._open) else []


class Script:
    """What one thread does. An exception ends it, and is a failure."""

    name = ""
    #: The seconds before each step. With None, it takes steps only in a tour.
    pause: float | None = None
    #: In a tour, it takes so many steps without a pause.
    tour_steps = 1
    #: A refusal that contains this text only ends the step.
    expected_refusal: str | None = None

    def prepare(self) -> None:
        """Its waits are not recorded."""

    def step(self, number: int, timer: Timer) -> None:
        raise NotImplementedError


class Runner(threading.Thread):
    """`steps` is -1 while the script prepares."""

    def __init__(self, script: Script) -> None:
        super().__init__(daemon=True)
        self.timer, self.steps, self.tours, self.refusals, self.failure = Timer(script.name), -1, 0, 0, ""
        self.asked_tours, self._script = threading.Semaphore(0), script
        self.start()

    def run(self) -> None:
        script = self._script
        try:
            self._attempt(script.prepare)
            while True:
                is_tour = self.asked_tours.acquire(timeout=script.pause)
                for _ in range(script.tour_steps if is_tour else 1):
                    self._attempt(lambda: script.step(self.steps, self.timer))
                self.tours += is_tour
        except Exception as error:
            self.failure = f"{self.timer.client} failed at {self.timer.what}: {error!r}"

    def _attempt(self, work: Callable[[], None]) -> None:
        try:
            work()
        except Refused as error:
            if (expected := self._script.expected_refusal) is None or expected not in str(error):
                raise
            self.refusals += 1
        self.steps += 1


class State(NamedTuple):
    """Of a script."""

    steps: int = -1
    tours: int = 0
    refusals: int = 0
    failure: str = ""


def serve() -> None:
    """The child. It ends with its input."""
    runners = [Runner(script) for script in pickle.load(sys.stdin.buffer)]
    has_ended = threading.Event()

    def listen() -> None:
        for _ in sys.stdin.buffer:
            for runner in runners:
                runner.asked_tours.release()
        has_ended.set()

    threading.Thread(target=listen, daemon=True).start()
    while True:
        is_last = has_ended.wait(REPORT_SECONDS)
        # The states first, so that no step is reported before its waits.
        states = [State(each.steps, each.tours, each.refusals, each.failure) for each in runners]
        unfinished = [wait for each in runners for wait in each.timer.unfinished()]
        finished = [each.timer.finished.popleft() for each in runners for _ in range(len(each.timer.finished))]
        print(json.dumps([states, finished, unfinished]), flush=True)
        if is_last:
            os._exit(0)


class ClientProcess(threading.Thread):
    """`waits` gets each wait when it ends, and those that have not ended when the process stops. `longest` also considers the latter."""

    def __init__(self, scripts: Sequence[Script]) -> None:
        super().__init__(daemon=True)
        self.waits: list[Wait] = []
        self.longest: Wait | None = None
        self.unfinished: list[Wait] = []
        self._scripts, self._states, self._tours, self._ending = scripts, [State()] * len(scripts), 0, ""
        self._child = spawn([sys.executable, "-c", f"from {__name__} import serve; serve()"], stdin=subprocess.PIPE,
                            stdout=subprocess.PIPE, env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)})
        self._write(pickle.dumps(scripts))
        self.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def _write(self, data: bytes) -> None:
        assert self._child.stdin
        # `run` reports a child that has ended.
        with suppress(BrokenPipeError):
            self._child.stdin.write(data)
            self._child.stdin.flush()

    def run(self) -> None:
        assert self._child.stdout
        with self._child.stdout as lines:
            for states, finished, unfinished in (json.loads(line) for line in lines if line.endswith(b"\n")):
                self.waits += map(Wait._make, finished)
                self.unfinished = list(map(Wait._make, unfinished))
                self.longest = max(filter(None, [self.longest, *map(Wait._make, finished), *self.unfinished]), default=None)
                self._states = list(map(State._make, states))
        self.waits += self.unfinished
        if status := self._child.wait():
            self._ending = f"the clients' process has ended with {status}"

    @property
    def failures(self) -> list[str]:
        return list(filter(None, [*(each.failure for each in self._states), self._ending]))

    @property
    def refusals(self) -> int:
        return sum(each.refusals for each in self._states)

    def _has(self, condition: Callable[[int, State], bool]) -> bool:
        return bool(self._ending) or all(each.failure or condition(number, each) for number, each in enumerate(self._states))

    def is_prepared(self) -> bool:
        return self._has(lambda _, state: state.steps >= 0)

    def tour(self) -> Callable[[], bool]:
        """Makes each script take its steps of a tour at once. The result tells whether all have finished or failed."""
        self._tours = goal = self._tours + 1
        self._write(b"tour\n")
        return lambda: self._has(lambda _, state: state.tours >= goal)

    def next_round(self) -> Callable[[], bool]:
        """The result tells whether the most frequent scripts have finished a step that began after this call."""
        least = min(each.pause or 0 for each in self._scripts)
        # One step may be under way, and one not yet reported.
        goals = [state.steps + 3 if script.pause == least else -1 for script, state in zip(self._scripts, self._states, strict=True)]
        return lambda: self._has(lambda number, state: state.steps >= goals[number])

    def stop(self) -> None:
        assert self._child.stdin
        with suppress(BrokenPipeError):
            self._child.stdin.close()
        self.join()
