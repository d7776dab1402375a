"""Finding the broker, and the servers that scripts/setup provides."""

import functools
import os
import shutil
import subprocess
from pathlib import Path

from harness.isolation import build_environment

ROOT = Path(__file__).resolve().parents[3]
TOOLS = str(ROOT / "target/tools/bin")


def newest_build() -> Path:
    """The folder of the broker that was built last."""
    return Path(subprocess.check_output([ROOT / "tests/runner/newest-build"], text=True).removesuffix("\n"))


@functools.cache
def program(name: str, step: str) -> str:
    """The path of a program. Runs `scripts/setup STEP` unless the PATH comes from that script and has the program."""
    if TOOLS not in os.get_exec_path() or not shutil.which(name):
        subprocess.run([ROOT / "scripts/setup", step], env=build_environment(), stdout=subprocess.DEVNULL, check=True)
    found = shutil.which(name, path=TOOLS) or shutil.which(name)
    if not found:
        raise FileNotFoundError(f"scripts/setup {step} did not provide {name}")
    return found
