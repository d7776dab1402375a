"""The command line of scripts/test."""

import argparse
import fcntl
import json
import os
import random
import re
import signal
import sys
from collections.abc import Iterator, Sequence

from . import plan, reports, tiers
from .execute import Execution, Result
from .schedule import Schedule
from .step import ROOT, Step, with_prerequisites

LOGS = ROOT / "target/test-logs"
#: Where Cargo builds each profile.
FOLDERS = {"dev": "debug", "ci": "ci"}
PROGRAMS = {"VELA_BIN": "vela", "VELA_BENCH_BIN": "vela-bench", "VELA_MANUAL_BIN": "vela-manual"}
#: Of the log of a failed step.
SHOWN_LINES = 150
#: A run that takes longer hangs. It is stopped while CI still shows its output.
LIMIT_MINUTES = 80
#: The same for a part of `long`.
LONG_LIMIT_MINUTES = 130
#: Build tools get the user's variables, but for these: they would change what is built, or how tests are run.
BUILD_OVERRIDES = re.compile(r"(CARGO_ENCODED_)?RUSTFLAGS|CARGO_BUILD_TARGET|CARGO_PROFILE_.*|CARGO_TARGET_.*_RUNNER|NEXTEST_.*")
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGALRM)


class Stopped(Exception):
    """The run was interrupted, or has reached its time limit."""


def stop(number: int, _: object) -> None:
    # A second signal must not cut the clean-up short.
    for each in STOP_SIGNALS:
        signal.signal(each, signal.SIG_IGN)
    raise Stopped("not finished within its time limit" if number == signal.SIGALRM else "interrupted")


def parser() -> argparse.ArgumentParser:
    def listed(steps: Sequence[Step]) -> str:
        return "".join(f"  {step.name:18} {step.summary}\n" for step in steps)

    parts = "".join(f"long {part}:\n{listed(steps)}" for part, steps in plan.LONG.items())
    made = argparse.ArgumentParser(
        "scripts/test", "scripts/test [--profile dev|ci] [basic] [full] [STEP ...] [long [PART ...]]",
        formatter_class=argparse.RawDescriptionHelpFormatter,
        description="Installs and builds what the steps need, and runs them side by side. Logs go to target/test-logs.",
        epilog=f"basic:\n{listed(plan.BASIC)}\nfull:\n{listed(plan.FULL)}\nOnly by name:\n{listed(plan.BY_NAME)}\n{parts}",
    )
    made.add_argument("names", nargs="*", help="none: `basic`; `long` alone: all its parts, one after the other")
    made.add_argument("--profile", choices=list(FOLDERS), help="the build to test. dev: that of scripts/run, with a tenth of the seeds; "
                      "the default if all steps are basic. ci: with debug assertions and all seeds")
    made.add_argument("--parts", action="store_true", help="print the parts of `long` as JSON")
    return made


def rounds(names: list[str]) -> list[list[Step]]:
    """What runs one after the other. Raises KeyError for an unknown name."""
    groups = [names or ["basic"]]
    if "long" in names:
        at = names.index("long")
        groups = [names[:at], *([step.name for step in plan.LONG[part]] for part in names[at + 1:] or plan.LONG)]
    groups[0] = [step.name for name in groups[0] for step in plan.TIERS.get(name) or [plan.STEPS[name]]]
    return [with_prerequisites(group, plan.STEPS) for group in groups if group]


def default_profile(chosen: list[list[Step]]) -> str:
    return "dev" if all(step in plan.BASIC or step.name == "engine" for steps in chosen for step in steps) else "ci"


def use_profile(profile: str) -> None:
    for name in list(filter(BUILD_OVERRIDES.fullmatch, os.environ)):
        del os.environ[name]
    built = ROOT / "target/x86_64-unknown-linux-gnu" / FOLDERS[profile]
    os.environ.update({variable: str(built / name) for variable, name in PROGRAMS.items()})
    os.environ.update(TEST_PROFILE=profile, CARGO_TARGET_DIR=str(ROOT / "target"))


def show_log(step: Step, lines: int) -> None:
    log = LOGS / step.name / "log"
    print(*log.read_text(errors="replace").splitlines()[-lines:], f"== that was the end of {log}", sep="\n", flush=True)


def follow(execution: Execution, total: int) -> Iterator[Result]:
    try:
        for count, result in enumerate(execution, 1):
            verdict = "passed" if result.has_passed else "FAILED"
            print(f"== {result.step.name} {verdict} in {result.wall:.0f} s ({count} of {total} steps)", flush=True)
            yield result
            if not result.has_passed:
                show_log(result.step, SHOWN_LINES)
                # A missing program is reported at once, not after the build.
                if result.step.name == "setup":
                    return
    except Stopped:
        for step in execution.unfinished():
            show_log(step, 5)
        print("== waiting for these steps to stop their servers", flush=True)
        raise


def check_tiers(steps: list[Step], cases: list[reports.Case]) -> list[str]:
    if set(steps).issuperset(plan.BASIC + plan.FULL):
        return tiers.check_all_but(plan.ONLY_IN_LONG, list(tiers.declared(ROOT)), cases)
    own = tuple(name for step in steps for name in step.only_here)
    return tiers.not_run([test for test in tiers.declared(ROOT) if test.id.startswith(own)], cases) if own else []


def run(steps: list[Step]) -> bool:
    os.environ["SETUP_GROUPS"] = " ".join(step.needs for step in steps)
    with Execution(Schedule(steps, plan.SLOTS), LOGS) as execution:
        results = list(follow(execution, len(steps)))
    cases = [case for result in results for case in reports.read_cases(result.folder)]
    problems = [f"{result.step.name} failed: {result.folder / 'log'}" for result in results if not result.has_passed]
    if not problems and len(results) < len(steps):
        problems = ["some steps wait for each other in tests/runner/plan.py"]
    only_skipped = {case.step for case in cases} - {case.step for case in cases if case.skipped is None}
    problems += [f"{name} skipped all its tests" for name in sorted(only_skipped)]
    problems = problems or check_tiers(steps, cases)
    if cases:
        print("", *reports.skip_reasons(cases), "", *reports.slowest_table(cases), sep="\n")
    print("", *reports.step_table(steps, results, cases, execution.seconds()), "", *problems, sep="\n", flush=True)
    return not problems


def main() -> int:
    options = parser().parse_intermixed_args()
    if options.parts:
        print(json.dumps(list(plan.LONG)))
        return 0
    try:
        chosen = rounds(options.names)
    except KeyError as error:
        parser().error(f"{error} is unknown here: steps stand before `long`, its parts after it, and --help lists both")
    use_profile(options.profile or default_profile(chosen))
    # Each of the many Python processes would compile all its modules again.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    seed = os.environ.setdefault("PROPTEST_RNG_SEED", str(random.randrange(1 << 48)))
    LOGS.mkdir(parents=True, exist_ok=True)
    try:
        fcntl.flock(os.open(LOGS, os.O_RDONLY), fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        sys.exit(f"scripts/test: another run is using {LOGS}: wait for its end")
    for number in STOP_SIGNALS:
        signal.signal(number, stop)
    passed = []
    try:
        for steps in chosen:
            signal.alarm(60 * (LONG_LIMIT_MINUTES if "long" in options.names else LIMIT_MINUTES))
            passed.append(run(steps))
    except Stopped as reason:
        sys.exit(f"== FAILED: {reason}")
    print("== all passed" if all(passed) else f"== FAILED; PROPTEST_RNG_SEED={seed} repeats the cases of the property tests")
    return 0 if all(passed) else 1


if __name__ == "__main__":
    sys.exit(main())
