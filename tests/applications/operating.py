"""What an operator does to an application's topic and network."""

import asyncio
import itertools
import time
from collections import Counter
from contextlib import suppress
from random import Random
from typing import Any

from rawpulsar.connection import ConnectionClosed

from .clients import Clients
from .history import Sent
from .model import KINDS, Producer


class Operator:
    def __init__(self, clients: Clients) -> None:
        self.clients, self.app, self.admin = clients, clients.app, clients.site.admin
        self.random = Random(f"{self.app.seed}/operator")
        self._parts = self.random.randint(1, 3)

    async def prepare(self) -> None:
        app, names = self.app, [region.name for region in self.clients.site.regions]
        for region, name in enumerate(names):
            await self.admin(region, "PUT", f"tenants/{app.tenant}", {"allowedClusters": names})
            for namespace in ("main", "side"):
                await self.admin(region, "PUT", f"namespaces/{app.tenant}/{namespace}", {"replication_clusters": [name]})
        for region, (method, route, body) in itertools.product(range(len(names)), app.policies.values()):
            await self.admin(region, method, f"namespaces/{app.tenant}/main/{route}", body)
        rest = {"plain": "", "partitioned": "/partitions", "scalable": f"?numInitialSegments={self._parts}"}[app.shape]
        for region in range(0 if app.has("implicit") else len(names)):
            await self.admin(region, "PUT", app.path + rest, self._parts if app.has("partitioned") else None, allowed=(409,))

    async def observe(self) -> None:
        """Enters the backlogs and the discards into the history."""
        history, route = self.clients.history, "partitioned-stats" if self.app.has("partitioned") else "stats"
        stats = await self.admin(self.clients.region, "GET", f"{self.app.path}/{route}")
        history.statistics = stats
        for name, seen in history.subscriptions.items():
            seen.backlog = stats["subscriptions"].get(name, {}).get("msgBacklog")
        parts = [part["discardedMessages"] for part in stats.get("partitions", {"": stats}).values() if "discardedMessages" in part]
        history.discards = sum(map(Counter, parts), Counter()) if parts else None

    async def unload(self) -> None:
        region = self.random.randrange(len(self.clients.site.regions))
        path = f"namespaces/{self.app.tenant}/main" if self.app.has("scalable") else self.app.path
        await self.admin(region, "PUT", f"{path}/unload", allowed=(404,))

    async def cut(self) -> None:
        assert self.clients.link
        self.clients.link.lose_answers()
        await asyncio.sleep(self.random.choice([0, 0.1]))
        self.clients.link.cut()
        self.clients.link.mend()

    async def abandon(self) -> None:
        """A producer dies within a chunked message. A killed driver rarely does, because chunks follow each other so closely."""
        random, history = self.random, self.clients.history
        producer = Producer(self.app, "dying", "", 0, "chunks", is_named=False, is_numbered=False, is_patient=False,
                            is_transactional=False, is_exclusive=False)
        sent = Sent(producer, len(history.sent), 0, random.choice(sorted(KINDS)), "", 0, b"never whole", unanswered=1)
        history.sent[sent.id] = sent
        topic = self.app.topic + f"-partition-{random.randrange(self._parts)}" * self.app.has("partitioned")
        count = random.randint(2, 7)
        stored = random.randrange(1, count)

        def send() -> None:
            with suppress(AssertionError, OSError, ConnectionClosed), self.clients.site.regions[0].connect(topic) as connection:
                name = connection.producer(topic)["producer_name"]
                for index in range(stored):
                    connection.publish(bytes(100), producer_name=name, uuid=f"{name}-0", chunk_id=index, num_chunks_from_msg=count,
                                       total_chunk_msg_size=100 * count, uncompressed_size=100 * count,
                                       publish_time=int(time.time() * 1000),
                                       properties=[{"key": key, "value": value} for key, value in sent.properties.items()])

        history.note(producer.name, f"sends {stored} of the {count} chunks of {sent.id}")
        await asyncio.to_thread(send)

    async def fail_over(self) -> None:
        """The clients' address leads to the other region from now on, as after a change in DNS."""
        assert self.clients.link
        if self.clients.region == 0:
            self.clients.region = 1
            self.clients.link.redirect([broker.port for broker in self.clients.site.regions[1].brokers])

    async def grow(self) -> None:
        if self._parts < 4:
            self._parts += 1
            await self.admin(0, "POST", f"{self.app.path}/partitions", self._parts, allowed=(409, 422))

    async def _active_segments(self) -> list[Any]:
        segments = (await self.admin(0, "GET", self.app.path))["segments"].values()
        return [it["segmentId"] for it in sorted(segments, key=lambda it: it["hashRange"]["start"]) if it["state"] == "ACTIVE"]

    async def split(self) -> None:
        if len(segments := await self._active_segments()) < 5:
            await self.admin(0, "POST", f"{self.app.path}/split/{self.random.choice(segments)}", allowed=(400, 409, 412))

    async def merge(self) -> None:
        if pairs := list(itertools.pairwise(await self._active_segments())):
            low, high = self.random.choice(pairs)
            await self.admin(0, "POST", f"{self.app.path}/merge/{low}/{high}", allowed=(400, 409, 412))
