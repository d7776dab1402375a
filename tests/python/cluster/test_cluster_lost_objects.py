"""One object of a cluster is lost or damaged, again and again. That has no effect, or `vela check` names it. After `vela repair`
every message is delivered, with its id, unless its bytes were in that object."""

import os
import re
import subprocess
from collections import Counter, defaultdict
from contextlib import suppress

import pytest

from harness.cluster import PREFIX, SUITE_FLAGS, cluster_with_minio
from helpers.bucket_rig import until
from numbered import connected, seeded

pytestmark = [pytest.mark.restart, pytest.mark.long]

ROUNDS = int(os.environ.get("VELA_FAULT_ROUNDS", "10"))
ROUNDS_OF_A_CLUSTER = 10
FLAGS = [*SUITE_FLAGS, "--shards=2", "--backup-interval-seconds=1", "--segment-cleaning-interval-seconds=1",
         "--metadata-store-session-timeout-millis=60s"]
TOPICS = [f"persistent://public/default/t{number}" for number in range(4)]
FRAME, CRC = 64 << 10, 4


def kind_of(key):
    folder = key.split("/")[1]
    return key.split(".")[-2] if folder == "shards" else folder


def mark(number):
    return b"<message %07d>" % number


class Site:
    """A cluster of one broker, and what its clients were told."""

    def __init__(self, cluster, rng):
        self.cluster, self.rng, self.broker = cluster, rng, cluster.start(1).brokers[0]
        self.kept, self.sent, self.highest = {}, 0, {}
        #: The content of all objects that were harmed.
        self.harmed = b""

    def publish(self, count, size=100, topics=TOPICS):
        with connected(self.broker) as connection:
            for producer, topic in enumerate(topics):
                connection.subscribe(topic, "s", "Shared", consumer_id=producer)
                connection.producer(topic, producer)
                for _ in range(count):
                    self.sent += 1
                    position = connection.publish(mark(self.sent).ljust(size), self.sent, producer, "none").position
                    assert position > self.highest.get(topic, (0, 0)), f"{topic} gives {position} after {self.highest[topic]}"
                    self.highest[topic], self.kept[self.sent] = position, (topic, position)

    def fill(self):
        """Long messages stay in their segments, and short ones go to sorted files."""
        self.publish(10)
        self.publish(22, 100_000, TOPICS[:1])
        until(lambda: "index" in set(map(kind_of, self.cluster.objects())), "a shard is sorted", pause=0.5)
        assert self.broker.stop() == 0
        self.broker.start()

    def harm(self):
        """Each kind is as likely as any other. Newer objects are preferred, since more of them are needed."""
        kinds = defaultdict(list)
        for key in sorted(self.cluster.objects()):
            kinds[kind_of(key)].append(key)
        # The loss of the last object of a journal cannot be noticed.
        last = {key.rpartition("/")[0]: key for key in kinds["journal"]}.values()
        kinds["journal"] = [key for key in kinds["journal"] if key not in last]
        keys = self.rng.choice([keys for keys in kinds.values() if keys])
        key, how = self.rng.choice(keys[-self.rng.choice([1, 4, 1000, 1000]):]), self.rng.choice(["lost", "lost", "flipped", "cut"])
        # The leader may have deleted it since.
        with suppress(OSError):
            whole = self.cluster.bucket.request("GET", key)
            at = self.rng.randrange(len(whole))
            body = {"lost": None, "cut": whole[:at], "flipped": whole[:at] + bytes([whole[at] ^ 8]) + whole[at + 1:]}[how]
            self.cluster.bucket.request("DELETE" if body is None else "PUT", key, body=body)
            self.harmed += b"".join(whole[start:start + FRAME + CRC][:-CRC] for start in range(0, len(whole), FRAME + CRC))
            print(key, "is", how, "at", at, "of", len(whole))
            return key
        return self.harm()

    def vela(self, name):
        """Whether a command finds damage, and what it says."""
        done = subprocess.run(self.cluster.command(name), capture_output=True, text=True, timeout=300, check=False)
        assert done.returncode in (0, 1), done.stdout + done.stderr
        return done.returncode == 1, done.stdout

    def read(self, topic, subscription):
        with connected(self.broker) as connection:
            connection.producer(topic)
            connection.subscribe(topic, subscription, "Shared" if subscription == "s" else "Exclusive", durable=subscription == "s")
            end = connection.publish(b"").position
            connection.flow(1 << 30)
            while (message := connection.expect("MESSAGE")).position != end:
                if found := re.search(rb"<message (\d+)>", message.rest):
                    yield int(found[1]), (topic, message.position)

    def verify(self, report):
        """Returns how many messages were given up."""
        renamed = {topic for topic, _ in self.kept.values()} | set(re.findall(r"persistent://pulsar/lost-found/[\w-]+", report))
        found = dict(pair for topic in renamed | set(TOPICS) for pair in self.read(topic, "s" if topic in TOPICS else "r"))
        for number, (topic, position) in self.kept.items():
            if number not in found:
                assert report and mark(number) in self.harmed, f"message {number}, {position} of {topic}, is lost"
            else:
                assert found[number][1] == position and (found[number][0] == topic or found[number][0] in report)
        lost, self.kept = len(self.kept.keys() - found.keys()), found
        return lost

    def round(self):
        self.publish(self.rng.randrange(1, 6), self.rng.choice([100, 100, 20_000]))
        event = self.rng.choice(["runs", "stops", "dies", "dies with etcd"])
        print("the broker", event)
        if event == "stops":
            assert self.broker.stop() == 0
        elif event == "dies":
            self.broker.kill()
        elif event == "dies with etcd":
            self.cluster.destroy(keeps_addresses=True)
        key, said = self.harm(), ""
        if event == "dies with etcd":
            said = self.vela("restore")[1]
        if not self.broker.running:
            try:
                self.broker.start()
            except RuntimeError as refusal:
                assert "vela repair" in str(refusal).splitlines()[-1]
        is_damaged, text = self.vela("check")
        print(said, text)
        assert not is_damaged or key.removeprefix(f"{PREFIX}/") in said + text
        report = self.cluster.run("repair", "--yes") if is_damaged else ""
        if not self.broker.running:
            self.broker.start()
        self.cluster.settle()
        self.cluster.run("check")
        return kind_of(key), "cost messages" if self.verify(report) else "repaired" if is_damaged else "no effect"


@pytest.mark.parametrize("number", range(-(-ROUNDS // ROUNDS_OF_A_CLUSTER)))
def test_a_lost_or_damaged_object_costs_no_more_than_its_content(vela_binary, tmp_path, number):
    with cluster_with_minio(vela_binary, tmp_path, FLAGS) as cluster:
        site = Site(cluster, seeded())
        try:
            site.fill()
            print("outcomes:", dict(Counter(site.round() for _ in range(ROUNDS_OF_A_CLUSTER))))
            site.publish(1)
        finally:
            print(site.broker.log(20))
