"""What a row of the check is."""

from collections.abc import Callable
from dataclasses import dataclass

from .tenant import Tenant

#: Creates some things, with names that have the number of the step in them.
Step = Callable[[Tenant, int], None]


@dataclass(frozen=True)
class Row:
    """`covers` has the commands and routes that `step` repeats. `is_stored`: what it creates outlasts its connections."""

    step: Step
    steps: int
    covers: tuple[str, ...]
    is_stored: bool


class Rows(dict[str, Row]):
    def add(self, steps: int, *covers: str, is_stored: bool = True) -> Callable[[Step], Step]:
        def register(step: Step) -> Step:
            self[step.__name__.replace("_", "-")] = Row(step, steps, covers, is_stored)
            return step

        return register


def long_name(*numbers: int, size: int = 4000) -> str:
    """The numbers come first, so that names share no long prefix."""
    return "-".join(map(str, numbers)).ljust(size, "x")
