"""Versions of schemas in keys of their own: their number, their deletion, and their migration."""

import json
from base64 import b64decode

import pulsar
import pytest

from harness.cluster import SUITE_FLAGS, cluster_with_minio
from helpers.avro_schema import Avro
from helpers.cluster_operations import migrate
from rawpulsar import RawConnection
from stored_data.archives import STORED, unpack
from stored_data.formats import RELEASED_FORMAT
from stored_data.stored_cluster import ALL_KEYS
from stored_data.stored_directory import connect
from stored_data.stored_schemas import SCHEMAS, assert_schemas, definition, listed, store_schemas, upload

pytestmark = pytest.mark.restart
TOPIC = "/admin/v2/persistent/public/default/t"


@pytest.fixture
def empty(vela_binary, tmp_path):
    with cluster_with_minio(vela_binary, tmp_path, [*SUITE_FLAGS, "--shards=2"]) as cluster:
        yield cluster


def schema_keys(cluster):
    pairs = cluster.etcd.members[0].call("kv/range", {**ALL_KEYS, "keys_only": True})["kvs"]
    return [key for pair in pairs if b"/schema" in (key := b64decode(pair["key"]))]


def test_a_cluster_takes_as_much_as_one_broker(empty):
    def bring(number):
        client.create_producer("t", schema=Avro(definition(number, 300_000))).close()

    first, second = empty.start(2).brokers
    client = connect(first)
    for number in range(3):
        bring(number)
    for number in range(3, 13, 2):
        assert upload(first, "t", number, 300_000) == number
        bring(number + 1)
    with pytest.raises(pulsar.IncompatibleSchema):
        bring(13)
    assert listed(second, "t") == list(range(13))
    second.http(f"{SCHEMAS}/t/schema", "DELETE")
    bring(13)
    client.close()
    assert len(schema_keys(empty)) == 14
    second.http(TOPIC, "DELETE")
    assert schema_keys(empty) == []


def test_a_backlog_keeps_its_deleted_schemas_until_a_forced_deletion(empty):
    broker = empty.add().start()
    client = connect(broker)
    consumer = client.subscribe("t", "s")
    for number in range(2):
        client.create_producer("t", schema=Avro(definition(number))).send(b"\0")
        broker.http(f"{SCHEMAS}/t/schema", "DELETE")
    with RawConnection(broker.host, broker.port) as raw:
        raw.connect()
        for number in range(2):
            version = consumer.receive(20_000).schema_version().encode()
            found = raw.request("GET_SCHEMA", "GET_SCHEMA_RESPONSE", topic="t", schema_version=version)
            assert json.loads(found["schema"]["schema_data"]) == definition(number)
    client.close()
    broker.http(f"{SCHEMAS}/t/schema?force=true", "DELETE")
    assert schema_keys(empty) == []


def test_no_version_outlives_a_partitioned_topic(empty):
    broker = empty.add().start()
    broker.call("PUT", f"{TOPIC}/partitions", 2)
    store_schemas(broker, "t")
    broker.http(f"{TOPIC}/partitions", "DELETE")
    assert schema_keys(empty) == []


def test_a_migration_keeps_large_and_deleted_versions(empty, make_broker):
    single = make_broker().start()
    for number in range(5):
        upload(single, "t", number, 300_000)
    store_schemas(single)
    single.stop()
    migrate(empty, single.data, "--shards=2")
    broker = empty.add().start()
    assert [upload(broker, "t", number, 300_000) for number in (0, 5)] == [0, 5]
    assert listed(broker, "t") == list(range(6))
    assert_schemas(broker)


@pytest.mark.long
def test_a_directory_and_a_cluster_of_format_10_are_raised_to_the_released_format(empty, make_broker):
    single = make_broker()
    migrate(empty, unpack(single, STORED[0].with_name("format-10")), "--shards=2")
    for broker in single.start(), empty.add().start():
        assert broker.metric("vela_storage_format") == RELEASED_FORMAT
        store_schemas(broker)
        assert_schemas(broker)
