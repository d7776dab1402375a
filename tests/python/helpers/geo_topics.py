"""Writing and reading the topics of a region with the raw client, and asking why they wait."""

import uuid
from typing import Any

from harness.polling import eventually
from harness.regions import Region, new_namespace
from rawpulsar.connection import Frame


def new_topic(*regions: Region, **options: Any) -> str:
    """The name of a topic in a `new_namespace`."""
    return f"persistent://{new_namespace(*regions, **options)}/t"


def namespace_of(topic: str) -> str:
    """The path of a topic's namespace in the admin API."""
    return "namespaces/" + "/".join(topic.split("/")[2:4])


def publish(region: Region, topic: str, *payloads: bytes, **metadata: Any) -> list[tuple[int, int]]:
    """Publishes with a new producer, and returns the positions."""
    with region.connect(topic) as connection:
        metadata.setdefault("producer_name", connection.producer(topic)["producer_name"])
        return [connection.publish(payload, number, **metadata).position for number, payload in enumerate(payloads)]


def messages_until(region: Region, topic: str, *last: bytes) -> list[Frame]:
    """A topic's messages from its start, until each payload of `last` has come. What is missing or repeated before them shows
    without a wait for silence."""
    messages, awaited = [], set(last)
    with region.connect(topic) as connection:
        earliest = {"ledgerId": 2**64 - 1, "entryId": 2**64 - 1}
        connection.subscribe(topic, f"reader-{uuid.uuid4().hex}", durable=False, start_message_id=earliest)
        connection.flow(1 << 30)
        while awaited:
            messages.append(connection.expect("MESSAGE"))
            awaited.discard(messages[-1].payload)
    return messages


def read_until(region: Region, topic: str, *last: bytes) -> list[bytes]:
    """The payloads of `messages_until`."""
    return [message.payload for message in messages_until(region, topic, *last)]


def await_finding(region: Region, reason: str, topic: str = "", entry: str | None = None) -> Any:
    def findings() -> Any:
        return region.admin("GET", f"brokers/why?topic={topic.removeprefix('persistent://')}")["findings"]

    return eventually(lambda: [each for each in findings() if (each["reason"], each["entry"]) == (reason, entry)],
                      lambda: f"{reason} is in {findings()}", pause=0.05)[0]
