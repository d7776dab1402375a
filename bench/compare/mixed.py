"""Connects `scripts/compare overload mixed` to bench/checks/mixed."""

from checks.mixed import check

__all__ = ["check"]
