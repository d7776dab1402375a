"""The servers of the cases. Each runs within `with`, on new directories that are removed at its end."""

import json
import os
import shutil
import tempfile
import urllib.request
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeVar

from harness.broker import Broker, BrokerProcess
from harness.cluster import Cluster
from harness.minio import Minio
from harness.postgres import Postgres

from . import options, preparation
from .processes import Server, proc_figure, require, say

#: The first and the second CPU that this program may use; the same if there is only one.
CPUS = sorted(os.sched_getaffinity(0))
BROKER_CPU, LOAD_CPU = CPUS[0], CPUS[:2][-1]
KEEP_ALL = ["--default-retention-time-in-minutes=-1", "--default-retention-size-in-mb=-1"]
#: What an entry takes in the log beside its own bytes.
ENTRY_OVERHEAD = 29
#: The longest wait for a state of a broker, in seconds.
PATIENCE = 600
#: What a distant bucket adds to each request.
DELAY_SECONDS = 0.05
#: The bytes that a load must leave free on the disk.
LEAST_FREE = 1 << 30

B = TypeVar("B", bound=BrokerProcess)


def leave_broker_cpu() -> None:
    """Moves this program, and what it starts from now on, to the CPU of the load."""
    require(BROKER_CPU != LOAD_CPU, "two CPUs are needed, one for the broker and one for the load")
    os.sched_setaffinity(0, [LOAD_CPU])


@contextmanager
def on_cpus(*cpus: int) -> Iterator[None]:
    """Threads and processes that begin in the block inherit these CPUs."""
    before = os.sched_getaffinity(0)
    os.sched_setaffinity(0, cpus)
    try:
        yield
    finally:
        os.sched_setaffinity(0, before)


@contextmanager
def new_folder(parent: Path | None = None) -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="vela-compare-", dir=parent) as name:
        yield Path(name)
    # A file system that discards does so at its next commit, which must not fall into the next measurement.
    os.sync()


@contextmanager
def running(broker: B, cpus: Iterable[int] = (BROKER_CPU,)) -> Iterator[B]:
    """Shows the end of the broker's log if the block fails."""
    try:
        with on_cpus(*cpus):
            broker.start()
        yield broker
    except Exception:
        say(broker.log(15))
        raise
    finally:
        broker.kill()


@contextmanager
def single_broker(vela: Path, *flags: str, parent: Path | None = None, cpus: Iterable[int] = (BROKER_CPU,),
                  cores: int = 1) -> Iterator[BrokerProcess]:
    """Its directory is `data`, beside its log."""
    with new_folder(parent) as folder, running(BrokerProcess(vela, folder / "data", folder / "log", cores, arguments=flags), cpus) as it:
        yield it


@contextmanager
def other_server(*command: str | Path, parent: Path | None = None, cpus: Iterable[int] = (BROKER_CPU,)) -> Iterator[Server]:
    """Any program with a ready line. The argument `DIR` stands for its directory."""
    with new_folder(parent) as folder:
        server = Server([folder if word == "DIR" else word for word in command], folder / "server", cpus, metrics=False)
        try:
            yield server
        finally:
            server.stop()


@contextmanager
def pulsar_server(*flags: str, parent: Path, cpus: Iterable[int] = (BROKER_CPU,)) -> Iterator[Server]:
    """Apache Pulsar on free ports. `flags` go to its start script."""
    preparation.fetch_pulsar()
    start = options.ROOT / "bench/peers" / options.PULSAR / "start"
    with other_server(start, "--dir", "DIR", "--port=0", "--web-port=0", *flags, parent=parent, cpus=cpus) as server:
        yield server


@contextmanager
def new_minio(parent: Path) -> Iterator[Minio]:
    with new_folder(parent) as folder, Minio(folder / "minio") as server:
        yield server


@contextmanager
def new_cluster(vela: Path, minio: Minio, *flags: str, proxies: bool = False, database: Postgres | None = None) -> Iterator[Cluster]:
    """A cluster without brokers yet. Shows the ends of their logs if the block fails."""
    with Cluster(vela, minio.folder, minio.bucket(), flags, proxies=proxies, database=database) as cluster:
        try:
            yield cluster
        except Exception:
            say("\n".join(broker.log(15) for broker in cluster.brokers))
            raise


def call(broker: Broker, method: str, path: str, body: object = None) -> Any:
    """The JSON answer of the admin API."""
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(f"{broker.admin}/admin/v2/{path}", data, {"Content-Type": "application/json"}, method=method)
    with urllib.request.urlopen(request, timeout=60) as answer:
        return json.loads(answer.read() or "null")


def topics(broker: Broker, namespace: str = "public/default") -> list[str]:
    """The topics of a namespace, as paths of the admin API."""
    return [name.replace("://", "/") for name in call(broker, "GET", f"persistent/{namespace}")]


def memory_mib(broker: BrokerProcess, field: str = "RssAnon") -> float:
    """A field of the process's status; by default its private memory."""
    return proc_figure(broker.child.pid, "status", field) / 1024


def require_free_space(folder: Path) -> None:
    """Ends a load before it fills the disk."""
    require(shutil.disk_usage(folder).free > LEAST_FREE, f"{folder} has less than 1 GiB free: name another with --dir")


def evict(folder: Path) -> None:
    """Empties the kernel's cache of a broker's files."""
    for path in folder.rglob("*"):
        try:
            descriptor = os.open(path, os.O_RDONLY)
        except FileNotFoundError:
            # The broker has removed it meanwhile.
            continue
        try:
            os.fsync(descriptor)
            os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
        finally:
            os.close(descriptor)
