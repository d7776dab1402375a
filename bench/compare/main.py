"""The course of a comparison."""

import dataclasses
import importlib
import signal
import subprocess
import sys

from . import brokers, figures, load, manifest, options, peers, plan, ruler, table, ticks, warmup
from .cases import CASES
from .preparation import prepare
from .processes import Unable, say

FAILED, INVALID, INTERRUPTED = 1, 3, 130
# Commands with options of their own.
COMMANDS = {"ruler": ruler.main, "peers": peers.main, "ticks": ticks.main}


class Interrupted(KeyboardInterrupt):
    """Ctrl-C or SIGTERM. Nothing but the end may catch it, and asyncio lets only this kind through."""


def on_signals():
    def interrupt(number, _):
        # One is enough: stopping must not be cut short by another.
        for each in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            signal.signal(each, signal.SIG_IGN)
        raise Interrupted(signal.Signals(number).name)

    for each in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(each, interrupt)


class Comparison:
    def __init__(self, args, facts):
        self.args, self.facts, self.runs = args, facts, []
        self.turns = plan.turns(brokers.variants(args), args.runs, args.rates)
        self.planned = sum(len(turn.rates) for turn in self.turns)
        self.work = args.output / "work"

    def carry_out(self):
        for number, turn in enumerate(self.turns):
            say(f"turn {number + 1} of {len(self.turns)}: {turn.variant}, repetition {turn.repetition}")
            self.turn(turn)

    def turn(self, turn):
        done = len(self.runs)
        try:
            broker = brokers.Broker(self.args, turn.variant, self.work / turn.name(None))
            try:
                self.facts["brokers"].setdefault(turn.variant, broker.manifest)
                notes = self.warm_up(turn, broker) if broker.has_jit else []
                for rate in turn.rates:
                    self.measure(turn, rate, broker, notes)
            finally:
                broker.stop()
        except Unable as problem:
            # The others go on: what this turn did not come to is listed as failed.
            say(f"  {problem}")
            for rate in turn.rates[len(self.runs) - done:]:
                self.add(figures.Run(turn.variant, rate, turn.repetition, figures.FAILED, str(problem)))

    def warm_up(self, turn, broker):
        """Windows of load at the highest rate until the cost of a message stays the same. Answers what has to be noted of it."""
        rate = turn.rates[-1]

        def window(number):
            name = f"warm-up-{turn.name(None)}-{number}"
            result = load.run(self.args, broker.server, rate, self.args.output / name, warmup=warmup.LEAD, duration=self.args.settle_window)
            broker.check()
            return result

        course = warmup.until_settled(window, ["broker_cpu"], self.args.settle_window, self.args.settle_within, self.args.settle_limit)
        self.facts["warm_ups"].append({"turn": turn.name(None), "rate": rate, **course.facts()})
        return course.notes()

    def measure(self, turn, rate, broker, notes):
        name = turn.name(rate)
        run = figures.Run(turn.variant, rate, turn.repetition, figures.INTERRUPTED, "ended before it was complete", notes=notes)
        before = manifest.load_average()
        try:
            broker.check()
            result = load.run(self.args, broker.server, rate, self.args.output / name)
            run.state, run.reason, run.figures, run.file = result.state, result.reason, result.figures, f"{name}.json"
            if run.state != figures.FAILED:
                broker.check()
        except Unable as problem:
            run.state, run.reason = figures.FAILED, str(problem)
        finally:
            run.figures["load_average_before"] = before[0]
            self.add(run)
        say(f"  {table.progress(run)}")

    def add(self, run):
        self.runs.append(run)
        self.save()

    def save(self):
        """All that is known so far, so that whatever happens next leaves a whole file."""
        args, limit = self.args, self.args.saturation_p99
        cells = []
        for (variant, rate), group in figures.cells(figures.with_multiples(self.runs)).items():
            cell = figures.summary(group, limit)
            cell["figures"] = {name: value and dataclasses.asdict(value) for name, value in cell["figures"].items()}
            cells.append({"variant": variant, "rate": rate, **cell})
        whole = {
            "kind": "vela-bench comparison", "scenario": args.scenario, "complete": len(self.runs) == self.planned,
            "valid": figures.all_valid(self.runs, self.planned), "planned_runs": self.planned, "saturation_p99_ms": limit,
            "cells": cells, "runs": [dataclasses.asdict(run) for run in self.runs], "manifest": self.facts,
        }
        manifest.write(args.output / "results.json", whole)

    def finish(self, interrupted):
        self.facts["ended"], self.facts["load_average_after"] = manifest.now(), manifest.load_average()
        self.facts["interrupted"] = interrupted
        self.save()
        rows = table.rows(self.runs, self.args.saturation_p99)
        left_out = table.exclusions(self.runs)
        missing = self.planned - len(self.runs)
        notes = ("\nNot counted:\n" + left_out if left_out else "") + (f"\n{missing} of {self.planned} runs were not begun.\n" if missing else "")
        notes += "".join(f"\n{run.variant}, repetition {run.repetition}: {note}\n" for run in self.runs for note in run.notes)
        (self.args.output / "table.md").write_text(table.markdown(rows) + notes)
        print(table.plain(rows) + notes, end="")
        self.page()
        say(f"everything is in {self.args.output}")

    def page(self):
        done = subprocess.run([self.args.vela_bench, "report", self.args.output, "-o", self.args.output / "page.html"], stdout=subprocess.DEVNULL,
                              stderr=subprocess.PIPE, text=True)
        if done.returncode:
            say(f"no page: vela-bench report ended with {done.returncode} {done.stderr.strip()}")


def command(name: str, arguments: list[str]) -> int:
    on_signals()
    try:
        # A case is imported only when it runs: some need packages that the others do without.
        run = COMMANDS.get(name) or importlib.import_module(f".cases.{name.replace('-', '_')}", __package__).main
        return run(arguments)
    except Unable as problem:
        say(str(problem))
        return FAILED
    except Interrupted as signal_name:
        say(f"{signal_name}: everything is stopped")
        return INTERRUPTED


def main():
    if sys.argv[1:] and sys.argv[1] in (*COMMANDS, *CASES):
        return command(sys.argv[1], sys.argv[2:])
    args = options.read()
    on_signals()
    comparison, interrupted = None, None
    try:
        comparison = Comparison(args, prepare(args, pulsar=args.peer == options.PULSAR))
        comparison.carry_out()
    except Unable as problem:
        say(str(problem))
        return FAILED
    except Interrupted as signal_name:
        interrupted = str(signal_name)
        say(f"{interrupted}: everything is stopped")
    if comparison:
        comparison.finish(interrupted)
    if interrupted:
        return INTERRUPTED
    return 0 if figures.all_valid(comparison.runs, comparison.planned) else INVALID
