"""Finds the tests that are in no tier: those in the sources that `basic` and `full` did not run and `long` does not name.

It reads the sources itself, so it also finds a file that no test framework looks at."""

import ast
import os
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from pathlib import Path

from .reports import Case, package_name

#: A test may be skipped because it is marked `long` or `later`, or because the machine lacks something. Otherwise it never runs.
GOOD_REASON = re.compile(r"left to scripts/test long|not served by Vela yet|\broot\b|\bmount\b|IPv6|two processors")
#: The project's own folders. Beside them may lie a user's programs and data.
FOLDERS = ("bench", "broker", "client", "codec", "deploy", "docs", "input", "limiter", "proto", "scripts", "tests")
DECLARATIONS = {
    ".rs": re.compile(r"^\s*#\[(?:tokio::)?test\b.*?\bfn (\w+)", re.MULTILINE | re.DOTALL),
    ".go": re.compile(r"^func (Test\w*)\(\w+ \*testing\.T\)", re.MULTILINE),
    ".java": re.compile(r"^\s*@(?:Parameterized|Repeated)?Test\b.*?\bvoid (\w+)", re.MULTILINE | re.DOTALL),
}


@dataclass(frozen=True)
class Declared:
    #: PATH::NAME, or PATH::CLASS::NAME.
    id: str
    #: What `key` makes of its case in a report.
    key: tuple[str, str]


def key(case: Case) -> tuple[str, str]:
    """Crate, module or class, and function. Reports add a Rust test's modules before the name, and parameters after it."""
    return case.place.split("::")[0], without_parameters(case.name).split("::")[-1]


def without_parameters(name: str) -> str:
    return re.split(r"[\[({ @]", name)[0]


def python_tests(body: list[ast.stmt]) -> Iterator[list[str]]:
    for node in body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name.startswith("test_"):
            yield [node.name]
        elif isinstance(node, ast.ClassDef):
            yield from ([node.name, *names] for names in python_tests(node.body))


def place(path: Path) -> str:
    if path.suffix == ".rs":
        manifest = next(folder / "Cargo.toml" for folder in path.parents if (folder / "Cargo.toml").exists())
        return package_name(manifest)
    return f"{path.parent.name}.{path.stem}" if path.suffix == ".java" else "go"


def declared(root: Path) -> Iterator[Declared]:
    for folder, folders, files in chain.from_iterable(os.walk(root / name) for name in FOLDERS):
        folders[:] = sorted(name for name in folders if name not in ("target", "site-packages") and not name.startswith("."))
        for path in (Path(folder, name) for name in sorted(files)):
            relative = path.relative_to(root)
            if path.suffix == ".py":
                for *classes, name in python_tests(ast.parse(path.read_bytes(), path).body):
                    dotted = ".".join([*relative.with_suffix("").parts, *classes])
                    yield Declared("::".join([str(relative), *classes, name]), (dotted, name))
            elif pattern := DECLARATIONS.get(path.suffix):
                yield from (Declared(f"{relative}::{name}", (place(path), name)) for name in pattern.findall(path.read_text("utf-8")))


def not_run(tests: Sequence[Declared], cases: Iterable[Case]) -> list[str]:
    counted = (case for case in cases if case.skipped is None or GOOD_REASON.search(case.skipped))
    # Several modules of a crate may have tests of one name, so these are counted.
    ran = Counter({(case.place, without_parameters(case.name)): key(case) for case in counted}.values())
    missing = Counter(test.key for test in tests) - ran
    return [f"{test.id} is in no tier" for test in tests if test.key in missing]


def check_all_but(left_out: tuple[str, ...], tests: Sequence[Declared], cases: Iterable[Case]) -> list[str]:
    """What is wrong with a run of `basic` and `full`. `left_out` has beginnings of ids."""
    stale = [f"{name} names no test" for name in left_out if not any(test.id.startswith(name) for test in tests)]
    return stale + not_run([test for test in tests if not test.id.startswith(left_out)], cases)
