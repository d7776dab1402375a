"""Regions that replicate to each other: single brokers, clusters and Apache Pulsar, joined by links that can be cut."""

import functools
import http.client
import itertools
import json
import shutil
import uuid
from collections.abc import Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, Self
from urllib.parse import urlparse

from harness.apache_pulsar import ApachePulsar
from harness.broker import BrokerProcess
from harness.bucket_broker import BucketBroker
from harness.cluster import SUITE_FLAGS, Cluster, folder_for_a_server
from harness.link import Link
from harness.minio import Minio
from harness.polling import LIMIT_SECONDS, eventually
from harness.ports import HOST, free_port
from rawpulsar import RawConnection

KEEP_ALL = {"retentionTimeInMinutes": -1, "retentionSizeInMB": -1}
SMALL_CLUSTER = [*SUITE_FLAGS, "--shards=4", "--metadata-store-session-timeout-millis=4s"]


class Region:
    """What Pulsar calls a cluster. Its brokers keep their ports over restarts."""

    #: Only for a single Vela.
    data: Path
    #: Only for a cluster of Vela.
    cluster: Cluster

    def __init__(self, name: str, brokers: Sequence[BrokerProcess]) -> None:
        self.name, self.brokers = name, brokers
        #: The links from here, by the names of their targets.
        self.links: dict[str, Link] = {}

    @property
    def broker(self) -> BrokerProcess:
        """A broker that runs, or else the first."""
        return next((broker for broker in self.brokers if broker.running), self.brokers[0])

    @property
    def url(self) -> str:
        return "pulsar://" + ",".join(f"{HOST}:{broker.port}" for broker in self.brokers)

    def call(self, method: str, path: str, body: object = None) -> tuple[int, Any]:
        """The status and the JSON or text of an answer below /admin/v2. The path may begin with the name of a topic."""
        with closing(http.client.HTTPConnection(urlparse(self.broker.admin).netloc, timeout=LIMIT_SECONDS)) as connection:
            data = None if body is None else json.dumps(body)
            connection.request(method, f"/admin/v2/{path.replace('://', '/')}", data, {"Content-Type": "application/json"})
            answer = connection.getresponse()
            text = answer.read().decode()
        return answer.status, json.loads(text) if text and "json" in answer.getheader("Content-Type", "") else text

    def admin(self, method: str, path: str, body: object = None) -> Any:
        """The answer of a `call` that must succeed."""
        status, answer = self.call(method, path, body)
        assert status < 300, f"{self.name} answered {status} to {method} {path}: {answer}"
        return answer

    def connect(self, topic: str) -> RawConnection:
        """A connection to the broker that serves a topic."""
        with RawConnection(HOST, self.broker.port) as asked:
            asked.connect()
            url = eventually(lambda: asked.request("LOOKUP", "LOOKUP_RESPONSE", topic=topic).get("brokerServiceUrl"),
                             f"a broker of {self.name} serves {topic}", pause=0.1)
        connection = RawConnection(HOST, urlparse(url).port)
        connection.connect()
        return connection

    def replicator(self, topic: str, target: "Region") -> dict[str, Any]:
        """The statistics of a topic's replicator. They are empty if there is none, or no broker serves the topic."""
        status, stats = self.call("GET", f"{topic}/stats")
        return dict(stats["replication"].get(target.name, {})) if status == 200 else {}

    def backlog(self, topic: str, target: "Region") -> int | None:
        return self.replicator(topic, target).get("replicationBacklog")

    def await_sent(self, topic: str, target: "Region") -> None:
        eventually(lambda: self.backlog(topic, target) == 0,
                   lambda: f"{self.name} has sent all of {topic} to {target.name}: {self.replicator(topic, target)}", pause=0.05)


class Regions:
    """Starts regions, which end with the `with`. The ends of their logs are printed then, which pytest shows if a test has failed."""

    def __init__(self, binary: Path, folder: Path) -> None:
        self.binary, self.folder, self._stack = binary, folder, ExitStack()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    @functools.cached_property
    def minio(self) -> Minio:
        return self._stack.enter_context(Minio(self._stack.enter_context(folder_for_a_server())))

    def vela(self, name: str, *flags: str, cores: int = 1, storage_url: str = "") -> Region:
        """A single broker. `storage_url` names a bucket of `minio`."""
        data, log, ports = self.folder / name, self.folder / f"{name}.log", (free_port(), free_port())
        arguments = [f"--cluster-name={name}", "--segment-size-mb=8", *flags]
        if storage_url:
            arguments.append(f"--storage-url={storage_url}")
            region = self._start(name, BucketBroker(self.binary, data, log, self.minio.port, arguments, cores, ports))
        else:
            region = self._start(name, BrokerProcess(self.binary, data, log, cores, *ports, arguments))
        region.data = data
        return region

    def cluster(self, name: str, *flags: str, brokers: int = 2) -> Region:
        (self.folder / name).mkdir()
        cluster = Cluster(self.binary, self.folder / name, self.minio.bucket(), [f"--cluster-name={name}", *SMALL_CLUSTER, *flags])
        self._stack.enter_context(cluster)
        self._stack.callback(lambda: print(*(broker.log(30) for broker in cluster.brokers), sep="\n"))
        region = Region(name, cluster.start(brokers).brokers)
        region.cluster = cluster
        return region

    def pulsar(self, name: str, *settings: str) -> Region:
        return self._start(name, ApachePulsar(self.folder / name, self.folder / f"{name}.log", [f"clusterName={name}", *settings]))

    def _start(self, name: str, broker: BrokerProcess) -> Region:
        self._stack.callback(shutil.rmtree, self.folder / name, ignore_errors=True)
        self._stack.callback(lambda: print(broker.log(30)))
        self._stack.callback(broker.kill)
        return Region(name, [broker.start()])

    def join(self, *regions: Region, delay: float = 0, method: str = "PUT") -> None:
        """Gives each region a link to each other one, and a cluster record that leads through it. POST replaces the records."""
        for source, target in itertools.permutations(regions, 2):
            ports = [broker.port for broker in target.brokers]
            web_ports = [urlparse(broker.admin).port or 0 for broker in target.brokers]
            link = source.links[target.name] = self._stack.enter_context(Link(ports, web_ports, delay))
            source.admin(method, f"clusters/{target.name}", {"serviceUrl": link.admin, "brokerServiceUrl": link.url})


def new_name() -> str:
    return f"geo-{uuid.uuid4().hex[:8]}"


def new_namespace(*regions: Region, sources: Sequence[Region] | None = None, keeps_all: bool = True) -> str:
    """A namespace in each of the joined regions. The `sources`, by default all, replicate it to the others."""
    tenant, names = new_name(), [region.name for region in regions]
    namespace = f"{tenant}/ns"
    for region in regions:
        region.admin("PUT", f"tenants/{tenant}", {"allowedClusters": names})
        region.admin("PUT", f"namespaces/{namespace}", {"replication_clusters": [region.name]})
        if keeps_all:
            region.admin("POST", f"namespaces/{namespace}/retention", KEEP_ALL)
    for region in regions if sources is None else sources:
        region.admin("POST", f"namespaces/{namespace}/replication", names)
    return namespace
