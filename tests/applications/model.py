"""What a seed draws: an application with its producers and subscriptions, and the installation that it shares with its neighbours."""

from dataclasses import dataclass, field
from typing import Any

LANGUAGES = ("python", "java", "go", "v5", "rust")
SITES = ("single", "regions", "postgres")
#: So many consecutive seeds share an installation.
NEIGHBOURS = 25
#: For so long applications send and things go wrong.
ACTIVE_SECONDS = 12
#: Each message has a property `kind` with one of these values, for selectors.
KINDS = frozenset(range(4))
#: Stands for the folder of the key files in options.
KEYS = "$KEYS"
PUBLIC_KEY, PRIVATE_KEY = f"{KEYS}/public.pem", f"{KEYS}/private.pem"
#: The name of a client that is stuck or refused on purpose, and of its subscription.
MISFIT = "misfit"
#: What can be wrong with it, and the reason that the broker must give.
TROUBLES = {
    "silent": "awaiting-acks", "forgetful": "awaiting-acks", "frozen": "no-permits",
    "name": "refused-busy", "exclusive": "refused-busy", "producer_schema": "refused-schema", "consumer_schema": "refused-schema",
}


@dataclass
class Trouble:
    #: A consumer acknowledges nothing (silent) or all but one message (forgetful), or takes none (frozen). The others are refused.
    kind: str
    language: str
    type: str
    #: Messages keep arriving.
    has_traffic: bool

    @property
    def is_stuck(self) -> bool:
        return not TROUBLES[self.kind].startswith("refused")


@dataclass
class Installation:
    number: int
    site: str
    settings: dict[str, Any]
    #: Names of methods of `Site`.
    faults: list[str]


@dataclass
class Application:
    seed: int
    installation: Installation = field(repr=False)
    #: plain, partitioned or scalable.
    shape: str
    #: Of `draw.FEATURES`.
    features: list[str]
    #: Names of methods of `Operator`.
    actions: list[str]
    policies: dict[str, Any] = field(default_factory=dict)
    trouble: Trouble | None = None
    producers: list["Producer"] = field(default_factory=list, repr=False)
    subscriptions: list["Subscription"] = field(default_factory=list, repr=False)

    def has(self, *names: str) -> bool:
        """Whether one of these is its shape, site, feature, action or fault."""
        return not {self.shape, self.installation.site, *self.features, *self.actions, *self.installation.faults}.isdisjoint(names)

    @property
    def tenant(self) -> str:
        return f"app-{self.seed}"

    @property
    def topic(self) -> str:
        return f"{'topic' if self.shape == 'scalable' else 'persistent'}://{self.tenant}/main/t"

    @property
    def trouble_topic(self) -> str:
        return f"persistent://{self.tenant}/side/trouble"

    @property
    def path(self) -> str:
        """The topic in the admin API."""
        return self.topic.replace("topic://", "scalable://")


@dataclass
class Party:
    app: Application = field(repr=False)
    name: str
    language: str


@dataclass
class Producer(Party):
    region: int
    #: single, batches, key_batches or chunks.
    packing: str
    is_named: bool
    #: The application sets the sequence ids, and sends again what may have been lost.
    is_numbered: bool
    #: Its sends wait for room and have no timeout.
    is_patient: bool
    is_transactional: bool
    is_exclusive: bool
    options: dict[str, Any] = field(default_factory=dict)

    @property
    def batches(self) -> bool:
        return self.packing in ("batches", "key_batches")

    @property
    def reorders_first_sends(self) -> bool:
        """In a transaction, its sends to a partition can overtake each other until one is confirmed (docs/compatibility.md)."""
        return self.is_transactional and self.language in ("java", "v5")


@dataclass
class Subscription(Party):
    #: Exclusive, Failover, Shared, Key_Shared or Reader. In the V5 API, Shared is a queue, Failover a stream and Reader a checkpoint.
    type: str
    size: int
    #: ack, cumulative or transaction.
    success: str
    #: What a worker does about a message that fails: nack, later (the retry topic) or timeout. With "" none fails.
    failure: str
    #: Redeliveries before a message becomes a dead letter; 0 = no limit.
    retries: int
    #: "", subscription, or what its consumers' selectors do with other messages: keep or drop.
    selector: str
    has_index_acks: bool
    #: For Key_Shared: auto, sticky or unordered.
    key_mode: str
    #: How consumers name the topic: name, list or pattern.
    naming: str
    is_replicated: bool
    #: An operator creates it.
    is_prepared: bool
    #: Its consumers start after the producers.
    is_late: bool
    #: Names of methods of `Team`.
    actions: list[str]
    #: With `success` "transaction": half of the acknowledgments are outside transactions.
    mixes_acks: bool = False
    #: For each worker.
    options: list[dict[str, Any]] = field(default_factory=list)

    @property
    def builder(self) -> str:
        if self.language == "v5":
            return {"Shared": "queue", "Failover": "stream", "Reader": "checkpoint"}[self.type]
        return "reader" if self.type == "Reader" else "consumer"

    @property
    def is_shared(self) -> bool:
        return self.type in ("Shared", "Key_Shared")

    @property
    def is_divided(self) -> bool:
        """Whether its workers select different messages."""
        return self.type == "Shared" and self.selector == "keep"

    @property
    def keeps_unselected(self) -> bool:
        """Whether some messages wait for a consumer that never comes."""
        return self.selector == "keep" and not self.is_divided

    @property
    def drops_chunks(self) -> bool:
        """Whether a reconnect within a chunked message makes its client pass over that message, until it is opened again.

        The Python client takes the repeated first chunk for damage."""
        return any(it.packing == "chunks" for it in self.app.producers) and self.language == "python"

    @property
    def drops_replay(self) -> bool:
        """Whether its client leaves the replay after a reset in the backlog, until it is opened again (docs/compatibility.md)."""
        return (self.language, self.success) == ("go", "cumulative") and "reset" in self.actions

    @property
    def dead_topic(self) -> str:
        return f"persistent://{self.app.tenant}/side/{self.name}-dead"

    @property
    def retry_topic(self) -> str:
        return f"persistent://{self.app.tenant}/side/{self.name}-retry"

    def kinds(self, worker: int) -> frozenset[int]:
        """What a worker is sent at first."""
        if self.is_divided:
            return frozenset(kind for kind in KINDS if kind % self.size == worker)
        return frozenset({1, 2}) if self.selector else KINDS


def selecting(kinds: frozenset[int]) -> dict[str, str]:
    return {"jms.filtering": "true", "jms.selector": " OR ".join(f"kind = {kind}" for kind in sorted(kinds))}
