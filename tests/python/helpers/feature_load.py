"""Transactions, scheduled messages, replication and a scalable topic, in rounds between which brokers are replaced.

Brokers run with `FLAGS`. Shards may move only within the block of a round."""

import itertools
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Self

from harness.broker import BrokerProcess
from harness.regions import Region
from helpers import geo_load, job_queue
from helpers.geo_topics import new_topic, publish, read_until
from helpers.scalable_topic import TIDYING, ScalableTopic, receive_backlog
from numbered import seeded
from stored_data.stored_topics import UNLOADING
from transacting import COORDINATORS, Transaction, begin

FLAGS = [*job_queue.FLAGS, *TIDYING, *UNLOADING, "--backup-interval-seconds=1", "--retention-check-interval-in-seconds=1"]
CLUSTER_FLAGS = [*FLAGS, "--load-balancer-enabled=false"]
INPUTS, OUTPUTS = "persistent://public/default/inputs", "persistent://public/default/outputs"
COORDINATOR = f"{COORDINATORS}-partition-0"


class Transactions:
    """Each acknowledges an input and sends it to the outputs. Every second one is aborted."""

    def __init__(self, region: Region) -> None:
        self._region, self._numbers = region, itertools.count()
        self._open: list[tuple[Transaction, bytes]] = []
        self._outputs: list[bytes] = []
        self._inputs_left: list[bytes] = []
        for topic in INPUTS, OUTPUTS:
            region.admin("PUT", f"{topic}/subscription/s")

    def open_two(self) -> None:
        region, payloads = self._region, [b"%d" % next(self._numbers) for _ in range(2)]
        positions = publish(region, INPUTS, *payloads)
        with region.connect(COORDINATOR) as coordinator, region.connect(INPUTS) as consumer, region.connect(OUTPUTS) as producer:
            producer.producer(OUTPUTS)
            consumer.subscribe(INPUTS, "s", "Shared")
            assert sorted(receive_backlog(consumer, ack=False)) == sorted(self._inputs_left + payloads)
            for payload, position in zip(payloads, positions, strict=True):
                transaction = begin(coordinator)
                errors = [transaction.add(OUTPUTS), transaction.add_subscription(INPUTS, "s"),
                          transaction.on(producer).send(payload), transaction.on(consumer).ack(position)]
                assert not any(errors), errors
                self._open.append((transaction, payload))
            consumer.request("CLOSE_CONSUMER", consumer_id=1)

    def end_both(self) -> None:
        (committed, output), (aborted, left) = self._open
        with self._region.connect(COORDINATOR) as coordinator:
            errors = [committed.on(coordinator).commit(), aborted.on(coordinator).abort()]
        assert not any(errors), errors
        self._open.clear()
        self._inputs_left.append(left)
        self._outputs += [output, end := b"after " + left]
        publish(self._region, OUTPUTS, end)
        assert read_until(self._region, OUTPUTS, end) == self._outputs


class Scaling:
    """A scalable topic whose subscription `s` keeps all messages."""

    def __init__(self, region: Region) -> None:
        self._topic, self._numbers = ScalableTopic(region.broker, "scaling").create(subscriptions=["s"]), itertools.count()
        self._topic.do("POST", "/autoScalePolicy", {"enabled": False})
        self._sent: dict[int, list[bytes]] = {}

    def split(self) -> None:
        self._topic.do("POST", f"/split/{self._topic.ids('ACTIVE')[0]}")

    def publish(self) -> None:
        for segment in self._topic.ids("ACTIVE"):
            self._topic.publish(segment, payload := b"%d" % next(self._numbers))
            self._sent.setdefault(segment, []).append(payload)

    def check(self) -> None:
        assert self._topic.backlog() == self._sent


class FeatureLoad:
    """Runs within `with`, in `region`. That and `remote` are joined, and replicate a steady load to each other."""

    def __init__(self, region: Region, remote: Region) -> None:
        self._region, self._remote = region, remote
        self._transactions, self._scaling = Transactions(region), Scaling(region)
        self._jobs = job_queue.JobQueue(self._owner_of_jobs, seeded())
        self._replication = geo_load.Load([region, remote], [new_topic(region, remote)])
        self._backlog_topic, self._backlog = new_topic(region, remote), list[bytes]()

    def __enter__(self) -> Self:
        self._replication.__enter__()
        return self

    def __exit__(self, *_: object) -> None:
        self._replication.__exit__()

    def _owner_of_jobs(self) -> BrokerProcess:
        with self._region.connect(job_queue.TOPIC) as connection:
            return next(broker for broker in self._region.brokers if broker.port == connection.port)

    @contextmanager
    def round(self) -> Iterator[None]:
        """When the block begins, transactions are open, jobs wait and are in flight, and replicators have a backlog. When it
        ends, all brokers must serve."""
        link = self._region.links[self._remote.name]
        self._use_features()
        self._transactions.open_two()
        with self._jobs.busy(sorts=True):
            link.cut()
            self._backlog.append(b"%d" % len(self._backlog))
            publish(self._region, self._backlog_topic, self._backlog[-1])
            yield
        link.mend()
        self._transactions.end_both()
        assert read_until(self._remote, self._backlog_topic, self._backlog[-1]) == self._backlog

    def _use_features(self) -> None:
        self._transactions.open_two()
        self._transactions.end_both()
        self._scaling.publish()
        self._scaling.split()
        self._scaling.publish()
        self._scaling.check()
        self._replication.await_progress()

    def check(self) -> None:
        """Ends the load. Nothing with a receipt may be lost."""
        self._use_features()
        print(f"{self._replication.check()} messages were replicated")
        self._jobs.check()
