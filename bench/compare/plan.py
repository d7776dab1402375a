"""What is run, and in which order."""

from dataclasses import dataclass

from .figures import by_load


@dataclass(frozen=True)
class Turn:
    """One start of one broker: it is warmed up if it has to be, measured at each rate, and stopped."""

    variant: str
    repetition: int
    rates: tuple

    def name(self, rate):
        """Stem of the files of one run; sorts by repetition."""
        return f"{self.repetition}-{self.variant}" + ("" if rate is None else f"-{rate or 'full'}")


def rotated(variants, repetition):
    """The order of one repetition, counted from 0."""
    shift = repetition % len(variants)
    return [*variants[shift:], *variants[:shift]]


def by_turns(variants, repetitions):
    """The order of all repetitions."""
    return [variant for repetition in range(repetitions) for variant in rotated(list(variants), repetition)]


def turns(variants, repetitions, rates):
    """Every variant once per repetition; each repetition begins with another one, so that none always has the same neighbours in
    time: what changes on the machine meanwhile meets all of them. Rates ascend, so that a saturated broker is measured last."""
    rates = tuple(sorted(rates, key=by_load)) or (None,)
    order = []
    for repetition in range(repetitions):
        for variant in rotated(variants, repetition):
            order.append(Turn(variant, repetition + 1, rates))
    return order


# Windows that have to agree: two may do so while the JIT compiler still has its best code to make.
AGREEING = 3


def settled(costs, within):
    """Whether a message cost the same in the last windows of a warm-up: from each to the next by less than the share `within`."""
    last = costs[-AGREEING:]
    return len(last) == AGREEING and all(before > 0 and abs(after - before) / before < within for before, after in zip(last, last[1:]))
