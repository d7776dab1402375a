#!/usr/bin/env python3
"""The same as `scripts/compare bucket`."""

import sys

import harness_path  # noqa: F401
from compare.main import command

if __name__ == "__main__":
    sys.exit(command("bucket", sys.argv[1:]))
