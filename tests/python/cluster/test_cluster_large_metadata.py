"""The commands that read restore points, on a cluster whose metadata fills several large objects."""

import json
from contextlib import nullcontext

import pytest

from harness.cluster import SUITE_FLAGS, Cluster, folder_for_a_server
from harness.postgres import Postgres
from helpers.cluster_operations import copy
from stored_data.archives import SMALL

pytest_plugins = ["helpers.bucket_fixtures"]
pytestmark = pytest.mark.restart


def schemas(count):
    """The texts by their paths. The first is near the size limit of a schema."""
    return {
        f"/admin/v2/schemas/public/default/t{number}/schema":
            json.dumps({"type": "record", "name": f"R{number}", "doc": "x" * (20_000 if number else 1_000_000), "fields": []})
        for number in range(count)
    }


def assert_has(broker, texts):
    assert [path for path, text in texts.items() if json.loads(broker.http(path))["data"] != text] == []


@pytest.mark.parametrize(("store", "count"), [
    ("etcd", 30), *(pytest.param(store, 1000, marks=pytest.mark.long) for store in ("etcd", "database")),
])
def test_large_metadata_is_checked_copied_and_restored(vela_binary, tmp_path_factory, minio, make_broker, store, count):
    def cluster(database=None):
        return Cluster(vela_binary, tmp_path_factory.mktemp("cluster"), minio.bucket(), SUITE_FLAGS, database=database)

    texts = schemas(count)
    with (folder_for_a_server() as data, Postgres(data, cheap_logins=True) if store == "database" else nullcontext() as database,
          cluster(database) as source, cluster() as target):
        broker = source.add().start()
        for path, text in texts.items():
            broker.call("POST", path, {"type": "AVRO", "schema": text, "properties": {}})
        source.stop()
        source.run("check")

        single = make_broker(cores=1, arguments=SMALL)
        copy(source, single)
        assert_has(single.start(), texts)
        copy(source, target)
        assert_has(target.add().start(), texts)
        source.run("restore", "--force")
        assert_has(source.add().start(), texts)
