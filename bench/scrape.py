#!/usr/bin/env python3
"""The same as `scripts/compare scrape`."""

import sys

import harness_path  # noqa: F401
from compare.main import command

if __name__ == "__main__":
    sys.exit(command("scrape", sys.argv[1:]))
