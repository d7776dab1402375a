"""The order of steps, their results, and the check of the tiers."""

import json
import sys
from pathlib import Path

import pytest

from harness.polling import eventually

from . import __main__ as command_line
from . import execute, plan, tiers
from .execute import Execution
from .reports import Case, read_cases
from .schedule import Schedule
from .step import ROOT, Kind, Step


def step(name, kind=Kind.WAITS, command="true", after=(), lock=""):
    return Step(name, "", command, kind, after=after, lock=lock)


def started(schedule):
    return [each.name for each in iter(schedule.start_next, None)]


def test_a_timed_step_starts_after_the_last_compiler():
    build, lint = step("build", Kind.COMPILES), step("lint", Kind.COMPILES)
    schedule = Schedule([step("rates", Kind.TIMED), build, lint, step("download")], slots=2)
    assert started(schedule) == ["build", "download"]
    schedule.end(build, True)
    assert started(schedule) == ["lint"]
    schedule.end(lint, False)
    assert started(schedule) == ["rates"]


def test_slots_and_locks_hold_steps_back():
    steps = [step("a", lock="java"), step("b", lock="java"), step("c"), step("d")]
    schedule = Schedule(steps, slots=2)
    assert started(schedule) == ["a", "c"]
    schedule.end(steps[0], True)
    assert started(schedule) == ["b"]


def test_a_failure_drops_only_the_steps_that_depend_on_it(tmp_path):
    steps = [
        step("a", command="false | true; true"), step("b", after=("a",)), step("c", Kind.COMPILES, after=("b",)), step("d", Kind.TIMED),
    ]
    with Execution(Schedule(steps, slots=1), tmp_path) as execution:
        assert [(result.step.name, result.has_passed) for result in execution] == [("a", False), ("d", True)]


def test_the_cpu_time_of_a_step_includes_its_children(tmp_path):
    spin = f"'{sys.executable}' -c 'import time\nwhile time.process_time() < 0.2: pass'; true"
    with Execution(Schedule([step("a", command=spin)], slots=1), tmp_path) as execution:
        [result] = execution
    assert result.cpu >= 0.19


def test_an_abandoned_run_ends_its_processes(tmp_path):
    file = tmp_path / "slow/pid"
    with Execution(Schedule([step("slow", command='echo $$ >"$REPORTS/pid"; exec sleep 600'), step("quick")], 2), tmp_path) as execution:
        next(iter(execution))
        process = Path("/proc", eventually(lambda: file.exists() and file.read_text().strip()))
        assert process.exists()
    assert not process.exists()


@pytest.mark.parametrize(("command", "passes"), [
    ("true", True), ("exit 3", False), ("kill -9 $$", False), ("echo '--- SKIP: TestAll (0.00s)'", False),
    ('echo "<cut" >"$REPORTS/report.xml"; false', False),
])
def test_a_run_passes_only_if_every_step_does(tmp_path, monkeypatch, command, passes):
    monkeypatch.setattr(command_line, "LOGS", tmp_path)
    assert command_line.run([step("a", command=command), step("b")]) is passes


@pytest.mark.parametrize("names", [[], ["full"], ["basic", "full"], ["long"], *([name] for name in plan.STEPS)], ids=" ".join)
def test_every_chosen_step_of_the_plan_gets_to_start(names):
    for steps in command_line.rounds(names):
        schedule, ended = Schedule(steps, plan.SLOTS), set()
        while each := schedule.start_next():
            schedule.end(each, True)
            ended.add(each)
        assert ended == set(steps)


def test_the_names_of_steps_are_unique():
    assert len(plan.STEPS) == sum(map(len, [{*plan.BASIC, *plan.FULL}, plan.BY_NAME, *plan.LONG.values()]))


def test_long_runs_each_suite_whole_of_which_the_full_tier_skips_a_part():
    suites = [each.command.split("--skip-long ")[1] for each in plan.BASIC + plan.FULL if "--skip-long" in each.command]
    whole = [each.command for steps in plan.LONG.values() for each in steps if "--skip-long" not in each.command]
    assert suites and [suite for suite in suites if not any(command.endswith(suite) for command in whole)] == []


def test_reports_give_times_and_the_reasons_of_skips(tmp_path):
    (tmp_path / "log").write_text("--- PASS: TestOne (1.50s)\n    --- PASS: TestOne/a (1.00s)\n    a.go:1: so\n--- SKIP: TestTwo (0.00s)\n")
    (tmp_path / "a.xml").write_text('<testsuite><testcase classname="m" name="t" time="2"><skipped message="why"/></testcase></testsuite>')
    found = [(case.place, case.name, case.seconds, case.skipped) for case in read_cases(tmp_path)]
    assert found == [("m", "t", 2, "why"), ("go", "TestOne", 1.5, None), ("go", "TestTwo", 0, "so")]


def test_the_log_of_cargo_gives_each_test_that_ran_its_package(tmp_path):
    programs = [("codec", "lib", "vela_codec", "a1"), ("bench", "test", "integration", "b2"), ("broker", "test", "integration", "c3")]
    folder = tmp_path / "compile"
    folder.mkdir()
    (folder / "artifacts.json").write_text("\n".join(
        json.dumps({"manifest_path": str(ROOT / crate / "Cargo.toml"), "target": {"kind": [kind], "name": name},
                    "executable": f"/my vela/deps/{name}-{digest}"}) for crate, kind, name, digest in programs))
    (folder / "log").write_text(
        "     Running unittests src/lib.rs (t/deps/vela_codec-a1)\ntest a::one ... ok\ntest two - should panic ... ok\n"
        "test three ... ignored, needs etcd\ntest result: ok.\n     Running tests/main.rs (t/deps/integration-c3)\ntest four ... FAILED\n")
    assert [(case.place, case.name) for case in read_cases(folder)] == [
        ("vela-codec", "a::one"), ("vela-codec", "two"), ("vela-broker::integration", "four")]


def test_progress_shows_the_last_line_of_each_running_step(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(execute, "PROGRESS_SECONDS", 0)
    steps = [step("a", command="echo one; echo two; exec sleep 600"), step("b", command=f"until grep two '{tmp_path}/a/log'; do :; done"),
             step("c", after=("b",))]
    with Execution(Schedule(steps, slots=2), tmp_path) as execution:
        next(result for result in execution if result.step.name == "c")
    assert " a: two\n" in capsys.readouterr().out


@pytest.mark.parametrize(("names", "profile"), [("", "dev"), ("binary", "dev"), ("basic full", "ci"), ("go", "ci"), ("long jobs", "ci")])
def test_only_basic_steps_use_the_build_of_scripts_run(names, profile):
    assert command_line.default_profile(command_line.rounds(names.split())) == profile


def test_the_basic_tier_needs_no_further_step_or_program():
    [steps] = command_line.rounds([])
    assert set(steps) == set(plan.BASIC)
    assert {group for each in steps for group in each.needs.split()} == {"binary", "pytest"}


SOURCES = {
    "codec/Cargo.toml": "[package]\nname = 'crate'",
    "codec/a.rs": "#[test]\n#[ignore]\nfn same() {}\nfn helper() {}",
    "codec/b.rs": "#[tokio::test(start_paused = true)]\nasync fn same() {}",
    "tests/one_test.go": "func TestMain(m *testing.M) {}\nfunc TestGo(t *testing.T) {}",
    "tests/One.java": "@ParameterizedTest\n@ValueSource(ints = 1)\nvoid java(int a) {}",
    "tests/misnamed.py": "class TestA:\n    def test_python(self): pass",
    # A user's files, which count for nothing.
    "example.py": "def test_mine(): pass",
    "data/draft.py": "not Python at all",
}
RAN = [
    Case("", "crate", "a::same", 0), Case("", "crate::program", "b::same", 0), Case("", "go", "TestGo", 0),
    Case("", "tests.One", "java(int)[1]", 0), Case("", "tests.misnamed.TestA", "test_python[::1]", 0),
]


@pytest.fixture
def declared(tmp_path):
    for name, text in SOURCES.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    return list(tiers.declared(tmp_path))


@pytest.mark.parametrize("left_out", RAN, ids=lambda case: case.name)
def test_a_test_that_did_not_run_is_in_no_tier(declared, left_out):
    assert tiers.not_run(declared, RAN) == []
    found = tiers.not_run(declared, [case for case in RAN * 2 if case != left_out])
    assert found and all(line.endswith(f"::{tiers.key(left_out)[1]} is in no tier") for line in found)


@pytest.mark.parametrize(("reason", "count"), [("needs root", 0), ("needs a variable that no script sets", 1)])
def test_a_skip_counts_as_a_run_only_if_the_machine_is_the_reason(declared, reason, count):
    assert len(tiers.not_run(declared, [*RAN[:-1], Case("", RAN[-1].place, RAN[-1].name, 0, reason)])) == count


def test_what_is_left_to_long_must_exist(declared):
    assert tiers.check_all_but(("tests/misnamed.py", "tests/gone.py"), declared, RAN[:-1]) == ["tests/gone.py names no test"]
