"""The workloads and rows of `scripts/compare peers`, and their order."""

from collections.abc import Mapping
from dataclasses import dataclass

from .brokers import VELA
from .figures import BARE_LOOP
from .options import PULSAR

NATS, KAFKA = "nats-jetstream", "apache-kafka"
MODES = {"synced": True, "unsynced": False}


@dataclass(frozen=True)
class Workload:
    """The default rate, and the flags of the load that differ from the scenario `iot`."""

    rate: int
    shape: Mapping[str, int]


WORKLOADS = {
    "iot": Workload(2000, {"linger-ms": 0}),
    "batched": Workload(20_000, {"linger-ms": 10, "size": 1024, "clients": 1, "window": 8000}),
}


@dataclass(frozen=True)
class Setup:
    """A server and its load. `flags` are the load's own; `jit` names the figures that a warm-up has to see settle."""

    server: str
    flags: tuple[str, ...]
    jit: tuple[str, ...] = ()


SETUPS = {
    BARE_LOOP: Setup(BARE_LOOP, ("--protocol", "floor")),
    VELA: Setup(VELA, ("--protocol", "pulsar")),
    PULSAR: Setup(PULSAR, ("--protocol", "pulsar"), ("broker_cpu",)),
    NATS: Setup(NATS, ("--protocol", "nats")),
    f"{NATS}-ack-all": Setup(NATS, ("--protocol", "nats-ack-all")),
    KAFKA: Setup(KAFKA, ("--batch-size", "0"), ("broker_cpu", "load_cpu")),
    f"{KAFKA}-batching": Setup(KAFKA, ("--batch-size", "16384"), ("broker_cpu", "load_cpu")),
}
BROKERS = [name for name in SETUPS if name != BARE_LOOP]
DEFAULT_BROKERS = [VELA, NATS, PULSAR, KAFKA]


@dataclass(frozen=True)
class Row:
    """One start of one broker. Its CPU time is a multiple of that of the bare loop with the same `group`."""

    broker: str
    synced: bool
    group: int

    @property
    def setup(self) -> Setup:
        return SETUPS[self.broker]

    @property
    def variant(self) -> str:
        return self.broker if self.broker == BARE_LOOP else f"{self.broker} {'synced' if self.synced else 'unsynced'}"

    @property
    def name(self) -> str:
        """Stem of its files."""
        return f"{self.group}-{self.variant.replace(' ', '-')}"


def rows(brokers: list[str], modes: list[str], repetitions: int) -> list[Row]:
    """Each broker's rows follow a run of the bare loop, so that a multiple compares figures of the same minutes."""
    order = []
    for group, broker in enumerate(brokers * repetitions, 1):
        order += [Row(BARE_LOOP, True, group), *(Row(broker, MODES[mode], group) for mode in modes)]
    return order
