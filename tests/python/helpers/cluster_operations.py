"""Migrations, restores and refused starts of a cluster."""

import subprocess
from pathlib import Path

from harness.broker import BrokerProcess
from harness.cluster import Cluster
from stored_data.archives import SMALL
from stored_data.stored_cluster import migration
from stored_data.stored_directory import connect


def migrate(cluster: Cluster, data: Path, *flags: str, status: int = 0) -> str:
    process = migration(cluster, data, *flags)
    output = process.communicate(timeout=120)[0]
    assert process.returncode == status, output
    return output


def refusal(cluster: Cluster, *flags: str) -> str:
    broker = cluster.add(*flags)
    cluster.brokers.remove(broker)
    done = subprocess.run(broker.command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 1, done
    return done.stderr


def send(broker: BrokerProcess, topic: str, text: bytes) -> int:
    client = connect(broker)
    client.subscribe(topic, "s").close()
    ledger = client.create_producer(topic).send(text).ledger_id()
    client.close()
    return ledger


def into(target: Cluster | BrokerProcess) -> list[str]:
    """The flags that name a new cluster, or the directory of a single broker."""
    if isinstance(target, Cluster):
        return [f"--to={target.url}", f"--metadata-store-url={target.etcd.url}"]
    return [f"--data-dir={target.log_path.with_name('data')}", *SMALL]


def copy(source: Cluster, target: Cluster | BrokerProcess, *flags: str, status: int = 0) -> str:
    by_name = {flag.partition("=")[0]: flag for flag in (*into(target), *flags)}
    return source.run("restore", *by_name.values(), status=status, etcd=False)


def destroy_and_restore(cluster: Cluster) -> None:
    """The new brokers have the old addresses, so that the load finds them."""
    cluster.destroy(keeps_addresses=True)
    cluster.run("restore")
    for broker in cluster.brokers:
        broker.launch()
    for broker in cluster.brokers:
        broker.await_ready()
    cluster.settle()
