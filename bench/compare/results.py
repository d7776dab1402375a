"""The runs of `peers` and `ticks`: their table, and the files that are rewritten after each run."""

import argparse
import dataclasses
from dataclasses import dataclass, field
from typing import Any

from . import figures, manifest, table
from .figures import Run
from .processes import say

# Title, name of the figure, what to divide by, digits.
Column = tuple[str, str, float, int]


def cells(runs: list[Run], p99_limit_ms: float) -> dict[str, dict[str, Any]]:
    """The summary of each variant, in the order of their first runs."""
    return {variant: figures.summary(group, p99_limit_ms) for (variant, _), group in figures.cells(figures.with_multiples(runs)).items()}


def rows(runs: list[Run], columns: tuple[Column, ...], p99_limit_ms: float) -> list[list[str]]:
    """Header and one row for each variant."""
    out = [["", *(title for title, *_ in columns), "saturated", "notes"]]
    for variant, cell in cells(runs, p99_limit_ms).items():
        notes = {note for run in runs if run.variant == variant for note in (run.notes if run.state == figures.VALID else [run.state])}
        out.append([variant, *table.texts(cell, columns), table.saturated(cell), ", ".join(sorted(notes))])
    return out


@dataclass
class Results:
    args: argparse.Namespace
    facts: dict[str, Any]
    columns: tuple[Column, ...]
    planned: int
    runs: list[Run] = field(default_factory=list)

    def add(self, run: Run) -> None:
        self.runs.append(run)
        self.save()
        say(f"  {table.progress(run)}")

    def save(self) -> None:
        self.facts["ended"], self.facts["load_average_after"] = manifest.now(), manifest.load_average()
        manifest.write(self.args.output / "results.json", {
            "complete": len(self.runs) == self.planned, "valid": self.exit_code() == 0, "planned_runs": self.planned,
            "runs": [dataclasses.asdict(run) for run in self.runs], "manifest": self.facts})
        (self.args.output / "table.md").write_text(table.markdown(self._rows()) + self._remarks())

    def show(self) -> None:
        print(table.lines(self._rows()) + self._remarks(), end="", flush=True)
        say(f"everything is in {self.args.output}")

    def exit_code(self) -> int:
        return 0 if figures.all_valid(self.runs, self.planned) else 3

    def _rows(self) -> list[list[str]]:
        return rows(self.runs, self.columns, self.args.saturation_p99)

    def _remarks(self) -> str:
        left_out, missing = table.exclusions(self.runs), self.planned - len(self.runs)
        remarks = f"\nNot counted:\n{left_out}" if left_out else ""
        return remarks + (f"\n{missing} of {self.planned} runs are missing.\n" if missing else "")
