"""Preparing a topic for a transaction, and reading what it delivers afterwards."""

import uuid

from harness.broker import Broker
from numbered import connected
from rawpulsar import RawConnection


def delivered(broker: Broker, topic: str, count: int, subscription: str | None = None) -> list[bytes]:
    """The payloads that a subscription, or a new one, gets: so many, and nothing behind them."""
    with connected(broker) as connection:
        connection.subscribe(topic, subscription or uuid.uuid4().hex)
        connection.flow(1000)
        payloads = [message.payload for message in connection.messages(count)]
        connection.expect_silence(0.1)
        connection.request("CLOSE_CONSUMER", consumer_id=1)
        return payloads


def furnish(connection: RawConnection, topic: str, *payloads: bytes) -> list[tuple[int, int]]:
    """Opens producer 1 and consumer 1, which has no permits, and publishes these. Their positions."""
    connection.producer(topic)
    connection.subscribe(topic, sub_type="Shared")
    return [connection.publish(payload).position for payload in payloads]
