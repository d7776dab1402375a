"""What tests/isolation/run keeps from a test, and how a run notices a broker that gets past it."""

import json
import os
import signal
import subprocess
import sys
from contextlib import chdir
from pathlib import Path

import pytest

from harness.broker import BrokerProcess
from harness.children import run, spawn
from harness.polling import LIMIT_SECONDS

from . import brokers
from .execute import Execution
from .schedule import Schedule
from .step import ROOT, Step

ISOLATION = ROOT / "tests/isolation"
FOREIGN = ["AWS_PROFILE", "PGHOST", "ETCDCTL_USER", "PULSAR_URL", "PULSAR_WEB_URL", "PULSAR_TOKEN", "PULSAR_PREFIX_clusterName",
           "VELA_CONF", "VELA_JOURNAL_AWS_ENDPOINT_URL", "http_proxy", "SSL_CERT_FILE", "XDG_CONFIG_HOME", "PYTHONPATH", "HOME"]


@pytest.fixture
def call(tmp_path):
    """Calls a script of tests/isolation as a user whose directory and home have a `data`."""
    (tmp_path / "data").mkdir()

    def call(script, *command, **variables):
        variables = {"PATH": os.environ["PATH"], "HOME": tmp_path, "TMPDIR": tmp_path} | variables
        return subprocess.run([ISOLATION / script, *command], cwd=tmp_path, env=variables, capture_output=True, text=True, check=False)

    return call


def test_no_setting_and_no_variable_of_another_program_reaches_a_test(call):
    settings = [each["variable"] for each in json.loads(run(os.environ["VELA_BIN"], "config", "--json")).values()]
    assert "VELA_DATA_DIR" in settings
    seen = call("run", "env", **dict.fromkeys(settings + FOREIGN, "the user's")).stdout.splitlines()
    assert seen and [line for line in seen if line.endswith("the user's")] == []


def test_seeds_paths_and_prefixed_variables_reach_a_test(call, tmp_path):
    done = call("run", "printenv", "VELA_SIM_SEED", "VELA_BIN", "VELA_IO_URING", "TERM",
                VELA_SIM_SEED="7", VELA_BIN="my vela", TEST_ENV_VELA_IO_URING="off", TERM="a", TEST_ENV_TERM="$(b) *")
    assert done.stdout.splitlines() == ["7", f"{tmp_path}/my vela", "off", "$(b) *"]


def test_directory_and_home_are_empty_and_end_with_the_program(call, tmp_path):
    done = call("run", "sh", "-c", "ls -A; ls -A ~; touch ~/.cache; exit 3")
    assert (done.returncode, done.stdout, done.stderr, os.listdir(tmp_path)) == (3, "", "", ["data"])


def test_a_file_left_in_the_working_directory_fails_the_program(call):
    done = call("run", "mkdir", "data")
    assert done.returncode == 1 and done.stderr.endswith("/work/data\n")


@pytest.mark.parametrize(("folder", "sees_data"), [("ci/deps", False), ("rustdoctestAbC", False), ("ci", True), ("deps/examples", True)])
def test_cargo_isolates_tests_but_not_what_it_runs_for_the_user(call, tmp_path, folder, sees_data):
    (tmp_path / folder).mkdir(parents=True)
    (tmp_path / folder / "ls").symlink_to("/bin/ls")
    done = call("cargo", tmp_path / folder / "ls")
    assert (done.returncode, "data" in done.stdout) == (0, sees_data)


def test_a_build_within_a_test_gets_the_users_variables(call):
    code = "from harness.isolation import build_environment; print(build_environment()['CARGO_HOME'])"
    assert call("run", sys.executable, "-c", code, CARGO_HOME="/a=b", TEST_ENV_PYTHONPATH=ROOT / "tests/python").stdout == "/a=b\n"


def test_a_low_limit_of_open_files_is_raised():
    assert run("prlimit", "--nofile=1024:4096", ISOLATION / "run", "sh", "-c", "ulimit -n") == "4096"


def test_the_paths_in_pytests_arguments_are_relative_to_the_caller(call, tmp_path):
    (tmp_path / "data/test_chosen.py").write_text("import os\ndef test_it(): assert os.listdir() == []")
    (tmp_path / "data/test_ignored.py").write_text("def test_it(): assert False")
    done = call("pytest", "-c", ROOT / "pytest.ini", "--rootdir=.", "--confcutdir=.", "data", "--ignore-glob=*/test_ig*",
                VELA_VENV=sys.prefix)
    assert done.returncode == 0 and "1 passed" in done.stdout, done


def test_a_python_test_runs_in_an_empty_directory_outside_the_checkout():
    assert os.listdir() == [] and not Path.cwd().is_relative_to(ROOT)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL], ids=lambda number: number.name)
def test_the_program_ends_with_its_launcher(tmp_path, number):
    launcher = spawn([ISOLATION / "run", "sh", "-c", f"echo started; exec sleep {2 * LIMIT_SECONDS}"],
                     env=os.environ | {"TMPDIR": tmp_path}, stdout=subprocess.PIPE)
    assert launcher.stdout.readline() == b"started\n"
    launcher.send_signal(number)
    # The program has the same pipe, which stays open as long as it lives.
    assert launcher.communicate(timeout=LIMIT_SECONDS)[0] == b""


BROKER = '"$VELA_BIN" --bind 127.0.0.1 --port 0 --web-port 0 --cores 1 --segment-size-mb 8 --data-dir "$TMPDIR/data"'


@pytest.fixture
def checkout(tmp_path, monkeypatch):
    """In place of the real one, where a broker would fail the step that runs these tests."""
    folder = tmp_path / "checkout"
    (folder / "tests").mkdir(parents=True)
    monkeypatch.setattr(brokers, "ROOT", folder)
    return folder


def passes(command, logs):
    with Execution(Schedule([Step("planted", "", command, after=())], slots=1), logs) as execution:
        [result] = execution
    return result.has_passed


@pytest.mark.parametrize(("folder", "is_allowed"), [(".", False), ("tests", False), ("..", True)])
def test_a_broker_in_the_checkout_fails_its_step(checkout, tmp_path, monkeypatch, capsys, folder, is_allowed):
    look, ready, seen = brokers.in_checkout, tmp_path / "ready", tmp_path / "seen"

    def look_and_release(steps):
        is_ready = ready.exists()
        yield from look(steps)
        if is_ready:
            seen.touch()

    monkeypatch.setattr(brokers, "in_checkout", look_and_release)
    command = f"cd '{checkout / folder}'; read -r < <(env -i {BROKER}); touch '{ready}'; until [ -e '{seen}' ]; do sleep 0.01; done"
    assert passes(command, tmp_path) is is_allowed
    assert ("planted: a broker ran in the checkout" in capsys.readouterr().out) is not is_allowed


def test_the_users_own_broker_in_the_checkout_belongs_to_no_step(checkout, tmp_path):
    with chdir(checkout):
        broker = BrokerProcess(os.environ["VELA_BIN"], checkout / "data", tmp_path / "log").start()
    try:
        assert [step for step, _ in brokers.in_checkout([os.getpid()])] == [os.getpid()]
        assert list(brokers.in_checkout([])) == []
    finally:
        broker.kill()


def test_a_broker_that_inherits_the_variables_of_a_step_refuses_to_start(tmp_path):
    assert passes(f"read -r < <(tests/isolation/run {BROKER})", tmp_path)
    assert not passes(f'cd "$TMPDIR"; read -r < <({BROKER})', tmp_path)
    assert "must start its broker under tests/isolation/run" in (tmp_path / "planted/log").read_text()
