"""The course of one seed."""

import argparse
import asyncio
import http.client
import json
import subprocess
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, TextIO

from compare.processes import Unable, require
from compare.servers import call
from harness.polling import TimedOut

from ..healthy.clients import MOST_SECONDS, HealthyClients, create_namespaces, longest_waits
from ..healthy.process import REPORT_SECONDS, SHORT_OF_MEMORY, ClientProcess, Wait
from . import rules
from .clients import Clients, together
from .draw import Installation
from .policies import furnish
from .rules import Sample, Use, Verdict
from .site import Site

SAMPLE_SECONDS = 0.25
NO_ANSWER = (OSError, http.client.HTTPException)
FAILURES = (*NO_ANSWER, Unable, RuntimeError, TimedOut, subprocess.TimeoutExpired)


class Trial:
    """`timeline` gets a line for each scrape and for each healthy client's longest wait, the diagnosis of waits that
    are about to take too long, and the brokers' diagnoses after a failure."""

    def __init__(self, installation: Installation, args: argparse.Namespace, site: Site, timeline: TextIO) -> None:
        self._installation, self._args, self._site, self._timeline = installation, args, site, timeline
        self._clients = [Clients(each, site, self._healthy_round) for each in installation.applications]
        #: All whose waits are judged, and the healthy clients that are running.
        self._processes: list[ClientProcess] = []
        self._healthy: list[HealthyClients] = []
        self._stages: list[tuple[float, str]] = []
        self._histories: dict[int, list[Sample]] = {}
        self._sizes: dict[str, tuple[float, float]] | None = None
        self._stage, self._began, self._scraping = "the first start", time.monotonic(), asyncio.Lock()

    def run(self) -> dict[str, Verdict]:
        failure = ""
        try:
            self._site.start()
            asyncio.run(self._course())
            self._enter("the check")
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
            self._stop_processes()
            self._enter("the start" if self._installation.brokers == 1 else "the take-over")
            self._site.crash()
            self._disconnect()
            await self._watched(self._recovery())
        finally:
            self._stop_processes()
            self._disconnect()

    async def _load(self) -> None:
        self._enter("the admin calls")
        await asyncio.to_thread(create_namespaces, self._site.target(self._site.brokers[0]), self._installation.shared_tenant)
        await self._start_healthy()
        await asyncio.to_thread(furnish, self._site.brokers[0], self._installation)
        for links in (each for each in self._clients if each.application.slow_readers):
            self._enter("the slow links")
            await links.run()
        offenders_have_finished = await self._start_offenders()
        await self._healthy_tour()
        self._enter("the load")
        others = [each for each in self._clients if not each.application.slow_readers]
        for is_late in (False, True):
            await together(each.run() for each in others if each.application.is_late == is_late)
        await self._until([offenders_have_finished], "the offenders have not finished")
        self._enter("the end of the load")
        await self._healthy_tour()
        self._enter("the trimming")
        await self._await_policies()
        await self._healthy_round()

    async def _recovery(self) -> None:
        deadline = time.monotonic() + self._args.patience
        while disorder := await asyncio.to_thread(self._site.disorder):
            require(time.monotonic() < deadline, disorder)
            await asyncio.sleep(SAMPLE_SECONDS)
        self._enter(f"the use after {self._stage}")
        await self._start_healthy()
        returning = [each.after_the_kill() for each in self._clients]
        self._clients += returning
        await together(each.run() for each in returning)
        await self._healthy_round()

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
                    await self._diagnose()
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
                self._stages.append((time.monotonic(), self._moment()))
                sample = Sample(text, self._moment(), self._use())
                self._histories.setdefault(broker.pid, []).append(sample)
                print(f"{broker.log_path.stem} {sample}; {sample.refusals:.0f} refusals, turn {sample.longest_turn * 1000:.0f} ms, "
                      f"{sample.waits}", file=self._timeline, flush=True)

    async def _diagnose(self) -> None:
        waits = (wait for each in self._healthy for wait in each.unfinished if wait.topics)
        if (wait := max(waits, default=None)) and wait.seconds > MOST_SECONDS * self._args.time_scale * 0.7:
            for topic in wait.topics:
                text = await asyncio.to_thread(self._site.owner(topic).http, f"/admin/v2/brokers/why?topic={topic}")
                causes = [each["sentence"] for each in json.loads(text)["findings"] if each["state"] != "ok"]
                print(f"why at {self._moment()}: {wait}:", *causes, file=self._timeline)

    def _use(self) -> Use:
        used = [(each.topics_in_use, each.application) for each in self._clients]
        offenders = self._installation.offenders
        return Use(sum(count for count, _ in used) + sum(each.topics for each in offenders),
                   sum(count * (it.subscriptions + it.absent + it.readers + it.idle_readers + it.slow_readers) for count, it in used),
                   sum(it.published_bytes * it.subscriptions for _, it in used if it.delay_seconds),
                   sum(each.selectors for each in self._clients) + sum(each.selectors for each in offenders))

    def _enter(self, stage: str) -> None:
        self._stage = stage
        self._stages.append((time.monotonic(), self._moment()))

    def _activity(self) -> str:
        busy = dict.fromkeys(f"{each.application.name} {each.stage}" for each in self._clients if each.stage)
        return f"{self._stage} ({', '.join(busy)})" if busy else self._stage

    def _moment(self) -> str:
        return f"{time.monotonic() - self._began:.1f} s, {self._activity()}"

    async def _start_healthy(self) -> None:
        for broker in self._site.brokers:
            # The shared tenant may have filled the memory. The rule of refusals judges that.
            self._healthy.append(HealthyClients(self._site.target(broker), self._installation.shared_tenant, (SHORT_OF_MEMORY, None)))
            self._processes.append(self._healthy[-1])
        await self._until([each.is_prepared for each in self._healthy], "the healthy clients have not connected")
        await self._healthy_round()

    async def _start_offenders(self) -> Callable[[], bool]:
        """The result tells whether they have finished."""
        it = self._installation
        self._enter("the offenders' preparation")
        for each in it.offenders:
            each.place(self._site.target(self._site.brokers[0]), it.shared_tenant)
        self._processes.append(process := ClientProcess(it.offenders))
        await self._until([process.is_prepared], "the offenders have not prepared")
        self._enter("the offenders")
        has_finished = process.tour()
        # So that their first requests come before those of the healthy clients.
        await asyncio.sleep(2 * SAMPLE_SECONDS)
        return has_finished

    async def _until(self, conditions: list[Callable[[], bool]], otherwise: str) -> None:
        deadline = time.monotonic() + self._args.patience
        while not all(each() for each in conditions):
            require(time.monotonic() < deadline, f"{otherwise} within {self._args.patience:g} s")
            await asyncio.sleep(REPORT_SECONDS)

    async def _served(self, conditions: list[Callable[[], bool]]) -> None:
        """Their waits count whether or not they end, so a seed goes on if one has taken too long."""
        deadline = time.monotonic() + self._args.patience
        while not all(each() for each in conditions) and time.monotonic() < deadline:
            if (longest := self._longest_wait()) and longest.seconds > MOST_SECONDS * self._args.time_scale:
                return
            await asyncio.sleep(REPORT_SECONDS)

    async def _healthy_round(self) -> None:
        await self._served([each.next_round() for each in self._healthy])

    async def _healthy_tour(self) -> None:
        await self._served([each.tour() for each in self._healthy])

    def _longest_wait(self) -> Wait | None:
        return max((each.longest for each in self._processes if each.longest), default=None)

    def _stop_processes(self) -> None:
        self._healthy = []
        for each in self._processes:
            each.stop()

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
        for wait in longest_waits(self._processes):
            print(f"at {wait.began - self._began:.1f} s: {wait}", file=self._timeline)
        disk = rules.disk(self._sizes or {}, samples)
        return {
            "memory": Verdict(False, f"{memory.evidence}; last scrape at {samples[-1]}") if is_killed and samples else memory,
            "disk": rules.NOT_REACHED if self._sizes is None and disk.holds else disk,
            "healthy": rules.NOT_REACHED if is_killed else rules.healthy(self._processes, self._stages, scale),
            "progress": Verdict(None if is_killed else not problems, "; ".join(problems) or done),
            "refusals": rules.refusals(histories, 0 if failure else sum(each.given_up for each in self._clients), limit),
            "turns": rules.turns(samples, scale),
        }
