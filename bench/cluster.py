#!/usr/bin/env python3
"""The same as `scripts/compare cluster`."""

import sys

import harness_path  # noqa: F401
from compare.main import command

if __name__ == "__main__":
    sys.exit(command("cluster", sys.argv[1:]))
