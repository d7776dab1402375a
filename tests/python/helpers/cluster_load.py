"""A steady load on a cluster that remembers every answer, and the check of those answers against what the cluster has kept.

Each topic has one producer of numbered messages and one consumer. Both reconnect as any client does, and the producer then
sends again what has no receipt. Every second topic has deduplication."""

import functools
import itertools
import random
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field

import pulsar

from harness.cluster import Cluster, ClusterBroker
from helpers.bucket_rig import until
from numbered import body
from rawpulsar import frames
from rawpulsar.connection import ConnectionClosed, Frame, RawConnection, UnexpectedFrame

Position = tuple[int, int]
PLAIN, DEDUPLICATED = "public/default", "public/once"
SIZES = [64, 64, 1024, 64, 8192]
#: Messages a second of each topic, and the most of them without a receipt.
RATE, WINDOW = 50, 100
#: After so many seconds without a frame, a client asks whether its topic has another owner.
SILENCE_SECONDS = 1.0
#: The id in the receipt of a message that deduplication has dropped is -1:-1.
NO_ID = (1 << 64) - 1
#: The Java client packs ledger and entry into one signed number of 64 bits, of which the entry takes 28.
LEDGER_LIMIT = 1 << 35
BROKEN = (OSError, ConnectionClosed, UnexpectedFrame)


def payload(number: int) -> bytes:
    return body(number, SIZES[number % len(SIZES)])


def number_of(message: Frame) -> int | None:
    """The number of a message, whose bytes must be right. None for the mark at a topic's end."""
    # Checksums take Python too long; the bytes themselves are compared.
    data = frames.parse_entry(message.rest[6:] if message.rest.startswith(frames.CHECKSUM_MAGIC) else message.rest)[2]
    if not data:
        return None
    number = int.from_bytes(data[:8], "big")
    assert data == payload(number), f"message {message.position} has wrong bytes"
    return number


@dataclass
class Topic:
    """What its clients were told."""

    name: str
    #: The messages before this number were sent at least once.
    sent: int = 0
    #: Each receipt: the number, the id, and when it came.
    receipts: list[tuple[int, Position, float]] = field(default_factory=list)
    failed_sends: list[str] = field(default_factory=list)
    #: Sends that got ServiceNotReady, as from a fenced broker. Clients connect again and repeat them.
    repeated_sends: list[str] = field(default_factory=list)
    delivered: dict[Position, int] = field(default_factory=dict)
    ack_sent: set[Position] = field(default_factory=set)
    #: The acknowledgements with a receipt, and the highest number among them.
    acked: set[Position] = field(default_factory=set)
    highest_acked: int = -1

    def longest_pause(self, since: float) -> float:
        """The most seconds between two receipts."""
        times = [since, *sorted(when for *_, when in self.receipts if when > since)]
        return max((later - earlier for earlier, later in itertools.pairwise(times)), default=time.monotonic() - since)

    def check_log(self, log: list[tuple[Position, int]], allows_duplicates: bool) -> None:
        """`log` has the id and the number of each message, in order."""
        stored, highest = dict(log), -1
        for (earlier, _), (later, _) in itertools.pairwise(log):
            assert earlier < later and later[0] < LEDGER_LIMIT, f"{self.name}: id {later} follows {earlier}"
        for position, number in log:
            assert number <= highest + 1, f"{self.name}: message {number} at {position} comes before message {highest + 1}"
            assert number > highest or allows_duplicates, f"{self.name}: message {number} is stored again at {position}"
            highest = max(highest, number)
        for number, position, _ in self.receipts:
            is_kept = number <= highest if position[0] == NO_ID else stored.get(position) == number
            assert is_kept, f"{self.name}: message {number} had a receipt for {position}, where {stored.get(position)} is"
        for position, number in self.delivered.items():
            assert stored.get(position) == number, f"{self.name}: {number} was delivered as {position}, where {stored.get(position)} is"

    def check_backlog(self, log: set[Position], backlog: set[Position]) -> None:
        lost, invented = sorted(self.acked & backlog), sorted(log - self.ack_sent - backlog)
        assert not lost, f"{self.name}: acknowledgements with a receipt are lost: {lost[:10]}"
        assert not invented, f"{self.name}: messages that nobody has acknowledged are not delivered: {invented[:10]}"


class Client:
    """Finds the owner of a topic and has a session with it, again and again."""

    def __init__(self, load: "Load", topic: Topic) -> None:
        self.load, self.topic = load, topic
        #: Connections to former owners stay open, because a former owner must not tell lies either.
        self.left: dict[ClusterBroker, RawConnection] = {}

    def look_up(self) -> ClusterBroker | None:
        with suppress(OSError):
            return self.load.cluster.owner(self.topic.name, random.choice(self.load.cluster.brokers), SILENCE_SECONDS)
        return None

    def run(self) -> None:
        while not self.load.stopping.is_set():
            if owner := self.look_up():
                if old := self.left.pop(owner, None):
                    old.close()
                with suppress(*BROKEN):
                    self.serve(owner)
            self.hear_former_owners()
            time.sleep(0.05)
        for connection in self.left.values():
            connection.close()

    def serve(self, owner: ClusterBroker) -> None:
        connection = RawConnection(owner.host, owner.port, timeout=3 * SILENCE_SECONDS)
        try:
            connection.connect()
            self.begin(connection)
            heard, has_moved = time.monotonic(), False
            while not self.load.stopping.is_set():
                self.act(connection)
                try:
                    self.hear(connection.next(1 / RATE))
                    heard, has_moved = time.monotonic(), False
                except TimeoutError:
                    if has_moved:
                        self.left[owner] = connection
                        return
                    if time.monotonic() - heard > SILENCE_SECONDS:
                        heard, has_moved = time.monotonic(), self.look_up() not in (None, owner)
                self.hear_former_owners()
        finally:
            if owner not in self.left:
                connection.close()

    def hear_former_owners(self) -> None:
        for owner, connection in list(self.left.items()):
            try:
                self.hear_late(connection.next(0.001))
            except TimeoutError:
                continue
            except BROKEN:
                self.left.pop(owner).close()

    def begin(self, connection: RawConnection) -> None:
        raise NotImplementedError

    def act(self, connection: RawConnection) -> None:
        raise NotImplementedError

    def hear(self, frame: Frame) -> None:
        """Raises UnexpectedFrame to end the session."""
        raise NotImplementedError

    def hear_late(self, frame: Frame) -> None:
        """A frame of a former owner."""
        raise NotImplementedError


class Producer(Client):
    #: The first message without a receipt, and the next one to send in this session.
    first = following = 0
    due = 0.0

    def begin(self, connection: RawConnection) -> None:
        connection.producer(self.topic.name, producer_name="numbers", user_provided_producer_name=True)
        self.following = self.first

    def act(self, connection: RawConnection) -> None:
        if time.monotonic() >= self.due and self.topic.sent < self.first + WINDOW and self.load.publishing.is_set():
            self.due, self.topic.sent = time.monotonic() + 1 / RATE, self.topic.sent + 1
        for number in range(self.following, self.topic.sent):
            entry = frames.entry_bytes(payload(number), checksum="none", producer_name="numbers", sequence_id=number)
            connection.write(frames.send_frame(entry, producer_id=1, sequence_id=number, num_messages=1))
        self.following = self.topic.sent

    def hear(self, frame: Frame) -> None:
        self.hear_late(frame)
        assert frame["sequence_id"] == self.first, f"{self.topic.name}: the receipt of {self.first} was due, not {frame}"
        self.first += 1

    def hear_late(self, frame: Frame) -> None:
        if frame.type == "SEND_ERROR":
            (self.topic.repeated_sends if frame["error"] == "ServiceNotReady" else self.topic.failed_sends).append(repr(frame))
        if frame.type != "SEND_RECEIPT":
            raise UnexpectedFrame(repr(frame))
        self.topic.receipts.append((frame["sequence_id"], frame.position, time.monotonic()))


class Consumer(Client):
    """Acknowledges one by one, with receipts. Every seventh message waits for its next delivery, which leaves ranges."""

    def __init__(self, load: "Load", topic: Topic) -> None:
        super().__init__(load, topic)
        self.requests, self.last = itertools.count(1000), (-1, -1)
        self.due: list[Position] = []
        self.asked: dict[int, list[Position]] = {}

    def begin(self, connection: RawConnection) -> None:
        connection.subscribe(self.topic.name, "s")
        connection.flow(1 << 30)
        self.due, self.last = [], (-1, -1)

    def act(self, connection: RawConnection) -> None:
        if self.due:
            request = next(self.requests)
            self.asked[request], self.due = self.due, []
            self.topic.ack_sent.update(self.asked[request])
            ids = [{"ledgerId": ledger, "entryId": entry} for ledger, entry in self.asked[request]]
            connection.send("ACK", consumer_id=1, ack_type="Individual", message_id=ids, request_id=request)

    def hear(self, frame: Frame) -> None:
        is_known = frame.type == "MESSAGE" and frame.position in self.topic.delivered
        self.hear_late(frame)
        if frame.type == "MESSAGE":
            assert frame.position > self.last, f"{self.topic.name}: {frame.position} is delivered after {self.last}"
            self.last = frame.position
            if is_known or self.topic.delivered[frame.position] % 7 != 3:
                self.due.append(frame.position)

    def hear_late(self, frame: Frame) -> None:
        topic = self.topic
        if frame.type == "MESSAGE" and (number := number_of(frame)) is not None:
            assert topic.delivered.setdefault(frame.position, number) == number, f"{topic.name}: {frame.position} names two messages"
        elif frame.type == "ACK_RESPONSE" and frame.get("error") is None:
            # A former owner may deliver what its successor has a receipt for, but it can store no acknowledgement.
            for position in self.asked.pop(frame["request_id"]):
                assert position not in topic.acked, f"{topic.name}: {position} came again after the receipt of its acknowledgement"
                topic.acked.add(position)
                topic.highest_acked = max(topic.highest_acked, topic.delivered[position])
        else:
            raise UnexpectedFrame(repr(frame))


class Load:
    """Runs within `with`. With `official`, the official client publishes. With `keeps`, a second subscription keeps all messages."""

    def __init__(self, cluster: Cluster, topics: int = 6, official: bool = False, keeps: bool = True) -> None:
        self.cluster, self.is_official, self.keeps = cluster, official, keeps
        self.topics = [Topic(f"persistent://{(PLAIN, DEDUPLICATED)[number % 2]}/load-{number}") for number in range(topics)]
        self.stopping, self.publishing = threading.Event(), threading.Event()
        self.threads: list[threading.Thread] = []
        self.faults: list[str] = []

    def __enter__(self) -> "Load":
        """Each broker begins with topics of both kinds."""
        brokers = self.cluster.running()
        brokers[0].call("PUT", f"/admin/v2/namespaces/{DEDUPLICATED}", {"deduplicationEnabled": True})
        for topic, broker in zip(self.topics, itertools.cycle(brokers)):
            self.cluster.move(topic.name, broker)
            with self.connect(topic) as connection:
                for number, subscription in enumerate(["s", "all"] if self.keeps else ["s"]):
                    connection.subscribe(topic.name, subscription, consumer_id=number)
        self.publishing.set()
        for topic in self.topics:
            self.spawn(Consumer(self, topic).run)
            self.spawn(functools.partial(self.publish_officially, topic) if self.is_official else Producer(self, topic).run)
        try:
            self.await_progress()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.stopping.set()
        for thread in self.threads:
            thread.join()

    def spawn(self, work: Callable[[], None]) -> None:
        def run() -> None:
            try:
                work()
            except Exception:
                self.faults.append(traceback.format_exc())

        self.threads.append(threading.Thread(target=run, daemon=True))
        self.threads[-1].start()

    def publish_officially(self, topic: Topic) -> None:
        def answered(number: int, result: pulsar.Result, id: pulsar.MessageId) -> None:
            if result == pulsar.Result.Ok:
                topic.receipts.append((number, (id.ledger_id() & NO_ID, id.entry_id()), time.monotonic()))
            else:
                topic.failed_sends.append(f"{number}: {result}")

        url = "pulsar://" + ",".join(f"{each.host}:{each.port}" for each in self.cluster.brokers)
        client = pulsar.Client(url, logger=pulsar.FileLogger(pulsar.LoggerLevel.Warn, str(self.cluster.folder / "client.log")))
        try:
            producer = client.create_producer(topic.name, batching_enabled=False, max_pending_messages=0)
            while not self.stopping.wait(1 / RATE):
                if self.publishing.is_set():
                    topic.sent += 1
                    producer.send_async(payload(topic.sent - 1), functools.partial(answered, topic.sent - 1))
        finally:
            client.shutdown()

    def connect(self, topic: Topic) -> RawConnection:
        owner = self.cluster.owner(topic.name)
        connection = RawConnection(owner.host, owner.port)
        connection.connect()
        return connection

    def topics_of(self, broker: ClusterBroker) -> list[Topic]:
        return [topic for topic in self.topics if self.cluster.owner(topic.name) is broker]

    def await_progress(self, messages: int = 5, topics: list[Topic] | None = None) -> None:
        """Returns when so many new messages of each topic are published, delivered and acknowledged."""
        goals = [(topic, topic.sent + messages) for topic in topics or self.topics]

        def behind() -> list[str]:
            assert not self.faults, self.faults[0]
            return [f"{topic.name} is at {topic.highest_acked} of {goal}" for topic, goal in goals if topic.highest_acked < goal]

        until(lambda: not behind(), lambda: f"the load goes on; {behind()}")

    def read(self, topic: Topic, subscriptions: list[str]) -> list[list[tuple[Position, int]]]:
        """The messages that each subscription has not acknowledged. A message is published to mark their end."""
        # The leader may balance at any minute.
        with suppress(*BROKEN):
            return self.read_once(topic, subscriptions)
        self.cluster.settle()
        return self.read_once(topic, subscriptions)

    def read_once(self, topic: Topic, subscriptions: list[str]) -> list[list[tuple[Position, int]]]:
        backlogs: list[list[tuple[Position, int]]] = []
        with self.connect(topic) as connection:
            connection.producer(topic.name, producer_name="end")
            connection.publish(b"", producer_name="end")
            for consumer, subscription in enumerate(subscriptions):
                connection.subscribe(topic.name, subscription, consumer_id=consumer)
                connection.flow(1 << 30, consumer)
                backlogs.append([])
                while (number := number_of(message := connection.expect("MESSAGE"))) is not None:
                    backlogs[-1].append((message.position, number))
        return backlogs

    def finish(self) -> None:
        """Ends the load when every send has its answer."""
        self.await_progress()
        self.publishing.clear()
        until(lambda: all(topic.failed_sends or len({each[0] for each in topic.receipts}) == topic.sent for topic in self.topics),
              "every send has its receipt")
        self.__exit__()
        assert not self.faults, self.faults[0]

    def check(self, allows_duplicates: bool = True) -> None:
        """Ends the load. Nothing with a receipt may be lost, order must be kept, and ids must rise. No send may have failed."""
        if not self.stopping.is_set():
            self.finish()
        self.cluster.settle()
        for topic in self.topics:
            failed = topic.failed_sends + ([] if allows_duplicates else topic.repeated_sends)
            assert not failed, f"{topic.name}: sends have failed: {failed[:5]}"
            stats = f"/admin/v2/{topic.name.replace('://', '/')}/stats"
            until(functools.partial(self.is_without_consumer, stats), f"the consumer of {topic.name} has gone")
            backlog, *kept = self.read(topic, ["s", "all"] if self.keeps else ["s"])
            log = kept[0] if kept else sorted((topic.delivered | dict(backlog)).items())
            topic.check_log(log, allows_duplicates and DEDUPLICATED not in topic.name)
            topic.check_backlog(set(dict(log)), set(dict(backlog)))

    def is_without_consumer(self, stats: str) -> bool:
        return not self.cluster.running()[0].call("GET", stats)["subscriptions"]["s"]["consumers"]
