"""Runs compare.py against a new Apache Pulsar, and fails on a difference that known_differences.toml does not list."""

import os
import re
import subprocess
import sys
import tomllib
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

from harness.apache_pulsar import ApachePulsar
from harness.children import spawn
from harness.programs import newest_build

HERE = Path(__file__).resolve().parent
KNOWN = tomllib.loads((HERE / "known_differences.toml").read_text())
LIMIT_SECONDS = 1800

#: In the report of compare.py: a scenario with all lines up to the next one, and a step that differs with its indented details.
SCENARIO = re.compile(r"^(?:ok  |DIFF) (\w+) seed .*?(?=^(?:ok  |DIFF) |\Z)", re.MULTILINE | re.DOTALL)
STEP = re.compile(r"^   ≠ (.*)\n((?: {8}[^|].*\n)*)", re.MULTILINE)
KNOWN_FIELD = re.compile(rf" +\S*\.({'|'.join(KNOWN['fields'])}): ")


def is_known(scenario, label, details):
    if any(fnmatchcase(label.strip(), pattern) for pattern in KNOWN["steps"].get(scenario, [])):
        return True
    return bool(details) and all(KNOWN_FIELD.match(line) for line in details.splitlines())


def unknown_differences(report):
    """The details of each difference that is not listed, by scenario and label."""
    found = {}
    for scenario in SCENARIO.finditer(report):
        name, text = scenario[1], scenario[0]
        found |= {(name, label): details for label, details in STEP.findall(text) if not is_known(name, label, details)}
        if "\nTraceback " in text:
            found[name, "an exception"] = text
    return found


@pytest.fixture
def apache(tmp_path):
    broker = ApachePulsar(tmp_path / "pulsar", tmp_path / "pulsar.log", [])
    try:
        yield broker.start()
    finally:
        broker.kill()


def compare(vela, apache, folder, *arguments):
    command = [sys.executable, HERE / "compare.py", "--left", apache.url, apache.admin, "--vela", vela, *arguments]
    child = spawn(command, stdout=subprocess.PIPE, text=True, errors="replace", env={**os.environ, "TMPDIR": str(folder)})
    report = child.communicate()[0]
    print(report)
    summary = re.search(r"^(\d+) scenarios, ", report, re.MULTILINE)
    assert summary, f"compare.py ended with {child.returncode} before its summary"
    assert len(SCENARIO.findall(report)) == int(summary[1])
    assert "THE BROKER ENDED" not in report
    return unknown_differences(report)


@pytest.mark.timeout(LIMIT_SECONDS)
def test_vela_differs_from_apache_pulsar_only_in_known_ways(pytestconfig, apache, tmp_path):
    """Batch boundaries and grouped acknowledgments depend on timing, so a difference must also appear when its scenario runs alone."""
    vela = pytestconfig.getoption("--vela") or newest_build() / "vela"
    if first := compare(vela, apache, tmp_path):
        second = compare(vela, apache, tmp_path, "--jobs=1", *{scenario for scenario, _ in first})
        confirmed = [f"{scenario}: {label}\n{details}" for (scenario, label), details in second.items() if (scenario, label) in first]
        assert not confirmed, "\n".join(confirmed)
