"""What requests to the web port hold in memory, and what one role or tenant leaves for the others."""

import json
import re
import select
import socket
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from harness.polling import LIMIT_SECONDS, eventually
from helpers.secured import NAMESPACE, TOPICS, secured_broker
from helpers.web_port import WebPort
from tokens import bearer

pytestmark = pytest.mark.vela_only

MIB = 1 << 20
PRODUCE = "/topics/persistent/sec/ns/t"


@pytest.fixture
def secured(make_broker, tmp_path):
    arguments = ("--buffer-memory", "64M", "--max-http-server-connections", "64", "--http-server-idle-timeout", "600000")
    with secured_broker(make_broker, tmp_path, *arguments) as broker:
        yield broker


@pytest.fixture
def begin(secured):
    """Sends the head of a request, on a connection with a small window."""
    with ExitStack() as stack:
        def send(role, method, path, length=0):
            address = secured.process.admin.removeprefix("http://")
            connection = stack.enter_context(closing(HTTPConnection(address, timeout=LIMIT_SECONDS)))
            connection.connect()
            connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 128 << 10)
            headers = {"Content-Type": "application/json", "Content-Length": str(length)}
            connection.request(method, path, None, headers | bearer(secured.token(role)))
            return connection

        yield send


def charged(secured):
    text = secured.call("super", "GET", "/metrics")[1].decode()
    return float(re.findall(r'^vela_memory_used_bytes\{kind="web"\} (\S+)', text, re.MULTILINE)[0])


def peak(secured):
    status = Path(f"/proc/{secured.process.child.pid}/status").read_text()
    return int(re.findall(r"VmHWM:\s*(\d+)", status)[0]) << 10


def test_a_body_is_reserved_whole_and_only_after_authorization(secured, begin):
    body = b'{"messages": [{"payload": "x"}]}'.ljust(MIB)
    refused = [begin("stranger", "POST", PRODUCE, MIB) for _ in range(8)]
    for connection in refused:
        connection.send(body[:-1])
    assert charged(secured) < MIB
    uploads = [begin("producer", "POST", PRODUCE, MIB) for _ in range(10)]
    eventually(lambda: charged(secured) >= 8 * MIB, "the uploads fill their pool")
    secured.do("PUT", f"{NAMESPACE}/properties", {"name": "x" * 20_000})
    for connection in uploads:
        connection.send(body)
    for connection in refused:
        connection.send(body[-1:])
    assert [each.getresponse().status for each in refused + uploads] == [401] * 8 + [200] * 10
    eventually(lambda: charged(secured) < MIB, "the bodies are released")


def test_a_role_cannot_keep_all_connections(secured, begin):
    answers = [begin("producer", "GET", f"{TOPICS}/t/stats").getresponse() for _ in range(70)]
    assert {each.status for each in answers} == {200}
    assert [answers[0].will_close, answers[-1].will_close] == [False, True]
    assert not begin("consumer", "GET", f"{TOPICS}/t/stats").getresponse().will_close


def test_a_list_of_several_pages_has_the_topics_of_all_shards_in_order(secured):
    local = "x" * 1000
    secured.do("PUT", f"/admin/v2/persistent/other/ns/{local}/partitions", 1200)
    expected = sorted(f"persistent://other/ns/{local}-partition-{index}" for index in range(1200))
    assert secured.do("GET", "/admin/v2/persistent/other/ns") == expected


@pytest.mark.long
def test_unread_statistics_are_charged_and_take_less_than_their_text(secured, begin):
    secured.do("PUT", f"{TOPICS}/wide/partitions", 100)
    for number in range(100):
        secured.do("PUT", f"{TOPICS}/wide/subscription/s{number}")
    before = peak(secured)
    first = begin("consumer", "GET", f"{TOPICS}/wide/partitioned-stats")
    first.getresponse()
    assert charged(secured) > 4 * MIB
    status, text = secured.call("producer", "GET", f"{TOPICS}/wide/partitioned-stats")
    assert (status, [len(each["subscriptions"]) for each in json.loads(text)["partitions"].values()]) == (200, [100] * 100)
    assert peak(secured) - before < 2 * len(text)
    first.close()
    eventually(lambda: charged(secured) < MIB, "the answers are released")


@pytest.mark.long
def test_no_route_builds_a_tree_of_small_objects(secured, begin):
    names = {"tenant": "sec", "namespace": "ns", "domain": "persistent", "topic": "t", "subscription": "sub"}
    # As a tree it takes over 40 MiB.
    body = json.dumps({"unknown": [{"": 1}] * 65_000}, separators=(",", ":")).encode()
    for route in secured.do("GET", "/admin/v2/brokers/routes"):
        if route["method"] in ("PUT", "POST") and "non-persistent" not in route["path"]:
            before = peak(secured)
            path = re.sub(r"\{(\w+)\}", lambda name: names.get(name[1], "1"), route["path"])
            with closing(begin("super", route["method"], path, len(body))) as connection:
                connection.send(body)
                connection.getresponse().read()
            assert peak(secured) - before < 20 * MIB, route


@pytest.mark.long
def test_a_throttled_tenant_gets_429_and_its_neighbour_is_served(secured, begin):
    secured.do("PUT", "/admin/v2/persistent/other/ns/t")
    secured.do("POST", f"{NAMESPACE}/publishRate", {"publishThrottlingRateInMsg": 1})
    body = json.dumps({"messages": [{"payload": "x"}] * 7000}).encode()
    begin("producer", "POST", PRODUCE, len(body)).send(body)
    eventually(lambda: secured.do("GET", f"{TOPICS}/t/stats")["publishers"], "the first request publishes")
    second = begin("producer", "POST", PRODUCE, len(body))
    second.send(body)
    assert secured.call("neighbour", "POST", "/topics/persistent/other/ns/t", {"messages": [{"payload": "x"}] * 100})[0] == 200
    assert select.select([second.sock], [], [], 0)[0] == []
    assert second.getresponse().status == 429


def test_idle_topics_are_summed_by_namespace_and_changed_with_it(make_broker):
    broker = make_broker(arguments=["--fault-unload-topics", "true", "--force-delete-namespace-allowed", "true"]).start()
    web, topics = WebPort(broker), [f"persistent/public/devices/d{number}" for number in range(5)]
    web.admin("PUT", "namespaces/public/devices")
    for topic in topics:
        web.admin("PUT", f"{topic}/subscription/s")
        assert web.call("POST", f"/topics/{topic}", {"messages": [{"payload": "x"}] * 2})[0] == 200

    def await_sums(subscriptions, backlog):
        def are_shown():
            text, labels = broker.http("/metrics"), '{cluster="standalone",namespace="public/devices"}'
            sums = {"topics_count": 5, "subscriptions_count": subscriptions, "msg_backlog": backlog, "subscription_back_log": backlog}
            return "devices/d" not in text and all(f"pulsar_{name}{labels} {value}\n" in text for name, value in sums.items())

        eventually(are_shown, lambda: broker.http("/metrics"))

    await_sums(5, 10)
    assert broker.metric("pulsar_broker_msg_backlog") == 10
    eventually(lambda: web.admin("GET", "broker-stats/overview")["idle"] == 5, "the overview counts the idle topics")
    for query in ("", "?group=namespace"):
        totals = web.admin("GET", f"tenants/public/overview{query}")["totals"]
        assert (totals["topics"], totals["msgBacklog"]) == (5, 10)
    web.admin("PUT", "namespaces/public/devices/unload")
    web.admin("POST", "namespaces/public/devices/clearBacklog")
    await_sums(5, 0)
    web.admin("POST", "namespaces/public/devices/unsubscribe/s")
    await_sums(0, 0)
    web.admin("DELETE", "namespaces/public/devices?force=true")
    eventually(lambda: broker.metric("vela_topics") == 0, "the topics are deleted")
