#!/usr/bin/env python3
"""The same as `scripts/compare tls`."""

import sys

from lib import import_path  # noqa: F401  # isort: skip
from compare.main import command

if __name__ == "__main__":
    sys.exit(command("tls", sys.argv[1:]))
