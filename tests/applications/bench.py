"""What a fixed case works with: a topic of its own on a single broker, and the drivers."""

import asyncio
import base64
import json
import time
from collections.abc import Sequence
from dataclasses import dataclass
from random import Random
from typing import Any

from harness.link import Link

from .consuming import EARLIEST, delivery
from .driver import Handle, Stuck
from .history import Delivery
from .model import KEYS
from .sites import Site

MAX_MESSAGE_SIZE = 16_384
#: It takes three chunks, with or without compression.
LARGE = Random(0).randbytes(40_000)
#: For so long a case waits for something that a faulty client never does.
QUIET_SECONDS = 5
#: The options of the subscription `s` from the first message on, in each language; then the option and the value for Shared.
SUBSCRIPTION: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    "go": ({"SubscriptionName": "s", "SubscriptionInitialPosition": 1}, {"Type": 1}),
    "java": ({"subscriptionName": "s", "subscriptionInitialPosition": "Earliest", "acknowledgmentGroupTime": [0, "MILLISECONDS"]},
             {"subscriptionType": "Shared"}),
    "python": ({"subscription_name": "s", "initial_position": {"$": "InitialPosition.Earliest"}},
               {"consumer_type": {"$": "ConsumerType.Shared"}}),
    "v5": ({"subscriptionName": "s", "subscriptionInitialPosition": "EARLIEST"}, {}),
}


@dataclass
class Received:
    token: int
    message: Delivery


class Bench:
    """All clients connect through `link`."""

    def __init__(self, site: Site, link: Link, name: str) -> None:
        self.site, self.link, self.region = site, link, site.regions[0]
        self.topic, self.dead_topic = f"persistent://public/default/{name}", f"persistent://public/default/{name}-dead"
        self.clients: dict[str, Handle] = {}

    async def admin(self, method: str, rest: str, body: object = None) -> Any:
        return await self.site.admin(0, method, f"{self.topic}/{rest}", body)

    async def open(self, language: str, kind: str, **options: object) -> Handle:
        driver = self.site.drivers[language]
        if language not in self.clients:
            self.clients[language] = await driver.create("connect", url=self.link.url, transactions=language == "java", timeout=60)
        options = {"Topic" if language == "go" else "topic": self.topic} | options
        text = json.dumps({name: value for name, value in options.items() if value is not None})
        return await driver.create("open", client=self.clients[language].number, kind=kind, schema=False,
                                   options=json.loads(text.replace(KEYS, str(self.site.drivers.folder))))

    async def subscribe(self, language: str, is_shared: bool = False, **options: object) -> Handle:
        usual, shared = SUBSCRIPTION[language]
        return await self.open(language, "queue" if language == "v5" else "consumer", **usual | (shared if is_shared else {}) | options)

    async def publish(self, language: str, payloads: Sequence[bytes], **options: object) -> None:
        producer = await self.open(language, "producer", **options)
        errors = await producer.call("send", gap=0, schema=False, transaction=0, messages=[
            {"payload": base64.b64encode(it).decode(), "key": "", "properties": {}, "delay": 0, "sequence": 0} for it in payloads])
        assert not any(errors), errors
        await producer.close()

    async def publish_in_chunks(self, *payloads: bytes) -> None:
        await self.publish("rust", payloads, batching=False, chunking=True)

    async def receive(self, source: Handle, count: int, seconds: float = 0) -> list[Received]:
        """Returns fewer than `count` only if `seconds` is given."""
        found, end = list[Received](), time.monotonic() + (seconds or self.site.drivers.patience)
        while len(found) < count and time.monotonic() < end:
            found += [Received(it.get("token", 0), delivery(0, it)) for it in await source.call("receive", most=count - len(found))]
        if len(found) < count and not seconds:
            raise Stuck(f"{len(found)} of {count} messages have arrived")
        return found

    async def payloads(self, source: Handle, count: int, seconds: float = 0) -> list[bytes]:
        return [it.message.payload for it in await self.receive(source, count, seconds)]

    async def settle(self, source: Handle, how: str, got: Sequence[Received], transaction: int = 0) -> None:
        await source.call("settle", how=how, tokens=[it.token for it in got], transaction=transaction)

    async def fail_twice(self, source: Handle) -> None:
        """With one retry, the next message becomes a dead letter."""
        await self.site.admin(0, "PUT", f"{self.dead_topic}/subscription/s", EARLIEST, allowed=(409,))
        for _ in range(2):
            await self.settle(source, "nack", await self.receive(source, 1))

    async def subscription(self, topic: str = "") -> dict[str, Any]:
        """The statistics of `s`."""
        return dict((await self.site.admin(0, "GET", f"{topic or self.topic}/stats"))["subscriptions"].get("s", {}))

    async def backlog(self, topic: str = "") -> int:
        """After the clients have had time to act."""
        await asyncio.sleep(QUIET_SECONDS)
        return int((await self.subscription(topic))["msgBacklog"])

    async def await_figure(self, name: str, least: int, topic: str = "") -> None:
        end = time.monotonic() + self.site.drivers.patience
        while (await self.subscription(topic)).get(name, 0) < least:
            if time.monotonic() > end:
                raise Stuck(f"{name} stays below {least}")
            await asyncio.sleep(0.1)
