"""Importing this lets the commands in scripts import the modules of tests/python and bench."""

import sys
from pathlib import Path

sys.path[:0] = [str(Path(__file__).resolve().parents[2] / folder) for folder in ("tests/python", "bench")]
