"""A scalable topic as its users see it: its admin calls, and what a V5 client does, by raw frames."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any
from urllib.parse import quote

from harness.broker import Broker
from harness.polling import eventually
from helpers.secured import answer
from helpers.web_port import WebPort
from numbered import connected
from rawpulsar.connection import Frame, RawConnection
from rawpulsar.frames import command_frame

#: Sealed segments and expired subscriptions are looked for every second.
TIDYING = ["--scalable-topic-auto-scale-interval-seconds=1"]
END = ("REACHED_END_OF_TOPIC",)
STREAM = 0


class Member:
    """A member of a stream group. `segments` has the ids in its last assignment."""

    def __init__(self, connection: RawConnection, topic: str, subscription: str) -> None:
        self.connection, self.segments = connection, list[int]()
        self._take(connection.request("SCALABLE_TOPIC_SUBSCRIBE", "SCALABLE_TOPIC_SUBSCRIBE_RESPONSE", topic=topic, consumer_id=1,
                                      subscription=subscription, consumer_name="member", consumer_type=STREAM))

    def _take(self, frame: Frame) -> None:
        assert frame.get("error") is None, frame
        self.segments = sorted(it["segment_id"] for it in frame["assignment"].get("segments", ()))

    def await_segments(self, *ids: int) -> None:
        while self.segments != list(ids):
            self._take(self.connection.expect("SCALABLE_TOPIC_ASSIGNMENT_UPDATE"))


class ScalableTopic:
    """It need not exist. `broker` may be restarted or replaced; in a cluster connections go to the broker that a lookup names."""

    def __init__(self, broker: Broker, local: str = "t", namespace: str = "public/default") -> None:
        self.broker, self.namespace, self.path = broker, namespace, f"{namespace}/{local}"
        self.name, self.ordinary = f"topic://{self.path}", f"persistent://{self.path}"
        self.quoted = f"{namespace}/{quote(local, safe='')}"

    def call(self, method: str, rest: str = "", body: Any = None) -> tuple[int, Any]:
        return WebPort(self.broker).call(method, f"/admin/v2/scalable/{self.quoted}{rest}", body)

    def do(self, method: str, rest: str = "", body: Any = None) -> Any:
        return self.admin(method, f"scalable/{self.quoted}{rest}", body)

    def admin(self, method: str, path: str, body: Any = None) -> Any:
        """Any call below /admin/v2 that must succeed."""
        return WebPort(self.broker).admin(method, path, body)

    def create(self, segments: int = 1, subscriptions: Sequence[str] = ()) -> "ScalableTopic":
        self.do("PUT", f"?numInitialSegments={segments}")
        for name in subscriptions:
            self.do("PUT", f"/subscriptions/{quote(name, safe='')}")
        return self

    def segments(self) -> dict[int, Any]:
        return {it["segmentId"]: it for it in self.do("GET")["segments"].values()}

    def ids(self, state: str = "") -> list[int]:
        return sorted(number for number, it in self.segments().items() if state in ("", it["state"]))

    def await_ids(self, *ids: int) -> None:
        eventually(lambda: self.ids() == list(ids), lambda: f"the segments are {ids}, not {self.ids()}", pause=0.1)

    def segment(self, number: int) -> str:
        """The topic that has the messages of a segment."""
        it = self.segments()[number]
        hashes = it["hashRange"]
        return str(it.get("legacyTopicName") or f"segment://{self.path}/{hashes['start']:04x}-{hashes['end']:04x}-{number}")

    def connect(self, topic: str) -> RawConnection:
        with connected(self.broker) as connection:
            found = connection.request("LOOKUP", "LOOKUP_RESPONSE", topic=topic)
        assert found.get("error") is None, found
        return connected(Broker(found["brokerServiceUrl"], ""))

    def outcome(self, command: str, topic: str, **fields: Any) -> str:
        """The type and the error of the answer to a command on a new connection to `broker`."""
        usual: dict[str, dict[str, Any]] = {
            "PRODUCER": {"request_id": 1, "producer_id": 1},
            "SUBSCRIBE": {"request_id": 1, "consumer_id": 1, "subscription": "s", "subType": "Shared"},
            "SCALABLE_TOPIC_LOOKUP": {"session_id": 1},
        }
        with connected(self.broker) as connection:
            return answer(connection, command_frame(command, topic=topic, **usual[command] | fields))

    @contextmanager
    def producer(self, number: int, **fields: Any) -> Iterator[RawConnection]:
        topic = self.segment(number)
        with self.connect(topic) as connection:
            connection.producer(topic, **fields)
            yield connection
            connection.request("CLOSE_PRODUCER", producer_id=1)

    def publish(self, number: int, *payloads: bytes) -> None:
        with self.producer(number) as connection:
            for sequence, payload in enumerate(payloads):
                connection.publish(payload, sequence)

    @contextmanager
    def consumer(self, number: int, subscription: str = "s", **fields: Any) -> Iterator[RawConnection]:
        topic = self.segment(number)
        with self.connect(topic) as connection:
            connection.subscribe(topic, subscription, skip=END, **{"position": "Latest"} | fields)
            yield connection
            connection.request("CLOSE_CONSUMER", skip=(*END, "CLOSE_CONSUMER"), consumer_id=1)

    def read(self, number: int, subscription: str = "s", ack: bool = False, **fields: Any) -> list[bytes]:
        """All that a subscription has not acknowledged of a segment. A cursor that the broker lacks would begin at the end."""
        with self.consumer(number, subscription, **fields) as connection:
            return receive_backlog(connection, ack)

    def backlog(self, subscription: str = "s") -> dict[int, list[bytes]]:
        """The same for each segment that has any."""
        return {number: payloads for number in self.ids() if (payloads := self.read(number, subscription))}

    @contextmanager
    def member(self, subscription: str = "s") -> Iterator[Member]:
        with self.connect(self.name) as connection:
            yield Member(connection, self.name, subscription)
            connection.request("SCALABLE_TOPIC_UNSUBSCRIBE", skip=("SCALABLE_TOPIC_ASSIGNMENT_UPDATE",), consumer_id=1)

    def assigned(self, subscription: str = "s") -> list[int]:
        """What the only member of a stream group gets at once."""
        with self.member(subscription) as member:
            return member.segments

    def drain(self, number: int, subscription: str = "s") -> list[bytes]:
        """Acknowledges all of a sealed segment as a stream consumer, and stays until the group has lost the segment."""
        with self.consumer(number, subscription) as connection:
            payloads = receive_backlog(connection, ack=True)
            eventually(lambda: number not in self.assigned(subscription), f"segment {number} has a mark", pause=0.05)
        return payloads


def receive_backlog(connection: RawConnection, ack: bool) -> list[bytes]:
    count = connection.request("CONSUMER_STATS", "CONSUMER_STATS_RESPONSE", skip=END, consumer_id=1)["msgBacklog"]
    connection.flow(count + 1)
    messages = connection.messages(count, skip=END)
    if ack and messages:
        ids = [message["message_id"] for message in messages]
        connection.request("ACK", "ACK_RESPONSE", skip=END, consumer_id=1, ack_type="Individual", message_id=ids)
    return [message.payload for message in messages]
