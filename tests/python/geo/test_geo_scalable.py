"""Replication and the migration of a cluster do not cover scalable topics, so whichever comes second is refused."""

import pytest

from helpers.scalable_topic import ScalableTopic
from helpers.web_port import WebPort

pytestmark = pytest.mark.restart
BOTH = ["standalone", "far"]


@pytest.fixture
def web(make_broker):
    port = WebPort(make_broker().start())
    # Without URLs nothing connects to it.
    port.admin("PUT", "clusters/far", {})
    port.admin("PUT", "tenants/geo", {"allowedClusters": BOTH})
    port.admin("PUT", "namespaces/geo/n", {"replication_clusters": ["standalone"]})
    return port


def assert_refused(web, path, body):
    status, answer = web.call("POST", "/admin/v2/" + path.replace("://", "/"), body)
    assert status == 412 and "topic://geo/n/t" in answer["reason"], answer


def assert_none_is_created(web, reason):
    topic, ordinary = ScalableTopic(web.broker, "t", "geo/n"), ScalableTopic(web.broker, "ordinary", "geo/n")
    for status, answer in topic.call("PUT"), ordinary.call("POST", "/migrate"):
        assert status == 412 and reason in answer["reason"], answer
    assert topic.outcome("SCALABLE_TOPIC_LOOKUP", topic.name) == "SCALABLE_TOPIC_UPDATE NotAllowedError"
    assert web.admin("GET", "scalable/geo/n") == []


def test_replication_and_scalable_topics_exclude_each_other(web):
    topic, ordinary = ScalableTopic(web.broker, "t", "geo/n").create(), ScalableTopic(web.broker, "ordinary", "geo/n")
    for path in "namespaces/geo/n/replication", f"{topic.ordinary}/replication", f"{topic.ordinary}/replication?isGlobal=true":
        assert_refused(web, path, BOTH)
    web.admin("POST", "namespaces/geo/n/replication", ["standalone"])
    web.admin("PUT", ordinary.ordinary)
    web.admin("POST", f"{ordinary.ordinary}/replication", BOTH)
    assert ordinary.call("POST", "/migrate")[0] == 412
    topic.do("DELETE")
    web.admin("POST", "namespaces/geo/n/replication", BOTH)
    assert_none_is_created(web, "replicated")


@pytest.mark.parametrize("whole", [True, False], ids=["cluster", "namespace"])
def test_a_migration_and_scalable_topics_exclude_each_other(web, make_broker, whole):
    topic, green = ScalableTopic(web.broker, "t", "geo/n").create(), {"brokerServiceUrl": make_broker().start().url}
    web.admin("POST", "brokers/configuration/clusterMigrationAutoResourceCreation/false")
    web.admin("PUT", "persistent/geo/n/ordinary/subscription/s")
    web.admin("POST", "clusters/standalone/migrate?migrated=false", green)
    call = ("clusters/standalone/migrate?migrated=true", green) if whole else ("namespaces/geo/n/migration", True)
    with topic.connect(name := "persistent://geo/n/ordinary") as connection:
        connection.producer(name)
        connection.publish(b"a backlog keeps the topic here")
    assert_refused(web, *call)
    topic.do("DELETE")
    web.admin("POST", *call)
    assert_none_is_created(web, "migrates")
