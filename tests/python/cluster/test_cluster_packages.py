"""Packages through any broker of a cluster."""

import random
from pathlib import Path

import pytest

from harness.cluster import SUITE_FLAGS, cluster_with_minio
from stored_data.stored_packages import MIB, Packages, await_parts, file_topics

pytestmark = pytest.mark.restart


@pytest.mark.parametrize("size", [3 * MIB, pytest.param(200 * MIB, marks=pytest.mark.long)])
def test_an_upload_outlasts_the_owner_of_its_file_and_survives_a_restore(vela_binary: Path, tmp_path: Path, size: int) -> None:
    file = random.Random(1).randbytes(size)
    with cluster_with_minio(vela_binary, tmp_path, [*SUITE_FLAGS, "--shards=3", "--memory-limit=128M"]) as cluster:
        called, owner, third = cluster.start().brokers
        upload = Packages(called).begin("a/1", file)
        await_parts(*cluster.brokers)
        (topic,) = file_topics(*cluster.brokers)
        cluster.move(topic, owner)
        owner.kill()
        assert upload.finish() == 204
        for broker in called, third:
            Packages(broker).assert_file("a/1", file)
        cluster.settle()
        Packages(third).upload("a/2", b"deleted")
        assert Packages(called).call("DELETE", "a/2")[0] == 204

        cluster.destroy()
        cluster.run("restore")
        restored = Packages(cluster.start(1).brokers[0])
        assert restored.json("a") == ["1"]
        restored.assert_file("a/1", file)
