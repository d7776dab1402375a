"""The routes that consoles such as Dekaf and Pulsar Manager call, checked against what clients have done."""

import zlib
from pathlib import Path

import pytest

from harness.polling import eventually
from helpers.web_port import WebPort, path_of
from rawpulsar import RawConnection

pytestmark = pytest.mark.vela_only

TOPIC = "persistent://public/default/t"
INDEX = "org.apache.pulsar.common.intercept.AppendIndexMetadataInterceptor"


@pytest.fixture
def web(broker):
    return WebPort(broker)


@pytest.fixture
def namespace(web, topic):
    """A namespace of this test's own, with one bundle."""
    name = f"public/{topic.rsplit('/', 1)[1]}"
    web.admin("PUT", f"namespaces/{name}", {"bundles": {"numBundles": 1}})
    return name


def status(web, method, path, body=None):
    return web.call(method, f"/admin/v2/{path_of(path)}", body)[0]


@pytest.mark.embedded("expects a data directory and no bucket; test_cluster_admin.py has the answers of a cluster")
def test_what_consoles_ask_at_each_load(web, topic):
    settings = web.admin("GET", "brokers/configuration/runtime")
    assert settings["topicLevelPoliciesEnabled"] == "true"
    internal = web.admin("GET", "brokers/internal-configuration")
    assert Path(internal["ledgersRootPath"]) == Path(settings["dataDir"])
    assert internal["metadataStoreUrl"] == f"redb://{settings['dataDir']}"
    assert web.admin("GET", "bookies/racks-info") == {}
    assert status(web, "GET", "clusters/standalone/namespaceIsolationPolicies") == 404
    assert status(web, "GET", f"{topic}/offload") == 404
    web.admin("PUT", topic)
    assert web.admin("GET", f"{topic}/offload")["status"] == "NOT_RUN"
    assert status(web, "PUT", f"{topic}/offload", {}) == 501


@pytest.mark.embedded("test_cluster_admin.py asks the brokers of a cluster")
def test_a_single_broker_owns_the_bundles_of_its_topics(web, namespace):
    web.admin("PUT", f"persistent://{namespace}/t")
    [name] = web.admin("GET", "brokers/standalone")
    assert web.admin("GET", f"brokers/standalone/{name}/ownedNamespaces")[f"{namespace}/0x00000000_0xffffffff"]["is_active"]


def test_a_namespace_with_one_type_of_quota_inherits_the_other(web, namespace):
    web.admin("PUT", topic := f"persistent://{namespace}/t")
    web.admin("POST", f"namespaces/{namespace}/backlogQuota", {"limitSize": 1000, "policy": "producer_exception"})
    applied = web.admin("GET", f"{topic}/backlogQuotaMap?applied=true")
    assert {kind: quota["limitSize"] for kind, quota in applied.items()} == {"destination_storage": 1000, "message_age": -1}


def test_partitions_that_are_missing_or_too_many_get_the_statuses_of_pulsar(web, namespace):
    assert status(web, "DELETE", f"persistent://{namespace}/by-partition-key/partitions") == 404
    creation = {"allowAutoTopicCreation": True, "topicType": "partitioned", "defaultNumPartitions": 3}
    web.admin("POST", f"namespaces/{namespace}/autoTopicCreation", creation)
    web.admin("POST", f"namespaces/{namespace}/maxTopicsPerNamespace", 2)
    assert status(web, "GET", f"persistent://{namespace}/t/partitions?checkAllowAutoCreation=true") == 409


def test_ledgers_and_backlogs(web, raw, topic):
    raw.subscribe(topic, "a/b")
    raw.subscribe(topic, "idle", consumer_id=2)
    raw.producer(topic)
    for number in range(5):
        raw.publish(b"x", number)
    raw.flow(5)
    ids = [frame["message_id"] for frame in raw.messages(5)]
    raw.ack(ids[0], ids[2], ids[3])
    ledger, size = ids[0]["ledgerId"], web.admin("GET", f"{topic}/stats")["storageSize"]
    at = [{"ledgerId": ledger, "entryId": entry} for entry in range(5)]
    web.admin("POST", f"{topic}/terminate")
    info = web.admin("GET", f"{topic}/internal-info")
    assert [(each["ledgerId"], each["entries"], each["size"]) for each in info["ledgers"]] == [(ledger, 5, size)]
    assert info["cursors"]["a%2Fb"]["markDelete"] == at[0]
    assert info["cursors"]["a%2Fb"]["individualDeletedMessages"] == [{"from": at[1], "to": at[3]}]
    assert info["terminatedPosition"] == at[4]
    backlog = web.admin("GET", f"{topic}/backlog")
    assert (backlog["totalMessages"], backlog["messageBacklog"], backlog["storageSize"]) == (5, 7, size)
    assert {name: each["cursorBacklog"] for name, each in backlog["cursorDetails"].items()} == {"a%2Fb": 2, "idle": 5}
    assert [status(web, "GET", f"{topic}-none/{route}") for route in ("backlog", "internal-info")] == [404, 404]


def test_missed_partitions_are_created_with_the_subscriptions(web, topic):
    assert status(web, "POST", f"{topic}/createMissedPartitions") == 404
    web.admin("PUT", f"{topic}/partitions", 3)
    web.admin("PUT", f"{topic}/subscription/s")
    web.admin("DELETE", f"{topic}-partition-1?force=true")
    assert len(web.admin("GET", f"{topic}/internal-info")["partitions"]) == 2
    web.admin("POST", f"{topic}/createMissedPartitions")
    assert list(web.admin("GET", f"{topic}/internal-info")["partitions"][f"{topic}-partition-1"]["cursors"]) == ["s"]


def test_bundles_are_split(web, namespace):
    def split(bundle, algorithm="", body=None):
        return status(web, "PUT", f"namespaces/{namespace}/{bundle}/split?splitAlgorithmName={algorithm}", body)

    def bounds():
        return web.admin("GET", f"namespaces/{namespace}/bundles")["boundaries"]

    names = sorted((f"persistent://{namespace}/{number}" for number in range(6)), key=lambda name: zlib.crc32(name.encode()))
    for name in names:
        web.admin("PUT", name)
    assert split("0x00000000_0xffffffff", "topic_count_equally_divide") == 204
    low, middle, high = bounds()
    assert [web.call("GET", f"/lookup/v2/topic/{path_of(name)}/bundle")[1] for name in names] == (
        [f"{low}_{middle}"] * 3 + [f"{middle}_{high}"] * 3)
    assert split(f"{low}_{high}") == 412
    assert [split(f"{low}_{middle}", "specified_positions_divide", body) for body in ([], [0], [2**32], [1, 5])] == [412, 412, 412, 204]
    assert [split("0x00000000_0x00000001"), split("0x00000001_0x00000005")] == [412, 204]
    assert bounds() == [low, "0x00000001", "0x00000003", "0x00000005", middle, high]


def test_load_of_namespaces_and_bundles(web, raw, namespace):
    topic = f"persistent://{namespace}/t"
    raw.subscribe(topic)
    raw.producer(topic)
    for number in range(3):
        raw.publish(b"x", number)
    [metrics] = [each["metrics"] for each in web.admin("GET", "broker-stats/metrics") if each["dimensions"]["namespace"] == namespace]
    stats = web.admin("GET", f"{topic}/stats")
    counts = [metrics[f"brk_{name}"] for name in ("no_of_producers", "no_of_consumers", "no_of_subscriptions", "msg_backlog")]
    assert counts == [1, 1, 1, 3] and metrics["brk_storage_size"] == stats["storageSize"]
    assert {"brk_in_rate", "brk_out_rate", "brk_in_tp_rate", "brk_out_tp_rate"} <= metrics.keys()
    report = web.admin("GET", "broker-stats/load-report")
    bundle = report["lastStats"][f"{namespace}/0x00000000_0xffffffff"]
    assert (bundle["topics"], bundle["producerCount"], bundle["consumerCount"]) == (1, 1, 1)
    assert report["numTopics"] == sum(each["topics"] for each in report["lastStats"].values())
    assert report["webServiceUrl"] == web.broker.admin and 0 < report["memory"]["usage"] < report["memory"]["limit"]


def test_message_ids_by_index(make_broker):
    broker = make_broker(arguments=["--sync", "never"]).start()
    web, ids = WebPort(broker), []

    def publish(sizes):
        with RawConnection(broker.host, broker.port) as raw:
            raw.connect()
            raw.subscribe(TOPIC)
            raw.producer(TOPIC)
            for number, size in enumerate(sizes):
                receipt = raw.publish_batch([b"x"] * size, number * 10)["message_id"]
                ids.extend([(receipt["ledgerId"], receipt["entryId"])] * size)

    def id_of(index):
        code, found = web.call("GET", f"/admin/v2/{path_of(TOPIC)}/getMessageIdByIndex?index={index}")
        return (found["ledgerId"], found["entryId"]) if code == 200 else code

    publish([1] * 20)
    assert id_of(0) == 412
    broker.stop()
    broker.command += ["--broker-entry-metadata-interceptors", INDEX]
    broker.start()
    ids.clear()
    publish([3, 1, 2, 1, 1, 4, 1])
    assert [id_of(index) for index in range(len(ids))] == ids
    assert [id_of(index) for index in (len(ids), -1, "x")] == [404] * 3
    web.admin("DELETE", f"{TOPIC}/truncate")
    publish([2])
    eventually(lambda: id_of(0) == (-1, -1), "a deleted message has the id `earliest`")
    assert id_of(len(ids) - 1) == ids[-1]
