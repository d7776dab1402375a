"""What an application does with a producer."""

import asyncio
import base64
import itertools
import re
import time
from random import Random

from .clients import Clients
from .driver import Failed, Handle, Killed, Stuck
from .history import Sent
from .model import KINDS, Producer


class Sender:
    def __init__(self, clients: Clients, it: Producer) -> None:
        self.clients, self.history, self.it = clients, clients.history, it
        self.random = Random(f"{it.app.seed}/{it.name}/sends")
        self._numbers = itertools.count(1)
        self._handle: Handle | None = None
        self._is_fenced = False

    async def open(self) -> Handle:
        if not self._handle or self._handle.driver.end:
            self._handle = await self.clients.open(self.it.name, self.it.language, "producer", self.it.options, self.it.region)
        return self._handle

    async def close(self) -> None:
        if self._handle:
            await self._handle.close()
        self._handle = None

    async def run(self, sending: asyncio.Event) -> None:
        """Ends with a burst that follows all faults, of which something must be confirmed. `sending` is set at each burst."""
        last_success = time.monotonic()
        for burst in itertools.count():
            is_last = self.clients.is_ending
            await self.open()
            messages = [self._message(burst) for _ in range(self.random.choice([1, 3, 8] if self.it.packing == "chunks" else [1, 8, 25]))]
            sending.set()
            await self._publish(messages)
            if self.it.is_numbered and (self.random.random() < 0.15 or any(sent.outcome == "unknown" for sent in messages)):
                await self.close()
                await self._publish(messages)
            if any(sent.outcome == "confirmed" for sent in messages):
                last_success = time.monotonic()
                if is_last:
                    return await self.close()
                if self.random.random() < 0.05:
                    await self.close()
            elif time.monotonic() > last_success + 2 * self.clients.patience:
                raise Stuck(f"{self.it.name} ({self.it.language}) gets no message confirmed")
            await asyncio.sleep(self.random.uniform(0, 1.5))

    def _message(self, burst: int) -> Sent:
        random, app = self.random, self.it.app
        size = random.choice([1, 20, 100, 400])
        if self.it.packing == "chunks" and random.random() < 0.5:
            size = int(app.installation.settings["maxMessageSize"] * random.uniform(0.9, 4))
        payload = random.randbytes(size)
        sent = Sent(self.it, next(self._numbers), burst, random.choice(sorted(KINDS)),
                    key=f"key-{random.randrange(6)}" if app.has("keys") else "",
                    delay_millis=random.choice([100, 1500]) if app.has("delays") and random.random() < 0.15 else 0,
                    payload=base64.b64encode(payload)[:size] if app.has("schema") else payload)
        self.history.sent[sent.id] = sent
        return sent

    async def _publish(self, messages: list[Sent]) -> None:
        try:
            if not self.it.is_transactional:
                for sent in await self._send(messages, 0):
                    sent.outcome = "confirmed"
                return
            async with self.clients.transaction(self.it.name, self.it.language, self.it.region) as transaction:
                parts = [messages[:1], messages[1:]] if self.it.reorders_first_sends else [messages]
                stored = [sent for part in parts if part for sent in await self._send(part, transaction.handle.number)]
                transaction.commits = len(stored) == len(messages) and self.random.random() < 0.75
                await asyncio.sleep(self.random.choice([0, 0.2, 1.5]))
            for sent in messages:
                sent.outcome = transaction.outcome
            if self._is_fenced:
                self.history.note(self.it.name, "is refused, and goes on without batching")
                self.it.options["DisableBatching"], self._is_fenced = True, False
                await self.close()
        except (Failed, Killed) as error:
            self.history.error(self.it.name, repr(error))

    async def _send(self, messages: list[Sent], transaction: int) -> list[Sent]:
        """Returns those that have a receipt."""
        # A transaction must not reach a driver that has been started after it.
        handle = self._handle or await self.open()
        self.history.note(self.it.name, "sends " + " ".join(f"{sent.id}({len(sent.payload)}{'d' * bool(sent.delay_millis)})"
                                                             for sent in messages))
        for sent in messages:
            sent.unanswered += 1
        errors = await handle.call("send", gap=self.random.choice([0, 0, 1, 5]), schema=self.it.app.has("schema"), messages=[
            {"payload": base64.b64encode(sent.payload).decode(), "key": sent.key, "properties": sent.properties, "delay": sent.delay_millis,
             "sequence": sent.number if self.it.is_numbered else 0} for sent in messages], transaction=transaction)
        for error in set(errors) - {""}:
            # A transaction that has timed out rightly refuses its sends.
            (self.history.note if transaction else self.history.error)(self.it.name, error)
            # A broker may refuse Go's batches in transactions, whose ids it cannot trust. The library then closes the producer.
            if transaction and self.it.options.get("DisableBatching") is False and re.search("(?i)fenced|producer.*closed", error):
                self._is_fenced = True
        self.history.note(self.it.name, f"has {errors.count('')} receipts")
        stored = [sent for sent, error in zip(messages, errors, strict=True) if not error]
        for sent in stored:
            sent.unanswered -= 1
        return stored
