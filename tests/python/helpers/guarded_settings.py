"""Settings whose change a broker refuses until `vela allow-settings` permits it."""

import shlex

KEEP = ("--default-retention-time-in-minutes=-1", "--default-retention-size-in-mb=-1")


def allowance(refusal: str) -> list[str]:
    """The arguments of the command that a refused start has printed."""
    return shlex.split(refusal.rsplit("vela allow-settings", 1)[1])
