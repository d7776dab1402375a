"""The course of one application: it starts, works among faults, and then gets time to finish."""

import asyncio
import time
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any

from . import backlog, logs, rules, troubling
from .clients import Clients
from .commanding import Commander
from .consuming import Team
from .driver import Failed, Stuck
from .exclusions import may_miss_epoch
from .model import ACTIVE_SECONDS
from .operating import Operator
from .producing import Sender


class Run:
    def __init__(self, clients: Clients) -> None:
        self.clients, self.app, self.history = clients, clients.app, clients.history
        self.operator, self.commander = Operator(clients), Commander(clients)
        self.teams = [Team(clients, it) for it in self.app.subscriptions]
        self.senders = [Sender(clients, it) for it in self.app.producers]
        self.troublemakers = [troubling.Troublemaker(clients, self.app.trouble)] if self.app.trouble else []
        self._sending = asyncio.Event()

    async def start(self) -> None:
        await self._unless_stuck(self._start())

    async def finish(self) -> None:
        if not self.history.stalls:
            await self._unless_stuck(self._work())
        await self.clients.close()
        if not rules.judge(self.app, self.history):
            await self._unless_stuck(self.commander.finish())

    async def _unless_stuck(self, step: Coroutine[Any, Any, None]) -> None:
        try:
            await step
        except* (Stuck, Failed) as errors:
            first: BaseException = errors
            while isinstance(first, BaseExceptionGroup):
                first = first.exceptions[0]
            self.history.stalls.append(str(first))

    async def _start(self) -> None:
        await self.operator.prepare()
        for team in self.teams:
            await team.prepare()
        for troublemaker in self.troublemakers:
            await troublemaker.prepare()
        for team in self.teams:
            for worker in [] if team.it.is_late else team.workers:
                await worker.open()
        for sender in self.senders:
            await sender.open()
        await self.commander.prepare()

    async def _work(self) -> None:
        end = time.monotonic() + ACTIVE_SECONDS
        async with asyncio.TaskGroup() as tasks:
            endless = [tasks.create_task(team.read_dead_letters()) for team in self.teams if team.it.retries]
            endless.append(tasks.create_task(troubling.keep_asking(self.clients)))
            troubles = [tasks.create_task(it.run()) for it in self.troublemakers]

            async def consume(team: Team) -> None:
                await asyncio.sleep(team.random.uniform(0, ACTIVE_SECONDS / 2) * team.it.is_late)
                await team.workers[0].open()
                endless.extend(tasks.create_task(worker.run()) for worker in team.workers)
                await self._act(team.it.name, team, team.it.actions, end, 7)

            senders = [tasks.create_task(sender.run(self._sending)) for sender in self.senders]
            actors = [self._act("operator", self.operator, self.app.actions, end, 4), *map(consume, self.teams)]
            actors.append(self._act("commands", self.commander, self.commander.actions, end, 6))
            await asyncio.wait(map(tasks.create_task, actors))
            await asyncio.sleep(end - time.monotonic())
            await self.clients.site.calm.wait()
            self.clients.is_ending = True
            await asyncio.wait(senders)
            await self._drain()
            await troubling.ask(self.clients, is_last=True)
            await asyncio.gather(*troubles)
            for task in endless:
                task.cancel()

    async def _act(self, who: str, actor: Operator | Team | Commander, actions: list[str], end: float, longest_pause: float) -> None:
        while actions and time.monotonic() + (pause := actor.random.uniform(0.5, longest_pause)) < end:
            await asyncio.sleep(pause)
            # Producers are mostly idle, so an action waits for messages that are on their way.
            self._sending.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(1.5):
                    await self._sending.wait()
            await asyncio.sleep(actor.random.uniform(0, actor.random.choice([0.01, 0.05])))
            self.history.note(who, action := actor.random.choice(actions))
            await getattr(actor, action)()
            self.history.note(who, f"{action} is done")

    async def _drain(self) -> None:
        """Waits until nothing is owed and the backlogs are explained, for as long as that gets less."""
        for team in self.teams:
            await team.await_open()
        least, since = None, time.monotonic()
        dropping = [team for team in self.teams if team.it.drops_chunks or team.it.drops_replay or may_miss_epoch(team.it)]
        while True:
            await self.operator.observe()
            owed = {it.name: len(rules.missing(self.history, it)) for it in self.app.subscriptions}
            lacking = sum(owed.values())
            inspected = [it for it in self.app.subscriptions if not owed[it.name] and backlog.needs_inspection(self.history, it)]
            # Most backlogs only need a moment for the last acknowledgments.
            if inspected and least:
                await logs.inspect(self.clients, inspected)
                await self.operator.observe()
            wrong = [it for it in self.app.subscriptions if any(backlog.violations(self.history, it))]
            if not lacking and not wrong:
                return
            left = (lacking, sum(self.history.subscriptions[it.name].backlog or 0 for it in wrong))
            if least is None or left < least:
                least, since = left, time.monotonic()
            elif time.monotonic() > since + self.clients.patience:
                return
            while dropping and time.monotonic() > since + 5:
                await dropping.pop().reopen_all()
            await asyncio.sleep(0.7 + (time.monotonic() - since) / 4)
