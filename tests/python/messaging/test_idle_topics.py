"""A topic that is unloaded whenever it has no clients serves real clients as any other, also after a crash."""

import json
from contextlib import closing

import pulsar
from pulsar.schema import StringSchema

from harness.polling import LIMIT_MS, eventually

TOPIC = "persistent://public/default/device"
NAMESPACE = "/admin/v2/persistent/public/default"


def await_unloading(broker):
    eventually(lambda: f'topic="{TOPIC}"' not in broker.http("/metrics"), lambda: "the topic stays loaded")


def test_an_idle_topic_keeps_its_messages_and_its_subscription(make_broker):
    broker = make_broker(arguments=["--fault-unload-topics", "true"]).start()
    with closing(pulsar.Client(broker.url)) as client:
        client.subscribe(TOPIC, "s", schema=StringSchema()).close()
        for text in ("one", "two"):
            await_unloading(broker)
            with closing(client.create_producer(TOPIC, schema=StringSchema())) as producer:
                producer.send(text)
    await_unloading(broker)
    broker.kill()
    broker.start()
    await_unloading(broker)
    assert json.loads(broker.http(NAMESPACE)) == [TOPIC]
    assert json.loads(broker.http(f"{NAMESPACE}/device/stats"))["subscriptions"]["s"]["msgBacklog"] == 2
    await_unloading(broker)
    with closing(pulsar.Client(broker.url)) as client:
        consumer = client.subscribe(TOPIC, "s", schema=StringSchema())
        assert [consumer.receive(LIMIT_MS).value() for _ in range(2)] == ["one", "two"]
