"""Producers that may resend or restart, and attributes of every owner, as the stored data from format 12 on has them."""

import json
import urllib.request

from harness.broker import Broker
from rawpulsar import RawConnection

TOPICS = "/admin/v2/persistent/public/default"
#: The ledger id in the receipt of a message that deduplication drops.
DROPPED = 2**64 - 1
PROPERTIES = {"colour": "red"}


def change(broker: Broker, method: str, path: str, body: object) -> None:
    """Calls the admin API of topics."""
    data, headers = json.dumps(body).encode(), {"Content-Type": "application/json"}
    request = urllib.request.Request(f"{broker.admin}{TOPICS}/{path}", data, headers, method=method)
    urllib.request.urlopen(request, timeout=20).close()


def send(broker: Broker, name: str, payload: bytes, publish_time: int) -> int:
    """Sends sequence id 0 on a connection that then breaks. Returns the ledger id of the receipt."""
    with RawConnection(broker.host, broker.port) as connection:
        connection.connect()
        connection.producer(f"persistent://public/default/{name}", producer_name="raw")
        return int(connection.publish(payload, publish_time=publish_time)["message_id"]["ledgerId"])


def entries(broker: Broker, name: str) -> int:
    """The backlog of subscription `s`."""
    return int(json.loads(broker.http(f"{TOPICS}/{name}/stats"))["subscriptions"]["s"]["msgBacklog"])


def store_producers(broker: Broker, part: str) -> None:
    """Stores a message in a topic without deduplication and in one with it."""
    plain, deduplicated = f"{part}-resent", f"{part}-restarted"
    for name in (plain, deduplicated):
        broker.http(f"{TOPICS}/{name}/subscription/s", "PUT")
    change(broker, "POST", f"{deduplicated}/deduplicationEnabled", True)
    change(broker, "PUT", f"{plain}/properties", PROPERTIES)
    change(broker, "PUT", f"{plain}/subscription/s/properties", PROPERTIES)
    for name in (plain, deduplicated):
        send(broker, name, b"first", 1)


def assert_producers(broker: Broker, part: str) -> None:
    """The broker still tells a resend and a replay from a new message."""
    plain, deduplicated = f"{part}-resent", f"{part}-restarted"
    for path in ("properties", "subscription/s/properties"):
        assert json.loads(broker.http(f"{TOPICS}/{plain}/{path}")) == PROPERTIES
    assert send(broker, plain, b"first", 1) != DROPPED and entries(broker, plain) == 1
    assert send(broker, deduplicated, b"first", 2) == DROPPED
    assert send(broker, deduplicated, b"other", 3) != DROPPED and entries(broker, deduplicated) == 2
