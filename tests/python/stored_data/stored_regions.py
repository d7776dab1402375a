"""What geo-replication stores, for stored_cluster.py: a replicator's backlog, a replicated subscription, a mark and a migration."""

from harness.broker import BrokerProcess
from harness.polling import eventually
from harness.regions import Region
from helpers.geo_topics import publish
from rawpulsar import frames

TOPIC = "persistent://geo/replicated/t"
MOVED = "persistent://geo/moved/t"
#: Nothing connects to it.
GREEN = "pulsar://green.invalid:6650"


def is_stored(region: Region, position: str, stamp: int) -> bool:
    """Sends an entry as the replicator of another Vela does."""
    with region.connect(TOPIC) as connection:
        connection.producer(TOPIC, producer_name="pulsar.repl.far-->here", metadata=[{"key": "vela.replication.stamps", "value": "1"}])
        source = {"key": "__MSG_PROP_REPL_SOURCE_POSITION", "value": position}
        entry = frames.entry_bytes(b"far", replicated_from="far", properties=[source])
        connection.write(frames.send_frame(entry, producer_id=1, sequence_id=0, highest_sequence_id=stamp))
        return bool(0 <= connection.expect("SEND_RECEIPT").position[1] < 2**63)


def store_regions(broker: BrokerProcess) -> None:
    region = Region("here", [broker])
    [own] = region.admin("GET", "clusters")
    # Without URLs the backlog stays.
    region.admin("PUT", "clusters/far", {})
    region.admin("PUT", "tenants/geo", {"allowedClusters": [own, "far"]})
    for name in "replicated", "moved":
        region.admin("PUT", f"namespaces/geo/{name}")
    region.admin("POST", "namespaces/geo/replicated/replication", [own, "far"])
    region.admin("PUT", f"{TOPIC}/subscription/s?replicated=true")
    assert is_stored(region, "9:5", 900)
    publish(region, TOPIC, b"1", b"2")
    region.admin("POST", "brokers/configuration/clusterMigrationAutoResourceCreation/false")
    region.admin("POST", f"clusters/{own}/migrate", {"brokerServiceUrl": GREEN})
    region.admin("POST", "namespaces/geo/moved/migration", True)
    eventually(lambda: not region.admin("GET", f"clusters/{own}/migrate")["pendingNamespaces"], "the namespace has moved")


def assert_regions(broker: BrokerProcess) -> None:
    region = Region("here", [broker])
    assert not is_stored(region, "9:5", 900)
    stats = region.admin("GET", f"{TOPIC}/stats")
    assert stats["replication"]["far"]["replicationBacklog"] >= 2
    assert {name: each["isReplicated"] for name, each in stats["subscriptions"].items()} == {"s": True}
    assert is_stored(region, "9:5", 950)
    with region.connect(MOVED) as connection:
        connection.send("PRODUCER", topic=MOVED, producer_id=1, request_id=1)
        assert connection.expect("TOPIC_MIGRATED")["brokerServiceUrl"] == GREEN
