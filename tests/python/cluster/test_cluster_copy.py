"""`vela restore` from a point into a directory or a new cluster, and copies of a directory with offloaded files."""

import json
import subprocess
from contextlib import ExitStack
from datetime import UTC, datetime

import pytest

from harness.bucket_proxy import Proxy
from harness.cluster import PREFIX, SUITE_FLAGS, Cluster
from harness.polling import eventually
from helpers.bucket_rig import MIB, TOPIC, await_backup, await_offload, offloaded, until
from helpers.bucket_rig import publish as publish_bytes
from helpers.cluster_operations import copy, into, migrate, refusal
from helpers.signing_in import accepts, status
from helpers.topic_entries import rest
from helpers.topic_states import TOPICS, publish, seen
from helpers.transaction_topics import delivered, furnish
from numbered import connected, waiting
from stored_data.archives import CLUSTER_1, SMALL, STORED, assert_whole, unpack
from stored_data.stored_cluster import load
from tokens import SecretKey
from transacting import begin, sending

pytest_plugins = ["helpers.bucket_fixtures"]
pytestmark = pytest.mark.restart

EVERYTHING, MORE = "the copy has everything", "journals and later points may hold more"
DEDUPLICATION = "--broker-deduplication-enabled"


@pytest.fixture
def new_cluster(vela_binary, tmp_path_factory, minio):
    with ExitStack() as stack:
        yield lambda: stack.enter_context(Cluster(vela_binary, tmp_path_factory.mktemp("cluster"), minio.bucket(), SUITE_FLAGS))


def now():
    return f"--at={datetime.now(UTC).isoformat()}"


def keep(broker, topic, *payloads):
    with connected(broker) as connection:
        return furnish(connection, topic, *payloads)


def refused(single):
    done = subprocess.run(single.command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 1, done
    return done.stderr


def test_a_deleted_namespace_is_back_in_a_new_cluster_and_in_a_directory(new_cluster, make_broker):
    source, target, single = new_cluster(), new_cluster(), make_broker(cores=1, arguments=SMALL)
    namespace, topic = "/admin/v2/namespaces/public/gone", "persistent://public/gone/t"
    broker = source.add("--shards=2").start()
    broker.call("PUT", namespace, {"max_consumers_per_topic": 77})
    keep(broker, topic, b"a", b"b")
    assert broker.stop() == 0
    before = now()
    [latest] = keep(broker.start(), topic, b"later")
    broker.call("DELETE", f"{rest(topic)}?force=true")
    broker.call("DELETE", namespace)
    assert MORE in copy(source, target, before, "--shards=3")
    assert "2 entries in 1 shard," in copy(source, single, before, "--shards=1")
    assert not source.objects("holds") and target.objects("points")
    for each in (target.add().start(), single.start()):
        assert each.http(f"{namespace}/maxConsumersPerTopic") == "77"
        assert delivered(each, topic, 2, "sub") == [b"a", b"b"]
        assert latest[0] < keep(each, topic, b"new")[0][0] < 2**35


@pytest.mark.long
def test_the_state_of_topics_and_transactions_survives_a_chain_of_copies(new_cluster, make_broker):
    source, target, single = new_cluster(), new_cluster(), make_broker(arguments=[*SMALL, DEDUPLICATION])
    migrate(source, unpack(make_broker(), STORED[-1]), "--shards=4")
    broker = source.add(DEDUPLICATION).start()
    ledgers = publish(broker)
    for topic in TOPICS:
        broker.call("PUT", f"{rest(topic)}/compaction")
    eventually(lambda: all("SUCCESS" in broker.http(f"{rest(topic)}/compaction") for topic in TOPICS))
    with connected(broker) as connection:
        furnish(connection, TOPIC)
        assert sending(connection, TOPIC, b"aborted").abort() is None
        transaction = sending(connection, TOPIC, b"open")
    before = seen(broker)
    assert broker.stop() == 0
    objects = source.objects()
    assert EVERYTHING in copy(source, target, "--shards=35")
    assert source.objects() == objects
    # No broker has run in the new cluster yet.
    assert EVERYTHING in copy(target, single, "--shards=3")
    target.destroy()
    target.run("restore")
    for each in (target.add(DEDUPLICATION).start(), single.start()):
        assert seen(each) == before
        assert min(publish(each)) > max(ledgers)
        with connected(each) as connection:
            assert transaction.on(connection).commit() is None
            assert begin(connection).least > transaction.least
        assert delivered(each, TOPIC, 1, "sub") == [b"open"]
        assert_whole(each, STORED[-1])


@pytest.mark.long
def test_a_transaction_whose_coordinator_the_point_lacks_is_aborted(new_cluster, make_broker):
    source, coordinator = new_cluster(), "persistent://pulsar/system/transaction_coordinator_assign-partition-"
    quick, slow = (source.add("--shards=4", f"--backup-interval-seconds={seconds}").start() for seconds in (1, 600))
    source.settle()
    source.move(TOPIC, quick)
    number = next(each for each in range(16) if source.shard(f"{coordinator}{each}") != source.shard(TOPIC))
    source.move(f"{coordinator}{number}", slow)
    source.settle()
    with connected(slow) as coordinating, connected(quick) as connection:
        furnish(connection, TOPIC)
        # The time-out ends it if the slow broker's round comes before the point after all.
        transaction = begin(coordinating, 100_000, number)
        assert transaction.add(TOPIC) is None and transaction.on(connection).send(b"cut") is None
        connection.publish(b"behind it")

    def with_both():
        single = make_broker(cores=1, arguments=SMALL)
        return ": 2 entries" in copy(source, single, "--shards=1") and single

    single = eventually(with_both, pause=1).start()
    eventually(lambda: not json.loads(single.http(f"{rest(TOPIC)}/stats"))["ongoingTxnCount"], "the transaction ends", 150, pause=1)
    assert delivered(single, TOPIC, 1, "sub") == [b"behind it"]


@pytest.mark.long
def test_an_upgraded_cluster_whose_tables_point_into_segments_is_copied_whole(new_cluster, make_broker):
    source, single = new_cluster(), make_broker(arguments=SMALL)
    load(source, CLUSTER_1)
    assert "has no restore point" in copy(source, single, status=2)
    source.start(1)
    until(lambda: source.objects("points"))
    source.stop()
    assert EVERYTHING in copy(source, single)
    assert_whole(single.start(), CLUSTER_1)


def interrupt(source, target, *flags):
    """Kills a copy when some of its shards are done."""
    with Proxy(source.bucket.port) as proxy:
        proxy.delay = 0.05
        slowly = f"--s3-managed-ledger-offload-service-endpoint=http://127.0.0.1:{proxy.port}"
        if isinstance(target, Cluster):
            kill(source, [*into(target), slowly, "--shards=24", *flags], lambda: target.objects("shards/0004"))
        else:
            lane = target.log_path.with_name("data") / "restoring/lane-1"
            kill(source, [*into(target), f"--fault-sync-hold-file={source.folder}", *flags], lane.exists)


def kill(source, flags, condition):
    with subprocess.Popen(source.command("restore", *flags, etcd=False)) as process:
        try:
            eventually(condition)
        finally:
            process.kill()
    assert process.returncode == -9


@pytest.mark.long
def test_an_interrupted_copy_lets_no_broker_in_and_continues_with_its_point(new_cluster, make_broker):
    source, target, single = new_cluster(), new_cluster(), make_broker(arguments=SMALL)
    migrate(source, unpack(make_broker(), STORED[-1]), "--shards=2")
    interrupt(source, target, "--at=0s")
    interrupt(source, single, "--at=0s", "--shards=2")
    assert "run it again" in refusal(target) and "Run it again" in refused(single)
    assert "not at this prefix" in copy(source, target, f"--to={target.url}-typo", status=2)
    # Only the holds keep the point now.
    broker = source.add("--backup-interval-seconds=1", "--backup-retention-seconds=1").start()
    keep(broker, TOPIC, b"later")
    points = set(source.objects("points"))
    until(lambda: keep(broker, TOPIC, b"later") and len(set(source.objects("points")) - points) > 3)
    assert broker.stop() == 0
    copy(source, target, "--at=0s")
    copy(source, single, "--at=0s", "--shards=2")
    for each in (target.add().start(), single.start()):
        assert delivered(each, TOPIC, 0, "sub") == []
        assert_whole(each, STORED[-1])


@pytest.mark.long
def test_a_copy_of_the_newest_point_begins_anew_if_the_source_has_stopped_since(new_cluster):
    source, target = new_cluster(), new_cluster()
    broker = source.add("--shards=2").start()
    until(lambda: source.objects("points"))
    interrupt(source, target)
    topics = [f"{TOPIC}-{number}" for number in range(20)]
    for topic in topics:
        keep(broker, topic, b"later")
    assert broker.stop() == 0
    assert EVERYTHING in copy(source, target)
    broker = target.add().start()
    assert all(delivered(broker, topic, 1, "sub") == [b"later"] for topic in topics)


@pytest.mark.long
def test_stores_that_are_in_use_are_refused_and_a_copy_stays_protected(new_cluster, make_broker, tmp_path):
    source, target, single, key = new_cluster(), new_cluster(), make_broker(arguments=SMALL), SecretKey(tmp_path)
    journal = f"--journal-url={source.url}-journal"
    assert source.add("--shards=2", journal, *key.arguments).start().stop() == 0
    target.bucket.request("PUT", "used/file", body=b"x")
    objects = source.bucket.objects()
    for flag, words in [
        (f"--to={source.url}/", "overlaps"), (f"--to={source.url}/inside", "overlaps"), (f"--to=s3://{source.bucket.name}", "overlaps"),
        (journal, "overlaps"), (f"--journal-url={source.url}", "overlaps"), (f"--to=s3://{target.bucket.name}/used", "is not empty"),
        (f"--metadata-store-url={source.etcd.url}", "exists already"), ("--cluster-name=another", "knows no cluster"),
        ("--to=nonsense", "--to: "), ("--at=1d", "no restore point is as old"),
    ]:
        assert words in copy(source, target, flag, status=2), flag
    assert source.bucket.objects() == objects and list(target.bucket.objects()) == ["used/file"]
    assert "in 2 shards" in copy(source, target) and "exists already" in copy(source, target, status=2)
    assert EVERYTHING in copy(source, single) and "is not empty" in copy(source, single, status=2)
    assert all('authenticationEnabled was "true"' in text for text in (refusal(target), refused(single)))
    single.command += key.arguments
    for each in (target.add(*key.arguments).start(), single.start()):
        assert status(each) == 401 and accepts(each, key.token("a"))


@pytest.mark.long
def test_a_lost_object_of_the_source_is_named_and_the_copy_goes_on_when_it_is_back(new_cluster, make_broker):
    source, single = new_cluster(), make_broker(arguments=SMALL)
    migrate(source, unpack(make_broker(), STORED[-1]), "--shards=1")
    for kind in (".checkpoint", ".segment", ".index", ".sorted"):
        name = next(each for each in source.objects("shards") if kind in each)
        content = source.bucket.request("GET", name)
        source.bucket.request("DELETE", name)
        text = copy(source, single, status=2)
        assert name.removeprefix(f"{PREFIX}/") in text and "`vela repair` on the cluster" in text and "--data-dir" not in text, text
        source.bucket.request("PUT", name, body=content)
    copy(source, single)
    assert_whole(single.start(), STORED[-1])


@pytest.mark.long
def test_offloaded_files_are_migrated_and_resharded_and_the_backup_goes_on(rig, new_cluster):
    broker, numbers = offloaded(rig)
    assert broker.stop() == 0
    migrated, restored, objects = new_cluster(), new_cluster(), rig.objects()
    migrate(migrated, broker.data, "--shards=2")
    assert waiting(migrated.add().start(), TOPIC) == numbers
    # Back to one shard, whose new files have the names of the old ones.
    for shards in (2, 1):
        rig.vela("reshard", "--data-dir", broker.data, f"--storage-url={rig.url}", f"--shards={shards}", *SMALL)
    assert rig.objects() == objects
    broker.start()
    numbers += publish_bytes(broker, MIB, len(numbers))
    await_offload(broker, 16 * MIB)
    await_backup(broker)
    assert waiting(broker, TOPIC) == numbers
    assert broker.stop() == 0
    assert EVERYTHING in rig.vela("restore", f"--storage-url={rig.url}", *into(restored), "--shards=3")
    assert waiting(restored.add().start(), TOPIC) == numbers
