"""Running clients move from one cluster to another (PIP-188), and find their subscriptions there."""

import subprocess
from urllib.parse import quote
from urllib.request import Request, urlopen

import pulsar
import pytest

from harness.polling import LIMIT_SECONDS, eventually
from harness.regions import KEEP_ALL
from helpers.geo_topics import await_finding, messages_until, namespace_of, new_topic, publish, read_until

pytest_plugins = ["helpers.geo_fixtures"]
pytestmark = pytest.mark.restart
WAIT_MS = int(LIMIT_SECONDS * 1000)


def plan(blue, green, migrated=False):
    urls = {"serviceUrl": green.broker.admin, "brokerServiceUrl": green.url}
    blue.admin("POST", f"clusters/{blue.name}/migrate?migrated={migrated}", urls)


def pending(blue):
    return blue.admin("GET", f"clusters/{blue.name}/migrate")["pendingNamespaces"]


def await_moved(blue):
    eventually(lambda: not pending(blue), lambda: f"all namespaces have moved: {pending(blue)}", pause=0.05)


def migrate(blue, green, topic):
    plan(blue, green)
    blue.admin("POST", f"{namespace_of(topic)}/migration", True)
    await_moved(blue)


def take(consumer, count):
    for _ in range(count):
        message = consumer.receive(WAIT_MS)
        consumer.acknowledge(message)
        yield message.data()


def test_clients_under_load_get_each_message_once_and_in_order(two_regions, client_of):
    blue, green = two_regions
    topic, client = new_topic(blue, keeps_all=False), client_of(blue)
    consumer, producer = client.subscribe(topic, "s"), client.create_producer(topic, block_if_queue_full=True, send_timeout_millis=0)
    producer.send(b"0")
    sent, results = [b"0"], []
    plan(blue, green)
    blue.admin("POST", f"{namespace_of(topic)}/migration", True)

    def has_reached_green():
        for _ in range(10):
            sent.append(str(len(sent)).encode())
            producer.send_async(sent[-1], lambda result, _: results.append(result))
        status, stats = green.call("GET", f"{topic}/stats")
        return status == 200 and stats["msgInCounter"] > 0

    eventually(has_reached_green, "the producer has moved")
    assert not green.admin("GET", f"{topic}/stats")["subscriptions"]["s"]["consumers"]
    assert list(take(consumer, len(sent))) == sent
    assert set(results) <= {pulsar.Result.Ok}
    late = client.subscribe(topic, "late")
    client.create_producer(topic).send(b"last")
    assert list(take(late, 1)) == list(take(consumer, 1)) == [b"last"]
    assert blue.admin("GET", f"{topic}/subscriptions") == ["s"]


def test_the_new_cluster_gets_policies_partitions_and_durable_subscriptions(two_regions, client_of):
    blue, green = two_regions
    topic, name = new_topic(blue), "a b/ü%20"
    space, parts = namespace_of(topic), f"{topic}-parts"
    subscription = f"{parts}/subscription/{quote(quote(name, safe=''))}"
    blue.admin("PUT", f"{parts}/partitions", 3)
    blue.admin("PUT", f"{subscription}?replicated=true", {"ledgerId": -1, "entryId": -1, "properties": {"team": "x"}})
    blue.admin("POST", f"{space}/dispatchRate", {"dispatchThrottlingRateInMsg": 5000})
    reader = client_of(blue).create_reader(topic, pulsar.MessageId.earliest)
    migrate(blue, green, topic)
    assert green.admin("GET", f"{space}/replication") == [green.name]
    assert green.admin("GET", f"{space}/retention") == KEEP_ALL
    assert green.admin("GET", f"{space}/dispatchRate")["dispatchThrottlingRateInMsg"] == 5000
    assert green.admin("GET", f"{parts}/partitions")["partitions"] == 3
    assert green.admin("GET", f"{parts}-partition-2/subscriptions") == [name]
    assert green.admin("GET", f"{subscription}/properties") == {"team": "x"}
    assert list(green.admin("GET", f"{subscription}/replicatedSubscriptionStatus").values()) == [True] * 3
    publish(green, topic, b"green")
    assert reader.read_next(WAIT_MS).data() == b"green"
    url, body = f"{blue.broker.admin}/topics/{topic.replace('://', '/')}", b'{"messages": [{"payload": "x"}]}'
    with urlopen(Request(url, body, {"Content-Type": "application/json"}), timeout=LIMIT_SECONDS) as answer:
        assert "the topic is terminated" in answer.read().decode()


@pytest.mark.parametrize("command", ["read --start-message-id=earliest", pytest.param("consume -s s -p earliest", marks=pytest.mark.long)])
def test_velas_client_follows_to_a_cluster_with_lower_ids(regions, vela_binary, command):
    # The first ledger id follows from the cluster's name.
    blue, green = regions.vela("b"), regions.vela("a")
    topic = new_topic(blue)
    client = [vela_binary.with_name("vela-client"), "--url", blue.url, f"--operation-timeout={LIMIT_SECONDS}s"]
    last = publish(blue, topic, b"1", b"2")[-1]
    arguments = [*client, *command.split(), topic, "-n3", "--output=raw", f"--timeout={LIMIT_SECONDS}s"]
    with subprocess.Popen(arguments, stdout=subprocess.PIPE) as taking:
        eventually(lambda: blue.admin("GET", f"{topic}/subscriptions"))
        migrate(blue, green, topic)
        eventually(lambda: any(it["consumers"] for it in green.admin("GET", f"{topic}/stats")["subscriptions"].values()))
        subprocess.run([*client, "produce", topic, "-m3"], check=True)
        assert messages_until(green, topic, b"3")[0].position < last
        assert taking.communicate()[0] == b"123"


def test_nobody_moves_until_the_new_cluster_is_ready_also_after_a_crash(regions, client_of):
    blue, green = regions.vela("a"), regions.vela("b")
    topic = new_topic(blue, keeps_all=False)
    blue.admin("PUT", f"{topic}/subscription/s")
    assert blue.call("POST", f"{namespace_of(topic)}/migration", True)[0] == 412
    malformed = ["pulsar://", f"{green.url}000", green.url.replace("//", "//me:secret@")]
    for wrong in [None, green.broker.admin, ",".join([green.url] * 200), *malformed]:
        assert blue.call("POST", "clusters/a/migrate", {"brokerServiceUrl": wrong})[0] == 400
    green.broker.kill()
    plan(blue, green, migrated=True)
    eventually(lambda: all(green.url in why for why in pending(blue).values()), "the failure is reported")
    publish(blue, topic, b"blue")
    blue.broker.kill()
    green.broker.start()
    blue.broker.start()
    await_moved(blue)
    blue.broker.kill()
    blue.broker.start()
    assert blue.broker.http("/admin/v2/brokers/health") == "ok"
    client = client_of(blue)
    client.create_producer(topic).send(b"green")
    assert read_until(green, topic, b"green") == [b"green"]
    assert list(take(client.subscribe(topic, "s"), 2)) == [b"blue", b"green"]
    plan(blue, green, migrated=False)
    eventually(lambda: f'canceled namespace="{topic.split("/")[2]}/' in blue.broker.log(100), "the namespace is served again")
    publish(blue, topic, b"back")


def test_a_plan_under_the_name_of_another_cluster_is_refused(two_regions):
    blue, green = two_regions
    assert [blue.call("POST", f"clusters/{name}/migrate", {"brokerServiceUrl": green.url})[0] for name in ("b", "unknown")] == [412, 404]


def test_schemas_move_with_their_numbers_and_expiry_policies_stay_behind(two_regions, client_of):
    blue, green = two_regions
    topic, client = new_topic(blue), client_of(blue)
    for names in ("b", "ab"):
        definition = {"type": "record", "name": "Order", "fields": [{"name": it, "type": "int", "default": 0} for it in names]}
        client.create_producer(topic, schema=pulsar.schema.AvroSchema(None, schema_definition=definition)).close()
    blue.admin("POST", f"{namespace_of(topic)}/subscriptionExpirationTime", 60)
    migrate(blue, green, topic)
    path = f"{topic.replace('persistent', 'schemas', 1)}/schemas"
    here, there = ([(it["version"], it["data"]) for it in region.admin("GET", path)["getSchemaResponses"]] for region in two_regions)
    assert here == there and len(here) == 2
    assert green.admin("GET", namespace_of(topic)).get("subscription_expiration_time_minutes") is None


def test_a_namespace_is_not_sent_to_its_own_cluster(regions):
    blue = regions.vela("a")
    plan(blue, blue)
    blue.admin("POST", "namespaces/public/default/migration", True)
    eventually(lambda: "on the new cluster too" in pending(blue)["public/default"], "the loop is reported")
    publish(blue, "persistent://public/default/t", b"stays")
    assert "on the new cluster too" in await_finding(blue, "migration-fails")["cause"]
    blue.admin("POST", "namespaces/public/default/migration", False)
    eventually(lambda: "migration-fails" not in str(blue.admin("GET", "brokers/why")))


def test_a_producer_does_not_overtake_its_replicated_messages(regions, client_of):
    blue, green = regions.vela("a"), regions.vela("b")
    regions.join(blue, green)
    topic = new_topic(blue, green, sources=[blue])
    blue.links["b"].cut()
    producer = client_of(blue).create_producer(topic, send_timeout_millis=0)
    producer.send(b"blue")
    migrate(blue, green, topic)
    eventually(lambda: not blue.admin("GET", f"{topic}/stats")["publishers"], "the producer is closed")
    producer.send_async(b"green", lambda *_: None)
    with blue.connect(topic) as other:
        assert "backlog" in other.request("PRODUCER", "ERROR", topic=topic, producer_id=1)["message"]
    assert await_finding(blue, "migration-backlog")["topic"] == topic
    blue.links["b"].mend()
    assert read_until(green, topic, b"blue", b"green") == [b"blue", b"green"]


@pytest.mark.long
def test_a_cluster_completes_a_migration_that_its_dead_leader_has_begun(regions, client_of):
    blue, green = regions.cluster("a", brokers=3), regions.vela("b")
    base = new_topic(blue, keeps_all=False)
    topics = [f"{base}{number}" for number in range(8)]
    for topic in topics:
        blue.admin("PUT", f"{topic}/subscription/s")
        publish(blue, topic, b"blue")
    green.broker.kill()
    plan(blue, green, migrated=True)
    eventually(lambda: all(green.url in why for why in pending(blue).values()), "the failure is reported")
    blue.cluster.by_age()[0].kill()
    green.broker.start()
    await_moved(blue)
    client = client_of(blue)
    for topic in topics:
        client.create_producer(topic).send(b"green")
        assert read_until(green, topic, b"green") == [b"green"]
        assert list(take(client.subscribe(topic, "s"), 2)) == [b"blue", b"green"]
