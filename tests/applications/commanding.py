"""What an operator does to an application with `vela` and `vela-client`.

While the application works, the commands must discard nothing, which the rules check. Afterwards its topic may be copied, or deleted and
undeleted. The subscription `archive` has no consumer until then, and must get the same entries from the result as from the original."""

import asyncio
import functools
import subprocess
import time
import uuid
from collections.abc import Sequence
from random import Random
from typing import Any

from harness.bucket_broker import BucketBroker
from harness.regions import Region
from rawpulsar.connection import ConnectionClosed, RawConnection, UnexpectedFrame

from .clients import Clients
from .driver import Stuck

ARCHIVE = "archive"
#: The producer of the entries that mark the end of a backlog.
MARKER = "end-of-archive"
#: Within this time a message is in a restore point of a cluster.
CLUSTER_BACKUP_SECONDS = 45
#: Lines for `vela`, each with its exit code.
COMMANDS = {
    "topics delete {topic} --force --dry-run": 0,
    "subscriptions skip {topic} {subscription} all --dry-run": 0,
    "subscriptions reset {topic} {subscription} 1s --dry-run": 0,
    "subscriptions delete {topic} {subscription} --force --dry-run": 0,
    "policies set {owner} messageTTL 1s --dry-run": 0,
    "policies set {owner} messageTTL 1s --no-discard": 1,
    "policies set {owner} messageTTL 1.000": 1,
    "policies set {owner} messageTTL 7d": 0,
    "policies delete {owner} messageTTL": 0,
    "policies set {owner} backlogQuota.destination_storage limit=1 policy=consumer_backlog_eviction --no-discard": 1,
    "policies set {owner} backlogQuota.destination_storage policy=consumer_backlog_eviction": 0,
    "policies set {owner} backlogQuota.destination_storage limit=10G": 0,
    "policies set {owner} backlogQuota.message_age policy=producer_exception": 0,
    "policies set {owner} dispatchRate dispatchThrottlingRateInByte=10M": 0,
    "grants set {owner} audit consume": 0,
}

#: Producer, sequence id, key, publish time and payload.
Entry = tuple[Any, ...]


def read_archive(region: Region, topic: str) -> list[Entry]:
    """Publishes a marker, and returns the backlog up to and including it. A topic that moves meanwhile is read from its new broker."""
    end, is_marked = uuid.uuid4().hex.encode(), False
    while True:
        with region.connect(topic) as connection:
            try:
                if not is_marked:
                    connection.producer(topic)
                    connection.publish(end, producer_name=MARKER, replicate_to=["__local__"])
                    is_marked = True
                    connection.request("CLOSE_PRODUCER", producer_id=1)
                return read_backlog(connection, topic, end)
            except UnexpectedFrame:
                with region.connect(topic) as current:
                    if current.port == connection.port:
                        raise


def read_backlog(connection: RawConnection, topic: str, end: bytes) -> list[Entry]:
    """Nothing is acknowledged. The rest of a message whose first chunk was skipped is left out, because no consumer can receive it."""
    entries, begun = list[Entry](), set[object]()
    connection.subscribe(topic, ARCHIVE)
    connection.flow(1_000_000)
    while not entries or entries[-1][-1] != end:
        _, metadata, payload = connection.expect("MESSAGE").entry
        if not metadata.get("chunk_id"):
            begun.add(metadata.get("uuid"))
        if metadata.get("uuid") in begun:
            entries.append((*map(metadata.get, ("producer_name", "sequence_id", "partition_key", "publish_time")), payload))
    connection.request("CLOSE_CONSUMER", consumer_id=1)
    return entries


@functools.cache
def turns() -> asyncio.Semaphore:
    """Each undeletion starts a broker, so only two run at once."""
    return asyncio.Semaphore(2)


class Commander:
    def __init__(self, clients: Clients) -> None:
        self.clients, self.app, self.site = clients, clients.app, clients.site
        self.random = Random(f"{self.app.seed}/commands")
        self.namespace = f"{self.app.tenant}/main"
        self.actions = ["command"] if self.random.random() < 0.5 else []
        # Neither command takes scalable topics.
        endings = [""] if self.app.has("scalable") else ["", "", "", "copy", "undelete" if self.site.backup_url else "copy"]
        self.ending = self.random.choice(endings)
        self._folder = self.site.drivers.folder / f"commands-{self.app.seed}"

    async def prepare(self) -> None:
        for region in range(len(self.site.regions) if self.ending else 0):
            await self.site.admin(region, "PUT", f"{self.app.path}/subscription/{ARCHIVE}", allowed=(409,))

    async def _run(self, program: str, line: str) -> tuple[int, str]:
        broker = self.site.regions[0].broker
        variables = {**self.site.backup_variables, "PULSAR_URL": broker.url, "PULSAR_WEB_URL": broker.admin}
        command = [str(self.site.binary.with_name(program)), *line.split()]
        try:
            done = await asyncio.to_thread(lambda: subprocess.run(
                command, env=variables, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=3 * self.clients.patience))
        except subprocess.TimeoutExpired as error:
            raise Stuck(f"{program} {line} does not end: {error.stderr!r}") from None
        self.clients.history.note("commands", f"{program} {line} ends with {done.returncode}: {done.stderr}")
        return done.returncode, done.stderr

    async def _vela(self, line: str, code: int = 0) -> None:
        """Repeats a command that fails, because its broker may be down. A reset may be refused as in `Team.reset`."""
        may_be_refused = any(f"subscriptions reset {self.app.topic} {it.name} " in line and it.success == "cumulative"
                             for it in self.app.subscriptions)
        end = time.monotonic() + self.clients.patience
        while (done := await self._run("vela", line))[0] != code:
            if may_be_refused and done[0] == 1 and "cumulative" in done[1]:
                return
            if done[0] == 0 or time.monotonic() > end:
                raise Stuck(f"vela {line} ends with {done[0]}: {done[1]}")
            await asyncio.sleep(1)
        if code == 0 and " -> " not in done[1]:
            raise Stuck(f"vela {line} reports no change: {done[1]}")

    async def command(self) -> None:
        is_scalable = self.app.has("scalable")
        durable = [it.name for it in self.app.subscriptions if it.type != "Reader" and not it.is_late and not is_scalable]
        line = self.random.choice([it for it in COMMANDS if durable or "{topic}" not in it])
        owner = self.namespace if is_scalable else self.random.choice([self.namespace, self.app.topic])
        await self._vela(line.format(topic=self.app.topic, owner=owner, subscription=self.random.choice(durable or [""])), COMMANDS[line])

    async def finish(self) -> None:
        """Runs after the application's clients have closed."""
        if not self.ending or self.clients.unclosed():
            return
        # Markers are neither encrypted nor have a schema.
        for region in range(len(self.site.regions)):
            for route in ("encryptionRequired", "schemaValidationEnforced"):
                await self.site.admin(region, "POST", f"namespaces/{self.namespace}/{route}", False)
        count = (await self.site.admin(0, "GET", f"{self.app.path}/partitions"))["partitions"]
        topics = [f"{self.app.topic}-partition-{index}" for index in range(count)] or [self.app.topic]
        await self._await_replication(topics)
        # A marker arrives only when the transactions before it have ended.
        await self._read(0, topics)
        await self._vela(f"subscriptions skip {self.app.topic} {ARCHIVE} {self.random.choice([1, 5, 30])}")
        await (self._copy if self.ending == "copy" else self._undelete)(topics, await self._read(0, topics))

    async def _await_replication(self, topics: Sequence[str]) -> None:
        regions = self.site.regions
        for source, target in zip(regions, reversed(regions), strict=True):
            for topic in topics if source is not target else ():
                try:
                    await asyncio.to_thread(source.await_sent, topic, target)
                except AssertionError as error:
                    raise Stuck(str(error)) from None

    async def _read(self, region: int, topics: Sequence[str]) -> list[list[Entry]]:
        try:
            return [await asyncio.to_thread(read_archive, self.site.regions[region], topic) for topic in topics]
        except (AssertionError, OSError, ConnectionClosed) as error:
            raise Stuck(f"the archive cannot be read: {error!r}") from None

    async def _expect(self, region: int, topics: Sequence[str], expected: list[list[Entry]]) -> None:
        await self.site.admin(region, "GET", "brokers/backlog-quota-check")
        for topic, wanted, found in zip(topics, expected, await self._read(region, topics), strict=True):
            if found[:-1] != wanted:
                raise Stuck(f"after the {self.ending}, the archive of {topic} in region {region} differs: "
                            f"it has {len(found) - 1} entries, and should have {len(wanted)}")

    async def _under_quota(self, namespace: str, program: str, line: str, successes: Sequence[int]) -> None:
        """A command may refuse a quota that is too small, and must continue when that is removed."""
        quota = f"{namespace} backlogQuota.destination_storage"
        policy = self.random.choice(["consumer_backlog_eviction", "producer_exception"])
        await self._vela(f"policies set {quota} limit={self.random.choice(['8K', '40K', '1G'])} policy={policy}")
        async with turns():
            if self.random.random() < 0.3:
                await self._run(program, f"{line} --dry-run")
            code, report = await self._run(program, line)
            if code not in successes and "Raise the quota" in report:
                await self._vela(f"policies delete {quota}")
                code, report = await self._run(program, line)
        if code not in successes:
            raise Stuck(f"{program} {line} ends with {code}: {report}")

    async def _copy(self, topics: Sequence[str], archived: list[list[Entry]]) -> None:
        namespace, broker = f"{self.app.tenant}/copy", self.site.regions[0].broker
        await self.site.admin(0, "PUT", f"namespaces/{namespace}", {"replication_clusters": ["east"]})
        flags = self.random.choice(["", "--with-policies", "--append", "--append --backlog-only"])
        await self._under_quota(namespace, "vela-client", (
            f"copy {self.app.topic} {flags} --to-namespace {namespace} --state-dir {self._folder} "
            f"--admin-url {broker.admin} --to-url {broker.url} --to-admin-url {broker.admin}"), [0, 3] if "--append" in flags else [0])
        await self._expect(0, [it.replace(self.namespace, namespace) for it in topics], archived)

    async def _await_backup(self) -> None:
        broker, begun = self.site.regions[0].broker, time.time()
        if self.app.has("postgres"):
            return await asyncio.sleep(CLUSTER_BACKUP_SECONDS)
        assert isinstance(broker, BucketBroker)
        while await asyncio.to_thread(broker.backed_up_until) < begun:
            if time.time() > begun + self.clients.patience:
                raise Stuck("the backup does not catch up")
            await asyncio.sleep(2)

    async def _undelete(self, topics: Sequence[str], archived: list[list[Entry]]) -> None:
        elsewhere = await self._read(1, topics) if self.app.has("regions") else []
        await self._await_backup()
        # Another region may create the topic again at once, which `vela topics delete` reports as a failure.
        route = f"{self.app.path}{'/partitions' * self.app.has('partitioned')}"
        await self.site.admin(0, "DELETE", f"{route}?force=true")
        if self.random.random() < 0.6:
            await self.site.admin(0, "PUT", route, len(topics) if self.app.has("partitioned") else None, allowed=(409,))
            await self.site.admin(0, "PUT", f"{self.app.path}/subscription/{ARCHIVE}", allowed=(409,))
            archived = [new + old for new, old in zip(await self._read(0, topics), archived, strict=True)]
        await asyncio.sleep(self.random.choice([0, 12]))
        name, flags = self.random.choice([self.app.topic, self.namespace]), self.random.choice(["", "--backlog-only"])
        await self._under_quota(self.namespace, "vela", (
            f"undelete {name} {flags} --cluster-name east --storage-url {self.site.backup_url} --work-dir {self._folder}"), [0, 1])
        await self._expect(0, topics, archived)
        if elsewhere:
            await self._await_replication(topics)
            await self._expect(1, topics, elsewhere)
