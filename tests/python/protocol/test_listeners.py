"""Listeners: clients of another network, here behind a port mapping, are sent to addresses that work for them."""

import json
import socket
import threading
from contextlib import ExitStack

import pulsar
import pytest

from harness.ports import free_port
from rawpulsar import RawConnection

TOPIC = "persistent://public/default/listeners"


class Mapping:
    """A port that leads to another one, as `docker run -p` makes them. Counts who came by it."""

    def __init__(self):
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.port = self.listener.getsockname()[1]
        self.target, self.count, self.sockets = None, 0, [self.listener]

    def __enter__(self):
        threading.Thread(target=self.serve, daemon=True).start()
        return self

    def __exit__(self, *_):
        for each in self.sockets:
            try:
                each.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass  # Nobody was connected, or is any more.
            each.close()

    def serve(self):
        while True:
            try:
                near, _ = self.listener.accept()
            except OSError:
                return
            self.count += 1
            far = socket.create_connection(("127.0.0.1", self.target))
            self.sockets += [near, far]
            for ends in ((near, far), (far, near)):
                threading.Thread(target=self.copy, args=ends, daemon=True).start()

    @staticmethod
    def copy(source, sink):
        try:
            while data := source.recv(65536):
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)
        except OSError:
            pass  # One of them has left.


@pytest.fixture(scope="module")
def mapped(make_broker):
    """A broker, and the mappings of its two ports. Its clients out there are told of the mapped ones; `bound` is a port of theirs here."""
    with ExitStack() as stack:
        binary, web = stack.enter_context(Mapping()), stack.enter_context(Mapping())
        bound = free_port()
        broker = make_broker(arguments=[
            "--advertised-listeners", f"outside:pulsar://127.0.0.1:{binary.port}, outside:http://127.0.0.1:{web.port}",
            "--bind-addresses", f"outside:pulsar://127.0.0.1:{bound}",
        ]).start()
        binary.target, web.target = broker.port, int(broker.admin.rsplit(":", 1)[1])
        broker.mapped, broker.mapped_web, broker.bound = binary, web, bound
        yield broker


def exchange(client):
    """Sends a message and gets it."""
    try:
        consumer = client.subscribe(TOPIC, "s", consumer_type=pulsar.ConsumerType.Shared)
        client.create_producer(TOPIC).send(b"hello")
        message = consumer.receive(30_000)
        consumer.acknowledge(message)
        assert message.data() == b"hello"
    finally:
        client.close()


def quiet(url, **options):
    return pulsar.Client(url, logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error), **options)


def test_a_client_that_names_its_listener_stays_outside(mapped):
    before = mapped.mapped.count
    # It comes by the inner port, and is sent out.
    exchange(quiet(mapped.url, listener_name="outside"))
    assert mapped.mapped.count > before


def test_a_client_that_names_none_stays_inside(mapped):
    before = mapped.mapped.count
    exchange(quiet(mapped.url))
    exchange(quiet(mapped.url, listener_name="internal"))
    exchange(quiet(mapped.admin))
    assert mapped.mapped.count == before


def test_a_client_with_an_http_url_stays_outside(mapped):
    """The client cannot name a listener over HTTP: the address that it uses says which."""
    before = mapped.mapped.count
    exchange(quiet(f"http://127.0.0.1:{mapped.mapped_web.port}"))
    assert mapped.mapped.count > before


def test_the_port_by_which_a_client_comes_stands_for_a_listener(mapped):
    outside = f"pulsar://127.0.0.1:{mapped.mapped.port}"
    for port, name, url in [
        (mapped.bound, None, outside), (mapped.bound, "internal", f"pulsar://127.0.0.1:{mapped.port}"),
        (mapped.port, None, f"pulsar://127.0.0.1:{mapped.port}"), (mapped.port, "outside", outside),
    ]:
        with RawConnection("127.0.0.1", port) as raw:
            raw.connect()
            said = {} if name is None else {"advertised_listener_name": name}
            assert raw.request("LOOKUP", "LOOKUP_RESPONSE", topic=TOPIC, **said)["brokerServiceUrl"] == url, (port, name)


def test_an_unknown_listener_is_refused_at_once(mapped):
    """The client would try again for ten minutes if it took the refusal for something that passes."""
    client = quiet(mapped.url, listener_name="nowhere", operation_timeout_seconds=600)
    with pytest.raises(pulsar.PulsarException):
        client.create_producer(TOPIC)
    client.close()


def test_http_lookups_name_listeners(mapped):
    path = "/lookup/v2/topic/persistent/public/default/listeners"
    inside, outside = json.loads(mapped.http(path)), json.loads(mapped.http(path + "?listenerName=outside"))
    assert (inside["brokerUrl"], inside["httpUrl"]) == (f"pulsar://127.0.0.1:{mapped.port}", mapped.admin)
    assert outside["brokerUrl"] == outside["nativeUrl"] == f"pulsar://127.0.0.1:{mapped.mapped.port}"
    assert outside["httpUrl"] == f"http://127.0.0.1:{mapped.mapped_web.port}"


def test_a_port_for_a_listener_that_nobody_can_be_told_of_is_refused(make_broker):
    with pytest.raises(RuntimeError, match="add outside:pulsar://HOST:PORT there"):
        make_broker(arguments=["--bind-addresses", "outside:pulsar://127.0.0.1:0"]).start()
