"""`scripts/compare peers`: Vela and other brokers in one table, each under its own official client."""

import argparse
import contextlib
import os
import shlex
from collections.abc import Callable
from typing import Any

from . import clients, options, peer_plan, peer_programs, peer_servers, preparation, warmup
from .figures import FAILED, INVALID, Run
from .load import Result
from .peer_plan import NATS, Row
from .processes import Unable, cpu_list, say
from .results import Results

DESCRIPTION = """Measures Vela, NATS JetStream, Apache Pulsar and Apache Kafka, synced and unsynced, one at a time and each under its own
official client, with the shape of the scenario iot. The bare loop runs before each broker. bench/compare/README.md has the method.

    scripts/compare peers --fetch        only download and build the peers and their loads
    scripts/compare peers
    scripts/compare peers --brokers vela,nats-jetstream --modes unsynced --runs 3

table.md and results.json are rewritten after each row.

Exit code: 0 if all runs are valid, 1 if something could not be carried out, 2 for wrong arguments, 3 if a run was invalid or failed,
130 if interrupted.
"""
COLUMNS = (
    ("done msg/s", "achieved", 1, 0),
    ("CPU s/M", "broker_cpu", 1, 1),
    ("x bare loop", "times_bare_loop", 1, 2),
    ("publish p50 ms", "publish_p50", 1, 2),
    ("publish p99 ms", "publish_p99", 1, 2),
    ("end-to-end p50 ms", "delivery_p50", 1, 2),
    ("end-to-end p99 ms", "delivery_p99", 1, 2),
    ("RSS MiB", "rss", 1 << 20, 0),
    ("load's core %", "load_share", 0.01, 0),
)


def some_of(known: list[str]) -> Callable[[str], list[str]]:
    def names(text: str) -> list[str]:
        chosen = text.split(",")
        if not set(chosen) <= set(known) or len(set(chosen)) != len(chosen):
            raise argparse.ArgumentTypeError(f"each of {', '.join(known)} at most once, not {text}")
        return chosen

    return names


def parser() -> argparse.ArgumentParser:
    p = argparse.ArgumentParser(prog="scripts/compare peers", description=DESCRIPTION, epilog=options.SATURATED,
                                formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_common(p, "peers")
    p.add_argument("--fetch", action="store_true", help="only download and build what the brokers need, below target/peers")
    p.add_argument("--brokers", type=some_of(peer_plan.BROKERS), default=",".join(peer_plan.DEFAULT_BROKERS), metavar="LIST",
                   help=f"of {', '.join(peer_plan.BROKERS)}; measured in this order (default: %(default)s)")
    p.add_argument("--modes", type=some_of(list(peer_plan.MODES)), default="synced,unsynced", metavar="LIST", help="(default: %(default)s)")
    p.add_argument("--runs", type=options.positive, default=1, metavar="N", help="repetitions of all rows (default: %(default)s)")
    p.add_argument("--load-tick-us", type=options.positive, default=200, metavar="US",
                   help="time between two looks of the load at its schedule (default: %(default)s)")
    p.add_argument("--vela-arguments", type=shlex.split, default=[], metavar="TEXT", help="further arguments of `vela broker`, as one word")
    for flag, default, text in (("--warmup", 4, "load before each measurement"), ("--duration", 15, "measured time of each row"),
                                ("--settle-window", 10, "length of a window of a JVM's warm-up"),
                                ("--settle-least", 60, "shortest warm-up of a JVM, unless --settle-limit is shorter"),
                                ("--settle-limit", 180, "longest warm-up of a JVM; what has not settled by then is marked")):
        p.add_argument(flag, type=options.seconds, default=default, metavar="SECONDS", help=f"{text} (default: %(default)s)")
    p.add_argument("--settle-within", type=float, default=0.05, metavar="SHARE",
                   help="a JVM has settled when CPU per message changes by less over three windows (default: %(default)s)")
    return p


def read(arguments: list[str]) -> argparse.Namespace:
    p = parser()
    args = p.parse_args(arguments)
    options.check_cpus(p, args)
    if len(cpu_list(args.broker_cpu)) != 1 or len(cpu_list(args.load_cpu)) != 1:
        p.error("--broker-cpu and --load-cpu each name one processor")
    if min(args.duration, args.settle_window) < 0.1:
        p.error("--duration and --settle-window are at least 0.1 seconds")
    return args


def fetch(plan: list[Row]) -> None:
    for setup in dict.fromkeys(row.setup for row in plan):
        clients.program(setup)
        if setup.server == NATS:
            peer_programs.go_program("nats-server")
        if setup.server == options.PULSAR:
            preparation.fetch_pulsar()


def rounds(args: argparse.Namespace, row: Row, client: clients.Client, facts: dict[str, Any]) -> tuple[Result, list[str]]:
    """The warm-up, if the row has one, and the measured round. Answers its result and notes."""
    if not row.setup.jit:
        return client.round(args.warmup, args.duration), []
    faults = []

    def window(number: int) -> Result:
        result = client.round(warmup.LEAD, args.settle_window)
        faults.extend([f"warm-up window {number}: {result.reason}"] if result.reason else [])
        return result

    course = warmup.until_settled(window, list(row.setup.jit), args.settle_window, args.settle_within, args.settle_limit, args.settle_least)
    facts["warm_ups"].append({"turn": row.name, "rate": args.rate, **course.facts()})
    return Result(INVALID, faults[0]) if faults else client.round(args.warmup, args.duration), course.notes()


def measure(args: argparse.Namespace, row: Row, facts: dict[str, Any]) -> Run:
    """A row that cannot be carried out is a failed run, and the others go on."""
    work = args.output / "work" / row.name
    try:
        with contextlib.ExitStack() as started:
            broker = peer_servers.start(args, row, work)
            started.callback(broker.stop)
            command = [*clients.program(row.setup), *clients.flags(args, row.setup, broker.server.url)]
            facts["brokers"].setdefault(row.variant, {**broker.manifest, "load": command})
            client = clients.Client(command, work / "load", args.load_cpu, args.rate, broker.server.pid)
            started.callback(client.stop)
            result, notes = rounds(args, row, client, facts)
            broker.check()
    except Unable as problem:
        result, notes = Result(FAILED, str(problem)), []
    return Run(row.variant, args.rate, row.group, result.state, result.reason, figures=result.figures, notes=notes)


def main(arguments: list[str]) -> int:
    """Answers the exit code."""
    args = read(arguments)
    plan = peer_plan.rows(args.brokers, args.modes, args.runs)
    fetch(plan)
    if args.fetch:
        return 0
    facts = preparation.prepare(args) | {"go_modules": peer_programs.go_versions()}
    # This process reads the clocks: it must not take time from the broker.
    os.sched_setaffinity(0, cpu_list(args.load_cpu))
    results = Results(args, facts, COLUMNS, len(plan))
    try:
        for number, row in enumerate(plan, 1):
            say(f"row {number} of {len(plan)}: {row.variant}")
            results.add(measure(args, row, facts))
    finally:
        results.show()
    return results.exit_code()
