"""`scripts/compare ticks`: what Vela's --tick-us trades, as a table and a chart."""

import argparse

from . import chart, options, preparation, results, ruler
from .figures import Run

DESCRIPTION = """Measures Vela with several values of --tick-us under `vela-bench run iot`, one right after the other, and draws publish
latency against CPU time. The load generator's own tick is off. Nothing but Vela and vela-bench is needed.

ticks.svg, table.md and results.json are rewritten after each run.

Exit code: 0 if all runs are valid, 1 if something could not be carried out, 2 for wrong arguments, 3 if a run was invalid or failed,
130 if interrupted.
"""
COLUMNS = (
    ("done msg/s", "achieved", 1, 0),
    ("CPU s/M", "broker_cpu", 1, 1),
    ("publish p50 ms", "publish_p50", 1, 2),
    ("publish p99 ms", "publish_p99", 1, 2),
    ("end-to-end p50 ms", "delivery_p50", 1, 2),
    ("end-to-end p99 ms", "delivery_p99", 1, 2),
)


def tick_list(text: str) -> list[int]:
    return sorted(set(options.rates(text)))


def read(arguments: list[str]) -> argparse.Namespace:
    p = argparse.ArgumentParser(prog="scripts/compare ticks", description=DESCRIPTION, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_common(p, "ticks")
    p.add_argument("--ticks", type=tick_list, default="0,250,500,1000,2000,4000", metavar="LIST",
                   help="microseconds (default: %(default)s)")
    p.add_argument("--sync", choices=("always", "never"), default="always", help="Vela's --sync (default: %(default)s)")
    p.add_argument("--runs", type=options.positive, default=3, metavar="N", help="repetitions (default: %(default)s)")
    p.add_argument("--warmup", type=options.seconds, default=3, metavar="SECONDS",
                   help="load before each measurement, while a new broker makes its first segments (default: %(default)s)")
    p.add_argument("--within", type=options.seconds, default=120, metavar="SECONDS",
                   help="how long all may take: the time of each run follows from it (default: %(default)s)")
    args = p.parse_args(arguments)
    options.check_cpus(p, args)
    if not args.ticks:
        p.error("--ticks needs at least one value")
    args.scenario, args.rates, args.run_arguments = "iot", [args.rate], ["--tick-us", "0"]
    return args


def name(tick: int) -> str:
    return f"tick-{tick}"


def points(runs: list[Run], ticks: list[int], p99_limit_ms: float) -> list[chart.Point]:
    """Medians of the valid runs. A tick with a saturated run has no point: its latency is that of a queue."""
    cells, out = results.cells(runs, p99_limit_ms), []
    for tick in ticks:
        cell = cells.get(name(tick))
        if cell and not cell["saturated"]["runs"]:
            spreads = [cell["figures"].get(figure) for figure in ("broker_cpu", "publish_p50", "publish_p99")]
            out += [chart.Point(tick, *(spread.median for spread in spreads))] if all(spreads) else []
    return out


def main(arguments: list[str]) -> int:
    """Answers the exit code."""
    args = read(arguments)
    ruler.run_seconds(args.within, args.runs, len(args.ticks), args.warmup)
    kept = results.Results(args, preparation.prepare(args), COLUMNS, args.runs * len(args.ticks))
    programs = [ruler.Program(name(tick), (args.vela, "--sync", args.sync, "--tick-us", str(tick)), is_vela=True) for tick in args.ticks]
    runs = "one run" if args.runs == 1 else f"medians of {args.runs} runs"
    caption = f"{args.rate:,} messages a second, scenario iot, one core, --sync {args.sync}; {runs}"

    def add(run: Run) -> None:
        kept.add(run)
        if known := points(kept.runs, args.ticks, args.saturation_p99):
            (args.output / "ticks.svg").write_text(chart.svg(known, caption))

    try:
        ruler.carry_out(args, programs, args.output / "work", add, args.warmup)
    finally:
        kept.show()
    return kept.exit_code()
