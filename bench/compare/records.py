"""From what a load under an official client recorded to a verdict and figures. The same code judges all brokers."""

import array
import math
from collections.abc import Sequence
from dataclasses import dataclass

from .figures import INVALID, VALID
from .load import Result
from .processes import Unable

FIELDS = 3
NS = 1_000_000_000


@dataclass(frozen=True)
class Records:
    """For each message that was sent, by its number: when its receipt and its first delivery came, and how often it was delivered.

    Times are nanoseconds since the round began; 0 is never. `strange` counts deliveries that were altered or not of this round.
    """

    receipts: Sequence[int]
    arrivals: Sequence[int]
    deliveries: Sequence[int]
    strange: int = 0


@dataclass(frozen=True)
class Usage:
    """Of the measured window: the cores that broker and load kept busy, and the broker's largest resident memory in bytes."""

    broker_cores: float
    load_cores: float
    rss: int


def parse(done: str, data: bytes) -> Records:
    """`done` is the load's line `done SENT STRANGE`; `data` has three native 64-bit numbers for each message."""
    words = done.split()
    if len(words) != 3 or not all(word.isdecimal() for word in words[1:]):
        raise Unable(f"the load said {done!r}, not 'done SENT STRANGE'")
    numbers, sent = array.array("q"), int(words[1])
    if len(data) != sent * FIELDS * numbers.itemsize:
        raise Unable(f"the load sent {sent} messages, but its records have {len(data)} bytes")
    numbers.frombytes(data)
    return Records(numbers[0::FIELDS], numbers[1::FIELDS], numbers[2::FIELDS], int(words[2]))


def faults(records: Records) -> list[str]:
    """Why a round is invalid. All of it counts, not only its measured window."""
    counts = {
        "lost": sum(1 for receipt, count in zip(records.receipts, records.deliveries, strict=True) if receipt and not count),
        "doubled": sum(count > 1 for count in records.deliveries),
        "without a receipt": sum(not receipt for receipt in records.receipts),
        "altered or of another round": records.strange,
    }
    found = [f"{count:,} {kind}" for kind, count in counts.items() if count]
    return found if records.receipts else [*found, "nothing was sent"]


def percentile(ordered: Sequence[float], share: float) -> float | None:
    return ordered[math.ceil(share * len(ordered)) - 1] if ordered else None


def latencies(times: Sequence[int], rate: int, lead: float) -> list[float]:
    """Ascending, in milliseconds from when each message was due, of those that were due after the lead."""
    return sorted((times[number] - number * NS / rate) / 1e6 for number in range(math.ceil(lead * rate), len(times)) if times[number])


def per_second(times: Sequence[int], lead: float, seconds: float) -> float:
    begin, end = lead * NS, (lead + seconds) * NS
    return sum(begin < time <= end for time in times) / seconds


def judge(records: Records, usage: Usage, rate: int, lead: float, seconds: float) -> Result:
    """Figures have the names that `load.read` gives them. What is done is both answered and delivered."""
    published, delivered = per_second(records.receipts, lead, seconds), per_second(records.arrivals, lead, seconds)
    done = min(published, delivered)
    numbers: dict[str, float | None] = {"offered": rate, "achieved": done, "published": published, "delivered": delivered, "rss": usage.rss}
    for side, cores in (("broker", usage.broker_cores), ("load", usage.load_cores)):
        numbers |= {f"{side}_share": cores, f"{side}_cpu": cores * 1e6 / done if done else None}
    for side, times in (("publish", records.receipts), ("delivery", records.arrivals)):
        ordered = latencies(times, rate, lead)
        numbers |= {f"{side}_{name}": percentile(ordered, share) for name, share in (("p50", 0.5), ("p99", 0.99), ("p999", 0.999))}
    found = faults(records)
    return Result(INVALID if found else VALID, "; ".join(found), numbers)
