"""Replicated subscriptions between two brokers, and their routes."""

import tarfile
from contextlib import closing

import pulsar
import pytest

from harness.archives import extract
from harness.polling import LIMIT_MS, eventually
from harness.programs import ROOT
from harness.regions import Region
from helpers.geo_topics import new_topic, publish, read_until
from stored_data.stored_origins import FLAGS, assert_heritage, assert_origins

pytest_plugins = ["helpers.geo_fixtures"]
pytestmark = pytest.mark.restart

REPLICATED = {"replicate_subscription_state_enabled": True, "initial_position": pulsar.InitialPosition.Earliest}
OFTEN = "--replicated-subscriptions-snapshot-frequency-millis=20"


def await_backlog(region: Region, topic: str, messages: int) -> None:
    def is_reached() -> bool:
        status, found = region.call("POST", f"{topic}/subscription/r/analyzeBacklog")
        return bool(status == 200 and found["messages"] == messages)

    eventually(is_reached, f"{messages} messages in the backlog")


@pytest.mark.parametrize("standby", ["broker", pytest.param("cluster", marks=pytest.mark.long)])
def test_a_consumer_fails_over_and_comes_back_without_repeats_or_gaps(regions, client_of, standby):
    a = regions.vela("a", OFTEN)
    b = regions.vela("b", OFTEN) if standby == "broker" else regions.cluster("b", brokers=2)
    regions.join(a, b)
    topic = new_topic(a, b)

    def consume(region: Region, *expected: bytes) -> None:
        with closing(client_of(region).subscribe(topic, "r", **REPLICATED)) as consumer:
            for payload in expected:
                message = consumer.receive(LIMIT_MS)
                assert message.data() == payload
                consumer.acknowledge(message)

    publish(b, topic, b"only in b", replicate_to=["__local__"])
    publish(a, topic, b"1", b"2")
    consume(a, b"1", b"2")
    await_backlog(b, topic, 1)
    publish(a, topic, b"3")
    read_until(b, topic, b"3")

    a.broker.kill()
    consume(b, b"only in b", b"3")
    a.broker.start()
    await_backlog(a, topic, 0)
    publish(b, topic, b"4")
    consume(a, b"4")
    eventually(lambda: all(it.admin("GET", f"{topic}/stats")["subscriptions"]["r"]["msgBacklog"] == 0 for it in (a, b)))


def test_the_flag_is_set_over_rest_and_outlasts_growth_consumers_and_a_crash(regions):
    a = regions.vela("a")
    topic = new_topic(a)
    status = f"{topic}/subscription/r/replicatedSubscriptionStatus"
    partitions = [f"{topic}-partition-{number}" for number in range(3)]
    a.admin("PUT", f"{topic}/partitions", 2)
    assert a.call("GET", status)[0] == 404
    a.admin("PUT", f"{topic}/subscription/r?replicated=true")
    a.admin("POST", f"{topic}/partitions", 3)
    with a.connect(partitions[0]) as connection:
        connection.subscribe(partitions[0], "r", replicate_subscription_state=False)
        connection.subscribe(partitions[0], "reader", consumer_id=2, durable=False, replicate_subscription_state=True)
        assert a.call("POST", f"{partitions[0]}/subscription/reader/replicatedSubscriptionStatus", True)[0] == 405
    a.broker.kill()
    a.broker.start()
    assert a.admin("GET", status) == dict.fromkeys(partitions, True)
    assert a.admin("GET", f"{topic}/partitioned-stats")["subscriptions"]["r"]["isReplicated"]
    assert a.call("POST", status, "perhaps")[0] == 400
    a.admin("POST", status, False)
    assert a.admin("GET", status) == dict.fromkeys(partitions, False)


def test_stored_acknowledgments_by_origin_and_a_stored_heritage_open_whole(regions):
    with tarfile.open(ROOT / "tests/data/regions-11/data.tar.gz") as archive:
        extract(archive, regions.folder)
    a, b = regions.vela("a", *FLAGS), regions.vela("b", *FLAGS)
    regions.join(a, b, method="POST")
    assert_origins(a, b)
    assert_heritage(a)
