"""A step of a test run, and which other steps it brings with it."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


class Kind(Enum):
    """How a step uses the machine. The first two fill all cores, so they run one at a time and at a low priority."""

    COMPILES = auto()
    COMPUTES = auto()
    #: Mostly waits for servers, or takes one core.
    WAITS = auto()
    #: Mostly waits, and depends on time: rates, leases, time-outs. It starts when all compilers have ended.
    TIMED = auto()


@dataclass(frozen=True)
class Step:
    name: str
    summary: str
    #: For bash, at the root of the repository. JUnit reports go into the folder $REPORTS, and $TEST_PROFILE is Cargo's profile.
    command: str
    kind: Kind = Kind.WAITS
    #: Groups of scripts/setup.
    needs: str = ""
    #: Steps that must have passed before it.
    after: tuple[str, ...] = ("setup", "binary")
    #: Steps with the same lock run one at a time: they share a build folder or ports, or would overload the machine.
    lock: str = ""
    #: Tests that cannot run in `basic` or `full`, by the beginning of PATH::CLASS::NAME. The run fails unless this step runs them.
    only_here: tuple[str, ...] = ()

    @property
    def fills_cores(self) -> bool:
        return self.kind in (Kind.COMPILES, Kind.COMPUTES)


def with_prerequisites(names: Iterable[str], steps: Mapping[str, Step]) -> list[Step]:
    """The named steps and all that they come after, in the order of `steps`."""
    chosen, pending = set(), list(names)
    while pending:
        if (name := pending.pop()) not in chosen:
            chosen.add(name)
            pending += steps[name].after
    return [step for step in steps.values() if step.name in chosen]
