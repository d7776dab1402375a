"""What the cases share: their options, their medians, and the table that judges them."""

import argparse
import importlib.util
import os
import shlex
import subprocess
import sys
import tempfile
import traceback
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

from . import figures, options, table
from .processes import say

MIB, GIB, MB, GB = 1 << 20, 1 << 30, 10**6, 10**9


def program(text: str) -> Path:
    if not (os.path.isfile(text) and os.access(text, os.X_OK)):
        raise argparse.ArgumentTypeError(f"{text} is not a program: build it with `cargo build --release`, or name another")
    return Path(text).resolve()


def directory(text: str) -> Path:
    if not os.path.isdir(text):
        raise argparse.ArgumentTypeError(f"{text} is not a directory")
    return Path(text).resolve()


def scale(text: str) -> float:
    if not 0.001 <= float(text) <= 10:
        raise argparse.ArgumentTypeError(f"{text} is not from 0.001 to 10")
    return float(text)


class Help(argparse.RawDescriptionHelpFormatter, argparse.ArgumentDefaultsHelpFormatter):
    pass


class Parser(argparse.ArgumentParser):
    """The options of a case. Each method adds a group that several cases have."""

    def __init__(self, name: str, method: str | None) -> None:
        super().__init__(prog=f"scripts/compare {name}", description=method, formatter_class=Help)

    def programs(self) -> None:
        self.broker()
        self.bench()

    def bench(self) -> None:
        self.add_argument("--bench", "--vela-bench", type=program, default=str(options.RELEASE / "vela-bench"), help="the load generator")

    def broker(self) -> None:
        self.add_argument("--vela", type=program, default=str(options.RELEASE / "vela"), help="the broker")
        self.add_argument("--dir", type=directory, default=tempfile.gettempdir(), help="where data goes that belongs on a disk")

    def binaries(self) -> None:
        self.add_argument("--binaries", "--build", type=Path, default=options.RELEASE, help="the directory of vela and vela-bench")

    def vela_arguments(self) -> None:
        self.add_argument("--vela-arguments", type=shlex.split, default=[], metavar="TEXT", help="further arguments of --vela, as one word")

    def before(self) -> None:
        self.add_argument("--before", type=program, help="an older broker to compare with")

    def bucket_dir(self) -> None:
        self.add_argument("--bucket-dir", type=directory, default="/dev/shm", help="where MinIO keeps its data")

    def rows(self, known: list[str], default: list[str] | None = None) -> None:
        self.add_argument("--rows", nargs="+", choices=known, default=default or known, metavar="ROW", help=", ".join(known))

    def scale(self) -> None:
        self.add_argument("--scale", type=scale, default=1, help="multiplies sizes and durations; 0.001 to 10")

    def runs(self, default: int, what: str = "repetitions, of which the median counts") -> None:
        self.add_argument("--runs", "--rounds", type=options.positive, default=default, help=what)

    def seconds(self, default: float | None) -> None:
        self.add_argument("--seconds", type=options.seconds, default=default, help="measured time of a run")

    def rate(self, default: int) -> None:
        self.add_argument("--rate", type=options.positive, default=default, help="messages a second")

    def load_tick(self, default: int) -> None:
        self.add_argument("--load-tick-us", type=int, default=default, help="the load's --tick-us, up to two of which are in a latency")


def need_official_client() -> None:
    """Starts this program again in the environment of the Python suite, unless it can import `pulsar`."""
    if not importlib.util.find_spec("pulsar"):
        subprocess.run([options.ROOT / "tests/python/run", "--version"], stdout=sys.stderr, check=True)
        python = Path(os.environ.get("VELA_VENV", options.ROOT / "target/tools/venv")) / "bin/python"
        os.execv(python, [str(python), *sys.argv])


def listed(values: Sequence[float]) -> str:
    return ", ".join(f"{each:.2f}" for each in values)


def digits(value: float) -> int:
    return 0 if value >= 100 or not value else 1 if value >= 10 else 2


class Medians:
    """The figures of repeated runs, by variant and title."""

    def __init__(self) -> None:
        self.values: dict[str, dict[str, list[float]]] = {}

    def add(self, variant: str, run: Mapping[str, float]) -> None:
        for title, value in run.items():
            self.values.setdefault(variant, {}).setdefault(title, []).append(value)
        say(f"{variant}: " + "; ".join(f"{title} {value:,.{digits(value)}f}" for title, value in run.items()))

    def of(self, variant: str, title: str) -> float | None:
        """None if it was not measured."""
        spread = figures.spread(self.values.get(variant, {}).get(title, []))
        return spread.median if spread else None

    def markdown(self) -> str:
        rows = [["median [least - most]", *self.values]]
        for title in dict.fromkeys(title for known in self.values.values() for title in known):
            spreads = (figures.spread(known.get(title, [])) for known in self.values.values())
            rows.append([title, *(each.text(digits(each.median)) if each else "" for each in spreads)])
        return str(table.markdown(rows))


class Case:
    """Measurements with targets. Unless `measure` is replaced, each of --rows is the method of that name."""

    def __init__(self, args: argparse.Namespace) -> None:
        self.args, self.medians = args, Medians()
        self._rows: list[tuple[int, list[str]]] = []
        self._has_passed = True

    def row(self, what: str, must: str, measured: str, met: bool | None, place: int = 0) -> None:
        """`met` is None where there is no figure to compare with. The table is sorted by `place`."""
        self._rows.append((place, [what, must, measured, "" if met is None else "yes" if met else "**no**"]))
        self._has_passed &= met is not False
        say(" | ".join(self._rows[-1][1]))

    def ratio_row(self, title: str, variant: str, other: str, most: float) -> None:
        """Compares the medians of two variants, if both were measured."""
        ours, theirs = self.medians.of(variant, title), self.medians.of(other, title)
        if ours is not None and theirs:
            self.row(f"{title}: {variant} against {other}", f"at most {most:g} x",
                     f"{ours / theirs:.2f} x: {ours:.2f} against {theirs:.2f}", ours <= most * theirs)

    @contextmanager
    def attempt(self, what: str) -> Iterator[None]:
        """A measurement that fails gets a row that says so, and the next one runs all the same."""
        try:
            yield
        except Exception as error:
            traceback.print_exc()
            reason = str(error).partition("\n")[0].replace("|", "\\|")
            self.row(what, "a valid measurement", f"failed: {reason}", False)

    def measure(self) -> None:
        for name in dict.fromkeys(self.args.rows):
            say(f"measuring: {name}")
            with self.attempt(name):
                getattr(self, name.replace("-", "_"))()

    def run(self) -> int:
        """Prints the tables, also of a run that is interrupted. Answers 1 if a target is missed or a measurement fails."""
        try:
            with self.attempt("the case"):
                self.measure()
        finally:
            if self.medians.values:
                print(self.medians.markdown())
            rows = [cells for _, cells in sorted(self._rows, key=lambda row: row[0])]
            if rows:
                print(table.markdown([["what", "must", "measured", "met"], *rows]), end="", flush=True)
        return 0 if self._has_passed else 1
