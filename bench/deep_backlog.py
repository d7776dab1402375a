#!/usr/bin/env python3
"""The same as `scripts/compare deep-backlog`."""

import sys

import harness_path  # noqa: F401
from compare.main import command

if __name__ == "__main__":
    sys.exit(command("deep-backlog", sys.argv[1:]))
