"""Finds the brokers of a step that run in the checkout, where they would see the user's ./data."""

import os
from collections.abc import Container, Iterator
from contextlib import suppress
from pathlib import Path

from .step import ROOT

#: Every step gets this. A broker inherits it only past tests/isolation/run, and then refuses to start with this path in its error.
TRIPWIRE = {"VELA_CONF": "/a test must start its broker under tests/isolation/run"}


def parent(pid: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[1])


def in_checkout(steps: Container[int]) -> Iterator[tuple[int, str]]:
    """For each such broker, the process id of its step and a description. The user's own broker descends from no step."""
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        # A process may end at any moment, or belong to another user.
        with suppress(FileNotFoundError, ProcessLookupError, PermissionError):
            if not os.readlink(f"/proc/{pid}/exe").endswith("/vela"):
                continue
            if not (folder := Path(os.readlink(f"/proc/{pid}/cwd"))).is_relative_to(ROOT):
                continue
            words = Path(f"/proc/{pid}/cmdline").read_text(errors="replace").replace("\0", " ").strip()
            ancestor = pid
            while ancestor and ancestor not in steps:
                ancestor = parent(ancestor)
            if ancestor:
                yield ancestor, f"a broker ran in the checkout, in {folder}: {words}"
