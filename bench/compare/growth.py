"""Connects `scripts/compare overload growth` to bench/checks/growth."""

from checks.growth import check

__all__ = ["check"]
