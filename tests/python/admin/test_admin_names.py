"""Names of topics and subscriptions as Pulsar's admin clients write them in paths."""

import http.client
import json
from urllib.parse import quote_plus, urlsplit

import pytest

NAMES = ["orders", "team:orders", "a b", "50%", "x+y", "ü", "a%2Fb", "a%3Ab", "q?r#s", "a&b=c", "back\\slash", '"quoted"']


@pytest.fixture
def ask(broker):
    """Sends a path as it is: nothing encodes or tidies it."""

    def ask(method, path, body=None, status=204):
        at = urlsplit(broker.admin)
        connection = http.client.HTTPConnection(at.hostname, at.port, timeout=30)
        headers = {} if body is None else {"Content-Type": "application/json"}
        connection.request(method, path, body, headers)
        answer = connection.getresponse()
        data = answer.read()
        connection.close()
        assert answer.status == status, f"{method} {path}: {answer.status} {data}"
        return data

    return ask


@pytest.mark.parametrize("name", [*NAMES, "team/orders"])
def test_a_subscription_made_by_an_admin_client_is_the_consumers(ask, client, topic, name):
    """Admin clients encode the name of a subscription twice."""
    path = "/admin/v2/" + topic.replace("://", "/")
    subscription = f"{path}/subscription/{quote_plus(quote_plus(name))}"
    ask("PUT", path)
    ask("PUT", subscription, '"earliest"')
    producer = client.create_producer(topic)
    for number in range(3):
        producer.send(b"%d" % number)
    assert ask("GET", f"{subscription}/position/2", status=200) == b"1"
    ask("POST", f"{subscription}/skip/1")
    consumer = client.subscribe(topic, name)
    assert [consumer.receive(30_000).data() for _ in range(2)] == [b"1", b"2"]
    consumer.close()
    assert json.loads(ask("GET", f"{path}/subscriptions", status=200)) == [name]
    ask("DELETE", subscription)
    assert json.loads(ask("GET", f"{path}/subscriptions", status=200)) == []


@pytest.mark.parametrize("name", NAMES)
def test_a_topic_made_by_a_client_is_found_by_admin_clients(ask, client, topic, name):
    """Admin clients encode the name of a topic once, as forms do."""
    topic = f"{topic}-{name}"
    client.create_producer(topic).close()
    domain, namespace, local = "persistent", "public/default", topic.split("/", 4)[4]
    path = f"/admin/v2/{domain}/{namespace}/{quote_plus(local)}"
    assert topic in json.loads(ask("GET", f"/admin/v2/{domain}/{namespace}", status=200))
    ask("GET", f"{path}/stats", status=200)
    ask("GET", f"/lookup/v2/topic/{domain}/{namespace}/{quote_plus(local)}", status=200)
    ask("DELETE", path)
    assert topic not in json.loads(ask("GET", f"/admin/v2/{domain}/{namespace}", status=200))


def test_properties_of_a_peeked_message_have_the_header_that_admin_clients_look_for(ask, broker, client, topic):
    """They look for it in just this case, and show no properties otherwise."""
    client.subscribe(topic, "s").close()
    client.create_producer(topic, batching_enabled=False).send(b"x", properties={"key": "value"})
    at = urlsplit(broker.admin)
    connection = http.client.HTTPConnection(at.hostname, at.port, timeout=30)
    connection.request("GET", "/admin/v2/" + topic.replace("://", "/") + "/subscription/s/position/1")
    headers = dict(connection.getresponse().getheaders())
    connection.close()
    assert json.loads(headers["X-Pulsar-PROPERTY"]) == {"key": "value"}
