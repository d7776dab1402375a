"""Connections move to the core of their topic while official clients publish and consume."""

import json
import re

import pulsar
import pytest
from test_crash import Publisher

from certificates import Authority
from harness.polling import eventually

pytestmark = [pytest.mark.vela_only, pytest.mark.restart]

TOPIC = "persistent://public/default/near"
SHARDS = "/admin/v2/brokers/shards"
CLIENTS = 4


def connections_by_core(broker):
    return [int(count) for count in re.findall(r'^vela_connections\{core="\d+"\} (\d+)', broker.http("/metrics"), re.MULTILINE)]


@pytest.mark.parametrize("mode", ["io_uring", "epoll", "tls"])
def test_connections_follow_their_topic_and_nothing_is_lost_or_reordered(make_broker, tmp_path, mode):
    authority = Authority(tmp_path)
    arguments = {"io_uring": [], "epoll": ["--io-uring", "off"], "tls": authority.broker_arguments()}[mode]
    broker = make_broker(cores=2, arguments=["--shards", "1", "--segment-size-mb", "8", *arguments]).start()
    url, options = (broker.url_tls, {"tls_trust_certs_file_path": authority.pem}) if mode == "tls" else (broker.url, {})
    clients = [pulsar.Client(url, logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error), **options) for _ in range(CLIENTS)]
    received = [[] for _ in clients]
    for number, (client, got) in enumerate(zip(clients, received, strict=True)):
        def receive(consumer, message, got=got):
            got.append(int(message.data()))
            consumer.acknowledge(message)

        client.subscribe(f"{TOPIC}-{number}", "s", message_listener=receive)
    publishers = [Publisher(client, f"{TOPIC}-{number}", batched=False) for number, client in enumerate(clients)]
    opened = broker.metric("pulsar_connection_created_total_count")
    eventually(lambda: connections_by_core(broker) == [CLIENTS, 0], "all connections are on the core of the shard")
    eventually(lambda: broker.metric("vela_connection_moves_total") >= CLIENTS // 2, "the moves are counted")
    stats = json.loads(broker.http(f"/admin/v2/{TOPIC.replace('://', '/')}-1/stats"))
    assert stats["publishers"][0]["address"].startswith("/127.0.0.1:")
    assert stats["publishers"][0]["clientVersion"].startswith("Pulsar-CPP")

    # Half of them return to the core that accepted them.
    broker.http(f"{SHARDS}/0/core/1", "POST")
    eventually(lambda: connections_by_core(broker) == [0, CLIENTS], "all connections have followed the shard")
    for publisher, got in zip(publishers, received, strict=True):
        publisher.finish()
        eventually(lambda got=got, last=publisher.sent - 1: last in got, "the last message")
        # The move of the shard delivers unacknowledged messages again.
        assert list(dict.fromkeys(got)) == list(range(publisher.sent))
    assert broker.metric("pulsar_connection_created_total_count") <= CLIENTS and opened <= CLIENTS
    for client in clients:
        client.close()
    eventually(lambda: connections_by_core(broker) == [0, 0])
    eventually(lambda: broker.metric("pulsar_connection_closed_total_count") == CLIENTS)
