"""Backup, check, restore and a cluster's take-over on other stores than MinIO."""

import signal
from contextlib import ExitStack
from pathlib import Path

import pytest

from harness.bucket_broker import BucketBroker
from harness.children import run
from harness.cluster import Cluster
from helpers.bucket_rig import MIB, TOPIC, await_backup, publish, until
from numbered import waiting
from store_servers import azurite, seaweedfs


@pytest.fixture
def binary(pytestconfig):
    assert pytestconfig.getoption("--vela"), "name the broker with --vela or VELA_BIN"
    return Path(pytestconfig.getoption("--vela"))


@pytest.fixture(scope="module", params=[azurite, seaweedfs])
def store(request, tmp_path_factory):
    with request.param(tmp_path_factory.mktemp("store")) as running:
        yield running


def test_a_backup_is_checked_and_restores_every_message(binary, store, tmp_path):
    url = f"--storage-url={store.scheme}://{store.bucket.name}/backup"
    vela = ["env", "-i", *(f"{name}={value}" for name, value in store.variables.items()), binary]
    with ExitStack() as stack:
        def start(name):
            flags = [url, "--backup-interval-seconds=1", "--segment-size-mb=8"]
            broker = BucketBroker(binary, tmp_path / name, tmp_path / f"{name}.log", store.bucket.port, flags)
            store.adopt(broker)
            stack.callback(broker.kill)
            return broker.start()

        first = start("first")
        numbers = publish(first, 10 * MIB)
        await_backup(first)
        numbers += publish(first, MIB, len(numbers))
        assert first.stop() == 0
        run(*vela, "check", url)
        run(*vela, "restore", url, "--data-dir", tmp_path / "second")
        assert waiting(start("second"), TOPIC) == numbers


def test_a_take_over_keeps_every_message_and_deletes_the_journal(binary, store, tmp_path):
    with Cluster(binary, tmp_path, store.bucket, ["--shards=4"]) as cluster:
        first, second, third = (cluster.add() for _ in range(3))
        for broker in cluster.brokers:
            store.adopt(broker)
        first.start()
        numbers = publish(first, MIB)
        second.start()
        cluster.settle()
        cluster.move(TOPIC, first)
        numbers += publish(first, MIB, len(numbers))
        journal = set(cluster.objects("journal/"))
        assert journal

        first.signal(signal.SIGSTOP)
        until(lambda: second.figure("vela_cluster_shards_owned") == 4, "the second broker has taken over")
        numbers += publish(second, MIB, len(numbers))
        first.kill()
        second.kill()
        third.start()
        cluster.settle()
        assert waiting(third, TOPIC) == numbers
        until(lambda: journal.isdisjoint(cluster.objects("journal/")), "the journals of the lost brokers are deleted", 120)
