"""Reads which tests a step ran, and makes the tables at the end of a run."""

import json
import re
import tomllib
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

from .execute import Result
from .step import Step

SLOWEST = 20
GO_RESULT = re.compile(r"^(?: +\S+\.go:\d+: (.*)\n)?--- (PASS|FAIL|SKIP): (\w+) \(([\d.]+)s\)", re.MULTILINE)
#: A test program that Cargo starts, or a test of it that is not ignored.
CARGO_LINE = re.compile(r"^ +Running .*/deps/([\w-]+)\)$|\btest ([\w:]+)(?: - should panic)? \.\.\. (?!ignored)", re.MULTILINE)


@dataclass(frozen=True)
class Case:
    step: str
    #: Its module and class, or its test program.
    place: str
    name: str
    seconds: float
    #: Why it was skipped, if it was.
    skipped: str | None = None


def read_junit(report: Path) -> Iterator[Case]:
    try:
        tree = ElementTree.parse(report)
    except ElementTree.ParseError as error:
        # Its step was killed or met a full disk. Its tests count as not run.
        print(f"== cannot read {report}: {error}")
        return
    for case in tree.iter("testcase"):
        skip = case.find("skipped")
        # Maven gives a stack trace instead of a message.
        reason = None if skip is None else skip.get("message") or (skip.text or "").split("\n")[0].split("Assumption failed: ")[-1]
        yield Case(report.parent.name, case.get("classname", ""), case.get("name", ""), float(case.get("time", "0")), reason)


def read_cargo(folder: Path, log: str) -> Iterator[Case]:
    """`cargo test` reports no times, and names only its programs. The step `compile` has their packages."""
    artifacts = map(json.loads, (folder.parent / "compile/artifacts.json").read_text().splitlines())
    places = {Path(each["executable"]).name: nextest_place(each) for each in artifacts if each.get("executable")}
    place = ""
    for program, name in CARGO_LINE.findall(log):
        if program:
            place = places.get(program, program)
        else:
            yield Case(folder.name, place, name, 0)


def nextest_place(artifact: Mapping[str, Any]) -> str:
    """cargo-nextest's name of a test program, so that a test which both tools run counts once."""
    package, target = package_name(Path(artifact["manifest_path"])), artifact["target"]
    return package if target["kind"] == ["lib"] else f"{package}::{target['name']}"


def package_name(manifest: Path) -> str:
    return str(tomllib.loads(manifest.read_text()).get("package", {}).get("name"))


def read_cases(folder: Path) -> Iterator[Case]:
    """pytest, nextest and Maven write JUnit reports. The results of Go and Cargo are in the log."""
    for report in sorted(folder.glob("*.xml")):
        yield from read_junit(report)
    log = (folder / "log").read_text(errors="replace")
    if any(program for program, _ in CARGO_LINE.findall(log)) and (folder.parent / "compile/artifacts.json").exists():
        yield from read_cargo(folder, log)
    for reason, verdict, name, seconds in GO_RESULT.findall(log):
        yield Case(folder.name, "go", name, float(seconds), reason if verdict == "SKIP" else None)


def skip_reasons(cases: Sequence[Case]) -> Iterator[str]:
    for reason, count in Counter(case.skipped for case in cases if case.skipped is not None).most_common():
        yield f"{count:7} skipped: {reason}"


def slowest_table(cases: Sequence[Case]) -> Iterator[str]:
    yield f"{'wall s':>7}  {'step':18} slowest tests"
    for case in sorted(cases, key=lambda case: -case.seconds)[:SLOWEST]:
        yield f"{case.seconds:7.1f}  {case.step:18} {case.place} {case.name}"


def step_table(steps: Sequence[Step], results: Sequence[Result], cases: Sequence[Case], wall: float) -> Iterator[str]:
    def row(name: str, start: float, wall: float, cpu: float, own: Sequence[Case]) -> str:
        skipped = sum(case.skipped is not None for case in own)
        return f"{name:18} {start:7.0f} {wall:7.0f} {cpu:7.0f} {len(own) - skipped or '':>6} {skipped or '':>7}"

    yield f"{'step':18} start s  wall s   CPU s  tests skipped"
    for result in sorted(results, key=lambda result: result.start):
        own = [case for case in cases if case.step == result.step.name]
        yield row(result.step.name, result.start, result.wall, result.cpu, own) + ("  passed" if result.has_passed else "  FAILED")
    ended = {result.step for result in results}
    yield from (f"{step.name:57}  not finished" for step in steps if step not in ended)
    yield row("all", 0, wall, sum(result.cpu for result in results), cases)
