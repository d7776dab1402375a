"""Clusters without etcd. test_cluster_faults.py has their random faults."""

import socket
import subprocess
import time
from contextlib import closing, suppress

import pulsar
import pytest

from certificates import Authority
from harness.bucket_broker import BucketBroker
from harness.cluster import Cluster, cluster_with_minio, folder_for_a_server
from harness.cluster_proxies import Relay
from harness.etcd import Etcd
from harness.polling import LIMIT_MS
from harness.postgres import DECLARED_REPLICATED, PASSWORD, Postgres
from helpers.bucket_rig import until
from helpers.cluster_administrator import Administrator
from helpers.cluster_load import Load
from helpers.database_faults import QUICK_RETURN, await_store, pause_standbys, promote_after_a_kill
from helpers.dry_runs import unchanged

pytestmark = pytest.mark.restart

FLAGS = ["--shards=4", "--load-balancer-shedding-grace-period-minutes=0", QUICK_RETURN]


@pytest.fixture
def cluster(vela_binary, tmp_path):
    with (folder_for_a_server() as data, Postgres(data, cheap_logins=True) as database,
          cluster_with_minio(vela_binary, tmp_path, FLAGS, database=database) as made):
        yield made
        print(*(broker.log(40) for broker in made.brokers), sep="\n")


def start_again(cluster):
    for broker in cluster.brokers:
        broker.kill()
        broker.command.append(f"--metadata-store-url={cluster.metadata_url}")
        broker.start()
    cluster.settle()


def test_a_killed_broker_is_taken_over_long_before_its_lease_ends(cluster):
    cluster.flags = [*FLAGS, "--metadata-store-session-timeout-millis=600s"]
    leader, other = cluster.start(2).by_age()
    with Load(cluster, topics=2) as load:
        await_store(cluster)
        load.await_progress()
        leader.kill()
        load.check()
    paths = ["why", "configuration/runtime", "internal-configuration"]
    shown = "".join([*(other.http(f"/admin/v2/brokers/{path}") for path in paths), cluster.run("check"), other.log(1000)])
    assert "postgres://" in shown and PASSWORD not in shown + cluster.run("config")


@pytest.mark.long
def test_a_fail_over_of_several_leases_fails_no_send_and_ends_no_lease(cluster):
    ids = cluster.start().ids()
    with Load(cluster, official=True) as load:
        administrator = Administrator(load)
        await_store(cluster)
        with promote_after_a_kill(cluster.database):
            time.sleep(20)
            load.await_progress()
            assert all(broker.figure("vela_cluster_etcd_failing") for broker in cluster.brokers)
        changes = len(administrator.expected)
        until(lambda: len(administrator.expected) > changes + 40, "admin calls go on")
        load.check(allows_duplicates=False)
        administrator.check()
    assert cluster.ids() == ids and not any("lease has ended" in broker.log(1000) for broker in cluster.brokers)


@pytest.mark.long
def test_brokers_stop_when_the_database_has_gone_back_and_a_restore_loses_nothing(cluster):
    database, cluster.flags = cluster.database, [*FLAGS, DECLARED_REPLICATED]
    for server in database.servers:
        server.configure("synchronous_standby_names", "")
    with Load(cluster.start(2), topics=2) as load:
        await_store(cluster)
        for standby in database.standbys:
            standby.kill()
        administrator = Administrator(load)
        until(lambda: len(administrator.expected) >= 4, "changes are confirmed")
        load.await_progress()
        database.primary.kill()
        database.promote()
        until(lambda: not cluster.running(), "the brokers have stopped")
        assert all("`vela restore` and --force" in broker.log() for broker in cluster.brokers)
        cluster.run("restore", "--force")
        start_again(cluster)
        load.check()
        administrator.check()


@pytest.mark.long
def test_a_restore_moves_the_metadata_to_etcd_and_back_and_commands_work_without_brokers(cluster):
    with Load(cluster.start(2), topics=2) as load, folder_for_a_server() as data, Etcd(data) as cluster.etcd:
        administrator = Administrator(load)
        for database, flags in [(None, []), (cluster.database, ["--force"])]:
            cluster.database = database
            load.await_progress()
            cluster.stop()
            cluster.run("restore", *flags)
            with pytest.raises(RuntimeError, match="older than the bucket"):
                cluster.brokers[0].start()
            start_again(cluster)
        load.check()
        administrator.check()
    for broker in cluster.brokers:
        broker.kill()
    time.sleep(6)
    cluster.run("repair", "--yes")
    assert cluster.database.sql("select count(*) from vela_keys where lease is not null") == "0"


def url_of(server):
    return f"postgres://vela:{PASSWORD}@127.0.0.1:{server.port}/vela"


def start_at(cluster, url):
    for _ in range(2):
        cluster.add().command.append(f"--metadata-store-url={url}")
        cluster.brokers[-1].start()
    cluster.settle()
    await_store(cluster)


@pytest.mark.long
def test_the_runbook_for_a_new_address_recovers_the_shards_of_a_dead_broker(cluster):
    database = cluster.database
    start_at(cluster, url_of(database.primary))
    with Load(cluster, topics=4) as load:
        load.await_progress()
        with promote_after_a_kill(database):
            for broker in cluster.brokers:
                broker.kill()
        for broker in cluster.brokers:
            broker.command[-1] = f"--metadata-store-url={url_of(database.primary)}"
            broker.start()
        load.check()


@pytest.mark.long
@pytest.mark.parametrize("has_table", [False, True])
def test_another_server_at_the_old_address_does_not_hide_the_rows_at_the_new_one(cluster: Cluster, has_table: bool) -> None:
    database = cluster.database
    assert database
    with (folder_for_a_server() as data, Postgres(data, standbys=0, cheap_logins=True) as other,
          Relay(database.primary.port) as old_address):
        # The brokers have no password for the old address any more.
        (other.folder / "hba.conf").write_text("local all all trust\nhost all all 127.0.0.1/32 trust\n")
        other.sql("select pg_reload_conf()")
        if has_table:
            other.sql("set role vela", "create table vela_journal (cluster bigint, name text, data bytea, primary key (cluster, name))")
        start_at(cluster, url_of(old_address))
        with Load(cluster, topics=4) as load:
            load.await_progress(messages=100)
            for broker in cluster.brokers:
                broker.kill()
            old_address.upstream = other.primary.port
            start_again(cluster)
            load.check()
        assert other.sql("select count(*) from pg_tables where tablename like 'vela%'") == str(int(has_table))


@pytest.mark.long
def test_a_repair_keeps_the_rows_of_a_lagging_standby_at_a_new_address(cluster):
    database, cluster.flags = cluster.database, [*FLAGS, DECLARED_REPLICATED]
    for server in database.servers:
        server.configure("synchronous_standby_names", "")
    broker = cluster.add(f"--metadata-store-url={url_of(database.primary)}").start()
    await_store(cluster)
    with closing(pulsar.Client(broker.url)) as client:
        client.subscribe("t", "s").close()
        producer = client.create_producer("t")
        for number in range(20):
            producer.send(b"%d" % number)
        end = database.sql("select pg_current_wal_flush_lsn()")
        for standby in database.standbys:
            standby.await_true(f"select pg_last_wal_replay_lsn() >= '{end}'")
            standby.kill()
        # Each object in the bucket states how many rows are committed.
        objects = len(cluster.objects("journal/"))
        until(lambda: producer.send(b"later") and len(cluster.objects("journal/")) > objects + 2, "the bucket counts later rows")
    broker.kill()
    database.primary.kill()
    moved = f"--metadata-store-url={url_of(database.promote())}"
    restore = subprocess.run(cluster.command("restore", moved, "--force", "--salvage"), capture_output=True, text=True, check=False)
    assert restore.returncode in (0, 1), restore.stderr
    cluster.run("repair", moved, "--yes", "--journal-is-lost")
    broker.command.append(moved)
    with closing(pulsar.Client(broker.start().url)) as client:
        consumer = client.subscribe("t", "s")
        assert [consumer.receive(LIMIT_MS).data() for _ in range(20)] == [b"%d" % number for number in range(20)]


@pytest.mark.long
def test_a_broker_that_meets_a_former_primary_does_not_mark_the_real_one(cluster):
    database, former = cluster.database, cluster.database.primary

    def changes_metadata():
        with suppress(OSError):
            return broker.call("PUT", f"/admin/v2/namespaces/public/{time.monotonic_ns()}") is None

    def lead_back_after_the_verification(data):
        if b"servers/" in data:
            name.upstream = database.primary.port

    with Relay(former.port) as name:
        broker = cluster.add(f"--metadata-store-url={url_of(name)}").start()
        with promote_after_a_kill(database):
            pass
        name.upstream = database.primary.port
        until(changes_metadata, "the broker uses the new primary")
        former.start()
        former.configure("synchronous_standby_names", "")
        name.upstream, name.observe = former.port, lead_back_after_the_verification
        database.sql("select pg_terminate_backend(pid) from pg_stat_activity where usename = 'vela'")
        until(lambda: "older than the bucket" in broker.log(1000), "the broker notices the former primary")
        assert database.sql("select count(*) from vela_keys where key like 'ended/%' and value is not null") == "0"
        until(changes_metadata, "the broker has started again")


@pytest.mark.long
def test_the_runbook_for_an_upgrade_by_dump_and_restore_stops_no_broker(cluster):
    database, ids = cluster.database, cluster.start(2).ids()
    dump, at = database.folder / "dump", ["-p", str(database.primary.port), "-d", "vela"]
    with Load(cluster, topics=2) as load:
        await_store(cluster)
        database.sql("alter role vela nologin", "select pg_terminate_backend(pid) from pg_stat_activity where usename = 'vela'")
        database.run("pg_dump", *at, "-Fc", "-f", dump)
        database.sql("drop owned by vela", "alter role vela login")
        refused = subprocess.run(cluster.command("restore"), capture_output=True, text=True, check=False)
        assert refused.returncode, refused.stderr
        assert database.sql("select count(*) from pg_tables where tablename like 'vela%'") == "0"
        for section in ["pre-data", "data", "post-data"]:
            load.await_progress(messages=100)
            database.run("pg_restore", *at, "--exit-on-error", f"--section={section}", dump)
        await_store(cluster)
        until(lambda: not any(it.metric("vela_cluster_etcd_failing") for it in cluster.brokers), "the brokers use the restored tables")
        cluster.brokers[0].call("PUT", "/admin/v2/namespaces/public/later")
        load.check()
    assert cluster.ids() == ids


@pytest.mark.long
def test_a_restore_does_not_take_keys_without_a_head_for_an_empty_store(cluster: Cluster) -> None:
    database = cluster.start(1).database
    assert database
    with Load(cluster, topics=1) as load:
        load.await_progress()
        cluster.stop()
        keys = "select count(*), max(revision) from vela_keys"
        before = database.sql(keys)
        database.sql("delete from vela_head")
        assert "has keys of this cluster" in cluster.run("restore", status=2)
        database.sql("drop table vela_head")
        assert "tables are incomplete" in cluster.run("restore", status=2)
        assert database.sql(keys) == before
        database.sql("drop table vela_keys, vela_leases")
        cluster.run("restore")
        start_again(cluster)
        load.check()


@pytest.mark.long
def test_requests_that_are_given_up_are_cancelled_through_pgbouncer(cluster):
    database = cluster.database
    start_at(cluster, database.pool())
    waiting = "from pg_stat_activity where usename = 'vela' and wait_event = 'SyncRep'"
    with Load(cluster, topics=2) as load:
        with pause_standbys(database):
            database.primary.await_true(f"select count(*) > 0 {waiting}")
            began = database.sql("select now()")
            database.primary.await_true(f"select count(*) = 0 {waiting} and xact_start < '{began}'")
        load.check()


@pytest.mark.long
def test_a_second_cluster_with_its_own_role_and_schema_shares_the_database(cluster):
    database = cluster.start(1).database
    database.sql(f"create user second password '{PASSWORD}'", "create schema authorization second")
    url = url_of(database.primary).replace("//vela:", "//second:")
    cluster.add(f"--metadata-store-url={url}", f"--storage-url={cluster.url}-second", "--cluster-name=second").start()
    await_store(cluster)
    assert database.sql("select cluster from second.vela_head") == "second"
    assert database.sql("select count(*) from public.vela_head where cluster = 'second'") == "0"


@pytest.mark.long
def test_a_fallback_to_plain_text_is_logged(vela_binary, tmp_path):
    unsupported = Authority(tmp_path).issue("database", ("ec", "-pkeyopt", "ec_paramgen_curve:P-521"))
    with (folder_for_a_server() as data, Postgres(data, standbys=0, tls=unsupported, cheap_logins=True) as database,
          cluster_with_minio(vela_binary, tmp_path, FLAGS, database=database) as cluster):
        rules = database.folder / "hba.conf"
        rules.write_text(rules.read_text().replace("hostssl", "host"))
        database.sql("select pg_reload_conf()")
        [broker] = cluster.start(1).brokers
        assert database.sql("select bool_or(ssl) from pg_stat_ssl join pg_stat_activity using (pid) where usename = 'vela'") == "f"
        assert "the connection to PostgreSQL is not encrypted" in broker.log(1000)


@pytest.mark.long
def test_a_dry_run_changes_no_row_and_creates_no_table(cluster):
    broker, = cluster.start(1).brokers
    await_store(cluster)
    broker.kill()
    with unchanged(cluster):
        assert "would fence" in cluster.run("restore", "--dry-run", "--force")
    cluster.database.sql("drop table vela_head, vela_keys, vela_leases, vela_journal cascade")
    with unchanged(cluster):
        assert "no table vela_journal" in cluster.run("restore", "--dry-run", "--force", status=2)
        assert "replace 0 keys" in cluster.run("restore", "--dry-run", "--force", "--salvage")
        assert "would restore" in cluster.run("restore", "--dry-run", f"--to={cluster.url}-new")


def test_a_refused_start_or_copy_creates_no_cluster(vela_binary, tmp_path):
    with (folder_for_a_server() as data, Postgres(data, standbys=0, cheap_logins=True) as database,
          cluster_with_minio(vela_binary, tmp_path, FLAGS, database=database) as cluster):
        backup = f"s3://{cluster.bucket.name}/backup"
        single = BucketBroker(vela_binary, tmp_path / "single", tmp_path / "single.log", cluster.bucket.port, [f"--storage-url={backup}"])
        single.start()
        assert single.stop() == 0
        with unchanged(cluster), socket.create_server(("127.0.0.1", 0)) as taken:
            with pytest.raises(RuntimeError, match="is taken"):
                cluster.add(port=taken.getsockname()[1]).start()
            assert "has the backup" in cluster.run("migrate", f"--data-dir={single.data}", f"--storage-url={backup}", status=2)
            assert "overlaps" in cluster.run("restore", f"--storage-url={backup}", f"--to={backup}", status=2)
