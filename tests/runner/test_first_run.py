"""The README's two commands check their prerequisites first, and share one build."""

import os
import shutil
import subprocess

import pytest

from harness.isolation import build_environment

from .step import ROOT

SYSTEM_PROGRAMS = "bash cc dirname env flock git mkdir mktemp python3 rm sed setpriv sort true"


def script(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)


@pytest.fixture
def call(tmp_path):
    """Calls a script in a copy of the checkout, whose Cargo and brokers only print their arguments."""
    for folder in "scripts", "tests/isolation":
        shutil.copytree(ROOT / folder, tmp_path / folder)
    shutil.copy(ROOT / "Cargo.toml", tmp_path)
    script(tmp_path / "bin/cargo", 'echo "cargo 99.0.0 $*"')
    for name in SYSTEM_PROGRAMS.split():
        script(tmp_path / "bin" / name, f"exec '{shutil.which(name, path=os.defpath) or shutil.which(name)}' \"$@\"")
    for folder in "debug", "quick", "release":
        script(tmp_path / "target/x86_64-unknown-linux-gnu" / folder / "vela", f'printf "%s|" {folder} "$@"')
    return lambda *words: subprocess.run(words, cwd=tmp_path, env={"PATH": tmp_path / "bin"}, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("command", ["scripts/run", "scripts/test"])
@pytest.mark.parametrize(("program", "named"), [("git", "- git:"), ("cc", "- a C compiler"), ("cargo", "- Rust 1.")])
def test_a_missing_program_is_named_before_anything_is_built(call, tmp_path, command, program, named):
    (tmp_path / "bin" / program).unlink()
    done = call(command)
    assert (done.returncode, done.stdout) == (1, "") and named in done.stderr


@pytest.mark.parametrize(("words", "profile", "started"), [
    ([], "dev", "debug|"),
    (["--release", "--data-dir", "my data"], "release", "release|--data-dir|my data|"),
    (["--port", "1", "--profile", "quick"], "quick", "quick|--port|1|"),
    (["--profile=quick", "--", "--release"], "quick", "quick|--|--release|"),
])
def test_scripts_run_starts_the_chosen_build_with_the_other_options(call, words, profile, started):
    done = call("scripts/run", *words)
    built, ran = done.stdout.splitlines()
    assert f"--profile {profile} " in built and ran == started
    assert ("scripts/run --release" in done.stderr) == (profile == "dev")


@pytest.mark.parametrize("words", [["--profile"], ["--profile", "fast"]])
def test_scripts_run_refuses_an_unknown_profile(call, words):
    done = call("scripts/run", *words)
    assert done.returncode == 2 and "dev, quick or release" in done.stderr


@pytest.mark.parametrize("excluded", [[], ["--exclude", "vela-simulator"]])
def test_the_tests_change_no_feature_of_the_libraries_that_scripts_run_has_built(excluded):
    """Otherwise they would compile that library again, and all that depends on it. Add the feature in Cargo.toml."""
    def libraries(*options):
        command = ["cargo", "tree", "--locked", "--prefix=none", "--format={p} {f}", *options]
        return set(subprocess.check_output(command, cwd=ROOT, env=build_environment(), text=True).replace(" (*)", "").splitlines())

    assert libraries("--edges=no-dev") - libraries("--workspace", *excluded) == set()
