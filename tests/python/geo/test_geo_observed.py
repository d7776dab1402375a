"""What operators see of replication: statistics, metrics and `vela why`. Also runs the commands of docs/geo-replication.md."""

import json
import os
import re
import time

import pytest

from harness.children import run
from harness.manual import commands, run_script
from harness.polling import eventually
from harness.programs import ROOT
from helpers.geo_topics import await_finding, messages_until, namespace_of, new_topic, publish, read_until

pytest_plugins = ["helpers.geo_fixtures"]
pytestmark = [pytest.mark.vela_only, pytest.mark.restart]

HOUR = 3600


def hours_ago(hours):
    return int(time.time() - hours * HOUR) * 1000


def series(region, topic, remote, of_namespace=False):
    """The values of `pulsar_replication_*` with exactly the labels of a topic, or of its namespace."""
    own = "" if of_namespace else f'topic="{topic}",'
    labels = f'cluster="{region.name}",namespace="{namespace_of(topic).partition("/")[2]}",{own}remote_cluster="{remote.name}"'
    found = re.findall(rf"(?m)^pulsar_replication_(\w+){{{re.escape(labels)}}} (\S+)$", region.broker.http("/metrics"))
    assert len(dict(found)) == len(found)
    return {name: float(value) for name, value in found}


def test_a_replicator_has_its_own_figures_and_is_no_subscription(two_regions):
    a, b = two_regions
    topic = new_topic(a, b, sources=[a])
    publish(a, topic, b"1", b"2", b"3")
    a.await_sent(topic, b)
    eventually(lambda: "outboundConnectedSince" in a.replicator(topic, b))
    stats = a.admin("GET", f"{topic}/stats")
    sent, received = stats["replication"]["b"], b.replicator(topic, a)
    assert (sent["connected"], sent["msgOutCount"], sent["replicationDelayInSeconds"]) == (True, 3, 0)
    assert (received["msgInCount"], "connected" in received) == (3, False)
    assert (stats["subscriptions"], stats["msgOutCounter"]) == ({}, 0)
    assert list(a.admin("GET", f"{topic}/internalStats")["cursors"]) == ["pulsar.repl.b"]

    source, target = series(a, topic, b), series(b, topic, a)
    assert (source["connected_count"], source["disconnected_count"], source["backlog"]) == (1, 0, 0)
    assert (target["connected_count"], target["disconnected_count"]) == (0, 0)
    assert "pulsar.repl." not in a.broker.http("/metrics")
    for name in ("alerts.yaml", "grafana.json"):
        assert set() < set(re.findall(r"pulsar_replication_(\w+)", (ROOT / "deploy/monitoring" / name).read_text())) < set(source)


def test_an_outage_shows_by_partition_topic_and_namespace_after_a_crash(regions, vela_binary):
    a, b = regions.vela("a", "--fault-unload-topics=true", cores=2), regions.vela("b")
    regions.join(a, b)
    topic = new_topic(a, b, sources=[a])
    a.admin("PUT", f"{topic}/partitions", 2)
    a.links["b"].cut()
    publish(a, f"{topic}-partition-0", b"1", publish_time=hours_ago(1))
    publish(a, f"{topic}-partition-1", b"2", b"3", publish_time=hours_ago(2))
    a.broker.kill()
    a.broker.start()

    def metrics(name, **options):
        found = series(a, name, b, **options)
        return found and (found["disconnected_count"], found["backlog"], found["delay_in_seconds"] // HOUR)

    def sums():
        found = a.admin("GET", f"{topic}/partitioned-stats")["replication"]["b"]
        return found["connected"], found["replicationBacklog"], found["replicationDelayInSeconds"] // HOUR

    # Scrapes come first, because they load no topic.
    eventually(lambda: metrics(f"{topic}-partition-0") == (1, 1, 1))
    a.admin("POST", "brokers/configuration/exposeTopicLevelMetricsInPrometheus/false")
    eventually(lambda: metrics(topic, of_namespace=True) == (2, 3, 2))
    eventually(lambda: sums() == (False, 3, 2))
    waits = rf'Replication of "{topic}-partition-\d" to "b" .* because (it has no connection|the check of the topic)'
    eventually(lambda: len(re.findall(waits, run(vela_binary, "why", "--admin-url", a.broker.admin))) == 2)
    a.admin("POST", f"{topic}/maxProducers?isGlobal=true", 5)
    assert topic.split("/")[2] in await_finding(a, "replication-policies")["subject"]
    a.links["b"].mend()
    eventually(lambda: sums() == (True, 0, 0))
    eventually(lambda: not any(each["reason"].startswith("replication") for each in a.admin("GET", "brokers/why")["findings"]))


def test_a_refused_entry_is_named_with_a_call_that_skips_no_other(two_regions):
    a, b = two_regions
    topic = new_topic(a, b, sources=[a])
    b.admin("PUT", topic)
    b.admin("POST", f"{topic}/maxMessageSize", 1000)
    _, (ledger, entry), _ = publish(a, topic, b"before", b"x" * 20_000, b"after")
    found = await_finding(a, "replication-entry", topic, f"{ledger}:{entry}")
    assert found["replicator"] == "b"
    assert f"because the target refuses entry {ledger}:{entry} (" in found["sentence"]
    path, body = re.search(r"`POST /admin/v2/(\S+)` and the body `(.+)`", found["remedy"]).groups()
    for _ in range(2):
        a.admin("POST", path, json.loads(body))
    assert read_until(b, topic, b"after") == [b"before", b"after"]


@pytest.mark.long
def test_an_unusable_record_and_a_refused_producer_and_schema_are_named_until_they_are_mended(regions):
    a, b = regions.vela("a"), regions.vela("b")
    regions.join(a, b)
    topic, record = new_topic(a, b, sources=[a]), a.admin("GET", "clusters/b")
    a.admin("POST", "clusters/b", {"serviceUrl": record["serviceUrl"]})
    with a.connect(topic) as source, b.connect(topic) as local:
        b.admin("PUT", f"{topic}/subscription/behind")
        local.producer(topic, schema={"name": "n", "type": "Int32", "schema_data": b""})
        local.publish(b"four")
        b.admin("POST", f"{topic}/backlogQuota", {"limitSize": 1, "policy": "producer_exception"})
        version = source.producer(topic, schema={"name": "s", "type": "String", "schema_data": b""})["schema_version"]
        ledger, entry = source.publish(b"text", schema_version=version).position
        assert "has no brokerServiceUrl" in await_finding(a, "replication-cluster", topic)["cause"]
        a.admin("POST", "clusters/b", record)
        assert "backlog quota" in await_finding(a, "replication-producer", topic)["cause"]
    b.admin("DELETE", f"{topic}/backlogQuota")
    assert "skipByMessageIds" in await_finding(a, "replication-schema", topic, f"{ledger}:{entry}")["remedy"]
    b.admin("PUT", f"{namespace_of(topic)}/schemaCompatibilityStrategy", "ALWAYS_COMPATIBLE")
    assert read_until(b, topic, b"text") == [b"four", b"text"]


def test_a_dispatch_rate_is_named_with_its_limit(two_regions):
    a, b = two_regions
    topic = new_topic(a, b, sources=[a])
    rate = {"dispatchThrottlingRateInMsg": 2, "dispatchThrottlingRateInByte": -1, "ratePeriodInSecond": HOUR}
    a.admin("POST", f"{namespace_of(topic)}/replicatorDispatchRate", rate)
    publish(a, topic, *[b"m"] * 10)
    assert await_finding(a, "replication-rate", topic)["cause"] == "it is at its dispatch rate limit of 2 messages in 3600 s"


def test_a_list_without_effect_is_reported_until_it_is_set_again(two_regions):
    a, _ = two_regions
    a.admin("PUT", "clusters/c", {})
    a.admin("PUT", "tenants/copied", {"allowedClusters": ["a", "b", "c"]})
    a.admin("PUT", "namespaces/copied/single", {"replication_clusters": ["b"]})
    a.admin("PUT", "namespaces/copied/ns", {"replication_clusters": ["b", "c"]})
    assert '"copied/ns"' in await_finding(a, "replication-unconfirmed")["cause"]
    assert a.broker.metric("vela_replication_unconfirmed_lists") == 1
    a.admin("POST", "namespaces/copied/ns/replication", ["a"])
    eventually(lambda: a.broker.metric("vela_replication_unconfirmed_lists") == 0)


def test_the_manual_sets_up_fails_over_and_comes_back(regions, vela_binary, tmp_path):
    east, west = (regions.vela(name, "--replicated-subscriptions-snapshot-frequency-millis=100") for name in ("east", "west"))
    addresses = {f"pulsar://{each.name}.example:6650": each.url for each in (east, west)}
    addresses |= {f"http://{each.name}.example:8080": each.broker.admin for each in (east, west)}
    page = (ROOT / "docs/geo-replication.md").read_text()
    functions, set_up, look, fail_over, come_back, stop = (commands(block, addresses) for block in re.findall(r"(?s)```sh.*?```", page))
    topic = "persistent://shop/orders/paid"

    def follow(script):
        assert ".example" not in functions + script
        return run_script(functions + script, tmp_path, {"PATH": f"{vela_binary.absolute().parent}:{os.environ['PATH']}"})

    def has_passed(region, position):
        cursor = region.admin("GET", f"{topic}/internalStats")["cursors"].get("billing")
        return cursor and tuple(map(int, cursor["markDeletePosition"].split(":"))) >= position

    follow(set_up)
    publish(east, topic, b"from the east")
    follow(f"vela-client --url {east.url} consume {topic} -s billing -n 1")
    [arrived] = messages_until(west, topic, b"from the east")
    eventually(lambda: has_passed(west, arrived.position), "the subscription has followed")
    output = follow(look)
    assert '"connected": true' in output and f'Replication of "{topic}" to "west"' in output, output
    east.broker.kill()
    assert "from the west" in follow(fail_over)
    east.broker.start()
    follow(come_back)
    assert read_until(east, topic, b"from the west") == [b"from the east", b"from the west"]
    follow(stop)
    eventually(lambda: east.replicator(topic, west) == west.replicator(topic, east) == {})
