"""Reads what a topic stores, and which of it is in the backlog of each subscription, without disturbing the consumers."""

import asyncio
import re
import uuid
from contextlib import suppress
from dataclasses import replace
from typing import Any

from harness.regions import Region
from rawpulsar.connection import ConnectionClosed

from .clients import Clients
from .history import Backlog, Chunk, Entry, Position
from .model import KINDS, Subscription, selecting

#: A reader has all entries after so long a silence. A dispatch rate pauses it for up to a second.
SILENCE_SECONDS = 1.3
EARLIEST = {"ledgerId": 2**64 - 1, "entryId": 2**64 - 1}


def read_entries(region: Region, topic: str, kinds: frozenset[int] | None = None) -> list[Entry]:
    """The entries as a copy gets them, with every stored chunk; with `kinds`, only those that have a message of these kinds."""
    properties = selecting(kinds) if kinds else {}
    entries = []
    with region.connect(topic) as connection:
        connection.subscribe(topic, f"vela-copy-{uuid.uuid4().hex}", durable=False, start_message_id=EARLIEST,
                             metadata=[{"key": key, "value": value} for key, value in properties.items()], skip=("REACHED_END_OF_TOPIC",))
        connection.flow(1_000_000)
        with suppress(TimeoutError):
            while True:
                if (frame := connection.next(SILENCE_SECONDS)).type == "MESSAGE":
                    entries.append(entry(frame.position, frame.entry[1]))
    return entries


def entry(position: Position, metadata: dict[str, Any]) -> Entry:
    if "num_messages_in_batch" in metadata:
        return Entry(position, "")
    name = next((it["value"] for it in metadata.get("properties", []) if it["key"] == "id"), "?")
    count = metadata.get("num_chunks_from_msg", 1)
    return Entry(position, name, Chunk(metadata["uuid"], metadata.get("chunk_id", 0), count) if count > 1 else None)


def unacknowledged(entries: list[Entry], cursor: dict[str, Any]) -> list[Entry]:
    """`cursor` is from `internalStats`. Its ranges exclude their lower bounds."""
    text = f"{cursor['markDeletePosition']} {cursor['individuallyDeletedMessages']}"
    mark, *bounds = ((int(ledger), int(number)) for ledger, number in re.findall(r"(-?\d+):(-?\d+)", text))
    ranges = list(zip(bounds[::2], bounds[1::2], strict=True))
    return [it for it in entries if it.position > mark and not any(low < it.position <= high for low, high in ranges)]


async def parts(clients: Clients) -> dict[str, str]:
    """The partitions or segments of the topic, each with its path in the admin API."""
    app = clients.app
    if app.has("scalable"):
        segments = (await clients.site.admin(clients.region, "GET", app.path))["segments"].values()
        prefix = app.topic.replace("topic://", "segment://")
        return {f"{prefix}/{it['hashRange']['start']:04x}-{it['hashRange']['end']:04x}-{it['segmentId']}":
                f"{app.path}/segments/{it['segmentId']}" for it in segments}
    count = (await clients.site.admin(clients.region, "GET", f"{app.path}/partitions"))["partitions"]
    return {name: name for name in [f"{app.topic}-partition-{index}" for index in range(count)] or [app.topic]}


async def inspect_part(clients: Clients, topic: str, path: str, subscriptions: list[Subscription]) -> dict[str, Backlog]:
    region, found = clients.site.regions[clients.region], {}
    entries = await asyncio.to_thread(read_entries, region, topic)
    unselected = {}
    # Batches may be compressed, so the broker looks into them. The rule `selection` checks that it selects correctly.
    for kinds in {KINDS - it.kinds(0) for it in subscriptions if it.keeps_unselected}:
        unselected[kinds] = {it.position for it in await asyncio.to_thread(read_entries, region, topic, kinds)}
    stats = await clients.site.admin(clients.region, "GET", f"{path}/stats")
    cursors = {} if clients.app.has("scalable") else (await clients.site.admin(clients.region, "GET", f"{path}/internalStats"))["cursors"]
    for it in subscriptions:
        kept = unselected[KINDS - it.kinds(0)] if it.keeps_unselected else set()
        stored = [replace(each, is_unselected=each.position in kept) for each in entries]
        found[it.name] = Backlog(topic, stats["subscriptions"].get(it.name, {}).get("msgBacklog", 0), stored,
                                 unacknowledged(stored, cursors[it.name]) if it.name in cursors else None)
    return found


async def inspect(clients: Clients, subscriptions: list[Subscription]) -> None:
    """Enters their backlogs into the history, unless a topic moves meanwhile."""
    try:
        found = await asyncio.gather(*(inspect_part(clients, *part, subscriptions) for part in (await parts(clients)).items()))
    except (AssertionError, OSError, ConnectionClosed) as error:
        return clients.history.note("operator", f"the topic cannot be read: {error!r}")
    for it in subscriptions:
        clients.history.subscriptions[it.name].remains = [part[it.name] for part in found]
