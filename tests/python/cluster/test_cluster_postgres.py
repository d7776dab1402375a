"""Clusters whose journals are in a real PostgreSQL with two standbys. test_cluster_faults.py has their random faults."""

import base64
import re
import signal
from contextlib import ExitStack

import pytest

from certificates import Authority
from harness.children import run
from harness.cluster import Cluster, folder_for_a_server
from harness.minio import Minio
from harness.postgres import DECLARED_REPLICATED, PASSWORD, Postgres
from harness.programs import ROOT
from helpers.bucket_rig import until
from helpers.cluster_administrator import Administrator
from helpers.cluster_load import Load
from helpers.cluster_operations import destroy_and_restore
from helpers.database_faults import DATABASE_FAULTS, QUICK_RETURN, await_store, pause_primary, promote_after_a_kill
from helpers.secured import NAMESPACE, Secured
from helpers.secured import TOPIC as SECURED_TOPIC
from helpers.transaction_topics import delivered, furnish
from numbered import connected
from tokens import SecretKey
from transacting import sending

pytestmark = pytest.mark.restart

FLAGS = ["--shards=4", "--load-balancer-shedding-grace-period-minutes=0", QUICK_RETURN]
MONITORING = ROOT / "deploy/monitoring"
TOPIC = "persistent://public/default/t"
WHY = "/admin/v2/brokers/why"


@pytest.fixture(scope="module")
def minio():
    with folder_for_a_server() as data, Minio(data) as server:
        yield server


@pytest.fixture(scope="module")
def shared_database():
    with folder_for_a_server() as data, Postgres(data, cheap_logins=True) as servers:
        yield servers


@pytest.fixture
def database(shared_database):
    shared_database.heal()
    return shared_database


@pytest.fixture
def make_cluster(vela_binary, tmp_path, minio, database):
    """A cluster without brokers, whose leases outlast any slowness by default. With an empty `url` it has no `journalUrl`."""

    def make(*flags, url=database.url, lease=60):
        flags = [*FLAGS, f"--metadata-store-session-timeout-millis={lease}s", *flags, *([f"--journal-url={url}"] if url else [])]
        cluster = stack.enter_context(Cluster(vela_binary, tmp_path, minio.bucket(), flags))
        stack.callback(lambda: print(*(broker.log(40) for broker in cluster.brokers), sep="\n"))
        return cluster

    with ExitStack() as stack:
        yield make


def why(cluster):
    return run(cluster.binary, "why", "--admin-url", cluster.running()[0].admin)


def reasons(broker):
    return {finding["reason"] for finding in broker.call("GET", WHY)["findings"]}


def await_rows(cluster, load):
    """Returns when the database has the only copy of recent messages."""
    await_store(cluster)
    load.await_progress()


def restart(broker, url):
    assert broker.stop() == 0
    broker.command = [word for word in broker.command if not word.startswith("--journal-url=")] + [f"--journal-url={url}"] * bool(url)
    broker.start()


def crash_with_the_primary(broker, database):
    broker.kill()
    database.primary.kill()
    database.promote()
    broker.start()


def all_that_is_shown_or_stored(cluster):
    [broker] = cluster.brokers
    paths = ["brokers/why", "brokers/shards", "brokers/configuration/runtime", "brokers/internal-configuration", "broker-stats/overview"]
    texts = [broker.http("/metrics"), *(broker.http(f"/admin/v2/{path}") for path in paths), cluster.run("config")]
    records = until(lambda: cluster.etcd.members[0].call("kv/range", {"key": "AA==", "range_end": "AA=="}))["kvs"]
    broker.kill()
    stored = [base64.b64decode(record.get("value", "")) for record in records]
    stored += [cluster.bucket.request("GET", key) for key in cluster.objects()]
    return "\n".join([*texts, broker.log_path.read_text(), *(each.decode("latin-1") for each in stored)])


def test_a_message_goes_through_the_database_and_reports_name_the_store_without_its_password(make_cluster, database):
    cluster = make_cluster().start(1)
    [broker] = cluster.brokers
    await_store(cluster)
    with connected(broker) as connection:
        furnish(connection, TOPIC)
        found = "select count(*) > 0 from vela_journal where position('needle' in data) > 0"
        until(lambda: connection.publish(b"needle") and database.sql(found) == "t", "a row has the message")
    until(lambda: re.search(r"is in postgres://.*table: [\d.]+ MiB", why(cluster)), lambda: why(cluster), pause=0.5)
    until(lambda: broker.metric("vela_journal_database_synchronous_standby"), "a standby is reported as synchronous")
    metrics = broker.http("/metrics")

    database.primary.kill()
    with connected(broker) as connection:
        connection.producer(TOPIC)
        connection.publish(b"x")
    until(lambda: "store-avoided" in reasons(broker), "the switch is reported")
    assert "is in the bucket, not in postgres://" in why(cluster) and broker.http("/admin/v2/brokers/health") == "ok"
    wanted = set(re.findall(r"vela_journal_\w+", "".join(path.read_text() for path in MONITORING.iterdir())))
    assert len(wanted) >= 5 and wanted <= set(re.findall(r"(?m)^\w+", metrics + broker.http("/metrics")))
    everything = all_that_is_shown_or_stored(cluster)
    assert "postgres://" in everything and not re.findall(f".{{0,80}}{PASSWORD}", everything)


def test_no_send_fails_while_the_primary_hangs_or_is_dead_and_its_successor_serves_a_take_over(make_cluster, database):
    cluster = make_cluster().start(2)
    with Load(cluster, topics=2) as load:
        for fault in (pause_primary, promote_after_a_kill):
            await_rows(cluster, load)
            with fault(database):
                load.await_progress()
        await_rows(cluster, load)
        assert not any(topic.repeated_sends for topic in load.topics)
        owner = cluster.owner(load.topics[0].name)
        owner.kill()
        owner.start()
        load.check()


@pytest.mark.long
def test_journals_return_after_each_fault_of_the_database_and_the_official_client_notices_none(make_cluster, database):
    cluster = make_cluster().start()
    ids = cluster.ids()
    with Load(cluster, official=True) as load:
        for fault in DATABASE_FAULTS:
            await_rows(cluster, load)
            since = load.topics[0].receipts[-1][-1]
            with fault(database):
                load.await_progress()
            print(f"{fault.__name__}: receipts paused for {max(topic.longest_pause(since) for topic in load.topics):.2f} s")
            await_rows(cluster, load)
            database.heal()
        load.check(allows_duplicates=False)
    assert cluster.ids() == ids


@pytest.mark.long
def test_only_the_shards_of_a_broker_that_dies_with_the_primary_wait_for_the_promotion(make_cluster, database):
    cluster = make_cluster(lease=3).start()
    with Load(cluster) as load:
        leader, _, owner = cluster.by_age()
        others = [topic for topic in load.topics if cluster.owner(topic.name) is not owner]
        await_rows(cluster, load)
        owner.kill()
        with promote_after_a_kill(database):
            until(lambda: "take-over-fails" in reasons(leader), "the take-over waits")
            print(why(cluster))
            load.await_progress(topics=others)
        load.check()


@pytest.mark.long
def test_an_owner_that_wakes_up_after_its_take_over_confirms_nothing(make_cluster):
    cluster = make_cluster(lease=3).start()
    with Load(cluster) as load:
        owner = cluster.owner(load.topics[0].name)
        await_rows(cluster, load)
        owner.signal(signal.SIGSTOP)
        load.await_progress()
        owner.signal(signal.SIGCONT)
        cluster.settle()
        load.check()


@pytest.mark.long
def test_a_cluster_starts_without_its_database_and_leaves_it_while_the_rate_is_too_high(make_cluster, database):
    database.primary.kill()
    cluster = make_cluster("--journal-database-max-byte-rate=20000").start(1)
    with Load(cluster, topics=2) as load:
        load.publishing.clear()
        database.heal()
        await_store(cluster)
        load.publishing.set()
        until(lambda: cluster.brokers[0].metric('vela_journal_store_avoided{reason="rate"}'), "the rate is the reason")
        load.check(allows_duplicates=False)
    await_store(cluster)


@pytest.mark.long
def test_rolling_restarts_add_change_and_remove_the_journal_url_and_fail_no_send(make_cluster, database, minio):
    cluster = make_cluster(DECLARED_REPLICATED, url="").start()
    with Load(cluster, official=True) as load, folder_for_a_server() as data, Postgres(data, standbys=0, cheap_logins=True) as other:
        for url, former in [(database.url, None), (other.url, database),
                            (f"s3://{minio.bucket().name}/journals", other), ("", None)]:
            for broker in cluster.brokers:
                restart(broker, url)
                cluster.settle()
                load.await_progress()
            if former:
                former.primary.kill()
            if url:
                await_rows(cluster, load)
        load.finish()
        destroy_and_restore(cluster)
        load.check(allows_duplicates=False)


@pytest.mark.long
def test_a_restore_after_the_loss_of_etcd_has_what_was_confirmed_in_either_store(make_cluster, database):
    cluster = make_cluster("--backup-interval-seconds=1", lease=5).start()
    with Load(cluster) as load:
        administrator = Administrator(load)
        await_rows(cluster, load)
        destroy_and_restore(cluster)
        await_rows(cluster, load)
        with promote_after_a_kill(database):
            load.await_progress()
            cluster.destroy(keeps_addresses=True)
        destroy_and_restore(cluster)
        await_rows(cluster, load)
        load.check()
        administrator.check()
    assert PASSWORD not in cluster.run("check")


@pytest.mark.long
def test_transactions_keep_their_outcomes_through_switches_and_a_crash_with_the_primary(make_cluster, database):
    cluster = make_cluster().start(1)
    [broker] = cluster.brokers
    await_store(cluster)
    with connected(broker) as connection:
        [first] = furnish(connection, TOPIC, b"acknowledged")
        committed, aborted = sending(connection, TOPIC, b"committed"), sending(connection, TOPIC, b"aborted")
        with pause_primary(database):
            assert committed.commit() is None
        await_store(cluster)
        unfinished = sending(connection, TOPIC, b"open")
        assert (aborted.abort(), unfinished.add_subscription(TOPIC), unfinished.ack(first)) == (None, None, None)
    crash_with_the_primary(broker, database)
    cluster.settle()
    with connected(broker) as connection:
        assert unfinished.on(connection).commit() is None
    assert delivered(broker, TOPIC, 2, "sub") == [b"committed", b"open"]


@pytest.mark.long
def test_permissions_hold_after_a_restore_and_only_a_super_user_learns_of_the_database(make_cluster, database, tmp_path):
    key, cluster = SecretKey(tmp_path), make_cluster()
    broker = cluster.add(*key.arguments, "--authorization-enabled", "--super-user-roles=super").start()
    secured = Secured(broker, key)
    until(lambda: secured.do("GET", WHY)["journals"][0]["inUse"], "the journal is in the database")
    secured.furnish()
    with secured.connect("producer") as connection:
        connection.producer(SECURED_TOPIC)
        ledger, entry = connection.publish(b"guarded").position
    secured.do("DELETE", f"{NAMESPACE}/permissions/producer")
    assert secured.call("producer", "GET", WHY)[0] in (401, 403)
    for view in ("why", "overview"):
        assert "postgres" not in str(secured.do("GET", f"/admin/v2/tenants/sec/{view}"))
    cluster.destroy(keeps_addresses=True)
    cluster.run("restore")
    broker.start()
    path = f"/admin/v2/persistent/sec/ns/t/ledger/{ledger}/entry/{entry}"
    until(lambda: secured.call("super", "GET", path) == (200, b"guarded"), "the message is back")
    assert {"producer", "consumer"} & secured.do("GET", f"{NAMESPACE}/permissions").keys() == {"consumer"}


@pytest.mark.long
def test_a_database_is_used_only_with_its_authority_and_password_and_a_missing_standby_is_reported(make_cluster, tmp_path_factory):
    authority, stranger = (Authority(tmp_path_factory.mktemp("authority")) for _ in range(2))
    with folder_for_a_server() as data, Postgres(data, standbys=0, tls=authority.issue("database")) as database:
        url = f"{database.url}?sslmode=verify-full&sslrootcert={authority.pem}"
        cluster = make_cluster(DECLARED_REPLICATED, url=url).start(1)
        [broker] = cluster.brokers
        with Load(cluster, topics=2) as load:
            await_rows(cluster, load)
            until(lambda: "no standby is synchronous" in why(cluster), "the missing standby is reported", pause=0.5)
            assert broker.metric("vela_journal_database_synchronous_standby") == 0
            for wrong, cause in [(url.replace(authority.pem, stranger.pem), "certificate"),
                                 (url.replace(PASSWORD, f"{PASSWORD}-2"), "password authentication failed")]:
                restart(broker, wrong)
                until(lambda cause=cause: cause in why(cluster), lambda: why(cluster), pause=0.5)
                load.await_progress()
                assert not broker.figure("vela_journal_store_objects_total")
            load.check()
    assert PASSWORD not in broker.log_path.read_text()


def test_the_journal_is_in_the_database_only_while_its_commits_wait_for_a_named_standby(make_cluster, database):
    named = database.settings["synchronous_standby_names"]

    def await_bucket(cause):
        until(lambda: cause in why(cluster), lambda: why(cluster), pause=0.2)
        rows = broker.figure("vela_journal_store_objects_total")
        with connected(broker) as connection:
            furnish(connection, TOPIC)
            connection.publish(b"unproven")
        assert broker.figure("vela_journal_store_objects_total") == rows
        assert database.sql("select count(*) from vela_journal where position('unproven' in data) > 0") == "0"

    try:
        database.primary.configure("synchronous_standby_names", "")
        cluster = make_cluster().start(1)
        [broker] = cluster.brokers
        await_bucket("wait for no standby")
        for text in (why(cluster), broker.log(1000)):
            for part in ("tens of milliseconds", "40 times", "synchronous_standby_names", "journalDatabaseStorageReplicated=true"):
                assert part in text
        database.primary.configure("synchronous_standby_names", named)
        await_store(cluster)
        database.primary.configure("synchronous_standby_names", "any 1 (*)")
        await_bucket("also matches backup tools")
    finally:
        database.primary.configure("synchronous_standby_names", named)


def test_only_the_first_use_of_a_database_creates_the_journal_table(make_cluster):
    """A table that appears during a `pg_restore` would fail that restore."""
    with folder_for_a_server() as data, Postgres(data, standbys=0, cheap_logins=True) as database:
        cluster = make_cluster(DECLARED_REPLICATED, url=database.url).start(1)
        [broker] = cluster.brokers
        await_store(cluster)
        assert "has no table" not in broker.log(1000)
        assert broker.stop() == 0
        database.sql("drop table vela_journal")
        cluster.run("check")
        broker.start()
        until(lambda: "has no table vela_journal" in why(cluster), lambda: why(cluster), pause=0.2)
        with connected(broker) as connection:
            furnish(connection, TOPIC)
            connection.publish(b"x")
        assert database.sql("select to_regclass('vela_journal') is null") == "t"

        # A database that the cluster has stopped using is a new one when it returns.
        restart(broker, "")
        restart(broker, database.url)
        await_store(cluster)


def test_no_command_creates_the_journal_table_and_a_repair_needs_none(make_cluster):
    with folder_for_a_server() as data, Postgres(data, standbys=0, cheap_logins=True) as database:
        cluster = make_cluster(DECLARED_REPLICATED, url=database.url, lease=2).start(1)
        [broker] = cluster.brokers
        await_store(cluster)
        with connected(broker) as connection:
            furnish(connection, TOPIC)
            connection.publish(b"x")
        broker.kill()
        database.sql("drop table vela_journal")
        for command in (["restore", "--force"], ["repair", "--yes"]):
            assert "finish `pg_restore` first" in cluster.run(*command, status=2)
        assert "lost entries: unknown" in cluster.run("check", "--journal-is-lost", status=1)
        cluster.run("repair", "--yes", "--journal-is-lost")
        assert database.sql("select to_regclass('vela_journal') is null") == "t"
        broker.start()
        with connected(broker) as connection:
            connection.producer(TOPIC)
            connection.publish(b"y")
