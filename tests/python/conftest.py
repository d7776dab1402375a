"""Options and fixtures: which broker the suite drives, and clients for it."""

import os
import re
import shutil
import threading
import time
import uuid
from contextlib import ExitStack
from pathlib import Path

import pulsar
import pytest

import ownership
from cluster_suite import shards_follow_raw_clients, topic_of_first_broker
from harness.broker import Broker, BrokerProcess
from harness.cluster import SUITE_FLAGS, Cluster, cluster_with_minio
from harness.load_balancer import round_robin
from harness.minio import Bucket
from harness.polling import eventually
from harness.programs import newest_build
from rawpulsar import RawConnection
from rawpulsar.connection import ConnectionClosed
from stored_data.formats import RELEASED_FORMAT, create_directory

# The official tools, which `tests/tools/run` fetches.
collect_ignore = [] if "PULSAR_TOOLS" in os.environ else ["test_tools.py"]


def pytest_collection_modifyitems(config, items):
    if config.getoption("--broker"):
        skips = {
            "vela_only": pytest.mark.skip(reason="only Vela does this"),
            "restart": pytest.mark.skip(reason="needs a broker that the suite may kill"),
        }
        for item in items:
            for name, skip in skips.items():
                if item.get_closest_marker(name):
                    item.add_marker(skip)
    else:
        # Strict: the day it works, the mark has to go.
        for item in items:
            if mark := item.get_closest_marker("later"):
                item.add_marker(pytest.mark.xfail(strict=True, reason=f"not served by Vela yet: {mark.args[0]}"))
    if config.getoption("--cluster"):
        for item in items:
            if mark := item.get_closest_marker("embedded"):
                item.add_marker(pytest.mark.skip(reason=f"not for a cluster: {mark.args[0]}"))
            elif item.get_closest_marker("restart"):
                item.add_marker(pytest.mark.skip(reason="starts and stops brokers of its own"))
    items.sort(key=lambda item: item.get_closest_marker("last") is not None)


def pytest_configure(config):
    config.pluginmanager.register(ownership)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    report = yield
    if report.failed:
        for process in [*getattr(item.config, "cluster_brokers", []), *getattr(item.config, "broker_processes", [])]:
            state = "running" if process.running else "not running"
            report.sections.append((f"broker ({state})", process.log()))
    return report


@pytest.fixture(scope="session")
def vela_binary(pytestconfig):
    """The binary under test. A missing one is an error, not a skip: a suite that tests nothing must not be green."""
    binary = Path(pytestconfig.getoption("--vela") or newest_build() / "vela")
    if not binary.is_file():
        raise pytest.UsageError(f"no Vela binary at {binary}: build it, or use --vela PATH, or --broker URL --admin URL")
    return binary


@pytest.fixture(scope="session")
def cluster(pytestconfig, tmp_path_factory, vela_binary):
    """The three brokers of --cluster."""
    cores = pytestconfig.getoption("--cores")
    with cluster_with_minio(vela_binary, tmp_path_factory.mktemp("cluster"), SUITE_FLAGS, cores) as made:
        pytestconfig.cluster_brokers = made.brokers
        yield made.start()
        made.stop()


@pytest.fixture(autouse=True)
def _shards_follow_raw_clients(pytestconfig, request):
    with ExitStack() as stack:
        if pytestconfig.getoption("--cluster") and "broker" in request.fixturenames:
            stack.enter_context(shards_follow_raw_clients(request.getfixturevalue("cluster")))
        yield


@pytest.fixture(scope="session")
def make_broker(pytestconfig, request, tmp_path_factory, vela_binary):
    """Makes broker processes of our own, not started yet. Each ends with the test or fixture that made it, and its data
    goes too: the segments of all would take more than 10 GiB."""
    processes = pytestconfig.broker_processes = []

    def remove(process, directory):
        process.kill()
        processes.remove(process)
        shutil.rmtree(directory / "data", ignore_errors=True)

    def make(owner=None, **options):
        """`owner`: the `request` of a fixture that keeps the broker for later tests."""
        directory = tmp_path_factory.mktemp("broker")
        arguments = list(options.pop("arguments", ()))
        if pytestconfig.getoption("--sync"):
            arguments += ["--sync", pytestconfig.getoption("--sync")]
        options.setdefault("cores", pytestconfig.getoption("--cores"))
        if not pytestconfig.getoption("--cluster"):
            process = BrokerProcess(vela_binary, directory / "data", directory / "broker.log", arguments=arguments, **options)
        elif pytestconfig.getoption("--own-clusters"):
            bucket = Bucket(request.getfixturevalue("cluster").bucket.port)
            own = Cluster(vela_binary, directory, bucket, SUITE_FLAGS, cores=options.pop("cores")).__enter__()
            (owner or ownership.owners[-1]).addfinalizer(own.__exit__)
            process = own.add(*arguments, **options)
        else:
            pytest.skip("starts a broker of its own: see --own-clusters")
        processes.append(process)
        (owner or ownership.owners[-1]).addfinalizer(lambda: remove(process, directory))
        return process

    return make


def load_namespace_bundles(running):
    """Looks up topics all over public/default. A freshly started Apache Pulsar serves a part of a namespace only after a
    lookup in it; official clients always look up first, the raw client of these tests does not."""
    with RawConnection(running.host, running.port) as connection:
        connection.connect()
        for number in range(64):
            connection.request("LOOKUP", "LOOKUP_RESPONSE", topic=f"persistent://public/default/load-{number}")


@pytest.fixture(scope="session")
def broker(pytestconfig, request):
    """The broker under test: the one named by --broker, the first of --cluster, or a Vela started for the whole session.

    That Vela has a directory of the released format. A test that needs a later format takes its broker from `make_broker`."""
    url, admin = pytestconfig.getoption("--broker"), pytestconfig.getoption("--admin")
    if url:
        if not admin:
            raise pytest.UsageError("--broker needs --admin http://HOST:PORT as well")
        running = Broker(url, admin.rstrip("/"))
        load_namespace_bundles(running)
        yield running
        return
    if pytestconfig.getoption("--cluster"):
        brokers = request.getfixturevalue("cluster").brokers
        if pytestconfig.getoption("--round-robin"):
            with round_robin([each.web_port for each in brokers]) as balanced:
                yield Broker(brokers[0].url, balanced)
        else:
            yield brokers[0]
        return
    process = request.getfixturevalue("make_broker")()
    create_directory(process.data, RELEASED_FORMAT, shards=int(pytestconfig.getoption("--cores")))
    yield process.start()
    ended = None if process.running else process.process.returncode
    assert ended is None, f"the broker ended by itself with {ended}\n{process.log()}"
    # Each worker of pytest-xdist has its own broker, and only one of them gets the test that checks this.
    eventually(lambda: process.metric("vela_retained_bytes") == 0, "no inbound frame is kept alive", pause=0.1)
    assert process.stop() == 0, f"an orderly stop must end with 0\n{process.log()}"


@pytest.fixture
def topic(request):
    """A topic of this test's own."""
    name = re.sub(r"\W+", "-", request.node.name).strip("-")[:60]

    def new_name():
        return f"persistent://public/default/{name}-{uuid.uuid4().hex[:8]}"

    needs_first = "open_raw" in request.fixturenames or request.node.get_closest_marker("own_topic")
    if request.config.getoption("--cluster") and needs_first:
        return topic_of_first_broker(request.getfixturevalue("cluster"), new_name)
    return new_name()


@pytest.fixture
def make_client(broker):
    """Makes official clients, closed at the end of the test."""
    clients = []

    def make(url=None, **options):
        options.setdefault("operation_timeout_seconds", 60)
        client = pulsar.Client(url or broker.url, logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error), **options)
        clients.append(client)
        return client

    yield make
    for client in clients:
        try:
            client.close()
        except pulsar.AlreadyClosed:
            pass


@pytest.fixture
def client(make_client):
    """One official client."""
    return make_client()


@pytest.fixture
def open_raw(broker):
    """Opens raw connections without CONNECT, closed at the end of the test."""
    connections = []

    def open_one(**options):
        connections.append(RawConnection(broker.host, broker.port, **options))
        return connections[-1]

    yield open_one
    for connection in connections:
        connection.close()


@pytest.fixture
def make_raw(open_raw):
    """Opens raw connections that have said CONNECT."""

    def make(**options):
        connection = open_raw(**options)
        connection.connect()
        return connection

    return make


@pytest.fixture
def raw(make_raw):
    """One connected raw connection."""
    return make_raw()


@pytest.fixture
def is_vela(open_raw):
    """Whether the broker is Vela, for the answers in which it differs from Apache Pulsar on purpose."""
    return "Vela" in open_raw().connect()["server_version"]


class SilentSocket(threading.Thread):
    """A connection that says `first` and then nothing, and remembers what came and after how many seconds it was closed."""

    def __init__(self, broker, first):
        super().__init__(daemon=True)
        self.connection = RawConnection(broker.host, broker.port, pong=False)
        self.opened = time.monotonic()
        self.closed_after = None
        self.received = []
        first(self.connection)
        self.start()

    def run(self):
        try:
            while True:
                frame = self.connection.receive(150)
                self.received.append((round(time.monotonic() - self.opened, 1), frame.type))
        except ConnectionClosed:
            self.closed_after = time.monotonic() - self.opened
        except TimeoutError:
            pass
        finally:
            self.connection.close()


@pytest.fixture(scope="session")
def silent_sockets(broker):
    """Sockets that go silent when the session begins, so that waiting for their end costs the suite little."""
    return {
        "nothing": SilentSocket(broker, lambda connection: None),
        "only a ping": SilentSocket(broker, lambda connection: connection.send("PING")),
        "connected": SilentSocket(broker, lambda connection: connection.connect()),
    }


@pytest.fixture(scope="session", autouse=True)
def _go_silent_early(request):
    """Opens the silent sockets before the first test, but only when a test that waits for them was selected."""
    if any("silent_sockets" in getattr(item, "fixturenames", ()) for item in request.session.items):
        request.getfixturevalue("silent_sockets")
