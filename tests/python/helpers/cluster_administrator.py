"""Admin calls that run beside the load of cluster_load.py."""

import itertools
import json
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from harness.cluster import ClusterBroker
from helpers.cluster_load import Load


class Administrator:
    """Changes schemas, policies and permissions beside a load, and remembers what was confirmed."""

    def __init__(self, load: Load, pause: float = 0.2) -> None:
        self.load, self.pause = load, pause
        self.expected: list[tuple[str, Callable[[Any], bool]]] = []
        load.spawn(self.run)

    def run(self) -> None:
        for number, broker in enumerate(itertools.cycle(self.load.cluster.brokers)):
            if self.load.stopping.wait(self.pause):
                return
            with suppress(OSError):
                self.change(broker, number)

    def change(self, broker: ClusterBroker, number: int) -> None:
        space, schema = f"/admin/v2/namespaces/public/n{number}", f"/admin/v2/schemas/public/n{number}/t/schema"
        text = json.dumps({"type": "record", "name": f"R{number}", "fields": []})
        broker.call("PUT", space, {"message_ttl_in_seconds": number + 1}, timeout=3)
        self.expected.append((f"{space}/messageTTL", lambda found: found == number + 1))
        broker.call("POST", schema, {"type": "AVRO", "schema": text, "properties": {}}, timeout=3)
        self.expected.append((schema, lambda found: found["data"] == text))
        for role in ("revoked", "kept"):
            broker.call("POST", f"{space}/permissions/{role}", ["consume"], timeout=3)
        self.expected.append((f"{space}/permissions", lambda found: found.get("kept") == ["consume"]))
        broker.call("DELETE", f"{space}/permissions/revoked", timeout=3)
        self.expected.append((f"{space}/permissions", lambda found: "revoked" not in found))

    def check(self) -> None:
        assert self.expected
        for path, is_right in self.expected:
            found = self.load.cluster.brokers[0].call("GET", path)
            assert is_right(found), f"a confirmed change of {path} is lost: {found}"
