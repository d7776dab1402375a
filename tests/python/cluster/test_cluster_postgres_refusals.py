"""A broker whose copy of the metadata lags does not refuse what another broker already shows."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from harness.cluster import Cluster, folder_for_a_server
from harness.minio import Minio
from harness.postgres import Postgres
from helpers.bucket_rig import until
from helpers.secured import Secured
from tokens import SecretKey

pytestmark = [pytest.mark.restart, pytest.mark.long]

NAMESPACES = "/admin/v2/namespaces/public"
TOPICS = "/admin/v2/persistent/public/default"
LAG_SECONDS = 0.3

Pair = tuple[Secured, Secured]


@pytest.fixture(scope="module")
def brokers(vela_binary: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pair]:
    """The first broker owns the only shard."""
    folder = tmp_path_factory.mktemp("cluster")
    key = SecretKey(folder)
    flags = [*key.arguments, "--authorization-enabled", "--super-user-roles=super", "--shards=1",
             "--metadata-store-session-timeout-millis=60s"]
    with (folder_for_a_server() as objects, Minio(objects) as minio,
          folder_for_a_server() as data, Postgres(data, standbys=0, cheap_logins=True) as database,
          Cluster(vela_binary, folder, minio.bucket(), flags, proxies=True, database=database) as cluster):
        yield Secured(cluster.add().start(), key), Secured(cluster.add().start(), key)


@contextmanager
def lagging_behind(brokers: Pair, method: str, path: str, body: object = None, shown_at: str = "") -> Iterator[Secured]:
    """Makes a change at the first broker. Yields the second broker shortly before it can see the change."""
    current, lagging = brokers
    before = current.call("super", "GET", shown_at or path)
    reconnect = threading.Timer(LAG_SECONDS, lagging.process.reach_etcd, [True])
    lagging.process.reach_etcd(False)
    with ThreadPoolExecutor(1) as pool:
        change = pool.submit(current.do, method, path, body)
        until(lambda: current.call("super", "GET", shown_at or path) != before, "the first broker shows the change")
        reconnect.start()
        yield lagging
        change.result()


def test_a_new_namespace_can_be_read(brokers: Pair) -> None:
    with lagging_behind(brokers, "PUT", f"{NAMESPACES}/read") as broker:
        broker.do("GET", f"{NAMESPACES}/read")
    assert broker.call("super", "GET", f"{NAMESPACES}/missing")[0] == 404


def test_a_new_namespace_can_be_changed(brokers: Pair) -> None:
    with lagging_behind(brokers, "PUT", f"{NAMESPACES}/changed") as broker:
        broker.do("POST", f"{NAMESPACES}/changed/maxProducersPerTopic", 5)


def test_a_new_permission_holds_for_http(brokers: Pair) -> None:
    permissions = f"{NAMESPACES}/default/permissions"
    with lagging_behind(brokers, "POST", f"{permissions}/web", ["produce"], permissions) as broker:
        assert broker.call("web", "GET", "/lookup/v2/topic/persistent/public/default/t")[0] == 200


def test_a_new_permission_holds_for_the_binary_protocol(brokers: Pair) -> None:
    permissions, topic = f"{NAMESPACES}/default/permissions", "persistent://public/default/t"
    with brokers[1].connect("client") as connection:
        assert connection.request("LOOKUP", "LOOKUP_RESPONSE", topic=topic)["error"] == "AuthorizationError"
        with lagging_behind(brokers, "POST", f"{permissions}/client", ["produce"], permissions):
            assert connection.request("LOOKUP", "LOOKUP_RESPONSE", topic=topic)["response"] == "Connect"


def test_a_new_permission_holds_for_rest_messages(brokers: Pair) -> None:
    brokers[0].do("PUT", f"{TOPICS}/rest/partitions", 2)
    permissions, body = f"{NAMESPACES}/default/permissions", {"messages": [{"payload": "text"}]}
    with lagging_behind(brokers, "POST", f"{permissions}/rest", ["produce"], permissions) as broker:
        assert broker.call("rest", "POST", "/topics/persistent/public/default/rest", body)[0] == 200
