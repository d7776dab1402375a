"""`scripts/compare peers`: Vela and other brokers in one table, each under its own official client."""

import argparse
import contextlib
import os
import shlex
from collections.abc import Callable
from typing import Any

from . import clients, options, peer_plan, peer_programs, peer_servers, preparation, warmup
from .figures import FAILED, INVALID, VALID, Run
from .load import Result
from .peer_plan import NATS, Row
from .processes import Unable, cpu_list, say
from .results import Results

DESCRIPTION = """Measures Vela, NATS JetStream, Apache Pulsar and Apache Kafka, synced and unsynced, one at a time and each under its own
official client: first at a fixed rate, and then at the highest rate that it takes. The bare loop runs before each broker.
bench/compare/README.md has the method.

    scripts/compare peers --fetch        only download and build the peers and their loads
    scripts/compare peers                unbatched messages of 128 B, 2,000 a second
    scripts/compare peers --workload batched     batches of messages of 1 KiB, 20,000 messages a second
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
    ("highest msg/s", "highest", 1, 0),
    ("then: broker's core %", "highest_broker_share", 0.01, 0),
    ("then: load's core %", "highest_load_share", 0.01, 0),
)
#: More than any load can send from one core, so that only the window limits the sends.
FLOOD_RATE = 1_000_000
#: Rounds at the highest rate before a JVM's warm-up, so that the compiler has seen all hot code.
FLOOD_WARMUPS = 3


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
    options.add_common(p, "peers", rate=None)
    p.add_argument("--workload", choices=peer_plan.WORKLOADS, default="iot", help="the shape of the load (default: %(default)s)")
    p.add_argument("--fetch", action="store_true", help="only download and build what the brokers need, below target/peers")
    p.add_argument("--brokers", type=some_of(peer_plan.BROKERS), default=",".join(peer_plan.DEFAULT_BROKERS), metavar="LIST",
                   help=f"of {', '.join(peer_plan.BROKERS)}; measured in this order (default: %(default)s)")
    p.add_argument("--modes", type=some_of(list(peer_plan.MODES)), default="synced,unsynced", metavar="LIST", help="(default: %(default)s)")
    p.add_argument("--runs", type=options.positive, default=1, metavar="N", help="repetitions of all rows (default: %(default)s)")
    p.add_argument("--rounds", type=options.positive, default=3, metavar="N",
                   help="measurements after each start of a broker (default: %(default)s)")
    p.add_argument("--load-tick-us", type=options.positive, default=200, metavar="US",
                   help="time between two looks of the load at its schedule (default: %(default)s)")
    p.add_argument("--vela-arguments", type=shlex.split, default=[], metavar="TEXT", help="further arguments of `vela broker`, as one word")
    for flag, default, text in (("--warmup", 4, "load before each measurement"), ("--duration", 15, "measured time of each round"),
                                ("--highest-duration", 4, "measured time of each round at the highest rate; 0: no such rounds"),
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
    args.rate = args.rate or peer_plan.WORKLOADS[args.workload].rate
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


def warm_up(args: argparse.Namespace, row: Row, client: clients.Client, facts: dict[str, Any]) -> tuple[str, list[str]]:
    """Warms up a JVM. Answers the first fault that the load found meanwhile, if any, and notes."""
    floods = [client.round(warmup.LEAD, args.highest_duration, FLOOD_RATE) for _ in range(FLOOD_WARMUPS) if args.highest_duration]
    faults = [f"warm-up at the highest rate: {result.reason}" for result in floods if result.reason]

    def window(number: int) -> Result:
        result = client.round(warmup.LEAD, args.settle_window, args.rate)
        faults.extend([f"warm-up window {number}: {result.reason}"] if result.reason else [])
        return result

    course = warmup.until_settled(window, list(row.setup.jit), args.settle_window, args.settle_within, args.settle_limit, args.settle_least)
    facts["warm_ups"].append({"turn": row.name, "rate": args.rate, **course.facts()})
    return next(iter(faults), ""), course.notes()


def with_highest(paced: Result, flood: Result) -> Result:
    """A fault in either round makes the pair invalid."""
    if paced.state == VALID and flood.state != VALID:
        return Result(flood.state, f"at the highest rate: {flood.reason}")
    names = {"highest": "achieved", "highest_broker_share": "broker_share", "highest_load_share": "load_share"}
    return Result(paced.state, paced.reason, paced.figures | {name: flood.figures.get(source) for name, source in names.items()})


def rounds(args: argparse.Namespace, row: Row, client: clients.Client, facts: dict[str, Any]) -> tuple[list[Result], list[str]]:
    """The warm-up, if the row has one, and the measured rounds. Answers their results and notes."""
    fault, notes = warm_up(args, row, client, facts) if row.setup.jit else ("", [])
    if fault:
        return [Result(INVALID, fault)] * args.rounds, notes
    measured = [client.round(args.warmup, args.duration, args.rate) for _ in range(args.rounds)]
    # These rounds come last, because they leave work behind, such as pages to write back.
    if args.highest_duration:
        measured = [with_highest(paced, client.round(warmup.LEAD, args.highest_duration, FLOOD_RATE)) for paced in measured]
    return measured, notes


def measure(args: argparse.Namespace, row: Row, facts: dict[str, Any]) -> list[Run]:
    """A row that cannot be carried out has failed runs, and the others go on."""
    work = args.output / "work" / row.name
    try:
        with contextlib.ExitStack() as started:
            broker = peer_servers.start(args, row, work)
            started.callback(broker.stop)
            command = [*clients.program(row.setup), *clients.flags(args, row.setup, broker.server.url)]
            facts["brokers"].setdefault(row.variant, {**broker.manifest, "load": command})
            client = clients.Client(command, work / "load", args.load_cpu, broker.server.pid)
            started.callback(client.stop)
            measured, notes = rounds(args, row, client, facts)
            broker.check()
    except Unable as problem:
        measured, notes = [Result(FAILED, str(problem))] * args.rounds, []
    return [Run(row.variant, args.rate, number, result.state, result.reason, figures=result.figures, notes=notes)
            for number, result in enumerate(measured, (row.group - 1) * args.rounds + 1)]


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
    results = Results(args, facts, COLUMNS, len(plan) * args.rounds)
    try:
        for number, row in enumerate(plan, 1):
            say(f"row {number} of {len(plan)}: {row.variant}")
            for run in measure(args, row, facts):
                results.add(run)
    finally:
        results.show()
    return results.exit_code()
