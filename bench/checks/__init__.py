"""Checks that a broker stays within its memory and disk. They pass or fail, whereas `compare` measures."""
