"""Topics with acknowledgments and deduplication state, to compare before and after their data is rewritten."""

import json
import uuid
from typing import Any

from harness.broker import Broker
from helpers.topic_entries import rest
from numbered import connected

TOPICS = [f"persistent://public/default/t{number}" for number in range(6)]


def publish(broker: Broker) -> list[int]:
    """Five more entries in each topic; one is acknowledged, and one in part. Gives the ledgers that they went to."""
    ledgers = []
    for topic in TOPICS:
        with connected(broker) as raw:
            raw.subscribe(topic, "s", "Shared")
            first = (raw.producer(topic, producer_name="p")["last_sequence_id"] + 1) % 2**64
            ids = [raw.publish(b"%d" % n * 100_000, first + n, checksum="none", partition_key="k") for n in range(4)]
            ledger, entry = raw.publish_batch([b"a", b"b"], first + 4).position
            raw.ack(ids[1].position, {"ledgerId": ledger, "entryId": entry, "ack_set": [2], "batch_size": 2})
            ledgers.append(ledger)
    return ledgers


def seen(broker: Broker) -> list[Any]:
    """Of each topic: what deduplication knows, the backlog with its ids, and the first entry of the compacted view."""
    found = []
    for topic in TOPICS:
        backlog = json.loads(broker.http(f"{rest(topic)}/stats"))["subscriptions"]["s"]["msgBacklog"]
        with connected(broker) as raw:
            found.append(raw.producer(topic, producer_name="p")["last_sequence_id"])
            raw.request("CLOSE_PRODUCER", producer_id=1)
            raw.subscribe(topic, "s", "Shared")
            start = {"ledgerId": 2**64 - 1, "entryId": 2**64 - 1}
            reader = {"durable": False, "start_message_id": start, "read_compacted": True}
            raw.subscribe(topic, uuid.uuid4().hex, consumer_id=2, **reader)
            for consumer, permits, count in ((1, 1000, backlog), (2, 1, 1)):
                raw.flow(permits, consumer)
                found += [(each.position, each.get("ack_set"), hash(bytes(each.rest))) for each in raw.messages(count)]
    return found
