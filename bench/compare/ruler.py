"""The short form: programs of Vela beside the floor and the bare loop, in less than three minutes."""

import argparse
import os
import pathlib
import shlex
import shutil
import statistics
import tempfile
from collections.abc import Callable
from dataclasses import dataclass

from . import figures, load, options, plan, table
from .figures import BARE_LOOP, FLOOR, Run
from .processes import Server, Unable, cpu_list

DESCRIPTION = """Measures programs of Vela beside the floor (receive and send, nothing else) and the bare loop (that with a synced log), at each rate one right
after the other, and prints medians. Nothing is built and nothing is kept.

    scripts/compare ruler
    scripts/compare ruler --vela old=/tmp/vela --vela new=target/x86_64-unknown-linux-gnu/release/vela --rates 1000,10000,0
    scripts/compare ruler --vela "ticks=PATH --tick-us 2000" --vela "none=PATH --tick-us 0"

Exit code: 0 if all runs are valid, 1 if something could not be carried out, 2 for wrong arguments, 3 if a run was invalid, 130 if interrupted.
"""
WARMUP = 1.0
# What a run takes beside its load: connecting, the last answers, closing; and what a start of all servers takes.
RUN_SECONDS, START_SECONDS = 0.6, 4.0
LEAST_SECONDS = 1.0
# Title, name of the figure, digits.
COLUMNS = (("msg/s", "achieved", 0), ("core %", "core", 2), ("CPU s/M", "broker_cpu", 2), ("x floor", "times_floor", 2), ("x bare loop", "times_bare_loop", 2),
           ("publish p50", "publish_p50", 2), ("p99", "publish_p99", 2), ("delivery p99 ms", "delivery_p99", 2))


@dataclass(frozen=True)
class Program:
    """Something to be measured: its name, and how it is started with an empty directory."""

    name: str
    words: tuple[str | pathlib.Path, ...]
    is_vela: bool = False

    def command(self, directory: pathlib.Path) -> list[str | pathlib.Path]:
        if not self.is_vela:
            return [*self.words, *(["--log", directory] if self.name == BARE_LOOP else [])]
        program, *rest = self.words
        return [program, "broker", "--bind", "127.0.0.1", "--port", "0", "--web-port", "0", "--data-dir", directory / "data", "--cores", "1", *rest]


def vela(text: str) -> tuple[str | None, list[str]]:
    """[NAME=]PATH, and arguments behind it."""
    first, *rest = shlex.split(text)
    name, given, path = first.partition("=")
    return (name if given else None), [path if given else first, *rest]


def parser() -> argparse.ArgumentParser:
    p = argparse.ArgumentParser(prog="scripts/compare ruler", description=DESCRIPTION, formatter_class=argparse.RawDescriptionHelpFormatter)
    p.add_argument("scenario", nargs="?", default="iot", help="scenario of vela-bench run (default: %(default)s)")
    p.add_argument("--vela", type=vela, action="append", metavar="[NAME=]PATH", help="a broker to measure, and its arguments; may be repeated (default: the release build)")
    p.add_argument("--vela-bench", type=pathlib.Path, default=options.RELEASE / "vela-bench", metavar="PATH", help="load generator and floor (default: the release build)")
    p.add_argument("--rates", type=options.rates, default=[1000, 10_000, 0], metavar="LIST", help="messages per second, 0 for the full window (default: 1000,10000,0)")
    p.add_argument("--runs", type=options.positive, default=3, metavar="N", help="repetitions (default: %(default)s)")
    p.add_argument("--within", type=options.seconds, default=160, metavar="SECONDS", help="how long all may take: the time of each run follows from it (default: %(default)s)")
    p.add_argument("--dir", type=pathlib.Path, metavar="DIR", help="where logs are written and removed again (default: target)")
    p.add_argument("--broker-cpu", default="0", metavar="N", help="processor of the servers (default: %(default)s)")
    p.add_argument("--load-cpu", default="1", metavar="N", help="processor of the load (default: %(default)s)")
    p.add_argument("--run-arguments", type=shlex.split, default=[], metavar="TEXT", help="further arguments of `vela-bench run`, as one word")
    return p


def programs(args: argparse.Namespace) -> list[Program]:
    """What is measured, the rulers first."""
    wanted = args.vela or [(None, [str(options.RELEASE / "vela")])]
    found = [Program(FLOOR, (args.vela_bench, "floor")), Program(BARE_LOOP, (args.vela_bench, "floor"))]
    for number, (name, words) in enumerate(wanted, 1):
        found.append(Program(name or ("vela" if len(wanted) == 1 else f"vela-{number}"), tuple(words), is_vela=True))
    names = [program.name for program in found]
    if len(set(names)) != len(names):
        raise Unable(f"each program needs a name of its own, not {', '.join(names)}; see --vela NAME=PATH")
    for program in found:
        if not os.access(program.words[0], os.X_OK):
            raise Unable(f"{program.words[0]} is not a program that can be run: build it (cargo build --release -p vela-broker -p vela-bench), or name another")
    return found


def run_seconds(within: float, repetitions: int, cells: int, warmup: float = WARMUP) -> float:
    """Measured seconds of each run, so that all of them end in time."""
    left = (within - repetitions * START_SECONDS) / (repetitions * cells) - warmup - RUN_SECONDS
    if left < LEAST_SECONDS:
        raise Unable(f"{repetitions} runs of each of {cells} do not fit into {within:.0f} s: take fewer --rates or --runs, or more time --within")
    return round(left, 1)


def carry_out(args: argparse.Namespace, found: list[Program], work: pathlib.Path, add: Callable[[Run], None], warmup: float = WARMUP) -> None:
    """Passes all runs to `add`: at each rate one program right after the other, another one first each time."""
    seconds = run_seconds(args.within, args.runs, len(found) * len(args.rates), warmup)
    for repetition in range(1, args.runs + 1):
        servers: dict[str, Server] = {}
        work.mkdir()
        try:
            for program in found:
                directory = work / f"{repetition}-{program.name}"
                directory.mkdir()
                servers[program.name] = Server(program.command(directory), directory / "server", cpu_list(args.broker_cpu), metrics=False)
            for number, rate in enumerate(sorted(args.rates, key=figures.by_load)):
                for program in plan.rotated(found, repetition - 1 + number):
                    result = load.run(args, servers[program.name], rate, work / f"{repetition}-{program.name}-{rate}", warmup, seconds)
                    core = result.figures.get("broker_share")
                    add(Run(program.name, rate, repetition, result.state, result.reason, figures={**result.figures, "core": core and 100 * core}))
        finally:
            for server in servers.values():
                server.stop()
            shutil.rmtree(work, ignore_errors=True)


def rows(runs: list[Run]) -> list[list[str]]:
    """Header and one row for each rate and program: medians of the valid runs."""
    out = [["offered", "", *(title for title, *_ in COLUMNS)]]
    for (name, rate), group in figures.cells(figures.with_multiples(runs)).items():
        row = [f"{rate:,}" if rate else "full window", name]
        for _, figure, digits in COLUMNS:
            known = [run.figures.get(figure) for run in group if run.state == figures.VALID and run.figures.get(figure) is not None]
            row.append(f"{statistics.median(known):,.{digits}f}" if known else "-")
        out.append(row)
    return out


def main(arguments: list[str]) -> int:
    """Answers the exit code."""
    args = parser().parse_args(arguments)
    found = programs(args)
    if cpu_list(args.broker_cpu) & cpu_list(args.load_cpu):
        raise Unable(f"--broker-cpu {args.broker_cpu} and --load-cpu {args.load_cpu} share processors: servers and load would take each other's time")
    place = args.dir or options.ROOT / "target"
    place.mkdir(parents=True, exist_ok=True)
    runs: list[Run] = []
    try:
        with tempfile.TemporaryDirectory(prefix="ruler-", dir=place) as name:
            carry_out(args, found, pathlib.Path(name) / "work", runs.append)
    finally:
        # Interrupted it shows what there is.
        print(table.lines(rows(runs), left=2) + table.exclusions(runs), end="", flush=True)
    return 0 if figures.all_valid(runs, len(runs)) else 3
