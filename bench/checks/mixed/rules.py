"""The verdicts, as functions of what was observed."""

import itertools
import re
import signal
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from compare.case import MIB
from compare.limited import LONGEST_TURN
from compare.servers import ENTRY_OVERHEAD

from ..healthy.clients import BYTES_A_SECOND, MOST_SECONDS, TOUR_BYTES, judge
from ..healthy.process import ClientProcess
from .draw import KIB, Application, Installation

#: The CPU time finds work that the broker does not count, and is too long for noise to reach.
TURN_WORK, TURN_SECONDS = 20_000, 0.2
SEGMENT_MIB, LEDGER_MIB = 16, 2
#: A broker that refuses may still hold this part of its limit in dispensable memory: its buffers alone have a floor of 8 MiB.
DISPENSABLE_PART = 1 / 8
#: The least that a loaded topic and a subscription take, by broker/messaging/engine/src/base/cost.rs.
TOPIC_BYTES, SUBSCRIPTION_BYTES = 2 * KIB, KIB
#: What a subscription with the clients' selector is charged under `deliveries` before any message, at least.
SELECTOR_BYTES = 9 * KIB
WAITS = ("cluster_held_bytes", "cluster_journal_wait_seconds", "index_extents", "memory_throttles_total")
SERIES = re.compile(r'^((?:vela|pulsar_broker)_\w+)(?<!_bucket)(?:\{\w+="([^"]*)".*\})? (\S+)$', re.MULTILINE)


@dataclass(frozen=True)
class Verdict:
    #: None if the seed has ended before the rule could be judged.
    holds: bool | None
    evidence: str


NOT_REACHED = Verdict(None, "not reached")


@dataclass(frozen=True)
class Life:
    """A process under the limit. It has a status if it has ended by itself, or for its memory."""

    name: str
    peak_mib: float
    status: int | None = None

    @property
    def has_failed(self) -> bool:
        return self.status not in (None, 0, -signal.SIGKILL)


@dataclass(frozen=True)
class Use:
    """At most so much is used by the clients."""

    topics: int = 0
    subscriptions: int = 0
    scheduled_bytes: int = 0
    selectors: int = 0


class Sample:
    """One scrape. Asking for a metric that it lacks is an error, so that no rule passes because a name has changed."""

    def __init__(self, text: str, moment: str, use: Use) -> None:
        self.moment, self._use = moment, use
        #: By name, and by the value of the first label.
        self.series: dict[str, dict[str, float]] = {}
        for name, label, value in SERIES.findall(text):
            self.series.setdefault(name, {})[label] = float(value)

    def total(self, name: str) -> float:
        return sum(self.series[name].values())

    @property
    def refusals(self) -> float:
        return self.total("vela_memory_refusals_total")

    @property
    def longest_turn(self) -> float:
        return max(self.series[LONGEST_TURN].values())

    @property
    def largest_turn(self) -> float:
        return max(self.series["vela_core_largest_turn_work"].values())

    @property
    def dispensable(self) -> dict[str, float]:
        used = self.series["vela_memory_used_bytes"]
        # Half as much again for their names.
        needed = 1.5 * (self._use.topics * TOPIC_BYTES + self._use.subscriptions * SUBSCRIPTION_BYTES)
        deliveries = max(0, used["deliveries"] - self._use.selectors * SELECTOR_BYTES)
        return {"cache": self.series["vela_buffer_memory_bytes"]["cache"],
                "scheduled messages": min(deliveries, self._use.scheduled_bytes),
                "loaded idle topics": max(0, used["topics"] - needed)}

    @property
    def waits(self) -> str:
        """What the broker's clients may be waiting for."""
        figures = {name: max(self.series.get(f"vela_{name}", {}).values(), default=0) for name in WAITS}
        figures |= self.series["vela_throttled_connections"]
        return " ".join(f"{name}={value:.3g}" for name, value in figures.items() if value)

    def __str__(self) -> str:
        return f"{self.moment}: {largest(self.series['vela_memory_used_bytes'])} ({largest(self.series['vela_buffer_memory_bytes'])})"


def largest(sizes: dict[str, float]) -> str:
    return ", ".join(f"{name} {size / MIB:.0f}" for name, size in sorted(sizes.items(), key=lambda each: -each[1])[:3]) + " MiB"


def memory(lives: Sequence[Life], limit_mib: int) -> Verdict:
    beyond = [life for life in lives if life.peak_mib > limit_mib or life.status == -signal.SIGKILL]
    peaks = ", ".join(f"{life.name} {life.peak_mib:.0f}{' and killed' * (life in beyond)}" for life in lives)
    return Verdict(not beyond, f"peaks of {limit_mib} MiB: {peaks}") if lives else NOT_REACHED


def volume_bytes(it: Installation) -> int:
    """Room for all that is published and for a sorted copy, beside the segments and the reserve of each shard."""
    published = sum(each.published_bytes + 100 * each.entries for each in it.applications)
    published += sum(each.published_bytes for each in it.offenders)
    # What the healthy clients publish is acknowledged at once, and stays only until the next sort.
    passing = TOUR_BYTES + BYTES_A_SECOND * it.sorting_seconds
    return 3 * published + passing + (it.shards + 1) * 8 * SEGMENT_MIB * MIB


def kept_bytes(it: Application) -> int:
    """What a topic with a retention may store: that size, the ledger that reaches beyond it, and the open one.
    Ledgers grow with their number, so each counts twice."""
    return it.retention_mib * MIB + 2 * (2 * LEDGER_MIB * MIB + it.size)


def file_bytes(it: Installation, stored: float) -> float:
    """The bound of docs/storage.md, with two segments of copies and the unused end of each segment."""
    segment, block = SEGMENT_MIB * MIB, max(MIB, *(each.size for each in it.applications))
    live = stored + ENTRY_OVERHEAD * sum(each.entries for each in it.applications)
    return 1.3 * live * segment / (segment - block) + 4 * segment * it.shards


def disk(sizes: dict[str, tuple[float, float]], samples: Iterable[Sample]) -> Verdict:
    """`sizes` has what something takes, and what it may."""
    if full := next((each for each in samples if any(each.series.get("vela_shard_disk_full", {}).values())), None):
        return Verdict(False, f"the volume was full at {full.moment}")
    return Verdict(all(size <= most for size, most in sizes.values()),
                   ", ".join(f"{name} {size / MIB:.0f} of {most / MIB:.0f} MiB" for name, (size, most) in sizes.items()) or "no bound")


def healthy(processes: Sequence[ClientProcess], stages: Sequence[tuple[float, str]], scale: float) -> Verdict:
    """`stages` has what went on from each time on."""
    holds, evidence = judge(processes, MOST_SECONDS * scale)
    if longest := max((each.longest for each in processes if each.longest), default=None):
        moment = next((stage for began, stage in reversed(stages) if began <= longest.began), "the start")
        return Verdict(holds, f"at {moment}: {evidence}")
    return Verdict(False, evidence) if any(each.failures for each in processes) else NOT_REACHED


def refusals(histories: Sequence[Sequence[Sample]], given_up: int, limit_mib: int) -> Verdict:
    """Each history is of one process. Memory counts as held during a refusal if the scrapes before and after it both show it."""
    def held(sample: Sample) -> float:
        return sum(sample.dispensable.values())

    if not histories:
        return NOT_REACHED
    spans = [(min(pair, key=held), count) for history in histories for pair in itertools.pairwise(history)
             if (count := pair[1].refusals - pair[0].refusals)]
    if not spans:
        return Verdict(not given_up, f"{given_up} clients gave up, but no refusal for memory is counted" if given_up else "none")
    wrong = sum(count for sample, count in spans if held(sample) > limit_mib * MIB * DISPENSABLE_PART)
    worst = max((sample for sample, _ in spans), key=held)
    return Verdict(not wrong, f"{wrong:.0f} of {sum(count for _, count in spans):.0f} were needless, {given_up} clients gave up; "
                              f"dispensable: {largest(worst.dispensable)} at {worst}")


def turns(samples: Sequence[Sample], scale: float) -> Verdict:
    if not samples:
        return NOT_REACHED
    largest, longest = max(samples, key=lambda each: each.largest_turn), max(samples, key=lambda each: each.longest_turn)
    return Verdict(largest.largest_turn <= TURN_WORK and longest.longest_turn <= TURN_SECONDS * scale,
                   f"{largest.largest_turn:.0f} of {TURN_WORK} units at {largest.moment}; "
                   f"{longest.longest_turn * 1000:.1f} ms at {longest.moment}")
