"""What an application has done and seen. Times are those of one monotonic clock, in the process that directs all drivers."""

import math
import time
from collections import Counter, defaultdict
from dataclasses import dataclass, field

from .model import Producer

#: Ledger and entry.
Position = tuple[int, int]


@dataclass
class Sent:
    producer: Producer
    number: int
    #: A producer waits for all receipts of a burst, so no batch has messages of two.
    burst: int
    kind: int
    key: str
    delay_millis: int
    payload: bytes
    at: float = field(default_factory=time.monotonic)
    #: unknown, confirmed or aborted.
    outcome: str = "unknown"
    #: How many of its sends have no receipt.
    unanswered: int = 0

    @property
    def is_interrupted(self) -> bool:
        return self.unanswered > 0

    @property
    def id(self) -> str:
        return f"{self.producer.name}.{self.number}"

    @property
    def properties(self) -> dict[str, str]:
        return {"id": self.id, "kind": str(self.kind)}


@dataclass
class Delivery:
    worker: int
    payload: bytes
    key: str
    properties: dict[str, str]
    #: LEDGER:ENTRY, if the client shows it.
    position: str
    redeliveries: int

    @property
    def id(self) -> str:
        return self.properties.get("id", "")


@dataclass(frozen=True)
class Chunk:
    uuid: str
    index: int
    count: int


@dataclass(frozen=True)
class Entry:
    position: Position
    #: The id of its message; empty for a batch.
    id: str
    chunk: Chunk | None = None
    #: It has a message that the consumers of a subscription leave to others.
    is_unselected: bool = False

    def __str__(self) -> str:
        part = f" chunk {self.chunk.index + 1} of {self.chunk.count}" if self.chunk else ""
        return f"{self.id or 'a batch'}{part} at {self.position[0]}:{self.position[1]}"


@dataclass
class Backlog:
    """Of a subscription on one partition or segment."""

    topic: str
    size: int
    #: All entries that a reader gets.
    stored: list[Entry]
    #: Those that are not acknowledged. None for a segment, whose cursors the admin API does not show.
    entries: list[Entry] | None


@dataclass
class Consumption:
    """Of one subscription."""

    deliveries: list[Delivery] = field(default_factory=list)
    dead_letters: list[Delivery] = field(default_factory=list)
    #: The ids that a worker has begun to acknowledge since the subscription last went back to the first message.
    finished: set[str] = field(default_factory=set)
    #: When each message was last acknowledged.
    settled_at: dict[str, float] = field(default_factory=dict)
    #: How often a worker has given each message back.
    failures: Counter[str] = field(default_factory=Counter)
    #: For each kind, until when the broker was told to discard it, by a selector or by clearing the backlog.
    waived_until: dict[int, float] = field(default_factory=dict)
    #: As last seen in the statistics.
    backlog: int | None = None
    #: As last inspected.
    remains: list[Backlog] | None = None
    #: When the backlog was last cleared; 0 = never.
    cleared_at: float = 0


@dataclass(frozen=True)
class Finding:
    topic: str
    subscription: str
    #: The name of the producer or consumer.
    client: str
    reason: str
    state: str
    sentence: str


@dataclass
class Diagnosis:
    asked_at: float
    answered_at: float
    findings: list[Finding]
    #: The application had finished its work, with all consumers open.
    is_last: bool = False


@dataclass
class TroubleCourse:
    """What has happened on the misfit's topic."""

    sent_at: dict[str, float] = field(default_factory=dict)
    #: For each subscription, when each message was last acknowledged.
    settled_at: defaultdict[str, dict[str, float]] = field(default_factory=lambda: defaultdict(dict))
    #: By when the broker must have named the misfit.
    due_at: float = math.inf
    #: Since when a refused misfit has been admitted.
    cured_at: float = math.inf


@dataclass
class History:
    sent: dict[str, Sent] = field(default_factory=dict)
    subscriptions: defaultdict[str, Consumption] = field(default_factory=lambda: defaultdict(Consumption))
    #: Who got which error from a client library.
    errors: list[tuple[str, str]] = field(default_factory=list)
    failed_opens: int = 0
    diagnoses: list[Diagnosis] = field(default_factory=list)
    trouble: TroubleCourse = field(default_factory=TroubleCourse)
    #: What has ended the application early.
    stalls: list[str] = field(default_factory=list)
    #: The topic's `discardedMessages`; None if the broker does not report them.
    discards: dict[str, int] | None = None
    #: For the report of a failure.
    statistics: object = None
    lines: list[str] = field(default_factory=list)

    def note(self, who: str, text: str) -> None:
        now = time.time()
        self.lines.append(f"{time.strftime('%H:%M:%S', time.gmtime(now))}.{int(now % 1 * 1000):03} {who}: {text}")

    def error(self, who: str, text: str) -> None:
        self.errors.append((who, text))
        self.note(who, f"error: {text}")
