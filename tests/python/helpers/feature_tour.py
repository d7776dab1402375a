"""Uses once each feature that stores a kind of record or key which feature_load.py does not. Brokers run with its flags."""

from harness.polling import eventually
from harness.regions import Region, new_name
from helpers.geo_topics import namespace_of, new_topic, publish
from helpers.scalable_topic import ScalableTopic
from rawpulsar import frames
from stored_data.stored_jobs import attach, reject_one
from stored_data.stored_packages import Packages
from stored_data.stored_schemas import store_schemas
from transacting import COORDINATORS, begin


def tour(region: Region, remote: Region) -> None:
    """The regions are joined. A tour has names of its own, so it may be repeated."""
    for visit in use_cursors, use_producers, use_compaction, use_transactions, use_partitions, use_scalable_topics:
        visit(region, new_topic(region, keeps_all=False))
    store_schemas(region.broker, new_name())
    use_packages(region)
    use_replication(region, remote)
    use_administration(region, remote)


def use_cursors(region: Region, topic: str) -> None:
    with region.connect(topic) as raw:
        attach(raw, topic)
        reject_one(raw)
        raw.subscribe(topic, "exclusive", consumer_id=2, position="Latest")
        first, (ledger, entry) = raw.publish(b"first").position, raw.publish_batch([b"a", b"b"]).position
        raw.flow(3, consumer_id=2)
        raw.messages(2)
        raw.ack(first, consumer_id=2, ack_type="Cumulative")
        raw.ack({"ledgerId": ledger, "entryId": entry, "ack_set": [0b10]}, consumer_id=2)
    region.admin("PUT", f"{topic}/properties", {"a": "b"})
    region.admin("PUT", f"{topic}/subscription/brief")
    region.admin("PUT", f"{topic}/subscription/brief/properties", {"a": "b"})
    region.admin("POST", f"{topic}/subscription/brief/resetcursor/0")
    region.admin("DELETE", f"{topic}/subscription/brief")


def use_producers(region: Region, topic: str) -> None:
    region.admin("POST", f"{namespace_of(topic)}/deduplication", True)
    with region.connect(topic) as raw:
        raw.producer(topic, producer_name="only", user_provided_producer_name=True, producer_access_mode="Exclusive")
        raw.publish(b"once", producer_name="only")
        raw.request("CLOSE_PRODUCER", producer_id=1)
    region.admin("POST", f"{namespace_of(topic)}/deduplication", False)
    publish(region, topic, b"plain")
    region.admin("DELETE", f"{topic}/truncate")


def use_compaction(region: Region, topic: str) -> None:
    region.admin("PUT", f"{topic}/subscription/s")
    for key in "aabc":
        publish(region, topic, b"value", partition_key=key)
    region.admin("PUT", f"{topic}/compaction")
    eventually(lambda: region.admin("GET", f"{topic}/compaction")["status"] == "SUCCESS", "the topic is compacted")


def use_transactions(region: Region, topic: str) -> None:
    with region.connect(f"{COORDINATORS}-partition-1") as coordinator, region.connect(topic) as raw:
        raw.subscribe(topic)
        publish(region, topic, b"input")
        raw.flow(1)
        ids, transaction = [raw.expect("MESSAGE")["message_id"]], begin(coordinator, coordinator=1)
        assert transaction.add_subscription(topic) is None
        raw.request("ACK", "ACK_RESPONSE", consumer_id=1, ack_type="Cumulative", message_id=ids, **transaction.id)
        assert transaction.commit() is None


def use_partitions(region: Region, topic: str) -> None:
    region.admin("PUT", f"{topic}/partitions", 2)
    region.admin("PUT", f"{topic}-brief/partitions", 2)
    region.admin("PUT", f"{topic}/subscription/s")
    region.admin("POST", f"{topic}/maxProducers", 5)
    region.admin("POST", "namespaces/grantPermissionsOnTopics",
                 [{"topic": each, "role": "reader", "actions": ["consume"]} for each in (topic, f"{topic}-brief")])
    region.admin("POST", f"{topic}/terminate/partitions")
    region.admin("DELETE", f"{topic}-brief/partitions")


def use_scalable_topics(region: Region, topic: str) -> None:
    kept, brief = (ScalableTopic(region.broker, name, namespace_of(topic).removeprefix("namespaces/")) for name in ("kept", "brief"))
    kept.create(2, ["s", "behind"]).publish(0, b"drained")
    kept.do("POST", "/merge/0/1")
    kept.do("POST", "/rebucket/2?bucketCount=8")
    kept.drain(0)
    region.admin("PUT", f"{brief.ordinary}/subscription/s")
    brief.do("POST", "/migrate?force=true")
    brief.do("DELETE", "/subscriptions/s")
    brief.do("DELETE", "?force=true")


def use_packages(region: Region) -> None:
    status, text = Packages(region.broker).try_upload(f"{new_name()}/1", b"file")
    assert status == 204, (status, text)


def use_replication(region: Region, remote: Region) -> None:
    """A replicated subscription, and an entry as the replicator of Apache Pulsar sends it."""
    topic = new_topic(region, remote)
    region.admin("POST", f"{namespace_of(topic)}/deduplication", True)
    region.admin("PUT", f"{topic}/subscription/s?replicated=true")
    publish(region, topic, b"local")
    with region.connect(topic) as raw:
        raw.producer(topic, producer_name=f"pulsar.repl.far-->{region.name}")
        entry = frames.entry_bytes(b"far", replicated_from="far", properties=[{"key": "__MSG_PROP_REPL_SOURCE_POSITION", "value": "9:5"}])
        raw.write(frames.send_frame(entry, producer_id=1, sequence_id=0))
        raw.expect("SEND_RECEIPT")


def use_administration(region: Region, remote: Region) -> None:
    name = new_name()
    region.admin("PUT", f"resourcegroups/{name}", {"publishRateInMsgs": 1000})
    region.admin("POST", "brokers/configuration/clusterMigrationAutoResourceCreation/false")
    region.admin("POST", f"clusters/{region.name}/migrate?migrated=false", {"brokerServiceUrl": remote.url})
    region.admin("POST", f"clusters/{region.name}/failureDomains/{name}", {"brokers": []})
    region.admin("PUT", f"clusters/{name}", {})
    region.admin("PUT", f"tenants/{name}", {"allowedClusters": [region.name]})
    grants = {"destination_auth": {f"persistent://{name}/ns/t": {"reader": ["consume"]}}}
    region.admin("PUT", f"namespaces/{name}/ns", {"auth_policies": grants})
    for path in f"namespaces/{name}/ns", f"tenants/{name}", f"clusters/{name}":
        region.admin("DELETE", path)
