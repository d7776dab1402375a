"""Subscriptions, policies and whole applications change between Vela and a real Apache Pulsar."""

import itertools
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress

import pulsar
import pytest

from harness.polling import LIMIT_MS
from harness.regions import new_name
from helpers.bucket_rig import until
from helpers.geo_load import Load
from helpers.geo_topics import namespace_of, new_topic

pytest_plugins = ["helpers.geo_fixtures"]
pytestmark = [pytest.mark.restart, pytest.mark.long]

REPLICATED = {"replicate_subscription_state_enabled": True, "initial_position": pulsar.InitialPosition.Earliest}


@pytest.fixture
def vela(regions, apache):
    made = regions.vela(new_name())
    regions.join(made, apache)
    return made


@pytest.fixture(params=["to-pulsar", "from-pulsar"])
def pair(request, vela, apache):
    return (vela, apache) if request.param == "to-pulsar" else (apache, vela)


@contextmanager
def repeating(step):
    """Another thread repeats the step during the block."""
    stopping = threading.Event()

    def repeat():
        while not stopping.is_set():
            step()

    with ThreadPoolExecutor(1) as pool:
        work = pool.submit(repeat)
        try:
            yield
        finally:
            stopping.set()
            work.result()


def first_waiting(region, topic, subscription="s"):
    """The number in the first message that a subscription has not acknowledged; -1 if it does not exist."""
    status, stats = region.call("GET", f"{topic}/stats")
    if status != 200 or subscription not in stats["subscriptions"]:
        return -1
    with region.connect(topic) as connection:
        connection.subscribe(topic, subscription, replicate_subscription_state=True)
        connection.flow(1)
        number = int(connection.expect("MESSAGE").payload)
        connection.request("CLOSE_CONSUMER", consumer_id=1, skip=("MESSAGE",))
    return number


class Application:
    """A producer of numbers and a consumer, each of which runs with the official client that it is given."""

    def __init__(self, topic, subscription="s"):
        self.topic, self.subscription = topic, subscription
        self.numbers, self.confirmed, self.received = itertools.count(), [], []

    @contextmanager
    def producing(self, client):
        def send():
            number = next(self.numbers)
            producer.send(b"%d" % number)
            self.confirmed.append(number)

        with closing(client.create_producer(self.topic, send_timeout_millis=LIMIT_MS)) as producer, repeating(send):
            yield

    @contextmanager
    def consuming(self, client, unacknowledged=None):
        def receive():
            with suppress(pulsar.Timeout):
                message = consumer.receive(100)
                self.received.append(int(message.data()))
                if self.received[-1] != unacknowledged:
                    consumer.acknowledge(message)

        with closing(client.subscribe(self.topic, self.subscription, **REPLICATED)) as consumer, repeating(receive):
            yield

    def await_progress(self, count=200):
        """Returns the number of a message, after which so many more have been published and received."""
        first = len(self.confirmed)
        until(lambda: self.received and self.received[-1] >= first + count, "the application goes on")
        return first


def test_a_subscription_follows_its_consumer_and_stops_before_an_unacknowledged_message(pair, client_of):
    a, b = pair
    topic = new_topic(a, b)
    application, witness = Application(topic), Application(topic, "witness")
    with application.producing(client_of(a)):
        with application.consuming(client_of(a)):
            until(lambda: first_waiting(b, topic) > 0, "the subscription has appeared and moved")
        gap = application.received[-1] + 1
        # The second subscription shows that snapshots behind the gap have been made and used.
        with application.consuming(client_of(a), unacknowledged=gap), witness.consuming(client_of(a)):
            application.await_progress()
            until(lambda: first_waiting(b, topic, "witness") > gap + 200, "another subscription has passed the gap")
    assert 0 < first_waiting(b, topic) <= gap


def test_a_global_policy_of_a_topic_travels_and_a_local_one_stays(pair):
    a, b = pair
    topic = new_topic(a, b)
    for region in pair:
        assert region.call("PUT", topic)[0] in (204, 409)

    def policy(name, is_global="true"):
        return b.admin("GET", f"{topic}/{name}?isGlobal={is_global}")

    retention = {"retentionTimeInMinutes": 90, "retentionSizeInMB": 70}
    a.admin("POST", f"{topic}/maxConsumers", 3)
    a.admin("POST", f"{topic}/retention?isGlobal=true", retention)
    a.admin("POST", f"{topic}/maxProducers?isGlobal=true", 7)
    until(lambda: policy("maxProducers") == 7, "the policy has arrived")
    assert policy("retention") == retention
    assert not policy("maxConsumers") and not policy("maxConsumers", "false")
    b.admin("POST", f"{topic}/maxProducers?isGlobal=true", 8)
    until(lambda: a.admin("GET", f"{topic}/maxProducers?isGlobal=true") == 8, "a change has come back")
    until(lambda: policy("maxProducers") == 8, "the change holds where it was made")
    a.admin("DELETE", f"{topic}/maxProducers?isGlobal=true")
    until(lambda: not policy("maxProducers"), "the removal has arrived")


def test_chunks_from_pulsar_arrive_where_the_limit_has_room_for_the_added_metadata(regions, apache, client_of):
    """Pulsar 5.0.1 acknowledges and drops an entry that exceeds the target's limit, which a full chunk does if the limits are equal."""
    vela = regions.vela(new_name(), "--max-message-size=5130K")
    regions.join(vela, apache)
    topic, payload = new_topic(apache, vela), random.Random(1).randbytes(11 << 20)
    client_of(apache).create_producer(topic, chunking_enabled=True, send_timeout_millis=LIMIT_MS).send(payload)
    is_whole = client_of(vela).create_reader(topic, pulsar.MessageId.earliest).read_next(LIMIT_MS).data() == payload
    assert is_whole


def test_cuts_under_load_both_ways_lose_and_repeat_nothing_with_deduplication(vela, apache):
    topic = new_topic(vela, apache)
    for region in (vela, apache):
        region.admin("POST", f"{namespace_of(topic)}/deduplication", True)
    with Load([vela, apache], [topic]) as load:
        for link in [vela.links[apache.name], apache.links[vela.name]] * 3:
            load.await_progress()
            link.lose_answers()
            time.sleep(0.2)
            link.cut()
            link.mend()
        load.check()


def test_a_move_from_pulsar_to_vela_and_back_under_load_loses_no_confirmed_message(vela, apache, client_of):
    topic = new_topic(apache, vela, keeps_all=False)
    application = Application(topic)
    for region in (vela, apache):
        client_of(region).subscribe(topic, "s", **REPLICATED).close()

    def move(old, new):
        """The consumer moves first, and then the producer."""
        with application.producing(client_of(old)):
            with application.consuming(client_of(old)):
                passed = application.await_progress()
                until(lambda: first_waiting(new, topic) > passed, f"the subscription in {new.name} follows")
            moved_at = len(application.received)
            with application.consuming(client_of(new)):
                application.await_progress()
        assert application.received[moved_at] > passed

    move(apache, vela)
    move(vela, apache)
    with application.consuming(client_of(apache)):
        with application.producing(client_of(apache)):
            application.await_progress()
        until(lambda: set(application.received) == set(application.confirmed),
              lambda: f"these arrive: {sorted(set(application.confirmed) - set(application.received))[:10]}")
    print(f"{len(application.confirmed):,} confirmed, {len(application.received):,} received")
