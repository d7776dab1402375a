"""A machine is lost under load, again and again: all that the broker had called backed up is there after each restore.

VELA_FAULT_ROUNDS is the number of restores; `scripts/test long` makes it 50."""

import collections
import http.client
import os
import threading
import time

import pytest

from harness.polling import LIMIT_SECONDS
from helpers.bucket_rig import await_backup, until
from helpers.web_port import WebPort
from numbered import body, connected, seeded
from rawpulsar import ConnectionClosed, UnexpectedFrame

pytest_plugins = ["helpers.bucket_fixtures"]
pytestmark = [pytest.mark.restart, pytest.mark.timeout(3600)]

ROUNDS = int(os.environ.get("VELA_FAULT_ROUNDS", "3"))
#: The sizes of a topic's messages, and the seconds between two of them.
LOADS = {"small": ([128], 0.004), "mixed": ([128, 4096, 40_000], 0.02), "large": ([128, 300_000], 0.15)}
#: The PUT that is under way at the kill, round by round.
HELD = ["/data/", "/points/", None]
SCHEMA = {"type": "STRING", "schema": "", "properties": {}}


class Worker(threading.Thread):
    """Repeats a step until the broker is gone. An end before `expects_end` is set is a failure."""

    def __init__(self, step, pause):
        super().__init__(daemon=True)
        self.step, self.pause, self.expects_end, self.error = step, pause, False, None
        self.start()

    def run(self):
        try:
            while True:
                self.step()
                time.sleep(self.pause)
        except Exception as error:
            is_cut = isinstance(error, (ConnectionClosed, UnexpectedFrame, OSError, http.client.HTTPException))
            self.error = None if is_cut and self.expects_end else error


class Topic:
    """A topic whose subscription `all` keeps everything, and whose subscription `s` acknowledges all but every 20th."""

    def __init__(self, name, sizes, pause):
        self.name, self.sizes, self.pause = f"persistent://public/default/{name}", sizes, pause
        self.next, self.highest = 0, (-1, -1)
        #: What the last restore had: positions by number, and the numbers that `s` had acknowledged.
        self.restored, self.acknowledged = {}, set()
        #: Since then, by number: (time, position) of each receipt, and the time of each answer to an ACK.
        self.sent, self.receipts, self.acks = [], {}, {}

    def payload(self, number):
        return body(number, self.sizes[number % len(self.sizes)])

    def publish(self, connection):
        number, self.next = self.next, self.next + 1
        self.sent.append(number)
        position = connection.publish(self.payload(number), sequence_id=number, checksum="none").position
        assert position > self.highest, f"{self.name} gives out {position} after {self.highest}"
        self.receipts[number], self.highest = (time.time(), position), position
        return number, position

    def load(self, connection):
        connection.subscribe(self.name, "all", consumer_id=2)
        connection.subscribe(self.name, "s", sub_type="Shared")
        connection.producer(self.name)

        def step():
            number, position = self.publish(connection)
            if number % 20:
                self.acks[number] = float("inf")
                assert connection.ack(position).get("error") is None
                self.acks[number] = time.time()

        return Worker(step, self.pause)

    def read(self, broker, subscription, sub_type, end):
        """Positions by number of what a subscription delivers before `end`. One that is lost would deliver nothing."""
        found = {}
        assert subscription in WebPort(broker).admin("GET", f"{self.name}/subscriptions")
        with connected(broker) as connection:
            connection.subscribe(self.name, subscription, sub_type=sub_type, position="Latest")
            connection.flow(1 << 30)
            while (message := connection.expect("MESSAGE")).position != end:
                payload = message.payload
                number = int.from_bytes(payload[:8], "big")
                is_whole = payload == self.payload(number)
                assert is_whole and number not in found, f"message {message.position} of {self.name} is wrong or repeated"
                found[number] = message.position
        return found

    def verify(self, broker, safe):
        """`safe` is the moment up to which everything must be there. Returns how many of this round's receipts were."""
        old, sent, receipts, acks = self.restored, self.sent, self.receipts, self.acks
        self.sent, self.receipts, self.acks = [], {}, {}
        with connected(broker) as connection:
            connection.producer(self.name)
            end = self.publish(connection)[1]
        got = self.read(broker, "all", "Exclusive", end)
        promised = [number for number, (at, _) in receipts.items() if at <= safe]
        assert not {*old, *promised} - set(got), f"{self.name} has lost messages"
        assert list(got) == [*old, *sent][:len(got)], f"{self.name} has a gap, or another order"
        given = old | {number: position for number, (_, position) in receipts.items()}
        assert all(given.get(number, position) == position for number, position in got.items()), "ids have changed"
        acknowledged = set(got) - set(self.read(broker, "s", "Shared", end))
        must = self.acknowledged | {number for number, at in acks.items() if at <= safe}
        assert not must - acknowledged, f"the cursor of {self.name} has lost acknowledgements"
        assert not acknowledged - self.acknowledged - set(acks), f"the cursor of {self.name} has passed messages"
        self.restored, self.acknowledged = got, acknowledged
        return len(promised)


class Metadata:
    """Namespaces, each with a policy, a permission, and a topic that has a schema and a policy of its own."""

    def __init__(self):
        self.next, self.made = 1, {}

    def load(self, broker):
        web = WebPort(broker)

        def step():
            number, self.next = self.next, self.next + 1
            namespace = f"public/n{number}"
            web.admin("PUT", f"namespaces/{namespace}")
            web.admin("POST", f"namespaces/{namespace}/maxProducersPerTopic", number)
            web.admin("POST", f"namespaces/{namespace}/permissions/role-{number}", ["consume"])
            web.admin("PUT", f"persistent/{namespace}/t")
            web.admin("POST", f"persistent/{namespace}/t/maxConsumers", number)
            web.admin("POST", f"schemas/{namespace}/t/schema", {**SCHEMA, "properties": {"n": str(number)}})
            self.made[number] = time.time()

        return Worker(step, 0.25)

    def verify(self, broker, safe):
        web = WebPort(broker)
        self.made = {number: at for number, at in self.made.items() if at <= safe}
        for number in self.made:
            namespace = f"public/n{number}"
            assert web.admin("GET", f"namespaces/{namespace}/maxProducersPerTopic") == str(number)
            assert web.admin("GET", f"namespaces/{namespace}/permissions") == {f"role-{number}": ["consume"]}
            assert web.admin("GET", f"persistent/{namespace}/t/maxConsumers") == str(number)
            assert web.admin("GET", f"schemas/{namespace}/t/schema")["properties"] == {"n": str(number)}


class Chain:
    """What the clients of all brokers so far were promised."""

    def __init__(self, rig):
        self.rig, self.random = rig, seeded()
        self.topics = [Topic(name, *load) for name, load in LOADS.items()]
        self.metadata, self.counts = Metadata(), collections.Counter()

    def start(self, number):
        percent = self.random.choice([0, 100])
        return self.rig.start(f"round-{number}", cores=self.random.choice([1, 2]), shards=2, offload_disk_percent=percent,
                              managed_ledger_max_entries_per_ledger=200, broker_delete_inactive_topics_enabled="false")

    def lose_under_load(self, broker, number):
        """The moment up to which the broker had called everything backed up, and the PUT that is held."""
        connections = [connected(broker) for _ in self.topics]
        workers = [topic.load(each) for topic, each in zip(self.topics, connections, strict=True)] + [self.metadata.load(broker)]
        # Now and then a restored broker is lost before it has backed up anything of its own.
        if number < len(HELD) or self.random.random() < 0.8:
            until(lambda: any(each.error for each in workers) or all(len(topic.acks) > 1 for topic in self.topics), "the load runs")
            await_backup(broker)
            time.sleep(self.random.uniform(0, 2))
        part = HELD[number % len(HELD)]
        hold = part and self.rig.proxy.hold(part)
        assert not hold or hold.caught.wait(LIMIT_SECONDS), f"no PUT below {part}"
        safe = broker.backed_up_until()
        for worker in workers:
            worker.expects_end = True
        self.rig.lose(broker)
        for worker in workers:
            worker.join()
            if worker.error:
                raise worker.error
        for connection in connections:
            connection.close()
        return safe, hold

    def round(self, broker, number):
        """The restored broker."""
        safe, hold = self.lose_under_load(broker, number)
        arrives = hold and self.random.choice(["never", "before the restore", "after the restore", "after the start"])
        flags = self.random.choice([[], ["--force"]])
        print(f"round {number}: held {hold and hold.part_of_key}, which arrives {arrives}; restore {flags}")
        if arrives in ("never", "before the restore"):
            hold.end(arrives != "never")
        self.rig.restore(f"round-{number + 1}", *flags)
        if arrives == "after the restore":
            hold.end(True)
        broker = self.start(number + 1)
        if arrives == "after the start":
            hold.end(True)
        self.counts["receipts"] += sum(topic.verify(broker, safe) for topic in self.topics)
        self.metadata.verify(broker, safe)
        self.counts["kills during a PUT"] += bool(hold)
        return broker


@pytest.mark.long
def test_all_that_is_older_than_the_lag_survives_the_loss_of_each_machine(rig):
    chain = Chain(rig)
    broker = chain.start(0)
    for number in range(ROUNDS):
        broker = chain.round(broker, number)
    assert broker.stop() == 0
    rig.check()
    print(f"{ROUNDS} restores: {dict(chain.counts)}, {len(chain.metadata.made)} namespaces")
    assert chain.counts["receipts"] > ROUNDS and chain.metadata.made
