"""The broker on a real file system whose disk loses power or fails (`faulty_disk.py`): nothing with a receipt is lost.
On a file system with a journal, each fault comes while old entries are sorted, and every other one while tables are merged.
Without a journal nothing is sorted: e2fsck can destroy a synced file whose blocks a deleted one had before.

VELA_FAULT_ROUNDS is the number of power cuts, and of errors, over all variants; `scripts/test long` makes it 200."""

import collections
import os
import threading
import time
import urllib.error

import pytest

from harness.broker import BrokerProcess
from harness.polling import eventually
from helpers import faulty_disk
from helpers.scalable_topic import ScalableTopic
from numbered import Publisher, connected, offline, seeded, waiting
from sorting import SORTING, Jobs, Scatterer, scattered
from stored_data.stored_directory import call

pytestmark = [
    pytest.mark.restart,
    pytest.mark.timeout(3600),
    pytest.mark.skipif(not faulty_disk.available(), reason="needs root, FUSE, loop devices and e2fsprogs"),
]

ROUNDS = int(os.environ.get("VELA_FAULT_ROUNDS", "8"))
TOPICS = [f"persistent://public/default/{name}" for name in "abcd"]
SIZES = [[128], [128, 4096, 40_000], [128, 128, 700_000]]
BUSY = [
    "--segment-size-mb", "8", "--retention-check-interval-in-seconds", "1",
    "--managed-ledger-max-entries-per-ledger", "50",
]
NO_SORTING = ["--segment-cleaning-interval-seconds", "1", "--segment-cleaning-rate-mb", "0"]
LOOPS = pytest.mark.parametrize("io_uring", ["auto", pytest.param("off", marks=pytest.mark.long)])


class Rig:
    """A broker on a faulty disk, and what its clients were promised."""

    def __init__(self, binary, folder, journal, arguments):
        self.random, self.binary = seeded(), binary
        self.disk = faulty_disk.FaultyDisk(folder, self.random.randrange(1 << 32), journal)
        self.data = self.disk.volume / "data"
        self.sorts, sorting = journal, SORTING if journal else NO_SORTING
        self.broker = BrokerProcess(binary, self.data, folder / "broker.log", arguments=[*BUSY, *sorting, *arguments])
        self.scattered = scattered(int(arguments[arguments.index("--shards") + 1])) if journal else []
        self.promised = {topic: [] for topic in TOPICS + self.scattered}
        self.namespaces, self.publishers, self.counts = [], {}, collections.Counter()
        self.scatterer = None

    def start_and_verify(self, may_need_repair=False):
        try:
            self.broker.start()
        except RuntimeError as refusal:
            assert may_need_repair and "vela repair" in str(refusal), refusal
            repaired = offline(self.binary, "repair", self.data, "--yes")
            assert repaired.returncode == 0, repaired
            print(repaired.stdout)
            self.counts["repairs"] += 1
            self.broker.start()
        listed = self.broker.http("/admin/v2/namespaces/public")
        assert all(f'"{namespace}"' in listed for namespace in self.namespaces)
        for topic, promised in self.promised.items():
            got = waiting(self.broker, topic)
            assert got == sorted(set(got)), f"{topic} has messages twice or out of order"
            assert not set(promised) - set(got), f"{topic} has lost messages with receipts\n{self.broker.log()}"
            self.counts["receipts"] += len(promised)
            call(self.broker, "POST", f"/admin/v2/{topic.replace('://', '/')}/subscription/s/skip_all")

    def await_job(self):
        jobs = Jobs(self.data)
        self.scatterer = Scatterer(self.broker, self.scattered, self.scatterer.next if self.scatterer else 0)
        eventually(lambda: all(map(self.broker.metric, ["vela_tables", "vela_segment_cleaning_moved_bytes_total"])), "a sort ends")
        kind = "merge" if self.counts["merges"] < self.counts["sorts"] else "sort"
        jobs.wait_for(kind)
        self.counts[kind + "s"] += 1

    def load(self):
        if self.sorts:
            self.await_job()
        for topic in TOPICS:
            first = self.publishers[topic].next if topic in self.publishers else 0
            self.publishers[topic] = Publisher(self.broker, topic, first, self.random.choice(SIZES), 12 << 20)
        eventually(lambda: all(publisher.receipts for publisher in self.publishers.values()), "each topic has a receipt")
        time.sleep(self.random.uniform(0, 0.4))

    def crash(self):
        self.disk.tell("cut")
        # Time for receipts that the broker should not give.
        time.sleep(0.05)
        self.broker.kill()
        for topic, publisher in self.publishers.items():
            publisher.join()
            self.promised[topic] = publisher.receipts
        if self.scatterer:
            self.scatterer.join()
            self.promised |= self.scatterer.receipts
        self.disk.reboot()

    def is_healthy(self):
        try:
            return self.broker.http("/admin/v2/brokers/health") == "ok"
        except urllib.error.HTTPError:
            return False


@pytest.fixture
def make_rig(vela_binary, tmp_path):
    rigs = []

    def make(journal, arguments):
        rigs.append(Rig(vela_binary, tmp_path, journal, arguments))
        return rigs[-1]

    yield make
    for rig in rigs:
        print(dict(rig.counts), rig.disk.last_check, sep="\n")
        rig.broker.kill()
        rig.disk.close()


@LOOPS
def test_a_power_cut_loses_nothing_and_needs_no_repair(make_rig, io_uring):
    rig = make_rig(True, ["--io-uring", io_uring, "--shards", "2"])
    rig.start_and_verify()
    for number in range(ROUNDS // 2):
        rig.load()
        call(rig.broker, "PUT", f"/admin/v2/namespaces/public/n{number}")
        rig.namespaces.append(f"public/n{number}")
        time.sleep(rig.random.uniform(0, 0.05))
        rig.crash()
        rig.counts["cuts"] += 1
        rig.start_and_verify()
    assert rig.counts["sorts"] and rig.counts["merges"]


def inject(rig, faults):
    """A quarter of the rounds, each with one of these faults under load."""
    rig.start_and_verify()
    while (done := sum(rig.counts[fault] for fault in faults)) < ROUNDS // 4:
        fault = faults[done % len(faults)]
        rig.load()
        rig.disk.tell(fault)
        time.sleep(0.3)
        rig.counts[fault] += not rig.disk.tell("clear")
        if any(publisher.refused for publisher in rig.publishers.values()):
            eventually(lambda: not rig.is_healthy(), "health fails")
            assert "os error" in rig.broker.log(), "the broker's log names the error"
            rig.counts["stops"] += 1
        rig.crash()
        rig.start_and_verify(may_need_repair=True)
    # A fault may hit a request that is not the broker's, but a log that repeats its writes in silence would never stop.
    assert rig.counts["stops"], "no fault has stopped the log"
    assert not rig.sorts or (rig.counts["sorts"] and rig.counts["merges"])


@LOOPS
@pytest.mark.parametrize("journal", [True, False], ids=["journal", "no-journal"])
def test_a_failed_request_gives_no_false_receipt(make_rig, io_uring, journal):
    inject(make_rig(journal, ["--io-uring", io_uring, "--shards", "1"]), ["flush", "write"])


@LOOPS
def test_a_failed_flush_that_drops_the_cache_gives_no_false_receipt(make_rig, io_uring):
    """One shard and no journal: the log cannot notice a failed flush that is not its own (docs/recovering.md)."""
    inject(make_rig(False, ["--io-uring", io_uring, "--shards", "1"]), ["forget"])


@LOOPS
def test_a_failed_read_is_tried_again(make_rig, io_uring):
    rig = make_rig(True, ["--io-uring", io_uring, "--shards", "1"])
    rig.start_and_verify()
    publisher = Publisher(rig.broker, TOPICS[0], 0, [40_000], 4 << 20)
    publisher.join()
    assert rig.broker.stop() == 0
    rig.disk.reboot()
    rig.broker.start()
    with connected(rig.broker) as connection:
        connection.subscribe(TOPICS[0], "s")
        rig.disk.tell("read")
        connection.flow(1000)
        assert [message.entry[1]["sequence_id"] for message in connection.messages(3)] == [0, 1, 2]
    assert waiting(rig.broker, TOPICS[0]) == publisher.receipts
    assert not rig.disk.tell("clear"), "no read has failed"


CHANGES = ["POST /migrate?force=true", "PUT /subscriptions/late", "POST /merge/2/3", "DELETE /subscriptions/old", "POST /split/4"]
#: The active segments and the subscriptions before each change, and after the last. An ordinary topic has neither.
STATES = [([], ""), ([2, 3], "old s"), ([2, 3], "late old s"), ([4], "late old s"), ([4], "late s"), ([5, 6], "late s")]


def state_of(topic):
    if topic.call("GET")[0] == 404:
        return STATES[0]
    return topic.ids("ACTIVE"), " ".join(sorted(topic.do("GET", "/stats")["subscriptions"]))


def interrupt_change(rig, topic, step):
    """Makes a change with a fault, which may come too late for it, and restarts the broker."""
    fault = rig.random.choice(["cut", "flush", "write"])
    timer = threading.Timer(rig.random.uniform(0, 0.03), rig.disk.tell, [fault])
    timer.start()
    is_confirmed = topic.call(*CHANGES[step].split())[0] < 300
    timer.join()
    rig.crash()
    rig.start_and_verify(may_need_repair=fault != "cut")
    # A call waits for the lock of changes, and so for what the start finishes.
    eventually(lambda: topic.call("POST", "/split/99")[0] == 404, "changes are taken")
    assert state_of(topic) in STATES[step + is_confirmed : step + 2], (fault, CHANGES[step], is_confirmed)
    rig.counts["confirmed" if is_confirmed else "interrupted"] += 1


def test_a_fault_leaves_a_change_of_a_scalable_topic_whole_or_undone_and_loses_nothing(make_rig):
    """Each round takes a new topic through all changes, with one fault. No consumer comes before the end."""
    rig = make_rig(True, ["--shards", "2"])
    rig.promised.clear()
    rig.start_and_verify()
    for number in range(max(len(CHANGES), ROUNDS // 4)):
        topic, receipts = ScalableTopic(rig.broker, f"t{number}"), collections.defaultdict(list)
        topic.admin("PUT", f"{topic.ordinary}/partitions", 2)
        for name in "old", "s":
            topic.admin("PUT", f"{topic.ordinary}/subscription/{name}")
        for step, (active, _) in enumerate(STATES):
            is_faulty = step == number % len(CHANGES)
            logs = {it: topic.segment(it) for it in active} or {it: f"{topic.ordinary}-partition-{it}" for it in (0, 1)}
            senders = {it: Publisher(rig.broker, log, 1000 * step, [8], 8 * (300 if is_faulty else 3)) for it, log in logs.items()}
            eventually(lambda senders=senders: all(it.receipts for it in senders.values()), "each active segment takes messages")
            if is_faulty:
                interrupt_change(rig, topic, step)
            if step < len(CHANGES) and state_of(topic) == STATES[step]:
                topic.do(*CHANGES[step].split())
            for segment, sender in senders.items():
                sender.join()
                receipts[segment] += sender.receipts
        assert state_of(topic) == STATES[-1]
        for name in "late", "s":
            for segment, promised in receipts.items():
                got = [int.from_bytes(payload, "big") for payload in topic.read(segment, name)]
                assert got == sorted(set(got)) and not set(promised) - set(got), f"subscription {name} of segment {segment}"
        topic.do("DELETE", "?force=true")
