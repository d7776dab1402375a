"""The offenders that a seed may add to its applications. Each prepares in a namespace of its own, and takes one step beside the load.

An offender's own waits are not judged, but those of its workers are: they do nothing wrong.
"""

import itertools
import json
import selectors
import socket
import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass, field, fields

from compare.case import MIB
from compare.pipeline import ack, flow, producer, selecting, send, subscribe
from helpers.raw_websocket import WebSocket
from rawpulsar import wire
from rawpulsar.frames import batch_payload, command_frame

from ..healthy.clients import next_message_id
from ..healthy.connections import Admin, Connection, Target, web_socket
from ..healthy.process import SHORT_OF_MEMORY, Script, Timer, Wait

#: The official clients' default for the size of a batch.
BATCH_BYTES = 128 << 10
REQUESTS_AT_ONCE = 100


def ask(connection: Connection, commands: list[bytes]) -> None:
    for first in range(0, len(commands), REQUESTS_AT_ONCE):
        connection.ask(*commands[first : first + REQUESTS_AT_ONCE])


def batch(count: int, size: int, **properties: str) -> bytes:
    pairs = [{"key": key, "value": value} for key, value in properties.items()]
    metadata = wire.encode("SingleMessageMetadata", {"payload_size": size, "properties": pairs})
    return send((len(metadata).to_bytes(4, "big") + metadata + bytes(size)) * count, num_messages_in_batch=count)


@dataclass
class Offender(Script):
    """The fields of a subclass are what is drawn."""

    expected_refusal = SHORT_OF_MEMORY

    def place(self, target: Target, tenant: str) -> None:
        """It uses only the topics of this broker."""
        self.target, self.namespace = target, f"{tenant}/{self.name}"
        self.topic = next(target.topics(f"{self.namespace}/t"))

    @property
    def published_bytes(self) -> int:
        return 0

    @property
    def topics(self) -> int:
        """How many it keeps loaded."""
        return 1

    @property
    def selectors(self) -> int:
        return 0

    def call(self, method: str, path: str, body: object = None) -> bytes:
        with closing(Admin(self.target)) as admin:
            return admin.call(method, path, body)

    def open_producer(self) -> Connection:
        connection = Connection(self.target)
        connection.ask(producer(self.topic))
        return connection

    def fill(self, frame: bytes, count: int) -> None:
        """Publishes a backlog for the subscription `s`."""
        connection = self.open_producer()
        self.call("PUT", f"{self.topic}/subscription/s")
        for first in range(0, count, step := MIB // len(frame)):
            connection.ask(*[frame] * min(step, count - first))
        connection.socket.close()

    def __str__(self) -> str:
        return f"{self.name}: {' '.join(f'{each.name}={getattr(self, each.name)}' for each in fields(self) if each.init)}"


@dataclass
class SilentFrames(Offender):
    """Producers that send half of a frame, and then nothing until the kill."""

    count: int
    sizes: tuple[int, ...]
    _connections: list[Connection] = field(default_factory=list, init=False)

    name = "silent"
    #: Of all frames together, since the bytes stay in this machine's sockets.
    MOST_SENT = 256 * MIB

    def prepare(self) -> None:
        # In a cluster, each producer waits for a commit.
        for first in range(0, self.count, REQUESTS_AT_ONCE):
            opened = [Connection(self.target) for _ in range(min(REQUESTS_AT_ONCE, self.count - first))]
            self._connections += opened
            for connection in opened:
                connection.write(producer(self.topic))
            for connection in opened:
                connection.take()

    def step(self, number: int, timer: Timer) -> None:
        halves = [send(bytes(size))[: min(size // 2, self.MOST_SENT // self.count)] for size in self.sizes]
        for connection, half in zip(self._connections, itertools.cycle(halves)):
            connection.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, len(half))
            # A broker that is short of memory may have closed it.
            with suppress(OSError):
                connection.socket.send(half, socket.MSG_DONTWAIT)


@dataclass
class Worker:
    socket: WebSocket
    #: Since when it has no job.
    idle_since: float
    jobs: deque[str] = field(default_factory=deque)

    def read(self) -> None:
        while True:
            self.jobs.append(next_message_id(self.socket))
            if not self.socket.unread:
                return


@dataclass
class SlowWorkers(Offender):
    """WebSocket consumers that read at once and finish four jobs a second. The jobs come in batches of the default size."""

    count: int
    queue: int

    name = "workers"
    SECONDS, JOB_SECONDS, JOB_BYTES = 7, 0.25, 1000
    #: A worker does not finish one batch. The second is for what the broker takes in advance.
    BATCHES_EACH = 2

    @property
    def published_bytes(self) -> int:
        return self.BATCHES_EACH * self.count * BATCH_BYTES

    def prepare(self) -> None:
        count = BATCH_BYTES // len(batch_payload([bytes(self.JOB_BYTES)]))
        self.fill(batch(count, self.JOB_BYTES), self.BATCHES_EACH * self.count)

    def step(self, number: int, timer: Timer) -> None:
        timer.client, workers = f"one of {self.count} WebSocket workers", []
        try:
            for _ in range(self.count):
                with timer.waiting_for("its subscription"):
                    opened = web_socket(self.target, "consumer", self.topic, f"/s?subscriptionType=Shared&receiverQueueSize={self.queue}")
                workers.append(Worker(opened, 0))
            self._work(workers, timer)
        finally:
            for worker in workers:
                worker.socket.socket.close()

    def _work(self, workers: list[Worker], timer: Timer) -> None:
        timer.what, began = "a job", time.monotonic()
        with selectors.DefaultSelector() as readable:
            for worker in workers:
                worker.idle_since = began
                readable.register(worker.socket.socket, selectors.EVENT_READ, worker)
            for tick in range(1, round(self.SECONDS / self.JOB_SECONDS)):
                due = began + tick * self.JOB_SECONDS
                while True:
                    for key, _ in readable.select(due - time.monotonic()):
                        key.data.read()
                    if (now := time.monotonic()) >= due:
                        break
                for worker in (each for each in workers if each.jobs):
                    worker.socket.send({"messageId": worker.jobs.popleft()})
                    worker.idle_since = now
                since = min(each.idle_since for each in workers)
                timer.finished.append(Wait(now - since, since, timer.client, timer.what))


@dataclass
class SchemaChecks(Offender):
    """Clients of many partitions, whose schemas are compared with every version."""

    partitions: int
    versions: int

    name = "schemas"

    @property
    def topics(self) -> int:
        return self.partitions

    @staticmethod
    def definition(version: int) -> str:
        """Each version adds an optional field, so all are compatible."""
        members = [{"name": f"field_{number}", "type": ["null", "string"], "default": None} for number in range(20 + version)]
        return json.dumps({"type": "record", "name": "Order", "fields": members})

    def prepare(self) -> None:
        self.call("PUT", f"{self.topic}/partitions", self.partitions)
        for version in range(self.versions):
            self.call("POST", f"schemas/{self.topic.partition('://')[2]}/schema", {"type": "AVRO", "schema": self.definition(version)})
        self.call("PUT", f"namespaces/{self.namespace}/schemaCompatibilityStrategy", "BACKWARD_TRANSITIVE")

    def step(self, number: int, timer: Timer) -> None:
        """Consumers with the latest version, producers with a new one, and consumers with an old one."""
        names = list(filter(self.target.owns, (f"{self.topic}-partition-{each}" for each in range(self.partitions))))
        for command, version in ((subscribe, self.versions - 1), (producer, self.versions), (subscribe, self.versions // 2)):
            schema = {"name": "Order", "type": "Avro", "schema_data": self.definition(version).encode()}
            connection = Connection(self.target)
            connection.ask(*(command(name, each, schema=schema) for each, name in enumerate(names)))
            connection.socket.close()


@dataclass
class SelectorRestarts(Offender):
    """Workers with a selector each, in front of a backlog for an absent one. One worker restarts, while another gets new messages."""

    workers: int
    backlog: int

    name = "selectors"
    BATCH, RESTARTS, MESSAGES, PAUSE_SECONDS = 100, 3, 10, 0.05

    @property
    def published_bytes(self) -> int:
        return self.backlog * 64

    @property
    def selectors(self) -> int:
        return self.workers

    def _join(self, numbers: range) -> Connection:
        connection = Connection(self.target)
        ask(connection, [subscribe(self.topic, each, metadata=selecting(f"region = 'r{each}'", "keep")) for each in numbers])
        connection.write(*(flow(1000, each) for each in numbers))
        return connection

    def _deliver(self) -> None:
        self._producer.ask(send(b"", properties=[{"key": "region", "value": "r1"}]))
        self._steady.write(*map(ack, self._steady.take()))

    def prepare(self) -> None:
        self.fill(batch(self.BATCH, 32, region="away"), self.backlog // self.BATCH)
        self._producer, self._steady, self._restarting = self.open_producer(), self._join(range(1, self.workers)), self._join(range(1))
        # Here each worker catches up for itself.
        self._deliver()

    def step(self, number: int, timer: Timer) -> None:
        timer.client = f"one of {self.workers} workers with selectors"
        for _ in range(self.RESTARTS):
            self._restarting.socket.close()
            time.sleep(4 * self.PAUSE_SECONDS)
            self._restarting = self._join(range(1))
            for _ in range(self.MESSAGES):
                time.sleep(self.PAUSE_SECONDS)
                with timer.waiting_for("a new message after another worker's restart"):
                    self._deliver()


@dataclass
class Patterns(Offender):
    """Pattern consumers whose expressions need backtracking, and match none of many long names."""

    names: int
    consumers: int

    name = "patterns"

    @property
    def topics(self) -> int:
        return 2 * self.names

    def _create_topics(self, start: str) -> None:
        names = itertools.islice(self.target.topics(f"{self.namespace}/{start * 100}"), self.names)
        connection = Connection(self.target)
        ask(connection, [producer(name, each) for each, name in enumerate(names)])
        connection.socket.close()

    def prepare(self) -> None:
        self._create_topics("a")

    def step(self, number: int, timer: Timer) -> None:
        """Each consumer lists the topics and watches them, and then as many topics come again."""
        connection = Connection(self.target)
        requests = [{"request_id": each, "namespace": self.namespace, "topics_pattern": f"persistent://{self.namespace}/(?!.*DLQ).*x{each}"}
                    for each in range(self.consumers)]
        ask(connection, [command_frame("GET_TOPICS_OF_NAMESPACE", **each) for each in requests])
        ask(connection, [command_frame("WATCH_TOPIC_LIST", watcher_id=each["request_id"], **each) for each in requests])
        self._create_topics("b")
        connection.socket.close()


@dataclass
class Searches(Offender):
    """Users of the web UI who search a backlog for what it does not have."""

    users: int
    backlog: int

    name = "searches"
    BATCH, SIZE, SECONDS = 100, 100, 3

    @property
    def published_bytes(self) -> int:
        return self.backlog * (self.SIZE + 128)

    def prepare(self) -> None:
        self.fill(batch(self.BATCH, self.SIZE, note="a" * 100), self.backlog // self.BATCH)

    def _search(self, user: int) -> None:
        query = {"text": "absent"} if user % 2 else {"selector": " OR ".join(f"note LIKE '%a%a_b{each}%'" for each in range(20))}
        end = time.monotonic() + self.SECONDS
        while time.monotonic() < end:
            self.call("POST", f"{self.topic}/searchMessages", query)

    def step(self, number: int, timer: Timer) -> None:
        with ThreadPoolExecutor(self.users) as pool:
            list(pool.map(self._search, range(self.users)))
