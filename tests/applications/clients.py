"""The clients of one application, and what its producers and workers have in common."""

import asyncio
import json
import re
import time
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Any

from harness.link import Link

from .driver import Failed, Handle, Killed, Stuck
from .go_log import has_closed_a_reconnecting_producer
from .history import History
from .model import KEYS, Application
from .rules import FINAL
from .sites import Site

#: For so long the open transaction of a killed application holds its topic back.
TRANSACTION_SECONDS = 20


class Refused(Stuck):
    """A producer or a consumer cannot be opened, and trying again would not help."""


@dataclass
class Transaction:
    handle: Handle
    commits: bool = True
    #: unknown, confirmed or aborted.
    outcome: str = "unknown"


class Clients:
    def __init__(self, app: Application, site: Site, stack: ExitStack) -> None:
        self.app, self.site, self.history = app, site, History()
        self.patience = site.drivers.patience
        #: The region of the consumers.
        self.region = 0
        #: Set when producers and operators are to finish.
        self.is_ending = False
        ports = [broker.port for broker in site.regions[0].brokers]
        self.link = stack.enter_context(Link(ports, [])) if app.has("cut", "fail_over") else None
        #: By language, region and the name of the only user, which is empty for a shared client.
        self._clients: dict[tuple[str, int, str], Handle] = {}
        self._locks = defaultdict[tuple[str, int, str], asyncio.Lock](asyncio.Lock)

    async def _client(self, language: str, region: int, user: str = "") -> Handle:
        key = (language, region, user)
        async with self._locks[key]:
            if key not in self._clients or self._clients[key].driver.end:
                url = (self.link if self.link and region == 0 else self.site.regions[region]).url
                self._clients[key] = await self.site.drivers[language].create(
                    "connect", url=url, transactions=self.app.has("transactions"), timeout=TRANSACTION_SECONDS)
            return self._clients[key]

    async def open_once(self, language: str, kind: str, options: dict[str, Any], schema: bool, region: int = 0, user: str = "") -> Handle:
        client = await self._client(language, region, user)
        return await client.driver.create("open", client=client.number, kind=kind, schema=schema, options=options)

    async def open(self, who: str, language: str, kind: str, options: dict[str, Any], region: int = 0) -> Handle:
        """Tries again after an error that may pass, as a supervisor would."""
        options = json.loads(json.dumps(options).replace(KEYS, str(self.site.drivers.folder)))
        end = time.monotonic() + 2 * self.patience
        unload_at = time.monotonic() + 15
        while True:
            try:
                handle = await self.open_once(language, kind, options, self.app.has("schema"), region, who if kind == "stream" else "")
            except (Failed, Killed) as error:
                self.history.note(who, f"cannot open: {error!r}")
                self.history.failed_opens += 1
                await self.close_client_of(who)
                lingers = language == "go" and re.search("ProducerBusy|ProducerFenced", str(error)) and self._go_may_linger()
                # The V5 API shows the text of a refusal without its code.
                if (FINAL.search(str(error)) and not lingers) or re.search("selector|schema", str(error)) or time.monotonic() > end:
                    raise Refused(f"{who} ({language}) is refused: {error}") from None
                if lingers and time.monotonic() > unload_at:
                    unload_at = end
                    await self.site.admin(region or self.region, "PUT", f"{self.app.path}/unload")
                await asyncio.sleep(0.5)
            else:
                self.history.note(who, "is open")
                return handle

    def _go_may_linger(self) -> bool:
        with open(self.site.drivers["go"].log_path, errors="replace") as log:
            return has_closed_a_reconnecting_producer(log, self.app.topic)

    async def close_client_of(self, who: str) -> None:
        """A stream consumer has its own client, which is closed with it, as docs/compatibility.md advises."""
        for key in [key for key in self._clients if key[2] == who]:
            await self._clients[key].close()
            self._clients.pop(key, None)

    @asynccontextmanager
    async def transaction(self, who: str, language: str, region: int = 0) -> AsyncIterator[Transaction]:
        client = await self._client(language, region)
        it = Transaction(await client.driver.create("begin", client=client.number, timeout=TRANSACTION_SECONDS))
        try:
            yield it
        except Failed as error:
            self.history.note(who, f"in a transaction: {error}")
            it.commits = False
        # After an error the outcome of a commit is unknown, and an abort is left to the timeout.
        it.outcome = "unknown" if it.commits else "aborted"
        with suppress(Failed):
            await it.handle.call("commit" if it.commits else "abort")
            it.outcome = "confirmed" if it.commits else "aborted"
        self.history.note(who, f"its transaction is {it.outcome}")

    async def close(self) -> None:
        """The verdict does not depend on it, so it does not wait for long."""
        with suppress(TimeoutError, Stuck):
            async with asyncio.timeout(10):
                for key in list(self._clients):
                    await self._clients[key].close()
                    del self._clients[key]

    def unclosed(self) -> set[str]:
        """The languages of the clients that are left."""
        return {language for language, *_ in self._clients}
