"""The warm-up of programs with a JIT compiler: windows of load until the cost of a message stays the same."""

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from . import plan
from .figures import VALID
from .load import Result
from .processes import say

# Of each window, not counted: connecting and making topics is not what settles.
LEAD = 2
# The figures that may be watched: whose they are, and their names in the manifest.
WATCHED = {"broker_cpu": ("broker", "cpu_seconds_per_million"), "load_cpu": ("load", "load_cpu_seconds_per_million")}


@dataclass
class Course:
    """`costs` has, for each watched figure, the CPU seconds per million of each window."""

    costs: dict[str, list[float]]
    seconds: float = 0
    settled: bool = False

    def facts(self) -> dict[str, Any]:
        costs = {WATCHED[name][1]: [round(cost, 3) for cost in series] for name, series in self.costs.items()}
        return {"seconds": round(self.seconds, 1), "settled": self.settled, **costs}

    def notes(self) -> list[str]:
        return [] if self.settled else ["JIT not settled"]


def until_settled(window: Callable[[int], Result], watched: list[str], seconds: float, within: float, limit: float, least: float = 0,
                  clock: Callable[[], float] = time.monotonic) -> Course:
    """Runs `window`, with its number, for `least` to `limit` seconds. One takes LEAD and `seconds`."""
    course, began, number = Course({name: [] for name in watched}), clock(), 0
    while not (course.settled and course.seconds >= least) and course.seconds + LEAD + seconds <= limit:
        number += 1
        result = window(number)
        course.seconds = clock() - began
        if any(result.figures.get(name) is None for name in watched):
            say(f"  warm-up window {number} has no figures: {result.reason}")
            course.settled = False
            break
        for name, series in course.costs.items():
            series.append(result.figures[name])
        course.settled = all(plan.settled(series, within) for series in course.costs.values())
        shown = ", ".join(f"{WATCHED[name][0]} {result.figures[name]:.2f}" for name in watched)
        say(f"  warm-up window {number}: {shown} CPU s per million messages{'' if result.state == VALID else f' ({result.reason})'}")
    if not course.settled:
        say(f"  not settled after {course.seconds:.0f} s")
    return course
