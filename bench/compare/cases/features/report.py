"""The figures of the operations, their tables, and the verdicts on them."""

import statistics
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from ... import table
from ...case import digits

GROWTH = 10
#: The medians of wall time and CPU time, as multiples of Pulsar's.
MEDIAN_TARGETS = {"wall": 0.33, "cpu": 0.15}
TITLES = {"wall": "time", "cpu": "CPU time"}
#: An operation is slower than Pulsar's if it exceeds both: a factor, and a difference in milliseconds.
SLOWER_FACTOR, SLOWER_MS = 1.1, 2
#: The cost may grow by this much more than the size. Below NOISE_MS, a cost at the usual size is no basis for a factor.
GROWTH_ALLOWANCE, NOISE_MS = 1.5, 3
#: For each site of Vela, the Pulsar that it is judged against.
PEERS = {"single": "pulsar", "cluster": "pulsar-replicated", "bucket-journal": None}


class Cost(NamedTuple):
    """Milliseconds: the wall time, the CPU time of the servers, and that of the client."""

    wall: float
    cpu: float
    client: float


def median_cost(costs: Sequence[Cost]) -> Cost:
    return Cost(*map(statistics.median, zip(*costs, strict=True)))


def both(values: Sequence[float]) -> str:
    return " / ".join(f"{each:,.{digits(each)}f}" for each in values)


class Pair(NamedTuple):
    """The costs of an operation at its usual `size`, and at GROWTH times that size."""

    size: int
    usual: Cost
    large: Cost

    def __str__(self) -> str:
        return f"n = {self.sizes()}: {both(self.of('wall'))} ms, {both(self.of('cpu'))} CPU ms"

    def sizes(self) -> str:
        return f"{self.size:,} / {GROWTH * self.size:,}"

    def of(self, figure: str) -> tuple[float, float]:
        return getattr(self.usual, figure), getattr(self.large, figure)

    def ratios(self, other: "Pair", figure: str) -> list[float]:
        return [ours / theirs for ours, theirs in zip(self.of(figure), other.of(figure), strict=True) if theirs]

    def is_slower(self, other: "Pair") -> bool:
        return any(ours > max(SLOWER_FACTOR * theirs, theirs + SLOWER_MS)
                   for ours, theirs in zip(self.of("wall"), other.of("wall"), strict=True))

    def growth(self, figure: str) -> float:
        usual, large = self.of(figure)
        return large / max(usual, NOISE_MS)


#: By site and operation.
Results = dict[str, dict[str, Pair]]
#: What, must, measured, and whether the target is met.
Verdict = tuple[str, str, str, bool | None]


def peer_of(results: Results, site: str) -> str | None:
    """The Pulsar whose figures are shown beside those of a site."""
    return next((name for name in (PEERS[site], "pulsar") if name in results), None) if site in PEERS else None


def site_table(results: Results, site: str) -> str:
    peer = peer_of(results, site)
    rows = [[site, "n", "ms", "CPU ms", "client's CPU ms", *(f"{title} x {peer}" for title in TITLES.values() if peer)]]
    for name, pair in results[site].items():
        rows.append([name, pair.sizes(), *(both(pair.of(figure)) for figure in Cost._fields)])
        if peer:
            theirs = results[peer].get(name)
            rows[-1] += [both(pair.ratios(theirs, figure)) if theirs else "" for figure in TITLES]
    return str(table.markdown(rows))


def named(found: list[str]) -> str:
    return f"{len(found)}: {', '.join(found)}" if found else "none"


def against(results: Results, site: str, peer: str) -> Iterator[Verdict]:
    shared = {name: (pair, results[peer][name]) for name, pair in results[site].items() if name in results[peer]}
    if not shared:
        return

    def verdict(what: str, must: str, measured: str, met: bool) -> Verdict:
        return (f"{site}: {what}", must, measured, met) if peer == PEERS[site] else (f"{site}: {what}", "", measured, None)

    slower = sorted(((max(ours.ratios(theirs, "wall")), name) for name, (ours, theirs) in shared.items() if ours.is_slower(theirs)),
                    reverse=True)
    yield verdict(f"slower than {peer}", "none", named([f"{name} ({ratio:.1f} x)" for ratio, name in slower]), not slower)
    for figure, most in MEDIAN_TARGETS.items():
        median = statistics.median(ratio for ours, theirs in shared.values() for ratio in ours.ratios(theirs, figure))
        yield verdict(f"median {TITLES[figure]} against {peer}", f"at most {most} x", f"{median:.2f} x of {len(shared)} operations",
                      median <= most)


def verdicts(results: Results) -> Iterator[Verdict]:
    for site in (name for name in results if name in PEERS):
        steep = [f"{name} ({title} {pair.growth(figure):.0f} x)" for name, pair in results[site].items()
                 for figure, title in TITLES.items() if pair.growth(figure) > GROWTH_ALLOWANCE * GROWTH]
        yield f"{site}: costs that grow faster than the size", "none", named(steep), not steep
        if peer := peer_of(results, site):
            yield from against(results, site, peer)
