"""Reading a topic's statistics and its stored entries."""

import json
import uuid
from collections.abc import Iterable
from typing import Any

from harness.broker import Broker
from rawpulsar import RawConnection


def rest(topic: str) -> str:
    return "/admin/v2/" + topic.replace("://", "/")


def get(broker: Broker, topic: str, what: str) -> Any:
    return json.loads(broker.http(f"{rest(topic)}/{what}"))


def entries(broker: Broker, topic: str) -> list[bytes]:
    """The bytes of all entries, with checksum and metadata."""
    count = get(broker, topic, "internalStats")["numberOfEntries"]
    with RawConnection(broker.host, broker.port) as raw:
        raw.connect()
        raw.subscribe(topic, uuid.uuid4().hex)
        raw.flow(1_000_000)
        found = [bytes(frame.rest) for frame in raw.messages(count)]
        raw.request("UNSUBSCRIBE", consumer_id=1)
        return found


def numbered(numbers: Iterable[int]) -> list[bytes]:
    return [b"%d" % number for number in numbers]
