"""Brokers of one cluster on loopback, with a metadata store and a bucket in MinIO."""

import functools
import http.client
import itertools
import json
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.parse import quote

from harness.bucket_broker import BucketBroker, environment
from harness.cluster_proxies import Relay, UnreliableProxy
from harness.etcd import Etcd
from harness.minio import Bucket, Minio
from harness.polling import LIMIT_SECONDS, eventually
from harness.ports import HOST, free_port
from harness.postgres import DECLARED_REPLICATED, Postgres
from rawpulsar.frames import crc32c

PREFIX = "vela"
MEMORY = "/dev/shm"
#: The suites wait for one receipt after the other.
SUITE_FLAGS = ["--journal-interval-millis=2"]
SHARDS = "/admin/v2/brokers/shards"


class ClusterBroker(BucketBroker):
    """Its ports, and so its name, stay the same over restarts. It has `proxy` and `relays` in a cluster with proxies."""

    proxy: UnreliableProxy
    relays: list[Relay]

    def __init__(self, binary: Path, log_path: Path, bucket_port: int, arguments: Sequence[str], cores: int,
                 port: int, web_port: int) -> None:
        super().__init__(binary, log_path.parent, log_path, bucket_port, arguments, cores, (port, web_port))
        at = self.command.index("--data-dir")
        del self.command[at:at + 2]
        self.host, self.port, self.web_port = HOST, port, web_port
        self.url, self.admin, self.name = f"pulsar://{HOST}:{port}", f"http://{HOST}:{web_port}", f"{HOST}:{web_port}"

    def __repr__(self) -> str:
        return f"{self.log_path.stem} ({self.name})"

    def call(self, method: str, path: str, body: object = None, timeout: float = LIMIT_SECONDS) -> Any:
        """The JSON of an answer, if it has any. Raises OSError unless the answer is a success."""
        with closing(http.client.HTTPConnection(HOST, self.web_port, timeout=timeout)) as connection:
            try:
                connection.request(method, path, None if body is None else json.dumps(body), {"content-type": "application/json"})
                answer = connection.getresponse()
                text = answer.read()
            except http.client.HTTPException as error:
                raise OSError(f"{self} gave no answer to {method} {path}: {error!r}") from error
        if answer.status >= 300:
            raise OSError(f"{self} answered {answer.status} to {method} {path}: {text!r}")
        return json.loads(text) if text else None

    def signal(self, number: int) -> None:
        self.child.send_signal(number)

    def reach_etcd(self, is_reachable: bool) -> None:
        for relay in self.relays:
            (relay.passing.set if is_reachable else relay.passing.clear)()


class Cluster:
    """Runs within `with`, and begins without brokers. With `proxies`, each broker reaches the stores through its own.

    The metadata is in `database`, or else in an etcd of its own. A `database` of one server is declared replicated."""

    def __init__(self, binary: Path, folder: Path, bucket: Bucket, flags: Sequence[str] = (), *, cores: int = 1,
                 members: int = 1, proxies: bool = False, database: Postgres | None = None) -> None:
        self.binary, self.folder, self.bucket, self.flags = binary, folder, bucket, flags
        self.cores, self.members, self.has_proxies, self.database = cores, members, proxies, database
        self.brokers: list[ClusterBroker] = []
        self.stack, self.shards = ExitStack(), 0

    def __enter__(self) -> "Cluster":
        with ExitStack() as stack:
            if not self.database:
                self.etcd = stack.enter_context(Etcd(stack.enter_context(folder_for_a_server()), self.members))
            self.stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self.stack.close()

    @property
    def url(self) -> str:
        """The value of `--storage-url`."""
        return f"s3://{self.bucket.name}/{PREFIX}"

    @property
    def metadata_url(self) -> str:
        return (self.database or self.etcd).url

    def command(self, name: str, *flags: str, etcd: bool = True) -> list[str]:
        """`vela NAME` with the bucket, the etcd and the flags of the cluster. Without `etcd` it gets only the bucket."""
        variables = [f"{variable}={value}" for variable, value in environment(self.bucket.port).items()]
        own = [f"--metadata-store-url={self.metadata_url}", *self.flags] if etcd else []
        return ["env", "-i", *variables, str(self.binary), name, f"--storage-url={self.url}", *own, *flags]

    def run(self, name: str, *flags: str, status: int = 0, etcd: bool = True) -> str:
        """Runs such a command, which must end with `status`. Returns its output, and then its errors."""
        done = subprocess.run(self.command(name, *flags, etcd=etcd), stdin=subprocess.DEVNULL, capture_output=True, text=True,
                              cwd=self.folder, timeout=300, check=False)
        assert done.returncode == status, f"vela {name} has ended with {done.returncode}\n{done.stdout}{done.stderr}"
        return done.stdout + done.stderr

    def destroy(self, keeps_addresses: bool = False) -> None:
        """Kills all brokers and leaves an empty etcd, so only the bucket stays. Brokers are forgotten unless they keep their addresses."""
        for broker in self.running():
            broker.child.kill()
        for broker in self.brokers:
            broker.kill()
        if not keeps_addresses:
            self.brokers.clear()
        self.etcd.wipe()

    def add(self, *flags: str, port: int = 0, web_port: int = 0) -> ClusterBroker:
        """A further broker, which is not started yet."""
        bucket_port, url = self.bucket.port, self.metadata_url
        if self.has_proxies:
            proxy = self.stack.enter_context(UnreliableProxy(bucket_port))
            relays = [self.stack.enter_context(Relay(int(each))) for each in re.findall(rf"{HOST}:(\d+)", url)]
            for relay in relays:
                url = url.replace(f":{relay.upstream}", f":{relay.port}")
            bucket_port = proxy.port
        if self.database and self.has_proxies:
            flags = (f"--journal-url={self.database.url}", *flags)  # Other brokers could not follow a journal's URL through this relay.
        if self.database and len(self.database.servers) == 1:
            flags = (DECLARED_REPLICATED, *flags)
        arguments = [
            f"--storage-url={self.url}", f"--advertised-address={HOST}",
            f"--metadata-store-url={url}", *self.flags, *flags,
        ]
        log = self.folder / f"broker-{len(self.brokers)}.log"
        broker = ClusterBroker(self.binary, log, bucket_port, arguments, self.cores, port or free_port(), web_port or free_port())
        if self.has_proxies:
            broker.proxy, broker.relays = proxy, relays
        self.brokers.append(broker)
        self.stack.callback(broker.kill)
        return broker

    def start(self, count: int = 3) -> "Cluster":
        """Starts so many new brokers at the same moment, and waits until they share the shards."""
        added = [self.add() for _ in range(count)]
        for broker in added:
            broker.launch()
        for broker in added:
            broker.await_ready()
        self.settle()
        return self

    def running(self) -> list[ClusterBroker]:
        return [broker for broker in self.brokers if broker.running]

    def placement(self) -> Any:
        """The brokers and the shards, as a running broker sees them."""
        return self.running()[0].call("GET", SHARDS)

    def named(self, name: str) -> ClusterBroker:
        return next(broker for broker in self.brokers if broker.name == name)

    def owner(self, topic: str, asked: ClusterBroker | None = None, timeout: float = LIMIT_SECONDS) -> ClusterBroker:
        """The answer of a lookup."""
        found = (asked or self.running()[0]).call("GET", f"/lookup/v2/topic/{quote(topic.replace('://', '/'))}", timeout=timeout)
        return next(broker for broker in self.brokers if broker.url == found["brokerUrl"])

    def by_age(self) -> list[ClusterBroker]:
        """The live brokers. The first is the leader, and the second would be the next one."""
        return [self.named(each["name"]) for each in self.placement()["brokers"]]

    def ids(self) -> dict[ClusterBroker, int]:
        """A broker gets a new id when it is restarted or fenced."""
        return {self.named(each["name"]): each["id"] for each in self.placement()["brokers"]}

    def shard(self, topic: str) -> int:
        self.shards = self.shards or len(self.placement()["shards"])
        return int(crc32c(topic.encode())) % self.shards

    def move(self, topic: str, to: ClusterBroker) -> None:
        """Moves the shard of a topic, which need not exist."""
        to.call("POST", f"{SHARDS}/{self.shard(topic)}/broker/{to.name}")

    def spread(self) -> None:
        """Gives each running broker its share of the shards, in a cluster whose balancer is off."""
        def is_placed(shard: int, broker: ClusterBroker) -> bool:
            if broker.call("GET", SHARDS)["shards"][shard]["broker"] == broker.name:
                return True
            # A move is refused while the shard is being taken over.
            with suppress(OSError):
                broker.call("POST", f"{SHARDS}/{shard}/broker/{broker.name}")
            return False

        for shard, broker in zip(range(len(self.placement()["shards"])), itertools.cycle(self.running())):
            eventually(functools.partial(is_placed, shard, broker), f"{broker} has shard {shard}", pause=0.05)
        self.settle()

    def disorder(self) -> str | None:
        """What is not yet as in a cluster at rest, where all running brokers agree, and each has shards that are loaded."""
        names = sorted(broker.name for broker in self.running())
        try:
            views = [broker.call("GET", SHARDS, timeout=5) for broker in self.running()]
        except OSError as error:
            return str(error)
        for view in views:
            if sorted(each["name"] for each in view["brokers"] if each["shards"]) != names or view["brokers"] != views[0]["brokers"]:
                return f"{view['broker']} sees {view['brokers']}, and {views[0]['broker']} sees {views[0]['brokers']}"
            if waiting := [each for each in view["shards"] if each["movingTo"] or each["broker"] is None or each["core"] is None]:
                return f"{view['broker']} sees {len(waiting)} shards in transit, such as {waiting[0]}"
        return None

    def settle(self) -> None:
        eventually(lambda: not self.disorder(), lambda: f"the cluster is at rest: {self.disorder()}", pause=0.1)

    def stop(self) -> None:
        """Stops the brokers one after the other. None may have ended before, and each must end well."""
        for broker in self.brokers:
            assert broker.running, f"{broker} has ended by itself\n{broker.log()}"
        for broker in self.brokers:
            assert broker.stop() == 0, f"an orderly stop of {broker} must end with 0\n{broker.log()}"

    def objects(self, folder: str = "") -> dict[str, int]:
        return self.bucket.objects(f"{PREFIX}/{folder}")


@contextmanager
def folder_for_a_server() -> Iterator[Path]:
    """A path that does not exist yet, in memory if there is room. A journal is many small files, which take a disk that syncs
    and discards minutes to write and to delete."""
    has_room = os.access(MEMORY, os.W_OK) and shutil.disk_usage(MEMORY).free > 4 << 30
    with tempfile.TemporaryDirectory(prefix="vela-server-", dir=MEMORY if has_room else None) as folder:
        os.chmod(folder, 0o711)  # PostgreSQL may run as another user.
        yield Path(folder) / "data"


@contextmanager
def cluster_with_minio(binary: Path, folder: Path, flags: Sequence[str], cores: int = 1,
                       database: Postgres | None = None) -> Iterator[Cluster]:
    """A cluster without brokers yet, on a MinIO of its own."""
    with (folder_for_a_server() as data, Minio(data) as minio,
          Cluster(binary, folder, minio.bucket(), flags, cores=cores, database=database) as cluster):
        yield cluster
