"""What the fault runs do to the database of the journals. A fault lasts within `with`, and `Postgres.heal` does the rest."""

import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from http.client import HTTPException
from typing import Any

from harness.cluster import Cluster
from harness.polling import eventually
from harness.postgres import USER, Postgres

QUICK_RETURN = "--journal-database-retry-seconds=1"


def await_store(cluster: Cluster) -> None:
    """Waits until all running brokers write their journals to the store of `journalUrl`."""

    def is_so() -> bool:
        with suppress(OSError):
            return all(broker.metric("vela_journal_store_in_use") for broker in cluster.running())
        return False

    eventually(is_so, "the journals are in the store of journalUrl", pause=0.1)


@contextmanager
def restart_primary(database: Postgres) -> Iterator[None]:
    database.primary.kill()
    yield
    database.primary.start()


@contextmanager
def pause_primary(database: Postgres) -> Iterator[None]:
    """It then carries out writes that their brokers have given up."""
    database.primary.hang()
    yield
    database.primary.resume()


@contextmanager
def promote_after_a_kill(database: Postgres) -> Iterator[None]:
    database.primary.kill()
    yield
    database.promote()


@contextmanager
def promote_after_a_pause(database: Postgres) -> Iterator[None]:
    """The former primary wakes up, and still takes itself for one."""
    (former := database.primary).hang()
    yield
    database.promote()
    former.resume()


@contextmanager
def promote_after_cancelled_commits(database: Postgres) -> Iterator[None]:
    """A commit that is cancelled while it waits for a standby succeeds with a warning, and is lost with the primary."""
    for standby in database.standbys:
        standby.kill()
    cancel = f"select pg_cancel_backend(pid) from pg_stat_activity where usename = '{USER}' and wait_event = 'SyncRep'"
    database.sql(*[cancel, "select pg_sleep(0.02)"] * 10)
    with promote_after_a_kill(database):
        yield


@contextmanager
def pause_standbys(database: Postgres) -> Iterator[None]:
    for standby in database.standbys:
        standby.hang()
    yield
    for standby in database.standbys:
        standby.resume()


@contextmanager
def slow_commits(database: Postgres) -> Iterator[None]:
    """Each flush of the log takes 50 ms longer."""
    database.primary.configure("commit_siblings", "0")
    database.primary.configure("commit_delay", "50000")
    yield
    database.primary.configure("commit_delay", "0")


@contextmanager
def burst_of_changes(cluster: Cluster) -> Iterator[None]:
    """Registers many schemas at once. A request may fail."""

    def register(broker: Any) -> None:
        with suppress(OSError, HTTPException):
            broker.call("POST", f"/admin/v2/schemas/public/default/{uuid.uuid4()}/schema", {"type": "STRING", "schema": ""})

    with ThreadPoolExecutor(48) as pool:
        done = pool.map(register, cluster.running() * 32)
        yield
        list(done)


def change_address(cluster: Cluster, database: Postgres) -> None:
    """The database is at new ports only. All brokers are killed and start with its new URL, but their journals name the old one."""
    database.pool_all()
    for broker in cluster.brokers:
        broker.kill()
        broker.command = [f"--journal-url={database.url}" if word.startswith("--journal-url=") else word for word in broker.command]
        for relay, port in zip(broker.relays, database.ports, strict=True):
            relay.upstream = port
    for broker in cluster.brokers:
        broker.start()
    cluster.settle()


DATABASE_FAULTS = [restart_primary, pause_primary, pause_standbys, promote_after_a_kill, promote_after_a_pause,
                   promote_after_cancelled_commits, slow_commits]
