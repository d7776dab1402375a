"""Three real brokers under load, while processes die or pause and etcd, the bucket or PostgreSQL fail.

`Load.check` ends each test: no message or acknowledgement with a receipt is lost, order is kept, and ids rise. No test has a
limit for a pause, since nobody knows how slow the machine is: `scripts/compare cluster` measures those."""

import os
import shutil
import signal
import time
from collections import Counter
from contextlib import ExitStack, suppress

import pytest

from harness.cluster import Cluster, folder_for_a_server
from harness.minio import Minio
from harness.postgres import Postgres
from helpers.broker_faults import FAILURES, SLOWNESS, stop
from helpers.bucket_rig import until
from helpers.cluster_administrator import Administrator
from helpers.cluster_load import BROKEN, NO_ID, Load, Topic, number_of
from helpers.database_faults import DATABASE_FAULTS, QUICK_RETURN, await_store, burst_of_changes, change_address
from numbered import seeded

pytestmark = pytest.mark.restart

ROUNDS = int(os.environ.get("VELA_FAULT_ROUNDS", "6"))
LEASE_SECONDS = 2
#: For tests in which no lease may end, however slow the machine is.
LONG_LEASE = "--metadata-store-session-timeout-millis=60s"
FLAGS = [f"--metadata-store-session-timeout-millis={LEASE_SECONDS}s", "--shards=12", "--load-balancer-shedding-grace-period-minutes=0"]
JOURNAL = "/journal/"


@pytest.fixture(scope="module")
def minio():
    with folder_for_a_server() as data, Minio(data) as server:
        yield server


@pytest.fixture
def stack():
    with ExitStack() as made:
        yield made


@pytest.fixture
def make_cluster(vela_binary, tmp_path, minio, stack):
    """A cluster without brokers. The ends of their logs are printed, which pytest shows if the test has failed."""

    def make(*flags, **stores):
        cluster = stack.enter_context(Cluster(vela_binary, tmp_path, minio.bucket(), [*FLAGS, *flags], proxies=True, **stores))
        stack.callback(lambda: print(*(broker.log(40) for broker in cluster.brokers), sep="\n"))
        return cluster

    return make


@pytest.fixture
def start(make_cluster, stack):
    """Three brokers, and the load on them."""

    def start_loaded(*flags, members=1, database=None, **options):
        cluster = make_cluster(*flags, members=members, database=database).start()
        return cluster, stack.enter_context(Load(cluster, **options))

    return start_loaded


def journal_of(cluster, broker):
    return f"{JOURNAL}{cluster.ids()[broker]:08}/"


def await_hold(hold):
    until(hold.caught.is_set, f"a PUT of {hold.part_of_key} is made")


def await_new_id(cluster, broker, old):
    """A broker that meets its fence starts again by itself."""

    def has_new_id():
        with suppress(OSError):
            return cluster.ids().get(broker, old) != old

    until(has_new_id, f"{broker} is back with a new id")
    cluster.settle()


def flip(cluster, key):
    """Damages an object, and returns it as it was."""
    whole = cluster.bucket.request("GET", key)
    at = len(whole) // 2
    cluster.bucket.request("PUT", key, body=whole[:at] + bytes([whole[at] ^ 4]) + whole[at + 1:])
    return whole


@pytest.mark.parametrize(("log", "receipt", "fault"), [
    ([((1, 0), 0)], (1, (1, 1)), "had a receipt"),
    ([((1, 0), 0)], (1, (NO_ID, NO_ID)), "had a receipt"),
    ([((1, 0), 0), ((1, 1), 2)], (0, (1, 0)), "comes before"),
    ([((1, 0), 0), ((1, 1), 0)], (0, (1, 0)), "stored again"),
    ([((2, 0), 0), ((1, 0), 1)], (0, (2, 0)), "follows"),
    ([((2, 0), 0), ((1 << 35, 0), 1)], (0, (2, 0)), "follows"),
])
def test_the_check_notices(log, receipt, fault):
    with pytest.raises(AssertionError, match=fault):
        Topic("t", receipts=[(*receipt, 0)]).check_log(log, allows_duplicates=False)


def test_killed_owners_are_taken_over_with_their_acknowledgements(start):
    """First the leader, and then the next one: one broker is left."""
    cluster, load = start()
    for broker in cluster.by_age()[:2]:
        broker.kill()
        load.await_progress()
    load.check()


@pytest.mark.long
def test_a_restart_in_place_does_not_wait_for_the_lease(start):
    cluster, load = start("--metadata-store-session-timeout-millis=10min")
    for broker in cluster.by_age()[::2]:
        broker.kill()
        broker.start()
        load.await_progress()
        cluster.settle()
    load.check()


@pytest.mark.long
def test_all_brokers_are_killed_at_once(start):
    cluster, load = start()
    for broker in cluster.brokers:
        broker.kill()
    cluster.start(2)
    load.check()


@pytest.mark.parametrize("arrives", ["before the take-over", "after the take-over"])
@pytest.mark.long
def test_the_last_write_of_a_killed_owner_arrives_late(start, arrives):
    cluster, load = start()
    owner = cluster.by_age()[-1]
    await_hold(hold := owner.proxy.hold(JOURNAL))
    owner.kill()
    if arrives == "after the take-over":
        load.await_progress()
    hold.end(arrives=True)
    load.check()


@pytest.mark.parametrize("write", ["fence", "segment"])
@pytest.mark.long
def test_the_leader_is_killed_in_a_take_over(start, write):
    cluster, load = start()
    leader, _, owner = cluster.by_age()
    shard = cluster.shard(load.topics_of(owner)[0].name)
    hold = leader.proxy.hold(journal_of(cluster, owner) if write == "fence" else f"/shards/{shard:04}/")
    owner.kill()
    await_hold(hold)
    leader.kill()
    load.await_progress()
    hold.end(arrives=True)
    load.check()


@pytest.mark.long
def test_an_owner_without_etcd_is_fenced(start):
    cluster, load = start()
    owner = cluster.by_age()[-1]
    old, topic = cluster.ids()[owner], load.topics_of(owner)[0]
    owner.reach_etcd(False)
    until(lambda: cluster.owner(topic.name, cluster.brokers[cluster.brokers.index(owner) - 1]) is not owner, "another broker has the topic")
    load.await_progress()
    owner.reach_etcd(True)
    await_new_id(cluster, owner, old)
    load.check()


@pytest.mark.parametrize("fault", ["hang", "refuse"])
@pytest.mark.long
def test_an_owner_without_the_bucket_gives_its_shards_up(start, fault):
    cluster, load = start()
    owner = cluster.by_age()[0]
    old = cluster.ids()[owner]
    getattr(owner.proxy, fault)()
    load.await_progress()
    owner.proxy.come_back()
    await_new_id(cluster, owner, old)
    load.check()


def test_a_paused_owner_wakes_up_with_writes_under_way(start):
    cluster, load = start()
    owner = cluster.by_age()[0]
    old, before = cluster.ids()[owner], len(owner.proxy.requests)
    owner.proxy.hang()
    until(lambda: sum(JOURNAL in target for _, target in owner.proxy.requests[before:]) >= 2, "several writes are under way")
    owner.signal(signal.SIGSTOP)
    load.await_progress()
    owner.proxy.come_back()
    owner.signal(signal.SIGCONT)
    await_new_id(cluster, owner, old)
    load.check()


@pytest.mark.long
def test_two_brokers_take_over_from_one_that_still_writes(start):
    """The leader is paused while it puts its fences, and goes on when the next leader has finished."""
    cluster, load = start()
    leader, _, owner = cluster.by_age()
    ids, hold = cluster.ids(), leader.proxy.hold(journal_of(cluster, owner))
    leader.proxy.stalled, leader.proxy.stall_seconds = 0.5, 0.1
    owner.reach_etcd(False)
    await_hold(hold)
    leader.signal(signal.SIGSTOP)
    load.await_progress()
    leader.proxy.stalled = 0
    leader.signal(signal.SIGCONT)
    hold.end(arrives=True)
    owner.reach_etcd(True)
    for broker in (owner, leader):
        await_new_id(cluster, broker, ids[broker])
    load.check()


@pytest.mark.long
def test_a_write_without_an_answer_is_stored_once_and_is_no_fence(start):
    cluster, load = start(LONG_LEASE)
    ids = cluster.ids()
    for broker in cluster.brokers:
        broker.proxy.ambiguous = 0.3
    until(lambda: all(broker.proxy.hits >= 20 for broker in cluster.brokers), "writes lose their answers")
    for topic, broker in zip(load.topics, reversed(cluster.brokers), strict=False):
        cluster.move(topic.name, broker)
    load.check(allows_duplicates=False)
    assert cluster.ids() == ids


@pytest.mark.parametrize("condition", ["ignored", "racy"])
def test_a_store_without_an_atomic_create_is_refused(make_cluster, condition):
    broker = make_cluster().add()
    broker.proxy.condition = condition
    with pytest.raises(RuntimeError, match="(?s)ended with 1 before it was ready.*If-None-Match"):
        broker.start()
    broker.kill()
    broker.proxy.condition = "kept"
    broker.start()


@pytest.mark.long
def test_leases_outlast_the_leader_of_etcd(start):
    cluster, load = start("--metadata-store-session-timeout-millis=5s", members=3)
    ids = cluster.ids()
    cluster.etcd.leader().kill()
    cluster.etcd.leader()
    load.await_progress(messages=250)
    cluster.move(load.topics[0].name, cluster.brokers[1])
    load.check(allows_duplicates=False)
    assert cluster.ids() == ids


@pytest.mark.parametrize("fault", ["its majority is killed", "all of it is paused"])
@pytest.mark.long
def test_publishing_and_consuming_go_on_without_etcd(start, fault):
    cluster, load = start(members=3)
    members = cluster.etcd.members
    for member in members[1:] if "killed" in fault else members:
        member.kill() if "killed" in fault else member.process.send_signal(signal.SIGSTOP)
    end = time.monotonic() + 3 * LEASE_SECONDS
    while time.monotonic() < end:
        load.await_progress()
    assert all(broker.figure("vela_cluster_etcd_failing") for broker in cluster.brokers)
    for member in members[1:] if "killed" in fault else members:
        member.start(members) if "killed" in fault else member.process.send_signal(signal.SIGCONT)
    until(lambda: not any(broker.metric("vela_cluster_etcd_failing") for broker in cluster.brokers), "the brokers reach etcd")
    cluster.settle()
    cluster.brokers[0].call("PUT", "/admin/v2/namespaces/public/later")
    assert "public/later" in cluster.brokers[1].call("GET", "/admin/v2/namespaces/public")
    load.check()


def test_a_broker_stops_when_etcd_has_lost_its_data(make_cluster):
    cluster = make_cluster().start(1)
    [broker], [member] = cluster.brokers, cluster.etcd.members
    member.kill()
    shutil.rmtree(member.folder / member.name)
    member.start([member])
    until(lambda: not broker.running, "the broker has stopped")
    assert "a cluster that the metadata store does not know" in broker.log()


@pytest.mark.long
def test_a_broker_stops_when_etcd_has_gone_back(make_cluster, tmp_path):
    cluster = make_cluster(LONG_LEASE).start(1)
    [broker], [member] = cluster.brokers, cluster.etcd.members
    member.kill()
    copy = shutil.copytree(member.folder / member.name, tmp_path / "copy")
    member.start([member])
    cluster.etcd.leader()
    broker.call("PUT", "/admin/v2/namespaces/public/later")
    member.kill()
    shutil.rmtree(member.folder / member.name)
    shutil.move(copy, member.folder / member.name)
    member.start([member])
    until(lambda: not broker.running, "the broker has stopped")
    assert "the metadata store is older than the bucket" in broker.log() and "`vela restore`" in broker.log()


def test_a_broker_without_etcd_does_not_take_the_prefix_of_a_cluster_for_its_backup(make_cluster, tmp_path):
    single = make_cluster().start(1).add(f"--data-dir={tmp_path / 'data'}")
    single.command = [word.replace("=etcd:", "=") for word in single.command]
    with pytest.raises(RuntimeError, match="(?s)before it was ready.*belongs to a cluster"):
        single.start()


def test_of_two_brokers_with_one_address_the_earlier_exits(make_cluster):
    cluster = make_cluster().start(1)
    first = cluster.brokers[0]
    second = cluster.add(port=first.port, web_port=int(first.admin.rsplit(":", 1)[1]))
    second.command[second.command.index("--bind") + 1] = "127.0.0.2"
    second.start()
    until(lambda: not first.running, "the first broker has stopped")
    assert "give each broker its own" in first.log() and second.running


@pytest.mark.long
def test_a_slow_store_makes_receipts_late_and_loses_none(start):
    cluster, load = start(LONG_LEASE)
    for broker in cluster.brokers:
        broker.proxy.stalled, broker.proxy.slowed_down = 0.02, 0.05

    def has_suffered():
        for broker in cluster.brokers:
            # One object may be begun just below the limit.
            assert broker.figure("vela_cluster_held_bytes") <= 1.25 * broker.figure("vela_cluster_held_bytes_limit")
        return all(broker.proxy.hits >= 8 for broker in cluster.brokers)

    until(has_suffered, "requests are slow or refused")
    cluster.move(load.topics[0].name, cluster.brokers[1])
    load.check(allows_duplicates=False)


@pytest.mark.parametrize("damage", ["a flipped bit", "cut short", "emptied"])
@pytest.mark.long
def test_a_damaged_journal_stops_the_take_over_until_it_is_repaired(start, damage):
    cluster, load = start()
    leader, _, owner = cluster.by_age()
    journal = journal_of(cluster, owner)
    owner.kill()
    leader.proxy.hang()
    # A later object may be beyond the journal's end, and an earlier one before its beginning.
    key = sorted(cluster.objects(journal[1:]))[-3]
    whole = flip(cluster, key)
    if damage != "a flipped bit":
        cluster.bucket.request("PUT", key, body=whole[:-1] if damage == "cut short" else b"")
    leader.proxy.come_back()
    until(lambda: leader.figure("vela_cluster_take_overs_failing"), "the take-over fails")
    assert key.split(JOURNAL)[1] in leader.log(1000)
    until(lambda: "`vela repair`" in leader.log(1000), "the log names the remedy")
    assert leader.figure("vela_cluster_shards_without_owner")
    cluster.bucket.request("PUT", key, body=whole)
    load.check()


@pytest.mark.long
def test_a_damaged_segment_is_never_delivered(start):
    cluster, load = start(LONG_LEASE)
    load.await_progress(messages=50)
    load.finish()
    cluster.stop()
    topic = load.topics[0]
    segments = {key: size for key, size in cluster.objects(f"shards/{cluster.shard(topic.name):04}/").items() if ".segment." in key}
    key = max(segments, key=segments.get)
    whole = flip(cluster, key)
    broker = cluster.brokers[0].start()
    numbers = []
    with suppress(*BROKEN), load.connect(topic) as connection:
        connection.subscribe(topic.name, "all")
        connection.flow(1 << 30)
        while True:
            numbers.append(number_of(connection.expect("MESSAGE", timeout=3)))
    assert numbers == list(range(len(numbers))) and len(numbers) < topic.sent
    until(lambda: key.rsplit("/", 1)[1] in broker.log(1000), "the log names the damaged object")
    cluster.bucket.request("PUT", key, body=whole)
    broker.kill()
    broker.start()
    load.check(allows_duplicates=False)


@pytest.mark.timeout(400 + 10 * ROUNDS)
@pytest.mark.long
def test_planned_moves_fail_no_send_and_double_no_message(start):
    cluster, load = start(LONG_LEASE)
    choices = seeded()
    for _ in range(5 * ROUNDS):
        topic = choices.choice(load.topics)
        cluster.move(topic.name, choices.choice([each for each in cluster.brokers if each is not cluster.owner(topic.name)]))
        if choices.random() < 0.5:
            load.await_progress(1, [topic])
    load.check(allows_duplicates=False)


def test_a_rolling_restart_fails_no_send_of_the_official_client_and_doubles_no_message(start):
    cluster, load = start(LONG_LEASE, official=True)
    for broker in cluster.brokers:
        assert broker.stop() == 0
        load.await_progress()
        broker.start()
        cluster.settle()
    load.check(allows_duplicates=False)


@pytest.mark.long
def test_deleting_old_messages_races_a_reader_and_take_overs(start):
    """The reader may miss what was deleted, but gets nothing wrong."""
    intervals = ["--retention-check-interval-in-seconds=1", "--segment-cleaning-interval-seconds=1"]
    cluster, load = start(*intervals, "--managed-ledger-max-entries-per-ledger=20", keeps=False)
    topic, firsts = load.topics[1], []

    def read_from_the_beginning():
        while not load.stopping.wait(0.2):
            numbers = []
            with suppress(*BROKEN), load.connect(topic) as connection:
                connection.subscribe(topic.name, "reader", durable=False, start_message_id={"ledgerId": NO_ID, "entryId": NO_ID})
                while len(numbers) < 30:
                    connection.flow(1)
                    numbers.append(number_of(connection.expect("MESSAGE", timeout=1)))
            assert numbers == sorted(set(numbers))
            firsts.extend(numbers[:1])

    load.spawn(read_from_the_beginning)
    for _ in range(3):
        owner = cluster.owner(topic.name)
        owner.kill()
        load.await_progress(messages=50)
        owner.start()
        cluster.settle()
    until(lambda: firsts and firsts[-1] > firsts[0], "the oldest messages are deleted")
    load.check()


def suffer_a_round(load, choices, counts, database=None):
    """One or two brokers fail, and the database if one is given. A fault ends before, during or after the take-over."""
    cluster = load.cluster
    brokers, ids = choices.sample(cluster.brokers, choices.choice([1, 1, 2])), cluster.ids()
    # A broker cannot stop in order while another one or the metadata store is away.
    may_stop = len(brokers) == 1 and not (database and cluster.database)
    faults = choices.choices(FAILURES + SLOWNESS + [stop] * may_stop, k=len(brokers))
    steps = [(fault, broker, choices.uniform(0, (5 if fault in SLOWNESS else 1.75) * LEASE_SECONDS))
             for broker, fault in zip(brokers, faults, strict=True)]
    if database:
        fault, (first, broker, seconds), gap = choices.choice(DATABASE_FAULTS), steps[0], choices.choice([0, choices.uniform(0, 0.7)])
        # The broker fails in the middle of its switch, or leaves a journal that only the failing database has.
        steps[:1] = choices.choice([[(fault, database, gap), steps[0]], [(first, broker, gap), (fault, database, seconds)]])
    with ExitStack() as lasting, ExitStack() as outage:
        for fault, target, seconds in steps:
            counts[fault.__name__] += 1
            print(f"{time.strftime('%H:%M:%S', time.gmtime())} fault {counts.total()}: {fault.__name__} {target}, then {seconds:.1f} s")
            # No broker starts before its metadata store is back.
            (outage if target is cluster.database else lasting).enter_context(fault(target))
            time.sleep(seconds)
    load.await_progress()
    cluster.settle()
    assert cluster.running() == cluster.brokers, "a broker has ended by itself"
    restarted = {broker for broker, id in cluster.ids().items() if id != ids.get(broker)}
    slow = {broker for broker, fault in zip(brokers, faults, strict=True) if fault in SLOWNESS}
    assert not restarted & slow, "a broker that was only slow has restarted"


@pytest.mark.timeout(400 + 20 * ROUNDS)
@pytest.mark.long
def test_random_faults_lose_nothing_and_slowness_restarts_no_broker(start):
    choices, counts = seeded(), Counter()
    _, load = start()
    for _ in range(ROUNDS):
        suffer_a_round(load, choices, counts)
    load.check()
    print(dict(counts), sum(len(topic.receipts) for topic in load.topics), "receipts")


@pytest.mark.timeout(400 + 20 * ROUNDS)
@pytest.mark.long
@pytest.mark.parametrize("content", ["journals", "metadata", "pgbouncer"])
def test_a_cluster_on_postgres_loses_nothing_through_faults_and_promotions(start, stack, content):
    """`ROUNDS` counts faults here, of which a round has two on average. Each round begins with all journals in the database.

    With `pgbouncer` the database has the metadata too, each server has a pooler, and their addresses change now and then."""
    choices, counts = seeded(), Counter()
    database = stack.enter_context(Postgres(stack.enter_context(folder_for_a_server()), cheap_logins=True))
    if content == "pgbouncer":
        database.pool_all()
    cluster, load = start(f"--journal-url={database.url}", QUICK_RETURN, database=None if content == "journals" else database)
    administrator = Administrator(load, pause=1)
    while counts.total() < ROUNDS:
        if choices.random() < 0.3:
            choices.choice(database.standbys).kill()  # Only the other one gets the next commits.
        await_store(cluster)
        load.await_progress()
        if content == "pgbouncer" and (not counts or choices.random() < 0.1):
            counts["change_address"] += 1
            change_address(cluster, database)
            continue
        with burst_of_changes(cluster) if choices.random() < 0.2 else ExitStack():
            suffer_a_round(load, choices, counts, database if choices.random() < 0.75 else None)
        database.heal()
    load.check()
    administrator.check()
    print(dict(counts), sum(len(topic.receipts) for topic in load.topics), "receipts")
