"""A parser for the answer of /metrics."""

import re
from collections import defaultdict

LINE = re.compile(r"(\w+)(?:\{(.*)\})? (\S+)")
LABEL = re.compile(r'(\w+)="((?:[^"\\]|\\.)*)"')


class Scrape:
    """All samples of one answer: values by name, each with its labels."""

    def __init__(self, text: str) -> None:
        self.samples = defaultdict(list)
        for line in text.split("\n"):
            if line and line[0] != "#":
                sample = LINE.fullmatch(line)
                assert sample, line
                name, labels, value = sample.groups()
                self.samples[name].append((dict(LABEL.findall(labels or "")), float(value)))

    def of(self, name: str, **labels: str) -> float | None:
        """The one value with exactly these labels beside those of cluster and namespace; None: there is none."""
        found = [value for has, value in self.samples[name]
                 if {key: each for key, each in has.items() if key not in ("cluster", "namespace")} == labels]
        assert len(found) <= 1, f"{name} {labels}: {found}"
        return found[0] if found else None
