"""The form of the tables of options, policies and settings.

A row is a list of values, one of which is drawn or none; a function of a `Context`; or an `Excluded`. None leaves the default."""

from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Any, Generic, TypeVar

from .exclusions import DISCONNECT
from .model import Producer, Subscription, selecting

T = TypeVar("T")


@dataclass(frozen=True)
class Excluded:
    reason: str


@dataclass
class Context(Generic[T]):
    it: T
    random: Random
    worker: int

    def one(self, *values: Any) -> Any:
        return self.random.choice(values)

    def maybe(self, *values: Any) -> Any:
        return self.one(*values) if self.random.random() < 0.4 else None


Table = dict[str, list[Any] | Callable[[Context[T]], Any] | Excluded]
ProducerTable = Table[Producer]
ConsumerTable = Table[Subscription]

CALLBACK = "it takes code of the application, which runs within the client"
LISTENER = "drivers call `receive`; this is another way to take messages from the same queue"
NON_DURABLE = "subscriptions that are not durable are drawn as readers"
GIVES_UP = "it makes the client give up during an outage, which the rules would take for a stall"
HAS_KEYS = "it acts only if a key is missing or wrong, and all clients have the right ones"
COMPACTED = "the rules have no model of a compacted view"
PART = "the rules expect a reader to begin at the first message and to get all keys"


def excluded(reason: str, names: str) -> dict[str, Any]:
    return dict.fromkeys(names.split(), Excluded(reason))


def when(condition: object, value: Any = True) -> Any:
    return value if condition else None


def draw_table(table: Table[T], it: T, seed: str, worker: int = 0) -> dict[str, Any]:
    """Each row has its own generator, so a new row leaves the other draws of a seed as they are."""
    drawn = {}
    for name, row in table.items():
        if not isinstance(row, Excluded):
            context = Context(it, Random(f"{seed}/{worker}/{name}"), worker)
            drawn[name] = context.maybe(*row) if isinstance(row, list) else row(context)
    return {name: value for name, value in drawn.items() if value is not None}


def consumer_properties(c: Context[Subscription]) -> Any:
    if c.it.selector not in ("keep", "drop"):
        return c.maybe({"team": "billing"})
    return selecting(c.it.kinds(c.worker)) | ({"jms.selector.reject.action": "drop"} if c.it.selector == "drop" else {})


def subscription_properties(c: Context[Subscription]) -> Any:
    return when(c.it.selector == "subscription" and not c.it.is_prepared, selecting(c.it.kinds(0)))


def hash_range(c: Context[Subscription]) -> list[int]:
    return [65536 * c.worker // c.it.size, 65536 * (c.worker + 1) // c.it.size - 1]


def queue_size(c: Context[Subscription]) -> Any:
    """A reader in Java or Python that reconnects keeps the permit of the entry that it has read last (docs/compatibility.md)."""
    loses_a_permit = c.it.type == "Reader" and c.it.language in ("java", "python") and c.it.app.has(*DISCONNECT)
    return c.one(2 if loses_a_permit else 1, 3, 10, 50, None)


def has_ack_receipts(c: Context[Subscription]) -> bool:
    """The same for all rows, because other options depend on it."""
    return Random(f"{c.it.app.seed}/{c.it.name}/responses").random() < 0.3


def consumer_name(c: Context[Subscription]) -> Any:
    return c.maybe(f"{c.it.name}-{c.worker}")


def producer_name(c: Context[Producer]) -> Any:
    return when(c.it.is_named, c.it.name)


def first_sequence_id(c: Context[Producer]) -> Any:
    """A named producer that began at a fixed id again would repeat its ids."""
    return when(not c.it.is_named, c.maybe(1, 1000))


def chunk_size(c: Context[Producer]) -> Any:
    return when(c.it.packing == "chunks", c.maybe(6000))


def send_timeout_millis(c: Context[Producer]) -> Any:
    """After a timeout within a chunked message, Java drops the chunks that it has queued, and confirms the message with the others."""
    is_unsafe = c.it.packing == "chunks" and c.it.language in ("java", "v5")
    return 0 if c.it.is_patient else 30_000 if is_unsafe else c.one(3000, 30_000)


def pending_messages(c: Context[Producer]) -> Any:
    """Each chunk counts, and all chunks of a message must fit."""
    return c.maybe(200) if c.it.packing == "chunks" else c.maybe(5, 200)
