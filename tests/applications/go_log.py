"""Evidence in the log of the Go client for one of its faults (docs/compatibility.md)."""

import re
from collections.abc import Iterable

EVENT = re.compile(r'msg="(?P<text>[^"]*)".* (?P<producer>producerID=\d+) .*topic="(?P<topic>[^"]*?)(-partition-\d+)?"')


def has_closed_a_reconnecting_producer(lines: Iterable[str], topic: str) -> bool:
    """Such a producer can stay connected, and keep its name and its exclusive access."""
    reconnecting: set[str] = set()
    for event in filter(None, (EVENT.search(line) for line in lines if topic in line)):
        if event["topic"] != topic:
            continue
        if event["text"] == "Connection was closed":
            reconnecting.add(event["producer"])
        elif event["text"] in ("Created producer", "Reconnected producer to broker"):
            reconnecting.discard(event["producer"])
        elif event["text"] == "Closing producer" and event["producer"] in reconnecting:
            return True
    return False
