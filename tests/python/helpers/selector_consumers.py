"""Consumers with JMS selectors that share one subscription."""

import json
import subprocess
import urllib.error
import urllib.request
from collections.abc import Callable
from typing import Any

import pulsar

from harness.broker import Broker, BrokerProcess
from harness.polling import eventually

FLAG = "--entry-filter-names=jms"
TOPIC = "persistent://public/default/orders"


def selecting(selector: str) -> dict[str, str]:
    return {"jms.filtering": "true", "jms.selector": selector}


def call(broker: Broker, method: str, path: str, body: Any = None) -> Any:
    request = urllib.request.Request(f"{broker.admin}/admin/v2/persistent/public/default/orders/{path}", body and json.dumps(body).encode(),
                                     {"Content-Type": "application/json"}, method=method)
    with urllib.request.urlopen(request, timeout=60) as answer:
        return json.loads(answer.read() or "null")


def stats(broker: Broker) -> Any:
    return call(broker, "GET", "stats")["subscriptions"]["s"]


def why(broker: BrokerProcess) -> str:
    vela = broker.command[broker.command.index("broker") - 1]
    return subprocess.run([vela, "why", "--admin-url", broker.admin], capture_output=True, text=True, timeout=60).stdout


def fill(client: pulsar.Client) -> None:
    """0 to 99, in compressed batches of five."""
    producer = client.create_producer(TOPIC, batching_enabled=True, batching_max_messages=5, batching_max_publish_delay_ms=60_000,
                                      compression_type=pulsar.CompressionType.LZ4)
    for n in range(100):
        producer.send_async(b"%d" % n, lambda *_: None, properties={"n": str(n)})
    producer.flush()


def subscribe(client: pulsar.Client, selector: str = "", **options: Any) -> pulsar.Consumer:
    return client.subscribe(TOPIC, "s", pulsar.ConsumerType.Shared, properties=selecting(selector), **options)


def take(consumer: pulsar.Consumer, count: int) -> list[int]:
    numbers = []
    for _ in range(count):
        message = consumer.receive(60_000)
        consumer.acknowledge(message)
        numbers.append(int(message.data()))
    return sorted(numbers)


def divide_across(fault: Callable[[], object], client: pulsar.Client, owner: Callable[[], BrokerProcess], by_index: bool) -> None:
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
