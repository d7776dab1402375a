"""What a seed stands for. A change here gives each seed another meaning, also those that tests/runner/plan.py names."""

import math
from collections.abc import Callable
from dataclasses import dataclass, fields, replace
from random import Random

from compare.case import MIB

from ..healthy.clients import NAMESPACE
from .offenders import Offender, Patterns, SchemaChecks, Searches, SelectorRestarts, SilentFrames, SlowWorkers

KIB = 1 << 10
WEEK = 7 * 86_400
LARGEST_MESSAGE = 5_000_000
#: The limits in MiB, and the factor of their sizes. It is less than the ratio of the limits, so that a seed stays short.
LIMITS = {128: 1, 512: 2}
#: What further subscriptions and readers may bring an application to, before that factor.
MOST_DELIVERIES, MOST_DELIVERED_BYTES, MOST_CONSUMERS = 150_000, 400 * MIB, 8000
#: What one may publish to a cluster, where the bucket takes its CPU time from the same machine.
MOST_CLUSTER_BYTES = 80 * MIB
#: The speeds of slow readers in bytes a second: 100 kbit/s to 1.6 Mbit/s.
SLOW_SPEEDS = (12_500, 25_000, 50_000, 100_000, 200_000)


@dataclass(frozen=True)
class Application:
    """The clients of one namespace. A policy or a speed of 0 is none."""

    name: str = ""
    tenant: str = ""
    #: It begins when the others have done their work. Their clients stay connected.
    is_late: bool = False
    #: It uses its topics a few at a time, and leaves them idle.
    leaves: bool = False
    topics: int = 1
    partitions: int = 0
    #: The connections of its producers. There is a producer for each of them, or for each partition if those are more.
    connections: int = 1
    #: Of each producer.
    messages: int = 1
    size: int = 100
    delay_seconds: int = 0
    #: Of each topic. Each subscription and reader has one connection to a broker, for all topics.
    subscriptions: int = 1
    subscription_type: str = "Shared"
    readers: int = 0
    #: Subscriptions whose consumers are away, and readers that give permits and never read their socket.
    absent: int = 0
    idle_readers: int = 0
    #: Readers whose links stay slow for the whole run. They have to stay connected, but need not get everything.
    slow_readers: int = 0
    #: Its subscriptions' consumers select only the last message of each producer, and "drop" or "keep" the others.
    selector: str = ""
    permits: int = 1000
    #: Its consumers begin when all is published.
    catches_up: bool = False
    tls: bool = False
    #: Bytes a second of each link. These speeds and the rates end after `slow_seconds`.
    uplink: int = 0
    downlink: int = 0
    publish_rate: int = 0
    dispatch_rate: int = 0
    slow_seconds: int = 3
    holding_quota: int = 0
    evicting_quota: int = 0
    retention_mib: int = 0
    ttl_seconds: int = 0

    @property
    def namespace(self) -> str:
        return f"{self.tenant}/{self.name}"

    @property
    def width(self) -> int:
        """Its topics, with each partition as one."""
        return self.topics * max(1, self.partitions)

    @property
    def entries(self) -> int:
        return max(self.width, self.connections) * self.messages

    @property
    def published_bytes(self) -> int:
        return self.entries * self.size

    def topic_names(self) -> list[str]:
        endings = [f"-partition-{number}" for number in range(self.partitions)] or [""]
        return [f"persistent://{self.namespace}/t{number}{ending}" for number in range(self.topics) for ending in endings]

    def __str__(self) -> str:
        drawn = (f"{each.name}={value}" for each in fields(self)[2:] if (value := getattr(self, each.name)) != each.default)
        return f"{self.namespace}: {' '.join(drawn)}"


@dataclass(frozen=True)
class Installation:
    seed: int
    limit_mib: int
    features: frozenset[str]
    brokers: int
    cores: int
    shards: int
    sorting_seconds: int
    applications: tuple[Application, ...]
    #: The tenant of a large application. It also has the offenders, and half of the healthy clients.
    shared_tenant: str
    offenders: tuple[Offender, ...]

    def __str__(self) -> str:
        small = [each for each in self.applications if each.name == "small"]
        return "\n  ".join([
            f"seed {self.seed}: {self.limit_mib} MiB, brokers={self.brokers} cores={self.cores} shards={self.shards} "
            f"sorting_seconds={self.sorting_seconds}, {len(small)} small tenants; {', '.join(sorted(self.features))}",
            *(str(each) for each in self.applications if each not in small),
            f"{self.shared_tenant}/{NAMESPACE}", *(f"{self.shared_tenant}/{each}" for each in self.offenders)])


def between(random: Random, least: float, most: float) -> int:
    """Each order of magnitude is equally likely."""
    return round(math.exp(random.uniform(math.log(least), math.log(most))))


def many_connections(random: Random, factor: int) -> Application:
    connections, burst = between(random, 800, 2200) * factor, between(random, 48 * KIB, 96 * KIB)
    messages = between(random, 8, 80_000 * factor / connections)
    return Application(connections=connections, topics=between(random, 1, 8), messages=messages, size=burst // messages)


def many_bytes(random: Random, factor: int) -> Application:
    size = between(random, 64 * KIB, LARGEST_MESSAGE)
    entries = between(random, 120 * MIB, 280 * MIB) * factor // size
    topics = min(2000, between(random, entries / 4, entries))
    return Application(topics=topics, connections=between(random, 1, 32), messages=round(entries / topics), size=size)


def many_messages(random: Random, factor: int) -> Application:
    topics = between(random, 1, 16)
    return Application(topics=topics, messages=between(random, 50_000, 150_000) * factor // topics, size=between(random, 10, 200))


def many_backlogs(random: Random, factor: int) -> Application:
    topics = between(random, 100, 400) * factor
    return Application(topics=topics, connections=between(random, 1, 8), messages=between(random, 25_000, 50_000) * factor // topics,
                       size=between(random, 700, 3000))


def many_topics(random: Random, factor: int) -> Application:
    """The only size that may be beyond what the limit has room for."""
    return Application(topics=between(random, 4000, 10_000) * factor, connections=between(random, 1, 50), size=between(random, 10, 2000))


def many_subscriptions(random: Random, _factor: int) -> Application:
    absent = between(random, 15, 125)
    return Application(topics=between(random, 40_000, 110_000) // absent, subscriptions=0, absent=absent, leaves=True)


def much_history(random: Random, _factor: int) -> Application:
    """Many times what its policies keep."""
    topics, size, retention = between(random, 1, 3), between(random, 8 * KIB, MIB), between(random, 2, 5)
    kept = Application(topics=topics, size=size, messages=between(random, 70 * MIB, 140 * MIB) // topics // size, retention_mib=retention)
    away = replace(kept, subscriptions=0, absent=1)
    return random.choice([kept, replace(away, ttl_seconds=2), replace(away, evicting_quota=retention * MIB // 2)])


SIZES: dict[str, Callable[[Random, int], Application]] = {
    "connections": many_connections, "bytes": many_bytes, "messages": many_messages, "backlogs": many_backlogs, "topics": many_topics,
    "subscriptions": many_subscriptions, "history": much_history,
}
FEATURES = ("tenants", "partitions", "fan-out", "readers", "idle readers", "catching up", "slow uplinks", "slow downlinks",
            "publish rates", "dispatch rates", "quotas", "delays", "tls", "cores", "cluster", "sorting")


def with_consumers(random: Random, it: Application, used: set[str], factor: int) -> Application:
    room = int(factor * min(MOST_DELIVERIES / it.entries, MOST_DELIVERED_BYTES / it.published_bytes, MOST_CONSUMERS / it.width, 6))
    it = replace(it, subscription_type=random.choice(["Shared", "Key_Shared", "Failover", "Exclusive"]), catches_up="catching up" in used)
    if "fan-out" in used and room > 1:
        it = replace(it, subscriptions=random.randint(2, room), absent=0 if it.retention_mib else random.randint(0, 1))
    # A retention may take messages from a reader that lags.
    if "readers" in used and room > it.subscriptions and not it.retention_mib:
        it = replace(it, readers=random.randint(1, room - it.subscriptions))
    if "slow downlinks" in used:
        it = replace(it, downlink=between(random, 10**6, 30 * 10**6))
    if "dispatch rates" in used:
        it = replace(it, dispatch_rate=between(random, 10, 5000))
    if "delays" in used and not it.retention_mib:
        it = replace(it, delay_seconds=random.choice([2, WEEK, WEEK]), subscription_type=random.choice(["Shared", "Key_Shared"]))
    # A backlog that nobody consumes would hold its producers for good.
    if "quotas" in used and not (it.absent or it.delay_seconds or it.retention_mib):
        it = replace(it, holding_quota=max(64 * KIB, it.published_bytes // it.width // 2))
    return it


def with_features(random: Random, it: Application, features: list[str], factor: int) -> Application:
    used = {feature for feature in features if random.random() < 0.75}
    it = replace(it, is_late=random.random() < 0.3, tls="tls" in used, permits=random.choice([100, 1000, 1000]),
                 slow_seconds=between(random, 2, 5))
    if "partitions" in used:
        topics = max(math.ceil(it.topics / 1000), min(it.topics, between(random, 1, 4)))
        it = replace(it, topics=topics, partitions=it.topics // topics)
    if it.leaves:
        return it
    if "idle readers" in used and it.width <= 2000:
        it = replace(it, idle_readers=between(random, 1, min(40, 2000 / it.width)))
        # Readers keep ledgers only where there is no durable subscription.
        it = replace(it, subscriptions=0, absent=0) if it.retention_mib else it
    if "slow uplinks" in used:
        it = replace(it, uplink=between(random, 10**5, 10**7))
    if "publish rates" in used:
        it = replace(it, publish_rate=between(random, 10, 2000))
    return with_consumers(random, it, used, factor) if it.subscriptions else it


def with_selector(random: Random, it: Application) -> Application:
    if not it.subscriptions or it.subscription_type == "Key_Shared" or it.readers or it.absent or random.random() < 0.5:
        return it
    # What is kept would fill a quota for good, and outgrow a retention.
    return replace(it, selector="drop" if it.holding_quota or it.retention_mib else random.choice(["drop", "keep"]))


def slow_links(random: Random) -> Application:
    size = between(random, 20 * KIB, 3 * MIB)
    return Application("links", "devices", size=size, messages=8 * MIB // size, subscriptions=0, absent=1,
                       slow_readers=between(random, 100, 400), idle_readers=between(random, 10, 100))


def offenders(random: Random, factor: int) -> tuple[Offender, ...]:
    sizes = [between(random, *bounds) for bounds in ((16 * KIB, 127 * KIB), (128 * KIB, MIB), (1100 * KIB, LARGEST_MESSAGE))]
    kinds = [SilentFrames(between(random, 200, 5000), tuple(sorted(random.sample(sizes, random.randint(1, 3))))),
             SlowWorkers(between(random, 100, 160) * factor, random.choice([1, 10, 50])),
             SchemaChecks(between(random, 100, 300), between(random, 60, 120)),
             SelectorRestarts(between(random, 150, 250), between(random, 80_000, 160_000)),
             Patterns(between(random, 100, 400), between(random, 100, 400)),
             Searches(between(random, 2, 8), between(random, 20_000, 60_000))]
    return tuple(each for each in kinds if random.random() < 0.5)


def draw(seed: int) -> Installation:
    random = Random(seed)
    limit, factor = random.choice(list(LIMITS.items()))
    features = random.sample(FEATURES, len(FEATURES) // 2)
    applications = [replace(SIZES[name](random, factor), name=name, tenant=f"large{random.randrange(4)}")
                    for name in random.sample(list(SIZES), random.randint(3, 4))]
    for number in range(between(random, 5, 60) if "tenants" in features else 0):
        applications.append(Application("small", f"small{number}", topics=between(random, 1, 4), messages=between(random, 1, 30),
                                        size=between(random, 10, 10_000)))
    if "cluster" in features:
        applications = [replace(each, size=min(each.size, MOST_CLUSTER_BYTES * factor // each.entries)) for each in applications]
    brokers, cores = 1 + ("cluster" in features), 1 + ("cores" in features)
    shards = brokers * random.choice([cores, 4])
    applications = [with_features(random, each, features, factor) for each in applications]
    if random.random() < 0.5:
        features.append("selectors")
        applications = [with_selector(random, each) for each in applications]
    if random.random() < 0.5:
        features.append("slow links")
        applications.append(slow_links(random))
    shared_tenant = random.choice([each.tenant for each in applications if each.name != "small"])
    return Installation(seed, limit, frozenset(features), brokers, cores, shards, 2 if "sorting" in features else 30, tuple(applications),
                        shared_tenant, offenders(random, factor))
