"""A broker that keeps a backlog, and the steps that deep_backlog.py measures on it."""

import signal
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, redirect_stdout
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any

from harness.broker import series_values
from harness.polling import eventually
from rawpulsar.connection import RawConnection
from rawpulsar.frames import command_frame

from ..case import MIB
from ..generator import Generator, all_sent, publish_ms
from ..idle_load import idle_load
from ..processes import proc_figure, require, say
from ..servers import BROKER_CPU, KEEP_ALL, LOAD_CPU, PATIENCE, call, evict, memory_mib, on_cpus, require_free_space, single_broker

PREFIX = "persistent://public/default/deep"
# The subscription that every topic has and nobody reads.
UNREAD = "unread"
SETTINGS = [
    "--buffer-memory=128", "--expose-topic-level-metrics-in-prometheus=false", "--metrics-servlet-timeout-ms=0",
    "--broker-delete-inactive-topics-enabled=false",
]


@dataclass(frozen=True)
class Memory:
    """RssAnon in MiB: the highest sample while a load ran, and the value at its end."""

    peak: float
    end: float


@dataclass(frozen=True)
class Reads:
    """What an operation read from the disk. Older builds do not count requests."""

    requests: int | None
    size: int


@dataclass(frozen=True)
class Drain:
    """Messages a second, the share of its CPU that the draining process used, and publish p99 in milliseconds."""

    rate: float
    load_cpu: float
    p99_without: float
    p99_during: float


def topic_path(topic: int) -> str:
    """Of the admin API."""
    return f"{PREFIX}-{topic}".replace("://", "/")


class Backlog:
    """A broker with one core and a directory of its own, and the count of what it has confirmed."""

    def __init__(self, vela: Path, bench: Path, folder: Path, topics: int, keeps: bool = True) -> None:
        self.bench, self.topics = bench, topics
        self.server, self.stack = single_broker(vela, *SETTINGS, *(KEEP_ALL if keeps else []), parent=folder), ExitStack()
        self.keeps, self.messages, self.batch = keeps, 0, 1
        # Of the processes that were killed.
        self.written_before = 0

    def __enter__(self) -> "Backlog":
        with ExitStack() as stack:
            self.broker = stack.enter_context(self.server)
            self.folder = self.broker.log_path.parent
            if self.keeps:
                self.subscribe(UNREAD)
            self.stack = stack.pop_all()
        return self

    def __exit__(self, *error: Any) -> None:
        self.stack.__exit__(*error)

    def close(self) -> None:
        """Ends the broker and removes its files. May be repeated."""
        self.stack.close()

    def start(self) -> None:
        """After a kill."""
        with on_cpus(BROKER_CPU):
            self.broker.start()

    def kill(self) -> None:
        """kill -9."""
        self.written_before = self.written()
        self.broker.kill()

    def written(self) -> int:
        """Bytes written to the disk since the directory was made."""
        return self.written_before + proc_figure(self.broker.child.pid, "io", "write_bytes")

    def read(self) -> int:
        """Bytes read from the disk since the last start."""
        return proc_figure(self.broker.child.pid, "io", "read_bytes")

    def metric(self, name: str) -> int | None:
        """None if the build has no such metric. Unlike BrokerProcess.metric, a scrape that fails is an error."""
        values = series_values(self.broker.http("/metrics").splitlines(), name)
        return round(sum(values)) if values else None

    def pending(self) -> int:
        """Bytes that wait to be sorted or merged."""
        return self.metric("vela_merge_pending_bytes") or 0

    def stats(self, topic: int) -> Any:
        """The statistics of a topic."""
        return call(self.broker, "GET", f"{topic_path(topic)}/stats")

    def backlog(self, topic: int, subscription: str = UNREAD) -> int:
        """Entries."""
        return int(self.stats(topic)["subscriptions"][subscription]["msgBacklog"])

    def examine(self, topic: int, ordinal: int, header: str) -> str:
        """A property of a topic's entry, counted from 1."""
        query = f"examinemessage?initialPosition=earliest&messagePosition={ordinal}"
        with urllib.request.urlopen(f"{self.broker.admin}/admin/v2/{topic_path(topic)}/{query}", timeout=60) as answer:
            return str(answer.headers[f"X-Pulsar-{header}"])

    def publish_time(self, topic: int, ordinal: int) -> int:
        """Milliseconds since 1970."""
        return round(datetime.fromisoformat(self.examine(topic, ordinal, "publish-time")).timestamp() * 1000)

    @contextmanager
    def connection(self) -> Iterator[RawConnection]:
        """A connection after its handshake."""
        with RawConnection(self.broker.host, self.broker.port) as connection:
            connection.connect()
            yield connection

    def subscribe(self, name: str) -> None:
        """Gives every topic a durable subscription at its beginning, a thousand topics at a time."""
        for first in range(0, self.topics, 1000):
            frames = [
                command_frame("SUBSCRIBE", topic=f"{PREFIX}-{topic}", subscription=name, subType="Exclusive",
                              consumer_id=topic, request_id=topic, initialPosition="Earliest")
                for topic in range(first, min(first + 1000, self.topics))
            ]
            with self.connection() as connection:
                connection.write(b"".join(frames))
                for _ in frames:
                    connection.expect("SUCCESS")

    def load(self, command: str, **flags: object) -> Generator:
        """vela-bench, which runs within `with`."""
        flags = {"url": self.broker.url, "cpu": LOAD_CPU, "topic_prefix": PREFIX, "topics": self.topics, "patience": 120, **flags}
        return Generator(self.bench, command, **flags)

    def sample(self) -> float:
        """The private memory during a load, which must leave room on the disk."""
        require_free_space(self.folder)
        return memory_mib(self.broker)

    def publish(self, **flags: object) -> tuple[Any, Memory]:
        """Runs the scenario deep-backlog, by default without its consumers and at full rate."""
        samples: list[float] = []
        flags = {"backlog": 0, "subscriptions": 0, "rate": 0, "batch": self.batch, **flags}
        with self.load("run deep-backlog --same-topics --quiet", **flags) as load:
            report = load.report(lambda: samples.append(self.sample()))
        end = memory_mib(self.broker)
        self.messages += report["publish"]["acknowledged"]
        say(f"{self.messages:,} messages in {self.topics:,} topics, {report['publish']['messages_per_second']:,.0f}/s, "
             f"{end:.0f} MiB, {self.pending() // MIB} MiB to merge")
        return report, Memory(max([*samples, end]), end)

    def fill(self, total: int, **flags: object) -> Memory:
        """Publishes until `total` messages are kept."""
        require(total > self.messages, f"{self.messages} messages are kept already, {total} are asked for")
        _, memory = self.publish(messages=total - self.messages, **flags)
        require(self.messages >= total, f"only {self.messages} of {total} messages were published in time")
        return memory

    def consume(self, first: int, topics: int, messages: int, subscription: str = "reader") -> Any:
        """Reads topics from their beginning. They must have exactly so many messages, each whole, once and in order."""
        flags = {"first_topic": first, "topics": topics, "messages": messages, "subscription": subscription}
        with self.load("consume --earliest --unsubscribe --applications=8", **flags) as load:
            report = load.report(self.sample)
        require(report["received"] == messages, f"{report['received']} messages were read, {messages} were expected")
        return report

    def verify(self, everything: bool) -> None:
        """Compares the broker's backlog with the receipts, and reads all topics or one in 200."""
        entries = self.metric("pulsar_broker_msg_backlog") or 0
        require(entries * self.batch == self.messages,
                f"the backlog has {entries * self.batch} messages, {self.messages} were confirmed")
        if everything:
            self.consume(0, self.topics, self.messages)
            return
        first, count = self.topics // 7, max(1, self.topics // 200)
        self.consume(first, count, self.batch * sum(self.backlog(topic) for topic in range(first, first + count)))

    def restart(self) -> float:
        """Seconds from the start after kill -9 until a topic of the backlog has a producer and a message a receipt."""
        self.kill()
        began = time.monotonic()
        self.start()
        with self.connection() as connection:
            connection.producer(f"{PREFIX}-{self.topics - 1}", producer_id=2)
            connection.producer(f"{PREFIX}-served")
            connection.publish(b"x")
            return time.monotonic() - began

    def await_merges(self) -> float:
        """Seconds that it took until nothing was pending; 0 if nothing was."""
        began = time.monotonic()
        if not self.pending():
            return 0
        eventually(lambda: not self.pending(), "merging has come to rest", PATIENCE, pause=0.5)
        return time.monotonic() - began

    def await_quiet_disk(self) -> None:
        """Until the broker has read and written nothing for a third of a second."""
        def still() -> bool:
            before = self.read(), self.written()
            time.sleep(0.3)
            return (self.read(), self.written()) == before

        eventually(still, "the broker has stopped reading and writing", PATIENCE, pause=0)

    def make_cold(self) -> None:
        """Empties the broker's caches by a restart, and the kernel's of the broker's files."""
        # Not after the start: a scrape reads the oldest entries of backlogs, for their ages.
        self.await_merges()
        self.kill()
        self.start()
        self.await_quiet_disk()
        evict(self.folder / "data")

    def cold_reads(self, operation: Callable[[], object]) -> Reads:
        """What an operation reads when nothing is cached, with the read-ahead that it starts."""
        self.make_cold()
        size = self.read()
        operation()
        self.await_quiet_disk()
        size = self.read() - size
        return Reads(self.metric("vela_cold_reads_total"), size)

    def whole_topic(self, topic: int) -> tuple[Reads, int]:
        """What reading a topic costs, and its own bytes."""
        messages, size = self.backlog(topic), self.stats(topic)["storageSize"]
        return self.cold_reads(lambda: self.consume(topic, 1, messages)), size

    def first_read(self, topic: int) -> Reads:
        """A reader gets one message at 37 % of a topic. The oldest would not do: a broker caches it for its age."""
        ledger, entry = map(int, self.examine(topic, self.backlog(topic) * 37 // 100 + 1, "Message-ID").split(":")[:2])

        def read() -> None:
            with self.connection() as connection:
                start = {"ledgerId": ledger, "entryId": entry}
                connection.subscribe(f"{PREFIX}-{topic}", "first", durable=False, start_message_id=start)
                connection.flow(1)
                message = connection.expect("MESSAGE")
            require(message.entry[0] is True and message.position == (ledger, entry),
                    f"a reader at {ledger}:{entry} got a damaged or another message: {message}")

        return self.cold_reads(read)

    def require_cursor(self, topic: int, passed: int, earliest: float, latest: float) -> None:
        """A cursor that has passed so many entries must stand at a time between `earliest` and `latest`."""
        entries = call(self.broker, "GET", f"{topic_path(topic)}/internalStats")["numberOfEntries"]
        require(passed == 0 or self.publish_time(topic, passed) <= latest, f"{passed} entries are too many to pass")
        require(passed == entries or self.publish_time(topic, passed + 1) >= earliest, f"{passed} entries are too few")

    def seek(self, topic: int) -> Reads:
        """A subscription is reset to the time of an entry at 37 % of a topic, which no bisection meets early."""
        entries, path = self.backlog(topic), f"{topic_path(topic)}/subscription/seeker"
        target = self.publish_time(topic, entries * 37 // 100 + 1)
        call(self.broker, "PUT", path)
        reads = self.cold_reads(lambda: call(self.broker, "POST", f"{path}/resetcursor/{target}"))
        self.require_cursor(topic, entries - self.backlog(topic, "seeker"), target, target - 1)
        call(self.broker, "DELETE", path)
        return reads

    def expiry(self, topic: int) -> Reads:
        """A topic gets a TTL that ends at 37 % of it, which the broker checks at once. The cursor is put back."""
        entries, path = self.backlog(topic), topic_path(topic)
        target = self.publish_time(topic, entries * 37 // 100 + 1)
        limits: list[float] = []

        def expire() -> None:
            ttl = max(1, int(time.time() - target / 1000 - 0.01))
            limits.append((time.time() - ttl) * 1000 - 1)
            call(self.broker, "POST", f"{path}/messageTTL?messageTTL={ttl}")
            eventually(lambda: self.backlog(topic) < entries, "messages have expired", PATIENCE, pause=0.01)
            call(self.broker, "DELETE", f"{path}/messageTTL")
            limits.append((time.time() - ttl) * 1000)

        reads = self.cold_reads(expire)
        self.require_cursor(topic, entries - self.backlog(topic), *limits)
        call(self.broker, "POST", f"{path}/subscription/{UNREAD}/resetcursor/1")
        return reads

    def drain(self, seconds_without: float) -> Drain:
        """Reads everything from cold files, beside a paced publisher that was measured alone before."""
        def drain() -> Any:
            with redirect_stdout(sys.stderr), idle_load():
                return self.consume(0, self.topics, self.messages, "drain")

        paced = "run iot --quiet --rate=5000 --size=64 --subscriptions=0 --clients=2 --devices=0 --window=10000 --warmup=1"
        self.subscribe("drain")
        self.make_cold()
        with self.load(paced, topics=8, duration=seconds_without) as publisher:
            without = publish_ms(all_sent(publisher.report(self.sample)), "p99")
        # A thread of its own, because a thread cannot always leave the idle class again.
        with ThreadPoolExecutor(1) as thread, self.load(paced, topics=8, duration=100_000) as publisher:
            time.sleep(1)
            drained = thread.submit(drain).result()
            publisher.child.send_signal(signal.SIGUSR1)
            during = publish_ms(all_sent(publisher.report(self.sample)), "p99")
        cost = drained["cost"]
        return Drain(self.messages / cost["seconds"], cost["own_cpu_seconds"] / cost["seconds"], without, during)
