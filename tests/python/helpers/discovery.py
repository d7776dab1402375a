"""The steps of a pattern consumer in raw frames."""

from harness.broker import Broker
from rawpulsar import RawConnection
from rawpulsar.connection import Frame

UPDATE = ("WATCH_TOPIC_UPDATE",)


class Lister:
    """Gets its first list at once. `how` is "polls", "polls with a hash" or "watches"."""

    def __init__(self, connection: RawConnection, namespace: str, how: str) -> None:
        self.connection, self._namespace, self._how = connection, namespace, how
        self._pattern = {} if how == "polls" else {"topics_pattern": f"persistent://{namespace}/.*"}
        self._hash: dict[str, str] = {}
        self._known: set[str] = set()
        self._poll()
        if how == "watches":
            self._watch()

    def _poll(self) -> None:
        answer = self.connection.request("GET_TOPICS_OF_NAMESPACE", "GET_TOPICS_OF_NAMESPACE_RESPONSE", namespace=self._namespace,
                                         **self._pattern, **self._hash)
        self._known.update(answer.get("topics", []))
        if self._how != "polls":
            self._hash = {"topics_hash": answer["topics_hash"]}

    def _watch(self) -> None:
        self.connection.request("WATCH_TOPIC_LIST", "WATCH_TOPIC_LIST_SUCCESS", watcher_id=1, namespace=self._namespace,
                                **self._pattern, **self._hash)

    def find(self, topic: str) -> None:
        if self._how != "watches" and topic not in self._known:
            self._poll()
        while self._how == "watches" and topic not in self._known:
            self._known.update(self.connection.expect(*UPDATE)["new_topics"])
        assert topic in self._known

    def look_up(self, topic: str) -> Frame:
        self.connection.send("LOOKUP", topic=topic, request_id=0)
        while (frame := self.connection.next()).type in UPDATE:
            self._known.update(frame["new_topics"])
        assert frame["response"] != "Failed", frame
        return frame


def publish(broker: Broker, topic: str, payload: bytes = b"first") -> None:
    with RawConnection(broker.host, broker.port) as raw:
        raw.connect()
        raw.producer(topic)
        raw.publish(payload)


def first_message(broker: Broker, topic: str, subscription: str) -> bytes:
    """What a new subscription at the latest position gets first, on a connection of its own."""
    with RawConnection(broker.host, broker.port) as raw:
        raw.connect()
        raw.subscribe(topic, subscription, position="Latest")
        raw.flow(1)
        publish(broker, topic, b"latest")
        return bytes(raw.expect("MESSAGE").payload)
