"""What the fault runs do to the database of the journals. A fault lasts within `with`, and `Postgres.heal` does the rest."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress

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


DATABASE_FAULTS = [restart_primary, pause_primary, pause_standbys, promote_after_a_kill, promote_after_a_pause,
                   promote_after_cancelled_commits]
