"""The package `harness`. These tests need no broker."""

import os
import re
import subprocess
import sys

import pytest

from harness.broker import BrokerProcess
from harness.children import spawn
from harness.polling import LIMIT_SECONDS, TimedOut, eventually
from harness.programs import ROOT
from harness.ready import Ready, parse_ready

URL, ADMIN, URL_TLS, ADMIN_TLS = "pulsar://a:1", "http://a:2", "pulsar+ssl://[::1]:3", "https://[::1]:4"
#: The words of the ready line in a string that is not printed, or a search for its URL.
PARSING = re.compile(
    r"""^(?!\s*print\().*(["'].*(is ready:|vela is ready)|["']ready:|split\(\).*["']pulsar:|pulsar:(//)?\\S)""", re.MULTILINE)


@pytest.mark.parametrize(("output", "expected"), [
    (f"vela is ready: {URL} {ADMIN}\n", Ready("vela", URL, ADMIN)),
    (f"vela is ready: {URL} {ADMIN} {URL_TLS} {ADMIN_TLS}\n", Ready("vela", URL, ADMIN, URL_TLS, ADMIN_TLS)),
    (f"vela is ready: {URL_TLS} {ADMIN_TLS}\n", Ready("vela", URL_TLS, ADMIN_TLS, URL_TLS, ADMIN_TLS)),
    (f"before\nfloor is ready: {URL}\nafter\n", Ready("floor", URL)),
    (f"apache-pulsar is ready: {URL} {ADMIN} pid 47\n", Ready("apache-pulsar", URL, ADMIN, pid=47)),
])
def test_a_ready_line_is_parsed(output, expected):
    assert parse_ready(output) == expected


@pytest.mark.parametrize("output", [
    "", "vela is ready: \n", f"vela is ready: {URL} {ADMIN}", f"vela is ready: {ADMIN}\n", f"INFO vela is ready: {URL}\n",
])
def test_other_output_is_no_ready_line(output):
    assert parse_ready(output) is None


def is_python(path):
    if path.suffix or not path.is_file():
        return path.suffix == ".py"
    with path.open("rb") as file:
        return file.readline(100).startswith(b"#!/usr/bin/env python")


def python_files(folder):
    for path in folder.iterdir():
        if is_python(path):
            yield path
        elif path.is_dir() and path.name != "target" and not path.name.startswith("."):
            yield from python_files(path)


def test_no_other_file_parses_the_ready_line():
    files = [path for folder in ("bench", "scripts", "tests") for path in python_files(ROOT / folder)]
    parsers = {str(path.relative_to(ROOT)) for path in files if PARSING.search(path.read_text()) and not path.samefile(__file__)}
    assert parsers == {"tests/python/harness/ready.py"}, "use harness.ready.parse_ready"


def test_polling_returns_the_first_true_answer():
    answers = iter([None, 0, "found"])
    assert eventually(lambda: next(answers)) == "found"


def test_polling_names_the_state_that_was_not_reached():
    with pytest.raises(TimedOut, match="not within 0.02 s: the state"):
        eventually(lambda: False, lambda: "the state", 0.02)


def test_a_child_runs_on_the_given_cpu():
    cpu = max(os.sched_getaffinity(0))
    child = spawn(["cat", "/proc/self/status"], [cpu], stdout=subprocess.PIPE, text=True)
    assert f"Cpus_allowed_list:\t{cpu}\n" in child.communicate(timeout=LIMIT_SECONDS)[0]


def test_a_child_dies_when_its_parent_is_killed():
    code = f"from harness.children import spawn; spawn(['sh', '-c', 'echo started; exec sleep {2 * LIMIT_SECONDS}']).wait()"
    parent = spawn([sys.executable, "-c", code], cwd=ROOT / "tests/python", stdout=subprocess.PIPE)
    assert parent.stdout.readline() == b"started\n"
    parent.kill()
    # The child has the same pipe, which stays open as long as it lives.
    assert parent.communicate(timeout=LIMIT_SECONDS)[0] == b""


@pytest.mark.parametrize("line, source", [("broken invariant, a bug in Vela", "broker/common/base/src/invariant.rs"),
                                          ("internal error, the broker ends", "broker/messaging/runtime/src/logging.rs")])
def test_a_kill_reports_a_fault_that_the_broker_has_logged_since_its_start(tmp_path, line, source):
    assert line in (ROOT / source).read_text()
    broker = BrokerProcess("vela", tmp_path, tmp_path / "log")
    broker.command = ["sh", "-c", 'echo "$0" >&2; echo vela is ready: pulsar://127.0.0.1:1', line]
    with pytest.raises(AssertionError, match=line):
        broker.start().kill()
    broker.command[-1] = "started"
    broker.start().kill()
