"""A cluster as a source and as a target: replicators, and what a target knows of them, move with their shards."""

import time

import pytest

from helpers.cluster_operations import destroy_and_restore
from helpers.geo_load import Load
from helpers.geo_topics import new_topic, publish, read_until
from numbered import seeded

pytest_plugins = ["helpers.geo_fixtures"]
pytestmark = pytest.mark.restart


def move(region, topic):
    owner = region.cluster.owner(topic)
    region.cluster.move(topic, next(broker for broker in region.cluster.running() if broker is not owner))


def kill_owner(region, other, topic):
    """Kills and returns a topic's broker. The last receipts of both directions are lost, so their entries are sent again."""
    owner, links = region.cluster.owner(topic), [region.links[other.name], other.links[region.name]]
    for link in links:
        link.lose_answers()
    time.sleep(0.2)
    owner.kill()
    for link in links:
        link.cut()
        link.mend()
    return owner


def test_a_moved_shard_and_a_killed_broker_lose_and_repeat_nothing_in_either_direction(regions):
    centre, edge = regions.cluster("centre"), regions.vela("edge")
    regions.join(centre, edge)
    topic = new_topic(centre, edge)
    with Load([centre, edge], [topic]) as load:
        load.await_progress()
        move(centre, topic)
        load.await_progress()
        kill_owner(centre, edge, topic)
        load.check()


@pytest.mark.long
def test_the_broker_that_takes_over_sends_a_backlog_without_any_client(regions):
    centre, edge = regions.cluster("centre", "--fault-unload-topics=true"), regions.vela("edge")
    regions.join(centre, edge)
    topic = new_topic(centre, edge)
    centre.links["edge"].cut()
    publish(centre, topic, b"1", b"2")
    centre.cluster.owner(topic).kill()
    centre.links["edge"].mend()
    assert read_until(edge, topic, b"2") == [b"1", b"2"]


@pytest.mark.long
def test_two_clusters_lose_and_repeat_nothing_through_moves_and_kills_on_both_sides(regions):
    random = seeded()
    a, b = (regions.cluster(name, "--load-balancer-shedding-grace-period-minutes=0") for name in "ab")
    regions.join(a, b)
    topics = [new_topic(a, b) for _ in range(2)]
    with Load([a, b], topics) as load:
        for region, other in [(a, b), (b, a)] * 2:
            load.await_progress()
            killed = kill_owner(region, other, random.choice(topics))
            load.await_progress()
            killed.start()
            region.cluster.settle()
            move(region, random.choice(topics))
        load.check()


@pytest.mark.long
def test_a_restored_cluster_sends_its_backlog_and_repeats_nothing(regions):
    centre, edge = regions.cluster("centre"), regions.vela("edge")
    regions.join(centre, edge)
    topic, link = new_topic(centre, edge), centre.links["edge"]
    publish(centre, topic, b"1")
    centre.await_sent(topic, edge)
    link.lose_answers()
    publish(centre, topic, b"2")
    read_until(edge, topic, b"2")
    link.cut()
    publish(centre, topic, b"3")
    destroy_and_restore(centre.cluster)
    link.mend()
    read_until(edge, topic, b"3")
    publish(centre, topic, b"4")
    assert read_until(edge, topic, b"4") == [b"1", b"2", b"3", b"4"]
    publish(edge, topic, b"5")
    assert read_until(centre, topic, b"5") == [b"1", b"2", b"3", b"4", b"5"]
