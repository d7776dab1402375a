"""The programs of earlier releases stay as they are, and the full tier compiles them."""

import re
from hashlib import sha256

from . import plan
from .step import ROOT

PROGRAMS = ROOT / "tests/released/programs"
#: They contradict the programs of 0.2.0. docs/internals/releasing.md lists the differences.
NOT_COMPILED = {"6852c6ad/main.rs", "6852c6ad/superseded.rs"}


def recorded():
    return {name: checksum for checksum, name in map(str.split, (PROGRAMS / "SHA256SUMS").read_text().splitlines())}


def test_no_released_program_has_changed():
    found = {str(path.relative_to(PROGRAMS)): sha256(path.read_bytes()).hexdigest() for path in PROGRAMS.rglob("*.rs")}
    assert found == recorded(), "released programs never change: restore the file, and the API that it uses"


def test_the_full_tier_compiles_the_released_programs():
    modules = re.findall(r'^#\[path = "\.\./programs/(.+)"\]\nmod ', (ROOT / "tests/released/src/lib.rs").read_text(), re.MULTILINE)
    assert set(modules) == recorded().keys() - NOT_COMPILED
    assert any("vela-released/programs" in step.command for step in plan.FULL)
