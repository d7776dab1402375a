"""Selectors, as the official client sends them."""

import json
import subprocess
import urllib.error
import urllib.request

import pulsar
import pytest

from harness.polling import eventually
from harness.ports import free_port

pytestmark = [pytest.mark.vela_only, pytest.mark.restart]

FLAG = "--entry-filter-names=jms"
TOPIC = "persistent://public/default/orders"


def selecting(selector):
    return {"jms.filtering": "true", "jms.selector": selector}


def call(broker, method, path, body=None):
    request = urllib.request.Request(f"{broker.admin}/admin/v2/persistent/public/default/orders/{path}", body and json.dumps(body).encode(),
                                     {"Content-Type": "application/json"}, method=method)
    with urllib.request.urlopen(request, timeout=60) as answer:
        return json.loads(answer.read() or "null")


def stats(broker):
    return call(broker, "GET", "stats")["subscriptions"]["s"]


def why(broker):
    vela = broker.command[broker.command.index("broker") - 1]
    return subprocess.run([vela, "why", "--admin-url", broker.admin], capture_output=True, text=True, timeout=60).stdout


def fill(client):
    """0 to 99, in compressed batches of five."""
    producer = client.create_producer(TOPIC, batching_enabled=True, batching_max_messages=5, batching_max_publish_delay_ms=60_000,
                                      compression_type=pulsar.CompressionType.LZ4)
    for n in range(100):
        producer.send_async(b"%d" % n, lambda *_: None, properties={"n": str(n)})
    producer.flush()


def subscribe(client, selector="", **options):
    return client.subscribe(TOPIC, "s", pulsar.ConsumerType.Shared, properties=selecting(selector), **options)


def take(consumer, count):
    numbers = []
    for _ in range(count):
        message = consumer.receive(60_000)
        consumer.acknowledge(message)
        numbers.append(int(message.data()))
    return sorted(numbers)


def divide_across(fault, client, owner, by_index):
    """One worker acknowledges its parts of the batches only after the fault. That takes nothing from the other."""
    even = subscribe(client, "n % 2 = 0", batch_index_ack_enabled=by_index)
    fill(client)
    held = [even.receive(60_000) for _ in range(50)]
    assert [int(each.data()) for each in held] == list(range(0, 100, 2))
    fault()
    eventually(lambda: stats(owner())["unackedMessages"] == 50, "the worker is back")
    for message in held:
        even.acknowledge(message)
    eventually(lambda: "no connected consumer has a selector that matches 20" in why(owner()), "the rest waits")
    assert take(subscribe(client, "n % 2 = 1", batch_index_ack_enabled=by_index, receiver_queue_size=2), 50) == list(range(1, 100, 2))
    eventually(lambda: stats(owner())["msgBacklog"] == 0, "all is acknowledged")


@pytest.mark.parametrize("by_index", [False, True])
def test_workers_divide_batches_across_a_kill(make_broker, make_client, by_index):
    broker = make_broker(arguments=[FLAG], port=free_port()).start()
    divide_across(lambda: (broker.kill(), broker.start()), make_client(broker.url), lambda: broker, by_index)


def test_a_subscription_drops_what_its_selector_rejects(make_broker, make_client):
    broker = make_broker(arguments=[FLAG]).start()
    client = make_client(broker.url)
    subscribe(client).close()
    with pytest.raises(urllib.error.HTTPError) as refusal:
        call(broker, "PUT", "subscription/s/properties", selecting("n = = 1"))
    assert refusal.value.code == 400 and b"character 5" in refusal.value.read()
    call(broker, "PUT", "subscription/s/properties", selecting("n % 10 = 3"))
    fill(client)
    found = call(broker, "POST", "subscription/s/analyzeBacklog")
    assert [found[f"filter{name}"] for name in ("AcceptedMessages", "RejectedMessages", "RejectedEntries")] == [10, 90, 10]
    consumer = subscribe(client)
    assert take(consumer, 10) == list(range(3, 100, 10))
    eventually(lambda: stats(broker)["msgBacklog"] == 0, "all is acknowledged")
    seen = stats(broker)
    assert (seen["filterAcceptedMsgCount"], seen["filterRejectedMsgCount"], seen["consumers"][0]["availablePermits"]) == (10, 90, 990)


def test_without_the_setting_a_selector_is_ignored_and_named(make_broker, make_client):
    broker = make_broker().start()
    client = make_client(broker.url)
    consumer = subscribe(client, "n = = 1")
    fill(client)
    assert take(consumer, 100) == list(range(100))
    assert "entryFilterNames=jms" in why(broker)
    assert broker.log(1000).count("a selector is ignored") == 1
