"""What people do with pulsar-admin, pulsar-client and pulsar-perf. `tests/tools/run` fetches these tools and runs this file.

Most of it goes through one JVM (`tests/tools/Tools.java`), for each start takes seconds."""

import json
import os
import re
import subprocess
import urllib.request
import uuid
from random import Random
from urllib.parse import quote

import pulsar
import pytest

import java_patterns
from rawpulsar import RawConnection
from secure_broker import METHODS, secure_broker
from transacting import sending

TOOLS = os.environ["PULSAR_TOOLS"]
JAVA = [os.environ["PULSAR_TOOLS_JAVA"], "-Xmx256m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-cp", f"{TOOLS}/target/lib/*"]
LIMIT_SECONDS = 60
ODD_NAMES = ["my sub", "team:orders", "a+b", "100%", "x%20y", "Zoë", "a/b"]


class Tools:
    """The tools, told what to do as a shell would tell them."""

    def __init__(self, broker):
        self.process = subprocess.Popen(
            [*JAVA, f"{TOOLS}/Tools.java", broker.url, broker.admin],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, encoding="utf-8")

    def run(self, *words):
        """(exit code, what was printed)"""
        self.process.stdin.write(json.dumps([str(word) for word in words]) + "\n")
        self.process.stdin.flush()
        answer = json.loads(self.process.stdout.readline())
        return answer["code"], answer["out"]

    def admin(self, *words):
        """What pulsar-admin printed; it must succeed."""
        code, printed = self.run("pulsar-admin", *words)
        assert code == 0, f"pulsar-admin {' '.join(map(str, words))}: {printed}"
        return printed

    def admin_json(self, *words):
        return json.loads(self.admin(*words))

    def client(self, *words):
        """What pulsar-client printed; it must succeed."""
        code, printed = self.run("pulsar-client", *words)
        assert code == 0, f"pulsar-client {' '.join(map(str, words))}: {printed}"
        return printed


@pytest.fixture(scope="module")
def tools(broker):
    running = Tools(broker)
    yield running
    running.process.stdin.close()
    try:
        running.process.wait(LIMIT_SECONDS)
    except subprocess.TimeoutExpired:
        running.process.kill()
        raise


@pytest.fixture(scope="module")
def namespace(tools):
    """A namespace of this file's own, made as people make one."""
    tenant = f"shop-{uuid.uuid4().hex[:8]}"
    cluster = tools.admin("clusters", "list").split()[0]
    tools.admin("tenants", "create", tenant, "--admin-roles", "boss", "--allowed-clusters", cluster)
    assert tenant in tools.admin("tenants", "list").split()
    tools.admin("namespaces", "create", f"{tenant}/orders")
    assert tools.admin("namespaces", "list", tenant).split() == [f"{tenant}/orders"]
    return f"{tenant}/orders"


def payloads(printed):
    """What pulsar-client received."""
    return re.findall(r"content:(.*?)(?:, eventTime|$)", printed, re.MULTILINE)


def send(client, topic, *texts, **options):
    producer = client.create_producer(topic, batching_enabled=False)
    ids = [producer.send(text.encode(), **options) for text in texts]
    producer.close()
    return ids


class TestPulsarAdmin:
    @pytest.mark.vela_only
    @pytest.mark.long
    def test_every_way_of_signing_in_works_over_https(self, tools, vela_binary):
        with secure_broker(vela_binary) as secure:
            facts = secure.facts
            for method in [*METHODS, "wrong"]:
                code, printed = tools.run(
                    "pulsar-admin", "--admin-url", facts["admin"], "--tls-trust-cert-path", facts["ca"],
                    "--auth-plugin", facts[f"{method}.plugin"], "--auth-params", facts[f"{method}.params"],
                    "topics", "list", "public/default")
                assert code == (method == "wrong"), f"{method}: {printed}"

    def test_the_broker_is_healthy_and_known(self, tools):
        assert "ok" in tools.admin("brokers", "healthcheck").lower()
        assert tools.admin("brokers", "list", tools.admin("clusters", "list").split()[0]).strip()

    @pytest.mark.long
    def test_policies_of_a_namespace_come_back(self, tools, namespace):
        tools.admin("namespaces", "set-deduplication", namespace, "--enable")
        assert tools.admin("namespaces", "get-deduplication", namespace).strip() == "true"
        tools.admin("namespaces", "set-publish-rate", namespace, "--msg-publish-rate", 1000)
        assert tools.admin_json("namespaces", "get-publish-rate", namespace)["publishThrottlingRateInMsg"] == 1000
        tools.admin("namespaces", "remove-publish-rate", namespace)
        tools.admin("namespaces", "remove-deduplication", namespace)
        assert "deduplicationEnabled" not in tools.admin_json("namespaces", "policies", namespace)

    def test_topics_are_made_listed_widened_and_deleted(self, tools, namespace):
        plain, wide = f"persistent://{namespace}/plain", f"persistent://{namespace}/wide"
        tools.admin("topics", "create", plain)
        tools.admin("topics", "create-partitioned-topic", wide, "-p", 2)
        assert set(tools.admin("topics", "list", namespace).split()) >= {plain, f"{wide}-partition-0", f"{wide}-partition-1"}
        assert tools.admin("topics", "list-partitioned-topics", namespace).split() == [wide]
        tools.admin("topics", "update-partitioned-topic", wide, "-p", 3)
        assert tools.admin_json("topics", "get-partitioned-topic-metadata", wide)["partitions"] == 3
        assert tools.admin("topics", "lookup", plain).strip().startswith("pulsar://")
        tools.admin("topics", "delete-partitioned-topic", wide)
        tools.admin("topics", "delete", plain)
        assert tools.admin("topics", "list", namespace).split() == []

    @pytest.mark.long
    def test_a_backlog_is_seen_peeked_skipped_and_rewound(self, tools, namespace, client):
        topic = f"persistent://{namespace}/backlog"
        tools.admin("topics", "create-subscription", topic, "-s", "billing")
        ids = send(client, topic, "one", "two", "three", "four", properties={"colour": "red"}, partition_key="k")
        last = tools.admin_json("topics", "last-message-id", topic)
        assert (last["ledgerId"], last["entryId"]) == (ids[-1].ledger_id(), ids[-1].entry_id())

        def backlog():
            return tools.admin_json("topics", "stats", topic)["subscriptions"]["billing"]["msgBacklog"]

        assert backlog() == 4
        peeked = tools.admin("topics", "peek-messages", topic, "-s", "billing", "-n", 2)
        assert "one" in peeked or "6f 6e 65" in peeked
        tools.admin("topics", "skip", topic, "-s", "billing", "-n", 1)
        assert backlog() == 3
        tools.admin("topics", "clear-backlog", topic, "-s", "billing")
        assert backlog() == 0
        tools.admin("topics", "reset-cursor", topic, "-s", "billing", "-t", "10m")
        assert backlog() == 4
        assert tools.admin_json("topics", "stats-internal", topic)["cursors"]["billing"]
        tools.admin("topics", "unsubscribe", topic, "-s", "billing")
        assert tools.admin("topics", "subscriptions", topic).split() == []

    def test_a_topic_is_unloaded_and_terminated(self, tools, namespace, client):
        topic = f"persistent://{namespace}/ended"
        send(client, topic, "last")
        tools.admin("topics", "unload", topic)
        tools.admin("topics", "terminate", topic)
        with pytest.raises(pulsar.TopicTerminated):
            client.create_producer(topic)

    def test_schemas_are_uploaded_read_and_deleted(self, tools, namespace, tmp_path):
        topic = f"persistent://{namespace}/typed"
        definition = {"type": "record", "name": "Order", "fields": [{"name": "id", "type": "int"}]}
        file = tmp_path / "schema.json"
        file.write_text(json.dumps({"type": "AVRO", "schema": json.dumps(definition), "properties": {"by": "hand"}}))
        tools.admin("schemas", "upload", topic, "-f", file)
        found = tools.admin("schemas", "get", topic)
        assert "Order" in found and "AVRO" in found
        tools.admin("schemas", "delete", topic)
        code, printed = tools.run("pulsar-admin", "schemas", "get", topic)
        assert code != 0, printed

    def test_what_is_not_there_is_said(self, tools, namespace):
        code, printed = tools.run("pulsar-admin", "topics", "stats", f"persistent://{namespace}/none")
        assert code != 0 and "not found" in printed.lower(), printed

    @pytest.mark.parametrize("name", ODD_NAMES)
    @pytest.mark.long
    def test_a_subscription_of_an_odd_name_is_the_one_that_consumers_read(self, tools, namespace, client, name):
        topic = f"persistent://{namespace}/odd-{uuid.uuid4().hex[:8]}"
        tools.admin("topics", "create-subscription", topic, "-s", name)
        assert [line for line in tools.admin("topics", "subscriptions", topic).splitlines() if line] == [name]
        send(client, topic, "one", "two", "three")
        tools.admin("topics", "skip", topic, "-s", name, "-n", 1)
        consumer = client.subscribe(topic, name)
        assert consumer.receive(10_000).data() == b"two"
        consumer.close()
        # One that a consumer made is found, too.
        client.subscribe(topic, f"{name}2").close()
        tools.admin("topics", "unsubscribe", topic, "-s", f"{name}2")
        assert list(tools.admin_json("topics", "stats", topic)["subscriptions"]) == [name]

    @pytest.mark.parametrize("name", ["my topic", "team:orders", "a+b", "Zoë"])
    @pytest.mark.long
    def test_a_topic_of_an_odd_name_is_the_one_that_clients_use(self, tools, namespace, client, name):
        topic = f"persistent://{namespace}/{name}"
        tools.admin("topics", "create", topic)
        tools.admin("topics", "create-subscription", topic, "-s", "s")
        assert topic in tools.admin("topics", "list", namespace).splitlines()
        send(client, topic, "one")
        assert tools.admin_json("topics", "stats", topic)["subscriptions"]["s"]["msgBacklog"] == 1
        tools.admin("topics", "delete", topic, "-f")
        assert topic not in tools.admin("topics", "list", namespace).splitlines()


class TestPulsarClient:
    def test_what_is_produced_is_consumed(self, tools, topic):
        tools.admin("topics", "create-subscription", topic, "-s", "my-sub")
        tools.client("produce", topic, "-m", "hello", "-m", "Zoë", "-k", "key", "-p", "colour=red", "-n", 2)
        printed = tools.client("consume", topic, "-s", "my-sub", "-n", 4)
        assert payloads(printed) == ["hello", "Zoë"] * 2, printed
        assert "key:[key]" in printed and "colour=red" in printed, printed

    def test_a_file_is_produced_and_read(self, tools, topic, tmp_path):
        file = tmp_path / "message"
        file.write_text("from a file")
        tools.client("produce", topic, "-f", file, "--chunking")
        assert payloads(tools.client("read", topic, "-m", "earliest", "-n", 1)) == ["from a file"]

    @pytest.mark.long
    def test_many_topics_are_consumed_by_a_pattern(self, tools, namespace):
        for number in range(2):
            tools.client("produce", f"persistent://{namespace}/sensor-{number}", "-m", str(number))
        printed = tools.client("consume", f"persistent://{namespace}/sensor-.*", "--regex", "-s", "all", "-p", "Earliest", "-t", "Shared", "-n", 2)
        assert sorted(payloads(printed)) == ["0", "1"], printed


@pytest.mark.vela_only
def test_an_open_transaction_is_shown_hidden_from_a_peek_and_aborted(tools, raw, topic):
    tools.admin("topics", "create-subscription", topic, "-s", "s")
    raw.producer(topic)
    transaction = sending(raw, topic, b"uncommitted")
    named = ["-m", transaction.most, "-l", transaction.least]
    assert tools.admin_json("transactions", "transaction-metadata", *named)["status"] == "OPEN"
    assert tools.admin_json("transactions", "transaction-buffer-stats", "-t", topic)["ongoingTxnSize"] == 1
    peek = ["topics", "peek-messages", topic, "-s", "s", "--transaction-isolation-level"]
    assert "Message ID" in tools.admin(*peek, "READ_UNCOMMITTED")
    assert "Message ID" not in tools.admin(*peek, "READ_COMMITTED")
    tools.admin("transactions", "abort-transaction", *named)
    assert transaction.commit() == "TransactionNotFound"


@pytest.mark.long
def test_permissions_are_granted_shown_and_revoked(tools, namespace):
    topic = f"persistent://{namespace}/granted"
    tools.admin("topics", "create", topic)
    tools.admin("namespaces", "grant-permission", namespace, "--role", "checkout", "--actions", "produce")
    tools.admin("topics", "grant-permission", topic, "--role", "spiffe://shop/app", "--actions", "consume")
    tools.admin("namespaces", "grant-subscription-permission", namespace, "-s", "team:billing", "--roles", "billing")
    assert tools.admin_json("namespaces", "policies", namespace)["auth_policies"] == {
        "namespace_auth": {"checkout": ["produce"]},
        "destination_auth": {topic: {"spiffe://shop/app": ["consume"]}},
        "subscription_auth_roles": {"team:billing": ["billing"]},
    }
    assert {"checkout", "spiffe://shop/app"} <= set(tools.admin("topics", "permissions", topic).split())
    tools.admin("namespaces", "revoke-permission", namespace, "--role", "checkout")
    tools.admin("topics", "revoke-permission", topic, "--role", "spiffe://shop/app")
    tools.admin("namespaces", "revoke-subscription-permission", namespace, "-s", "team:billing", "--role", "billing")
    assert not any(tools.admin_json("namespaces", "policies", namespace)["auth_policies"].values())
    tools.admin("topics", "delete", topic)


@pytest.fixture
def perf(broker, tmp_path):
    """Runs pulsar-perf, which counts by itself and ends by itself, and returns what it printed."""
    (tmp_path / "client.conf").write_text(f"brokerServiceUrl={broker.url}\nwebServiceUrl={broker.admin}\n")

    def run(command, topic, *words):
        done = subprocess.run(
            [*JAVA, "--add-opens=java.base/java.nio=ALL-UNNAMED", "-Dio.netty.tryReflectionSetAccessible=true",
             "org.apache.pulsar.testclient.PulsarPerfTestTool", str(tmp_path / "client.conf"), command, "-u", broker.url,
             *map(str, words), topic],
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=LIMIT_SECONDS, check=False)
        assert done.returncode == 0, done.stdout
        return done.stdout

    return run


def test_pulsar_perf_produces_and_consumes(tools, topic, perf):
    tools.admin("topics", "create-subscription", topic, "-s", "perf")
    perf("produce", topic, "-r", 2000, "-m", 1000, "-s", 100)
    assert tools.admin_json("topics", "stats", topic)["msgInCounter"] >= 1000
    perf("consume", topic, "-ss", "perf", "-m", 1000)
    assert tools.admin_json("topics", "stats", topic)["subscriptions"]["perf"]["msgOutCounter"] >= 1000


def segments(tools, topic):
    """The ids of the active segments."""
    record = tools.admin_json("scalable-topics", "get-metadata", topic)
    return sorted(each["segmentId"] for each in record["segments"].values() if each["state"] == "ACTIVE")


def subscribe(broker, topic, name):
    """pulsar-admin has no command for it."""
    url = f"{broker.admin}/admin/v2/scalable/{topic.removeprefix('topic://')}/subscriptions/{quote(name, safe='')}?type=QUEUE"
    urllib.request.urlopen(urllib.request.Request(url, method="PUT"), timeout=LIMIT_SECONDS).close()


def scalable_backlog(tools, topic, name):
    return tools.admin_json("scalable-topics", "stats", topic)["subscriptions"][name]["msgBacklog"]


@pytest.fixture
def scalable(topic):
    """The name of a scalable topic that does not exist yet."""
    return topic.replace("persistent://", "topic://")


class TestScalableTopics:
    def test_a_topic_is_made_listed_split_merged_and_deleted(self, tools, namespace):
        topic = f"topic://{namespace}/my orders"
        tools.admin("scalable-topics", "create", topic, "-s", 2, "-p", "team=red")
        assert topic in tools.admin("scalable-topics", "list", namespace, "-p", "team=red").splitlines()
        assert topic not in tools.admin("scalable-topics", "list", namespace, "-p", "team=blue")
        tools.admin("scalable-topics", "split-segment", topic, "-s", 1)
        assert segments(tools, topic) == [0, 2, 3]
        code, printed = tools.run("pulsar-admin", "scalable-topics", "merge-segments", topic, "--segment-id-1", 0, "--segment-id-2", 3)
        assert code != 0 and segments(tools, topic) == [0, 2, 3], printed
        tools.admin("scalable-topics", "merge-segments", topic, "--segment-id-1", 0, "--segment-id-2", 2)
        assert segments(tools, topic) == [3, 4]
        tools.admin("scalable-topics", "delete", topic)
        assert topic not in tools.admin("scalable-topics", "list", namespace)

    def test_pulsar_client_consumes_what_it_produced_across_a_split(self, tools, broker, scalable):
        tools.client("produce", scalable, "-m", "before", "-k", "key")
        subscribe(broker, scalable, "s")
        tools.admin("scalable-topics", "split-segment", scalable, "-s", 0)
        tools.client("produce", scalable, "-m", "after", "-k", "key")
        stats = tools.admin_json("scalable-topics", "stats", scalable)
        assert stats["subscriptions"]["s"]["msgBacklog"] == 2
        parent = tools.admin_json("scalable-topics", "segment-stats", stats["layout"]["segments"]["0"]["name"])
        assert parent["subscriptions"]["s"]["msgBacklog"] == 1
        assert sorted(payloads(tools.client("consume", scalable, "-s", "s", "-n", 2))) == ["after", "before"]

    @pytest.mark.long
    def test_pulsar_client_reads_a_migrated_topic_in_order(self, tools, topic, scalable):
        tools.admin("topics", "create-subscription", topic, "-s", "s")
        tools.client("produce", topic, "-m", "before")
        tools.admin("scalable-topics", "migrate", topic)
        tools.client("produce", scalable, "-m", "after")
        assert payloads(tools.client("read", scalable, "-m", "earliest", "-n", 2)) == ["before", "after"]

    @pytest.mark.long
    def test_pulsar_client_consumes_a_namespace(self, tools, namespace):
        tools.admin("namespaces", "create", f"{namespace}-v5")
        for number in "01":
            tools.client("produce", f"topic://{namespace}-v5/sensor-{number}", "-m", number)
        printed = tools.client("consume", f"topic://{namespace}-v5/.*", "--regex", "-s", "all", "-p", "Earliest", "-n", 2)
        assert sorted(payloads(printed)) == ["0", "1"], printed

    @pytest.mark.long
    def test_permissions_are_granted_shown_and_revoked(self, tools, scalable):
        role = "spiffe://shop/a+b c"
        tools.admin("scalable-topics", "create", scalable)
        tools.admin("scalable-topics", "grant-permission", scalable, "-r", role, "-a", "produce")
        assert re.search(rf"{re.escape(role)}\s+\[produce]", tools.admin("scalable-topics", "permissions", scalable))
        tools.admin("scalable-topics", "revoke-permission", scalable, "-r", role)
        assert role not in tools.admin("scalable-topics", "permissions", scalable)

    @pytest.mark.long
    def test_subscriptions_of_odd_names_are_cleared_and_rewound(self, tools, broker, scalable):
        tools.admin("scalable-topics", "create", scalable, "-s", 2)
        for name in ODD_NAMES:
            subscribe(broker, scalable, name)
        tools.client("produce", scalable, "-m", "one", "-m", "two")
        for name in ODD_NAMES:
            # These commands send a slash and what looks like an escape as they are, so the user has to escape them.
            typed = {"a/b": "a%2Fb", "x%20y": "x%2520y"}.get(name, name)
            tools.admin("scalable-topics", "clear-backlog", scalable, "-s", typed)
            assert scalable_backlog(tools, scalable, name) == 0, name
            tools.admin("scalable-topics", "seek", scalable, "-s", typed, "-t", "10m")
            assert scalable_backlog(tools, scalable, name) == 2, name

    @pytest.mark.long
    def test_pulsar_perf_produces_and_consumes_as_a_queue_and_as_a_stream(self, tools, broker, scalable, perf):
        tools.admin("scalable-topics", "create", scalable, "-s", 2)
        for kind in ("Queue", "Stream"):
            subscribe(broker, scalable, kind)
        perf("produce", scalable, "-r", 2000, "-m", 1000, "-s", 100)
        for kind in ("Queue", "Stream"):
            assert scalable_backlog(tools, scalable, kind) > 0
            printed = perf("consume", scalable, "-ss", kind, "-sct", kind, "-m", 1000)
            assert int(re.search(r"(\d+) records received", printed)[1]) >= 1000, printed


@pytest.mark.vela_only
def test_topic_patterns_match_what_they_match_in_java(make_broker):
    random = Random(1)
    drawn = [java_patterns.pattern(random) for _ in range(600)]
    names, patterns = ([f"public/default/{it}" for it in each] for each in (java_patterns.NAMES, java_patterns.USUAL + drawn))
    question = "\0".join([*names, "", *patterns]).encode()
    verdicts = subprocess.check_output([JAVA[0], f"{TOOLS}/Patterns.java"], input=question, timeout=LIMIT_SECONDS).decode().split()
    broker = make_broker(arguments=["--subscription-pattern-max-length", "1000"]).start()
    raw = RawConnection(broker.host, broker.port)
    raw.connect()
    for number, name in enumerate(names):
        raw.producer(f"persistent://{name}", producer_id=number)
    applied, wrong = [], {}
    for pattern, verdict in zip(patterns, verdicts, strict=True):
        if verdict == "invalid":
            continue
        answer = raw.request("GET_TOPICS_OF_NAMESPACE", "GET_TOPICS_OF_NAMESPACE_RESPONSE", namespace="public/default", topics_pattern=pattern)
        expected = {f"persistent://{name}" for name, bit in zip(names, verdict, strict=True) if bit == "1" or not answer["filtered"]}
        if answer["filtered"]:
            applied.append(pattern)
        if difference := expected ^ set(answer.get("topics", [])):
            wrong[pattern] = min(difference)
    raw.close()
    assert not wrong, "\n".join(f"{pattern} on {name!r}" for pattern, name in wrong.items())
    assert set(patterns[:len(java_patterns.USUAL)]) <= set(applied)
    assert len(applied) > len(patterns) / 2, "too few were compared"
