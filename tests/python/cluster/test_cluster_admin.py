"""Any broker of a cluster answers any HTTP call."""

import base64
import http.client
import json
import os
import re
import signal
import subprocess
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import pulsar
import pytest

from certificates import Authority
from harness.cluster import SUITE_FLAGS, Cluster
from harness.polling import LIMIT_MS, LIMIT_SECONDS, eventually
from harness.programs import ROOT
from helpers.raw_websocket import WebSocket, payload_of
from helpers.secured import NAMESPACE, Secured
from helpers.web_port import WebPort, path_of
from rawpulsar import RawConnection
from tokens import SecretKey, bearer

pytest_plugins = ["helpers.bucket_fixtures"]
pytestmark = pytest.mark.vela_only

SHARDS, CONNECTIONS = 12, 24
FLAGS = [*SUITE_FLAGS, f"--shards={SHARDS}", "--broker-delete-inactive-topics-enabled=false"]
MONITORING = ROOT / "deploy/monitoring"


@pytest.fixture(scope="module")
def three(vela_binary, tmp_path_factory, minio):
    flags = [*FLAGS, f"--max-http-server-connections={CONNECTIONS}"]
    with Cluster(vela_binary, tmp_path_factory.mktemp("cluster"), minio.bucket(), flags) as cluster:
        yield cluster.start()


@pytest.fixture
def webs(three):
    ports = [WebPort(broker) for broker in three.brokers]
    yield ports
    for port in ports:
        port.close()


@pytest.fixture
def namespace(webs):
    name = f"public/n{uuid.uuid4().hex[:8]}"
    webs[0].admin("PUT", f"namespaces/{name}", {"bundles": {"numBundles": 1}})
    return name


@pytest.fixture
def official(three):
    client = pulsar.Client(three.brokers[0].url, logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error))
    yield client
    client.close()


def topic_of(cluster, namespace, broker):
    """The name of a new topic that this broker will own."""
    names = (f"persistent://{namespace}/t{uuid.uuid4().hex[:8]}" for _ in range(1000))
    return next(name for name in names if cluster.owner(name) is broker)


def shard_of(web, topic):
    return int(web.call("GET", f"/lookup/v2/topic/{path_of(topic)}/shard")[1])


def test_a_forwarded_change_is_logged_only_by_the_broker_that_was_called(three, webs, namespace):
    path = path_of(topic_of(three, namespace, three.brokers[1]))
    webs[0].admin("PUT", path)
    webs[2].admin("DELETE", path)
    line = rf'admin call peer=[\d.:]+ method=(\w+) path="/admin/v2/{path}"'
    assert [re.findall(line, broker.log(1000)) for broker in three.brokers] == [["PUT"], [], ["DELETE"]]


def test_a_topic_is_administered_through_brokers_that_do_not_own_it(three, webs, namespace):
    owner = three.brokers[0]
    topic = topic_of(three, namespace, owner)
    webs[1].admin("PUT", topic)
    webs[2].admin("PUT", f"{topic}/subscription/s")
    with RawConnection(owner.host, owner.port) as raw:
        raw.connect()
        raw.producer(topic)
        for payload in (b"one", b"two"):
            raw.publish(payload)
        own, forwarded = (web.admin("GET", f"{topic}/stats") for web in webs[:2])
        assert forwarded["ownerBroker"] == own["ownerBroker"] == owner.name
        for field in ("address", "clientVersion", "accessMode", "producerName"):
            assert forwarded["publishers"][0][field] == own["publishers"][0][field] != ""
        assert webs[2].call("DELETE", f"/admin/v2/{path_of(topic)}")[0] == 412
    assert webs[1].admin("GET", f"{topic}/subscription/s/position/2") == "two"
    webs[2].admin("POST", f"{topic}/subscription/s/skip/1")
    assert [web.subscription(topic)["msgBacklog"] for web in webs] == [1, 1, 1]
    webs[1].admin("PUT", f"{topic}/offload", {"ledgerId": 0, "entryId": 0})
    assert webs[1].admin("GET", f"{topic}/offload")["status"] == "SUCCESS"
    webs[1].admin("DELETE", f"{topic}?force=true")
    assert [web.call("GET", f"/admin/v2/{path_of(topic)}/stats")[0] for web in webs] == [404] * 3


def test_dead_letters_are_skipped_and_replayed_through_a_third_broker(three, webs, namespace, official):
    dead, jobs = (topic_of(three, namespace, broker) for broker in three.brokers[:2])
    webs[2].admin("PUT", f"{dead}/subscription/s")
    consumer, producer = official.subscribe(jobs, "s"), official.create_producer(dead)
    skipped, _ = (producer.send(payload, properties={"REAL_TOPIC": jobs}) for payload in (b"skipped", b"replayed"))
    webs[2].admin("POST", f"{dead}/subscription/s/skipByMessageIds", [base64.b64encode(skipped.serialize()).decode()])
    assert webs[2].admin("POST", f"{dead}/subscription/s/replayPlan", {})["targets"][0]["subscriptions"] == ["s"]
    assert webs[2].admin("POST", f"{dead}/subscription/s/replay", {"topics": [jobs]})["replayed"] == 1
    assert (consumer.receive(LIMIT_MS).data(), webs[2].subscription(dead)["msgBacklog"]) == (b"replayed", 0)


def test_every_broker_tells_what_is_scheduled(three, webs, namespace, official):
    topic, at = topic_of(three, namespace, three.brokers[0]), int(time.time() + 7200) * 1000
    webs[1].admin("PUT", f"{topic}/subscription/s")
    official.create_producer(topic).send(b"job", deliver_at=at)
    assert [web.admin("GET", f"{topic}/subscription/s/scheduled")["next"][0]["deliverAt"] for web in webs] == [at] * 3


def test_a_partitioned_topic_is_summed_over_all_brokers(three, webs, namespace, official):
    topic = f"persistent://{namespace}/p"
    webs[0].admin("PUT", f"{topic}/partitions", 2 * SHARDS)
    webs[1].admin("PUT", f"{topic}/subscription/s")
    producer = official.create_producer(topic, batching_enabled=False)
    for _ in range(2 * SHARDS):
        producer.send(b"x")
    for web in webs:
        stats = web.admin("GET", f"{topic}/partitioned-stats")
        assert stats["subscriptions"]["s"]["msgBacklog"] == 2 * SHARDS
        assert {each["ownerBroker"] for each in stats["partitions"].values()} == {broker.name for broker in three.brokers}
        assert all(each["publishers"][0]["clientVersion"].startswith("Pulsar-CPP") for each in stats["partitions"].values())

    def rows():
        return webs[2].admin("GET", f"broker-stats/overview?namespace={namespace}")["rows"]

    eventually(lambda: [(row["name"], row["msgBacklog"]) for row in rows()] == [(topic, 2 * SHARDS)], rows)
    own = [web.admin("GET", "broker-stats/topics")[namespace]["0x00000000_0xffffffff"]["persistent"] for web in webs]
    assert sum(map(len, own)) == 2 * SHARDS


def test_calls_follow_shards_that_move_and_lists_stay_whole(three, webs, namespace):
    topic = f"persistent://{namespace}/p"
    webs[0].admin("PUT", f"{topic}/partitions", 2 * SHARDS)
    names = sorted(f"{topic}-partition-{number}" for number in range(2 * SHARDS))
    before = [row["broker"] for row in webs[0].admin("GET", "brokers/shards")["shards"]]

    def move_away_and_back():
        for shard in range(4):
            webs[0].admin("POST", f"brokers/shards/{shard}/broker")
            assert webs[0].admin("GET", "brokers/shards")["shards"][shard]["broker"] != before[shard]
            webs[1].admin("POST", f"brokers/shards/{shard}/broker/{before[shard]}")

    with ThreadPoolExecutor(1) as pool:
        moves, subscriptions = pool.submit(move_away_and_back), []
        while not moves.done():
            assert webs[2].admin("GET", f"persistent/{namespace}") == names
            subscriptions.append(f"s{len(subscriptions)}")
            webs[2].admin("PUT", f"{topic}/subscription/{subscriptions[-1]}")
        moves.result()
    for name in names:
        assert sorted(webs[1].admin("GET", f"{name}/subscriptions")) == sorted(subscriptions)
    assert webs[0].call("POST", "/admin/v2/brokers/shards/0/broker/nobody:1")[0] == 404
    assert webs[0].call("POST", f"/admin/v2/brokers/shards/{SHARDS}/broker")[0] == 404


def test_changes_through_different_brokers_do_not_undo_each_other(webs, namespace):
    roles = [f"role{number}" for number in range(12)]

    def grant(number):
        webs[number % 3].admin("POST", f"namespaces/{namespace}/permissions/{roles[number]}", ["produce"])

    def create(web):
        return web.call("PUT", f"/admin/v2/persistent/{namespace}/p/partitions", 3)[0]

    with ThreadPoolExecutor(6) as pool:
        list(pool.map(grant, range(len(roles))))
        assert sorted(pool.map(create, webs)) == [204, 409, 409]
    assert all(set(web.admin("GET", f"namespaces/{namespace}/permissions")) == set(roles) for web in webs)


def test_pulsars_routes_tell_where_things_are(three, webs, namespace):
    first, second, _ = three.brokers
    topic, bundle = topic_of(three, namespace, first), f"{namespace}/0x00000000_0xffffffff"
    webs[2].admin("PUT", topic)

    def owners():
        owned = {broker: webs[2].admin("GET", f"brokers/standalone/{broker.name}/ownedNamespaces") for broker in three.brokers}
        return [broker for broker, bundles in owned.items() if bundle in bundles]

    listed = webs[0].admin("GET", "brokers/shards")["brokers"]
    for web in webs:
        assert sorted(web.admin("GET", "brokers/standalone")) == sorted(broker.name for broker in three.brokers)
        assert [web.admin("GET", "brokers/leaderBroker")["brokerId"]] == [each["name"] for each in listed if each["leader"]]
        found = web.call("GET", f"/lookup/v2/topic/{path_of(topic)}")[1]
        assert (found["brokerId"], found["brokerUrl"], found["httpUrl"]) == (first.name, first.url, first.admin)
    assert owners() == [first]
    assert [bundle in web.admin("GET", "broker-stats/load-report")["bundles"] for web in webs] == [True, False, False]
    webs[2].admin("PUT", f"namespaces/{bundle}/unload?destinationBroker={second.name}")
    assert three.owner(topic) is second and owners() == [second]
    webs[2].admin("POST", f"brokers/shards/{shard_of(webs[2], topic)}/broker/{first.name}")

    stores = webs[0].admin("GET", "brokers/internal-configuration")
    assert stores["metadataStoreUrl"].startswith("etcd:") and stores["ledgersRootPath"].startswith("s3://")
    isolation = "/admin/v2/clusters/standalone/namespaceIsolationPolicies"
    assert (webs[0].call("GET", isolation), webs[0].call("GET", f"{isolation}/brokers")) == ((200, {}), (200, []))
    status, refusal = webs[0].call("POST", f"{isolation}/p", {"namespaces": [".*"], "primary": [".*"]})
    assert status == 501 and "all namespaces" in refusal["reason"]


@pytest.mark.parametrize("fields", [{}, {"producerName": "hooks"}], ids=["unnamed", "named"])
def test_rest_requests_through_all_brokers_at_once_are_stored(webs, namespace, fields):
    topic, body = f"persistent://{namespace}/t", {"messages": [{"payload": "x"}] * 2, **fields}
    webs[0].admin("POST", f"namespaces/{namespace}/deduplication", True)
    webs[0].admin("PUT", f"{topic}/partitions", 2)
    webs[0].admin("PUT", f"{topic}/subscription/s")
    with ThreadPoolExecutor(6) as pool:
        answers = list(pool.map(lambda web: web.call("POST", f"/topics/{path_of(topic)}", body), webs * 4))
    assert {status for status, _ in answers} == {200}, answers
    assert webs[0].subscription(topic, "partitioned-stats")["msgBacklog"] == 2 * len(answers)


def test_websockets_and_rest_reach_other_brokers_and_follow_a_move(three, webs, namespace, official):
    first, second, _ = three.brokers
    topic = topic_of(three, namespace, first)
    consumer, producer, large = webs[1].consumer(topic), webs[2].producer(topic), os.urandom(700_000)
    other = official.subscribe(topic, "official")

    def passes(payload):
        producer.publish(payload)
        assert payload_of(delivery := consumer.receive()) == other.receive(LIMIT_MS).data() == payload
        consumer.ack(delivery)
        eventually(lambda: webs[0].subscription(topic)["msgBacklog"] == 0)

    passes(large)
    assert webs[0].subscription(topic)["consumers"][0]["address"].endswith(f":{consumer.socket.getsockname()[1]}")
    other.unsubscribe()
    for broker in (second, first):
        webs[0].admin("POST", f"brokers/shards/{shard_of(webs[0], topic)}/broker/{broker.name}")
        other = official.subscribe(topic, "official")
        passes(broker.name.encode())
        other.unsubscribe()
    status, answer = webs[2].call("POST", f"/topics/{path_of(topic)}", {"messages": [{"payload": "rest"}]})
    assert (status, answer["messagePublishResults"][0]["errorCode"]) == (200, 0)
    assert payload_of(consumer.receive()) == b"rest"
    consumer.close()
    eventually(lambda: not webs[0].subscription(topic)["consumers"])


def test_why_and_metrics_cover_the_cluster(three, webs, namespace, vela_binary):
    topics = {topic_of(three, namespace, broker): broker for broker in three.brokers}
    for topic in topics:
        webs[0].admin("PUT", f"{topic}/subscription/idle")
        webs[0].producer(topic).publish(b"x")
    findings = webs[1].admin("GET", "brokers/why?subscription=idle")["findings"]
    assert {each["topic"]: (each["reason"], each["broker"]) for each in findings} == {
        topic: ("no-consumer", broker.name) for topic, broker in topics.items()
    }
    assert webs[1].call("GET", "/admin/v2/brokers/why?subscription=none")[0] == 404
    printed = subprocess.run([vela_binary, "why", "--admin-url", three.brokers[2].admin], capture_output=True, text=True, check=True)
    assert all(f"(Broker {broker.name})" in printed.stdout and f"{broker.name} (shards: " in printed.stdout for broker in three.brokers)

    wanted = set(re.findall(r"vela_cluster_\w+", "".join(path.read_text() for path in MONITORING.iterdir())))
    text = three.brokers[0].http("/metrics")
    assert len(wanted) > 10 and wanted <= set(re.findall(r"^(\w+) ", text, re.MULTILINE))
    assert "vela_offload" not in text and "vela_bucket_requests_total" in text
    assert [broker.metric("vela_backup_failing") for broker in three.by_age()] == [0, None, None]
    sums = [sum(broker.metric(f"vela_cluster_{name}") for broker in three.brokers) for name in ("shards_owned", "leader", "brokers")]
    assert sums == [SHARDS, 1, 9]
    # Shards that have left a broker have left its metrics.
    eventually(lambda: sum(broker.http("/metrics").count("\nvela_shard_failed{") for broker in three.brokers) == SHARDS)


@pytest.mark.parametrize("limited", ["publishRateInMsgs", "dispatchRateInMsgs"])
def test_the_brokers_share_the_rate_of_a_resource_group(three, webs, namespace, official, limited):
    group, rate = uuid.uuid4().hex, 60
    webs[0].admin("PUT", f"resourcegroups/{group}", {limited: rate})
    webs[0].admin("POST", f"namespaces/{namespace}/resourcegroup/{group}")
    topics = [topic_of(three, namespace, broker) for broker in three.brokers]
    consumers = [official.subscribe(topic, "s") for topic in topics]
    producers = [official.create_producer(topic, batching_enabled=False) for topic in topics]

    def pass_on(producer, consumer):
        for _ in range(3 * rate):
            producer.send(b"x")
            consumer.receive(LIMIT_MS)

    began = time.monotonic()
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(pass_on, producers, consumers))
    # With the whole rate for each broker this takes 2 s, of which the first second's worth passes at once.
    assert time.monotonic() - began > 3


def peer_statuses(call):
    """The answers to a client that asks for the path of the brokers."""
    upgrade = {"Connection": "upgrade", "Upgrade": "vela-peer/1"}
    proofs = [{}, *({"X-Vela-Peer-Proof": proof} for proof in ("", "?", base64.b64encode(os.urandom(64)).decode()))]
    return {call(method, "/vela/peer", upgrade | proof) for method in ("GET", "POST") for proof in proofs}


def plain_status(broker, method, path, headers):
    with closing(http.client.HTTPConnection(broker.admin.removeprefix("http://"), timeout=LIMIT_SECONDS)) as connection:
        connection.request(method, path, headers=headers)
        return connection.getresponse().status


def test_a_client_cannot_use_the_routes_of_brokers(three, make_broker):
    assert peer_statuses(lambda *request: plain_status(three.brokers[0], *request)) == {403}
    assert {plain_status(three.brokers[0], "POST", path, {}) for path in ("/shard", "/inventory", "/vela/peer/shard")} == {404}
    embedded = make_broker().start()
    assert peer_statuses(lambda *request: plain_status(embedded, *request)) == {404}


def test_a_broker_that_its_peers_cannot_call_is_not_ready_and_gets_no_shards(vela_binary, tmp_path, minio):
    def is_ready(broker):
        return Secured(broker, None).call("nobody", "GET", "/status.html?probe=readiness")[0] == 200

    (tmp_path / "other").mkdir()
    old, new, trusted, both = Authority(tmp_path), Authority(tmp_path / "other"), tmp_path / "trusted.pem", tmp_path / "both.pem"
    trusted.write_text(Path(old.pem).read_text())
    both.write_text(Path(old.pem).read_text() + Path(new.pem).read_text())
    with Cluster(vela_binary, tmp_path, minio.bucket(), FLAGS) as cluster:
        first = cluster.add(*old.broker_arguments(), f"--broker-client-trust-certs-file-path={trusted}").start()
        second = cluster.add(*new.broker_arguments(), f"--broker-client-trust-certs-file-path={both}").start()
        eventually(lambda: is_ready(second) or "must be for that name" in first.log(1000))
        assert is_ready(first) and not is_ready(second)
        eventually(lambda: "does not answer requests" in first.log(1000), pause=0.2)
        assert {each["broker"] for each in cluster.placement()["shards"]} == {first.name}
        trusted.write_text(both.read_text())
        eventually(lambda: is_ready(second))
        cluster.settle()


def test_brokers_use_tls_and_keep_the_role_of_a_websocket(vela_binary, tmp_path, minio):
    key, authority = SecretKey(tmp_path), Authority(tmp_path)
    flags = [
        *FLAGS, *key.arguments, *authority.broker_arguments(), "--authorization-enabled=true", "--super-user-roles=super",
        "--tls-require-trusted-client-cert-on-connect=true", f"--broker-client-trust-certs-file-path={authority.pem}",
    ]
    with Cluster(vela_binary, tmp_path, minio.bucket(), flags) as cluster:
        asked, owner = cluster.add().start(), cluster.add().start()
        secured = Secured(asked, key)
        secured.furnish()
        shard = secured.do("GET", "/lookup/v2/topic/persistent/sec/ns/t/shard")
        eventually(lambda: secured.call("super", "POST", f"/admin/v2/brokers/shards/{shard}/broker/{owner.name}")[0] == 204)
        with closing((socket := WebSocket(f"{asked.admin}/ws/v2/producer/persistent/sec/ns/t", bearer(key.token("producer")))).socket):
            socket.publish(b"x")
            stats = secured.do("GET", "/admin/v2/persistent/sec/ns/t/stats")
            assert (stats["ownerBroker"], stats["msgInCounter"]) == (owner.name, 1)
            assert owner.metric("vela_tls_handshakes_total") >= 1
            secured.do("DELETE", f"{NAMESPACE}/permissions/producer")
            eventually(lambda: not secured.do("GET", "/admin/v2/persistent/sec/ns/t/stats")["publishers"])
        assert peer_statuses(lambda method, path, headers: secured.call("super", method, path, headers=headers)[0]) == {403}


def test_a_broker_whose_connections_are_all_taken_serves_a_new_peer(three):
    full, new, _ = three.brokers
    new.stop()
    with ExitStack() as stack:
        for _ in range(2 * CONNECTIONS):
            connection = stack.enter_context(closing(http.client.HTTPConnection(full.host, full.web_port, timeout=LIMIT_SECONDS)))
            connection.request("GET", "/admin/v2/brokers/ready")
            answer = connection.getresponse()
            if answer.status == 503:
                break
        assert "maxHttpServerConnections" in json.load(answer)["reason"]
        assert full.http("/status.html?probe=liveness") == "OK"
        new.start()
        eventually(lambda: WebPort(new).call("GET", f"/admin/v2/brokers/standalone/{full.name}/ownedNamespaces")[0] == 200)
    three.settle()


def test_calls_wait_for_the_take_over_of_a_frozen_broker(three, webs, namespace):
    frozen, asked = three.brokers[2], webs[0]
    topic = topic_of(three, namespace, frozen)
    asked.admin("PUT", f"{topic}/subscription/s")
    producer = asked.producer(topic)
    producer.publish(b"before")
    frozen.signal(signal.SIGSTOP)
    try:
        with ThreadPoolExecutor(3) as pool:
            paths = [f"/admin/v2/{path_of(topic)}/stats", f"/admin/v2/persistent/{namespace}", f"/admin/v2/brokers/why?topic={topic}"]
            stats, listed, why = pool.map(lambda path: asked.call("GET", path), paths)
        # On a busy machine the take-over outlasts a call. It must then fail, and not say that there is no such topic.
        assert stats[0] == 503 or stats[1]["subscriptions"]["s"]["msgBacklog"] == 1
        assert listed[0] == 503 or listed[1] == [topic]
        assert "broker-unreachable" in [each["reason"] for each in why[1]["findings"]]
        producer.publish(b"after")
        assert three.owner(topic) is not frozen
        assert asked.subscription(topic)["msgBacklog"] == 2
    finally:
        frozen.kill()
        frozen.start()


def test_health_goes_by_the_journal_and_not_by_etcd(vela_binary, tmp_path, minio):
    with Cluster(vela_binary, tmp_path, minio.bucket(), FLAGS, proxies=True) as cluster:
        broker, topic = cluster.start(1).brokers[0], "persistent://public/default/t"
        web = WebPort(broker)
        producer = web.producer(topic)

        def reasons():
            return {each["reason"] for each in web.admin("GET", "brokers/why")["findings"]}

        def statuses():
            return [web.call("GET", path)[0] for path in ("/admin/v2/brokers/health", "/status.html?probe=liveness")]

        broker.reach_etcd(False)
        eventually(lambda: "etcd-fails" in reasons())
        producer.publish(b"x")
        assert statuses() == [200, 200] and broker.metric("vela_cluster_etcd_failing") == 1
        broker.reach_etcd(True)
        broker.proxy.refuse()
        producer.send({"payload": "eA=="})
        eventually(lambda: "journal-fails" in reasons())
        assert statuses() == [500, 200]
        broker.proxy.come_back()
        assert producer.receive()["result"] == "ok"
        eventually(lambda: statuses() == [200, 200] and not reasons(), reasons)
        web.close()
