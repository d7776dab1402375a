"""Variables that cross tests/isolation/run."""

import os
from collections.abc import Mapping
from pathlib import Path


def build_environment() -> dict[str, str]:
    """The user's own variables. Only for what builds or downloads, which needs the user's toolchains, caches and proxies."""
    if "TEST_CALLER_ENVIRON" not in os.environ:
        return dict(os.environ)
    entries = os.fsdecode(Path(os.environ["TEST_CALLER_ENVIRON"]).read_bytes()).split("\0")
    return dict(entry.split("=", 1) for entry in entries if "=" in entry)


def for_tests(variables: Mapping[str, str]) -> dict[str, str]:
    """What a build tool must be given so that the tests which it runs get these variables."""
    return {f"TEST_ENV_{name}": value for name, value in variables.items()}
