"""What an application does with a subscription."""

import asyncio
import base64
import math
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from random import Random
from typing import Any

from .clients import Clients, Refused
from .draw import draw_workers
from .driver import Failed, Handle, Killed
from .exclusions import gets
from .history import Delivery
from .model import KINDS, Subscription, selecting

EARLIEST = {"ledgerId": -1, "entryId": -1}


def delivery(worker: int, message: dict[str, Any]) -> Delivery:
    return Delivery(worker, base64.b64decode(message["payload"] or ""), message["key"] or "", message["properties"], message["position"],
                    message["redeliveries"])


class Worker:
    def __init__(self, clients: Clients, it: Subscription, number: int) -> None:
        self.clients, self.history, self.it, self.number = clients, clients.history, it, number
        self.name, self.seen = f"{it.name}/{number}", clients.history.subscriptions[it.name]
        self.random = Random(f"{it.app.seed}/{self.name}/work")
        #: Held while the worker has messages in its hands.
        self.busy = asyncio.Lock()
        self._handle: Handle | None = None
        self._last_cumulative: list[int] = []

    async def open(self) -> Handle:
        it = self.it
        while not self._handle or isinstance(self._handle.driver.end, Killed):
            self._last_cumulative, may_be_refused = [], it.keeps_unselected
            try:
                self._handle = await self.clients.open(self.name, it.language, it.builder, it.options[self.number])
            except Refused:
                # A broker need not keep unselected messages where no other consumer can take them. It must say so at once.
                if not may_be_refused:
                    raise
                it.selector = "drop"
                draw_workers(it)
        return self._handle

    async def close(self) -> None:
        if self._handle:
            # With this option the call may never return, although the broker has answered (docs/compatibility.md).
            may_hang = self.it.options[self.number].get("autoScaledReceiverQueueSizeEnabled")
            with suppress(TimeoutError):
                await asyncio.wait_for(self._handle.close(), self.clients.patience / 2 if may_hang else None)
            await self.clients.close_client_of(self.name)
            self.history.note(self.name, "is closed")
        self._handle = None

    async def run(self) -> None:
        while True:
            async with self.busy:
                try:
                    await self._work(await self.open())
                except (Failed, Killed) as error:
                    self.history.error(self.name, repr(error))
                    await asyncio.sleep(0.2)

    def _fails(self, name: str) -> bool:
        """Some messages fail once. If there are dead letters, a few fail more often than is allowed."""
        luck = Random(f"{self.it.app.seed}/{self.it.name}/{name}").random()
        if self.it.is_divided and (sent := self.history.sent.get(name)):
            # The failures of a burst gather at one worker, so that it shows if the other workers' messages are charged with them.
            luck = luck / (2 * self.it.size) if sent.burst % self.it.size == self.number else 1
        return bool(self.it.failure) and self.seen.failures[name] < (self.it.retries + 1 if luck < 0.02 else luck < 0.08)

    async def _work(self, handle: Handle) -> None:
        messages = await handle.call("receive", most=50 if self.clients.is_ending else self.random.choice([3, 10, 50]))
        got = {at if self.it.type == "Reader" else message["token"]: delivery(self.number, message) for at, message in enumerate(messages)}
        if not got:
            if self.it.builder == "stream":  # As docs/scalable-topics.md advises.
                await self._settle(handle, "cumulative", self._last_cumulative)
            return
        self.seen.deliveries += got.values()
        failed = [token for token, it in got.items() if self._fails(it.id)]
        done = {token: it.id for token, it in got.items() if token not in failed}
        self.seen.failures.update(got[token].id for token in failed)
        self.history.note(self.name, "gets " + " ".join(f"{it.id}@{it.position}{'+' * it.redeliveries}{'(fails)' * (token in failed)}"
                                                         for token, it in got.items()))
        await asyncio.sleep(0 if self.clients.is_ending else self.random.choice([0, 0.05, 0.3]))
        if self.it.failure != "timeout":
            await self._settle(handle, self.it.failure, failed)
        if self.it.success == "transaction" and not (self.it.mixes_acks and self.random.random() < 0.5):
            await self._transact(handle, done)
        else:
            await self._acknowledge(handle, done)
        self.seen.settled_at |= dict.fromkeys(done.values(), time.monotonic())

    async def _acknowledge(self, handle: Handle, done: dict[int, str]) -> None:
        self.seen.finished.update(done.values())
        if self.it.success == "cumulative":
            # An acknowledgment covers one partition, except in a stream. For a stream's group see docs/scalable-topics.md.
            covers_all = self.it.size == 1 if self.it.builder == "stream" else self.it.app.has("plain")
            self._last_cumulative = list(done)[-1:] if covers_all else list(done)
            await self._settle(handle, "cumulative", self._last_cumulative)
        elif self.it.type != "Reader":
            await self._settle(handle, "ack", self.random.sample(list(done), len(done)))

    async def _settle(self, handle: Handle, how: str, tokens: list[int]) -> None:
        try:
            if tokens:
                await handle.call("settle", how=how, tokens=tokens, transaction=0)
        except Failed as error:
            self.history.error(self.name, f"{how}: {error}")
            # The driver has stopped at the error. Other messages may belong to partitions that are still connected.
            for token in tokens if len(tokens) > 1 else []:
                await self._settle(handle, how, [token])

    async def _transact(self, handle: Handle, done: dict[int, str]) -> None:
        is_acknowledged, outcome = False, "unknown"
        with suppress(Failed, Killed):
            async with self.clients.transaction(self.name, self.it.language) as transaction:
                await handle.call("settle", how="ack", tokens=list(done), transaction=transaction.handle.number)
                is_acknowledged, transaction.commits = True, self.clients.is_ending or self.random.random() < 0.8
                await asyncio.sleep(0 if self.clients.is_ending else self.random.choice([0, 0.5]))
            outcome = transaction.outcome
        if is_acknowledged and outcome != "aborted":
            self.seen.finished.update(done.values())
        if outcome != "confirmed":
            self.seen.failures.update(done.values())
        if not is_acknowledged:
            await self.close()


class Team:
    """The workers of a subscription, and the actions on it."""

    def __init__(self, clients: Clients, it: Subscription) -> None:
        self.clients, self.it, self.admin = clients, it, clients.site.admin
        self.seen, self.random = clients.history.subscriptions[it.name], Random(f"{it.app.seed}/{it.name}/actions")
        self.workers = [Worker(clients, it, number) for number in range(it.size)]
        self.path = f"{it.app.path}/subscription{'s' * it.app.has('scalable')}/{it.name}"
        self._regions = range(2 if it.app.has("fail_over") else 1)
        self._kinds = KINDS if it.is_divided else it.kinds(0)
        self.seen.waived_until = dict.fromkeys(KINDS - self._kinds, math.inf)

    async def prepare(self) -> None:
        if self.it.retries:
            await self.admin(0, "PUT", f"{self.it.dead_topic}/subscription/dead", EARLIEST, allowed=(409,))
        if not self.it.is_prepared:
            return
        query = f"?type={'QUEUE' if self.it.is_shared else 'STREAM'}" if self.it.app.has("scalable") else ""
        for region in self._regions:
            await self.admin(region, "PUT", self.path + query, None if query else EARLIEST, allowed=(409,))
            if self.it.selector == "subscription":
                await self.admin(region, "PUT", f"{self.path}/properties", selecting(self._kinds))
            if self.it.is_replicated:
                await self.admin(region, "POST", f"{self.path}/replicatedSubscriptionStatus", True)

    async def read_dead_letters(self) -> None:
        # The Python client drops a chunked message if it reconnects partway through.
        language, option = ("rust", "subscription") if gets(self.it, "chunks") else ("python", "subscription_name")
        who, options = f"{self.it.name}/dead", {"topic": self.it.dead_topic, option: "dead"}
        while True:
            with suppress(Killed):
                handle = await self.clients.open(who, language, "consumer", options)
                while True:
                    for message in await handle.call("receive", most=50):
                        self.seen.dead_letters.append(letter := delivery(0, message))
                        self.clients.history.note(who, f"gets {letter.id}")

    @asynccontextmanager
    async def _paused(self, connected: int) -> AsyncIterator[None]:
        """No worker has a message in its hands. So many stay connected, with what they have prefetched."""
        async with AsyncExitStack() as stack:
            while True:
                with suppress(TimeoutError):
                    async with asyncio.timeout(5):
                        await asyncio.gather(*(stack.enter_async_context(worker.busy) for worker in self.workers))
                    break
                # A stream consumer cannot open before the others have acknowledged what they got from its segments.
                await stack.aclose()
                await asyncio.sleep(2)
            for worker in self.workers[connected:]:
                await worker.close()
            yield

    async def reopen(self) -> None:
        worker = self.random.choice(self.workers)
        async with worker.busy:
            await worker.close()
            await asyncio.sleep(self.random.uniform(0, 1))

    async def await_open(self) -> None:
        for worker in self.workers:
            async with worker.busy:
                await worker.open()

    async def reopen_all(self) -> None:
        async with self._paused(connected=0):
            self.clients.history.note(self.it.name, "all workers start again")

    async def stall(self) -> None:
        async with self.random.choice(self.workers).busy:
            await asyncio.sleep(self.random.uniform(1, 3))

    async def seek(self) -> None:
        async with self._paused(connected=1):
            # Acknowledgments from before the seek must not follow it, and only closing is sure to send them.
            if self.it.type != "Reader":
                await self.workers[0].close()
            handle = await self.workers[0].open()
            await asyncio.sleep(0.3)
            try:
                await handle.call("seek")
                self.seen.finished.clear()
            except (Failed, Killed) as error:
                self.clients.history.error(self.it.name, f"seek: {error!r}")
                await self.workers[0].close()

    async def reset(self) -> None:
        """Consumers go on acknowledging what they hold, so no message is owed again.

        A broker may refuse it while a consumer is connected whose next cumulative acknowledgment would pass the replay."""
        route = "seek?timestamp=1" if self.it.app.has("scalable") else "resetcursor/1"
        await self.admin(self.clients.region, "POST", f"{self.path}/{route}", allowed=(409,) if self.it.success == "cumulative" else ())

    async def recreate(self) -> None:
        async with self._paused(connected=1):
            if self.it.language != "v5" and not self.it.app.has("scalable") and self.random.random() < 0.5:
                # The operator's call deletes whatever is left.
                with suppress(Failed, Killed):
                    await (await self.workers[0].open()).call("unsubscribe")
            await self.workers[0].close()
            await self.admin(0, "DELETE", self.path, allowed=(404,))
            self.seen.finished.clear()
            await self.prepare()
            await self.workers[0].open()

    async def reselect(self) -> None:
        async with self._paused(connected=0):  # As docs/selectors.md demands.
            before, self._kinds = self._kinds, frozenset(self.random.sample(sorted(KINDS), self.random.randint(1, len(KINDS))))
            for region in self._regions:
                await self.admin(region, "PUT", f"{self.path}/properties", selecting(self._kinds))
            self.seen.waived_until |= dict.fromkeys(self._kinds - before, time.monotonic()) | dict.fromkeys(KINDS - self._kinds, math.inf)

    async def clear(self) -> None:
        await self.admin(self.clients.region, "POST", f"namespaces/{self.it.app.tenant}/main/clearBacklog/{self.it.name}")
        self.seen.cleared_at = time.monotonic()
        self.seen.waived_until |= dict.fromkeys(self._kinds, time.monotonic())
