"""The course of one seed."""

import argparse
import asyncio
import http.client
import subprocess
import time
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any, TextIO

from compare.processes import Unable, require
from compare.servers import call
from harness.polling import TimedOut

from . import rules
from .clients import Clients, together
from .draw import Installation
from .policies import furnish
from .probe import Probe
from .rules import Sample, Use, Verdict
from .site import Site

SAMPLE_SECONDS = 0.25
NO_ANSWER = (OSError, http.client.HTTPException)
FAILURES = (*NO_ANSWER, Unable, RuntimeError, TimedOut, subprocess.TimeoutExpired)


class Trial:
    """`timeline` gets a line for each scrape, and the brokers' diagnoses after a failure."""

    def __init__(self, installation: Installation, args: argparse.Namespace, site: Site, timeline: TextIO) -> None:
        self._installation, self._args, self._site, self._timeline = installation, args, site, timeline
        self._clients = [Clients(each, site, self._quiet_round) for each in installation.applications]
        self._probes: list[Probe] = []
        self._running_probes: list[Probe] = []
        self._histories: dict[int, list[Sample]] = {}
        self._sizes: dict[str, tuple[float, float]] | None = None
        self._stage, self._began, self._scraping = "the first start", time.monotonic(), asyncio.Lock()

    def run(self) -> dict[str, Verdict]:
        failure = ""
        try:
            self._site.start()
            asyncio.run(self._course())
            self._stage = "the check"
            self._site.check()
        except FAILURES as error:
            failure = f"at {self._moment()}: {str(error).partition(chr(10))[0] or repr(error)}"
            for broker in self._site.brokers:
                # The sockets of a dying broker close before it can be waited for.
                with suppress(subprocess.TimeoutExpired):
                    if broker.process:
                        broker.child.wait(1)
        return self._verdicts(failure)

    async def _course(self) -> None:
        try:
            await self._watched(self._load())
            self._stop_probes()
            self._stage = "the start" if self._installation.brokers == 1 else "the take-over"
            self._site.crash()
            self._disconnect()
            await self._watched(self._recovery())
        finally:
            self._stop_probes()
            self._disconnect()

    async def _load(self) -> None:
        self._stage = "the admin calls"
        await self._start_probes()
        await asyncio.to_thread(furnish, self._site.brokers[0], self._installation)
        for links in (each for each in self._clients if each.application.slow_readers):
            await self._slow_links(links)
        self._stage = "the load"
        others = [each for each in self._clients if not each.application.slow_readers]
        for is_late in (False, True):
            await together(each.run() for each in others if each.application.is_late == is_late)
        self._stage = "the trimming"
        await self._await_policies()
        await self._quiet_round()

    async def _slow_links(self, links: Clients) -> None:
        """They start first, and keep reading. While they are the only load, the quiet tenant also gets messages of their size."""
        self._stage = "the slow links"
        await links.run()
        self._stop_probes()
        await self._start_probes(links.application.size)
        await self._quiet_round()
        self._stop_probes()
        await self._start_probes()

    async def _recovery(self) -> None:
        deadline = time.monotonic() + self._args.patience
        while disorder := await asyncio.to_thread(self._site.disorder):
            require(time.monotonic() < deadline, disorder)
            await asyncio.sleep(SAMPLE_SECONDS)
        self._stage = f"the use after {self._stage}"
        await self._start_probes()
        returning = [each.after_the_kill() for each in self._clients]
        self._clients += returning
        await together(each.run() for each in returning)
        await self._quiet_round()

    async def _await_policies(self) -> None:
        """Until the disk is within its bounds. Files follow their topics only as the shards sort, so that is made to happen soon."""
        it, site, is_sorting = self._installation, self._site, False
        deadline = time.monotonic() + self._args.patience
        while time.monotonic() < deadline:
            sizes: dict[str, tuple[float, float]] = {}
            for clients in self._clients:
                for topic in (each.name for each in clients.topics if clients.application.retention_mib and each.owed):
                    stats = await asyncio.to_thread(call, site.owner(topic), "GET", f"{topic.replace('://', '/')}/stats")
                    sizes[topic.split("/", 3)[3]] = stats["storageSize"], rules.kept_bytes(clients.application)
            if it.brokers == 1:
                await self._scrape()
                stored = self._histories[site.brokers[0].pid][-1].total("pulsar_broker_storage_size")
                sizes["files"] = site.file_bytes(), rules.file_bytes(it, stored)
            self._sizes = sizes
            if rules.disk(sizes, []).holds:
                return
            if it.brokers == 1 and not is_sorting:
                await asyncio.to_thread(call, site.brokers[0], "POST", "brokers/configuration/segmentCleaningIntervalSeconds/1")
                is_sorting = True
            await asyncio.sleep(SAMPLE_SECONDS)

    async def _watched(self, work: Coroutine[Any, Any, None]) -> None:
        """Scrapes the brokers meanwhile. Fails when one has ended, or an application stands still."""
        task = asyncio.ensure_future(work)
        try:
            while not task.done():
                # A broker that is short of memory may refuse a scrape.
                with suppress(*NO_ANSWER):
                    await self._scrape()
                require(all(broker.running for broker in self._site.brokers), "a broker has ended")
                for each in self._clients:
                    each.require_progress(self._args.patience)
                await asyncio.wait([task], timeout=SAMPLE_SECONDS)
            await task
            await self._scrape()
        except FAILURES:
            self._stage = self._activity()
            for broker in self._site.brokers:
                with suppress(*NO_ANSWER):
                    print(broker.http("/admin/v2/brokers/why", timeout=10), file=self._timeline)
            raise
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
            for each in self._clients:
                each.stage = ""

    async def _scrape(self) -> None:
        async with self._scraping:
            for broker in self._site.brokers:
                text = await asyncio.to_thread(broker.http, "/metrics", timeout=self._args.patience)
                sample = Sample(text, self._moment(), self._use())
                self._histories.setdefault(broker.pid, []).append(sample)
                print(f"{broker.log_path.stem} {sample}; {sample.refusals:.0f} refusals, turn {sample.longest_turn * 1000:.0f} ms, "
                      f"quiet {self._longest_wait():.2f} s {self._quiet_waits()}; {sample.waits}", file=self._timeline, flush=True)

    def _use(self) -> Use:
        used = [(each.topics_in_use, each.application) for each in self._clients]
        return Use(sum(count for count, _ in used),
                   sum(count * (it.subscriptions + it.absent + it.readers + it.idle_readers + it.slow_readers) for count, it in used),
                   sum(it.published_bytes * it.subscriptions for _, it in used if it.delay_seconds),
                   sum(each.selectors for each in self._clients))

    def _activity(self) -> str:
        busy = dict.fromkeys(f"{each.application.name} {each.stage}" for each in self._clients if each.stage)
        return f"{self._stage} ({', '.join(busy)})" if busy else self._stage

    def _moment(self) -> str:
        return f"{time.monotonic() - self._began:.1f} s, {self._activity()}"

    async def _start_probes(self, size: int = 8) -> None:
        self._running_probes = [Probe(broker, self._site.quiet_topics(broker), size) for broker in self._site.brokers]
        self._probes += self._running_probes
        await self._quiet_round()

    async def _quiet_round(self) -> None:
        await together(each.next_round(rules.QUIET_SECONDS * self._args.time_scale) for each in self._running_probes)

    def _longest_wait(self) -> float:
        return max((each.longest for each in self._probes), default=0)

    def _quiet_waits(self) -> dict[str, int]:
        return {what: sum(each.states.count(what) for each in self._probes) for what in ("receipts", "deliveries")}

    def _stop_probes(self) -> None:
        while self._running_probes:
            self._running_probes.pop().stop()

    def _disconnect(self) -> None:
        for each in self._clients:
            each.close()

    def _verdicts(self, failure: str) -> dict[str, Verdict]:
        limit, scale, lives = self._installation.limit_mib, self._args.time_scale, self._site.lives()
        histories = list(self._histories.values())
        samples = [sample for history in histories for sample in history]
        memory = rules.memory(lives, limit)
        # What follows from a kill for memory is not held against the other rules.
        is_killed = memory.holds is False and bool(failure)
        problems = [failure] * bool(failure) + [f"{life.name} has ended with {life.status}" for life in lives if life.has_failed]
        if any(each.total("vela_invariant_broken_total") for each in samples):
            problems.append("a broker counts a broken invariant")
        done = f"{sum(each.deliveries for each in self._clients)} deliveries, {sum(each.reconnects for each in self._clients)} reconnects"
        errors = [each.error for each in self._probes if each.error and not is_killed]
        disk = rules.disk(self._sizes or {}, samples)
        return {
            "memory": Verdict(False, f"{memory.evidence}; last scrape at {samples[-1]}") if is_killed and samples else memory,
            "disk": rules.NOT_REACHED if self._sizes is None and disk.holds else disk,
            "quiet": rules.quiet(sum(each.rounds for each in self._probes), self._longest_wait(), errors, scale),
            "progress": Verdict(None if is_killed else not problems, "; ".join(problems) or done),
            "refusals": rules.refusals(histories, 0 if failure else sum(each.given_up for each in self._clients), limit),
            "turns": rules.turns(samples, scale),
        }
