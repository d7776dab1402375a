"""A client that is stuck or refused on purpose, and the operator who asks the broker about it.

The misfit has a topic of its own, with a healthy producer and consumer. Once the broker has named it, it is cured."""

import asyncio
import base64
import itertools
import time
from contextlib import suppress
from typing import Any

from . import diagnosis
from .clients import Clients
from .driver import Failed, Handle, Killed
from .history import Diagnosis, Finding
from .model import MISFIT, Trouble

ASK_SECONDS = 1.5
#: Without further traffic, so many messages are sent. They exceed the receiver queue of a frozen consumer.
FIRST_MESSAGES = 5
#: The names of the options for the topic, a producer's name, the subscription, a consumer's name and type, and its receiver queue.
OPTIONS = {
    "python": ("topic", "producer_name", "subscription_name", "consumer_name", "consumer_type", "receiver_queue_size"),
    "go": ("Topic", "Name", "SubscriptionName", "Name", "Type", "ReceiverQueueSize"),
    "java": ("topic", "producerName", "subscriptionName", "consumerName", "subscriptionType", "receiverQueueSize"),
}
STRING_SCHEMA: dict[str, dict[str, Any]] = {
    "python": {"schema": {"$": "schema.StringSchema", "arguments": []}}, "go": {"Schema": True}, "java": {}}
TYPES = ("Exclusive", "Shared", "Failover", "Key_Shared")


async def ask(clients: Clients, is_last: bool = False) -> None:
    """Enters the diagnosis of the application's tenant into the history."""
    asked_at = time.monotonic()
    answer = await clients.site.admin(clients.region, "GET", f"tenants/{clients.app.tenant}/why")
    findings = [Finding(it["topic"], it["subscription"] or "", it["producer"] or it["consumer"] or "", it["reason"], it["state"],
                        it["sentence"]) for it in answer["findings"] if it["topic"]]
    clients.history.diagnoses.append(Diagnosis(asked_at, time.monotonic(), findings, is_last))
    for it in findings:
        clients.history.note("why", it.sentence)


async def keep_asking(clients: Clients) -> None:
    while True:
        await asyncio.sleep(ASK_SECONDS)
        await ask(clients)


class Troublemaker:
    def __init__(self, clients: Clients, it: Trouble) -> None:
        self.clients, self.it, self.topic, self.course = clients, it, clients.app.trouble_topic, clients.history.trouble
        self._is_named = False

    async def prepare(self) -> None:
        admin = self.clients.site.admin
        for name in ("steady", MISFIT):
            await admin(0, "PUT", f"{self.topic}/subscription/{name}", {"ledgerId": -1, "entryId": -1}, allowed=(409,))
        if self.it.kind.endswith("schema"):
            await admin(0, "POST", f"schemas/{self.topic.partition('://')[2]}/schema", {"type": "INT64", "schema": "", "properties": {}})

    async def run(self) -> None:
        """Ends a moment after the cure, or when the broker has missed the misfit."""
        async with asyncio.TaskGroup() as tasks:
            misfit = self._consume(MISFIT) if self.it.is_stuck else self._be_refused()
            endless = [tasks.create_task(it) for it in (self._feed(), self._consume("steady"), misfit, self._set_deadline())]
            diagnoses = self.clients.history.diagnoses
            while not self._is_named and time.monotonic() < self.course.due_at:
                await asyncio.sleep(0.3)
                self._is_named = any(diagnosis.names_misfit(self.clients.app, it) for it in diagnoses)
            while not self.clients.is_ending:
                await asyncio.sleep(0.3)
            for task in endless:
                task.cancel()

    async def _set_deadline(self) -> None:
        await self.clients.site.calm.wait()
        self.course.due_at = time.monotonic() + diagnosis.NAMED_SECONDS

    def _options(self, kind: str, name: str, subscription: str, has_schema: bool) -> dict[str, Any]:
        language, is_frozen = self.it.language, (self.it.kind, name) == ("frozen", MISFIT)
        topic, producer, *of_consumer = OPTIONS[language]
        chosen = "Exclusive" if self.it.kind == "exclusive" else self.it.type
        spelled = {"python": {"$": f"ConsumerType.{chosen.replace('_', '')}"}, "go": TYPES.index(chosen), "java": chosen}[language]
        values = (subscription, name, spelled, 1 if is_frozen else 1000)
        options: dict[str, Any] = {producer: name} if kind == "producer" else dict(zip(of_consumer, values, strict=True))
        if has_schema:
            options |= STRING_SCHEMA[language]
        return options | {topic: self.topic}

    async def _try_open(self, kind: str, name: str, subscription: str = MISFIT, has_schema: bool = False) -> Handle | None:
        options = self._options(kind, name, subscription, has_schema)
        try:
            return await self.clients.open_once(self.it.language, kind, options, has_schema, user=MISFIT)
        except (Failed, Killed) as error:
            self.clients.history.note(name, f"cannot open: {error!r}")
            await asyncio.sleep(1)
            return None

    async def _open(self, kind: str, name: str, subscription: str = MISFIT) -> Handle:
        while not (handle := await self._try_open(kind, name, subscription)):
            pass
        return handle

    async def _feed(self) -> None:
        handle, confirmed = None, 0
        for name in map(str, itertools.count()):
            if confirmed >= FIRST_MESSAGES and not self.it.has_traffic:
                return
            handle = handle if handle and not handle.driver.end else await self._open("producer", "feeder")
            self.course.sent_at[name] = time.monotonic()
            message = {"payload": base64.b64encode(bytes(8)).decode(), "key": name, "properties": {"id": name}, "delay": 0, "sequence": 0}
            with suppress(Failed, Killed):
                confirmed += await handle.call("send", gap=0, schema=False, transaction=0, messages=[message]) == [""]
            await asyncio.sleep(0.5 if confirmed >= FIRST_MESSAGES else 0)

    async def _consume(self, name: str) -> None:
        while True:
            handle, held = await self._open("consumer", name, name), dict[int, str]()
            with suppress(Killed):
                while True:
                    kind = "" if self._is_named or name != MISFIT else self.it.kind
                    with suppress(Failed):
                        await self._work(name, handle, held, kind)
                    await asyncio.sleep(0.2)

    async def _work(self, name: str, handle: Handle, held: dict[int, str], kind: str) -> None:
        if handle.driver.end:
            raise handle.driver.end
        if kind != "frozen":
            held |= {it["token"]: it["properties"]["id"] for it in await handle.call("receive", most=50)}
        forgotten = min(held.values(), key=int, default="") if kind == "forgetful" else ""
        if kind != "silent" and (tokens := [token for token, it in held.items() if it != forgotten]):
            await handle.call("settle", how="ack", tokens=tokens, transaction=0)
            self.course.settled_at[name] |= dict.fromkeys(map(held.pop, tokens), time.monotonic())

    async def _be_refused(self) -> None:
        """Tries again and again, as a supervisor would. A holder has the name or the subscription."""
        kind = "producer" if self.it.kind in ("name", "producer_schema") else "consumer"
        has_schema, holder = self.it.kind.endswith("schema"), None
        while not self._is_named:
            if not has_schema and (not holder or holder.driver.end):
                holder = await self._open(kind, MISFIT if kind == "producer" else "holder")
            # After a fault, the misfit can be faster than the holder.
            if admitted := await self._try_open(kind, MISFIT, has_schema=has_schema):
                await admitted.close()
                await asyncio.sleep(1)
        if holder:
            await holder.close()
        cured = await self._open(kind, MISFIT)
        await cured.close()
        self.course.cured_at = time.monotonic()
