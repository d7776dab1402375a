"""What the admin API shows of a replicator, and the policy that applies to its schemas."""

import json

import pytest

from rawpulsar import RawConnection
from stored_data.stored_directory import call

pytestmark = pytest.mark.restart

NAMESPACE = "/admin/v2/namespaces/public/default"


@pytest.fixture(scope="module")
def target(make_broker):
    process = make_broker(arguments=["--segment-size-mb", "8"]).start()
    yield process
    process.kill()


def test_a_replicator_is_listed_under_its_source_cluster(target):
    call(target, "PUT", "/admin/v2/persistent/public/default/t/partitions", 2)
    with RawConnection(target.host, target.port) as raw:
        raw.connect()
        for index in range(2):
            raw.producer(f"persistent://public/default/t-partition-{index}", index, producer_name="pulsar.repl.a-->b")
            raw.publish(b"m", producer_id=index)
        stats = json.loads(target.http("/admin/v2/persistent/public/default/t/partitioned-stats"))
    assert (stats["publishers"], stats["replication"]["a"]["msgInCount"]) == ([], 2)
    for partition in stats["partitions"].values():
        assert partition["replication"]["a"]["inboundConnection"].startswith("/127.0.0.1:")


def test_a_query_parameter_extends_the_ban_on_schema_updates_to_replicators(target):
    name = "?allowAutoUpdateSchemaWithReplicator"
    for query, expected in (("", True), (f"{name}=false", False), ("", False), (f"{name}=true", True)):
        call(target, "POST", f"{NAMESPACE}/isAllowAutoUpdateSchema{query}", False)
        policies = json.loads(target.http(NAMESPACE))
        assert policies["is_allow_auto_update_schema"] is False
        assert policies["is_allow_auto_update_schema_with_replicator"] is expected
