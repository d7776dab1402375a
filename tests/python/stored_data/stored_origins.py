"""Makes the data directories of two regions that later versions must open whole.

    PYTHONPATH=tests/python target/tools/venv/bin/python -m stored_data.stored_origins path/to/vela tests/data/regions-11

writes `data.tar.gz`, what the killed brokers `a` and `b` left behind. `b` has applied some acknowledgments of `a`, and others are on
their way. A message has expired in `a` alone. `a` also has a segment that has inherited an epoch and a sequence id."""

import sys
import tarfile
import tempfile
from pathlib import Path

from harness.polling import eventually
from harness.regions import KEEP_ALL, Region, Regions
from helpers.geo_topics import publish
from helpers.scalable_topic import ScalableTopic

TOPIC = "persistent://shop/orders/t"
SUBSCRIPTION = f"{TOPIC}/subscription/r"
FLAGS = ["--shards=1", "--replicated-subscriptions-snapshot-frequency-millis=20"]
SEQUENCE_ID = 41


def acknowledge(region: Region, backlog: list[bytes], *done: bytes) -> None:
    """Waits for that backlog, and acknowledges a part of it."""
    def count() -> object:
        return region.call("POST", f"{SUBSCRIPTION}/analyzeBacklog")[1].get("messages")

    eventually(lambda: count() == len(backlog), lambda: f"{region.name} has {backlog}, not {count()} messages")
    with region.connect(TOPIC) as connection:
        connection.subscribe(TOPIC, "r", "Shared")
        connection.flow(100)
        messages = connection.messages(len(backlog))
        assert [it.payload for it in messages] == backlog
        for message in messages:
            if message.payload in done:
                connection.ack(message["message_id"])
        connection.request("CLOSE_CONSUMER", consumer_id=1)


def store_origins(a: Region, b: Region) -> None:
    for region in a, b:
        region.admin("PUT", "tenants/shop", {"allowedClusters": ["a", "b"]})
        region.admin("PUT", "namespaces/shop/orders", {"replication_clusters": ["a", "b"]})
        region.admin("POST", "namespaces/shop/orders/retention", KEEP_ALL)
    a.admin("PUT", f"{SUBSCRIPTION}?replicated=true")
    (ledger, entry), *_ = publish(a, TOPIC, b"expired", b"1", b"2", b"3", b"4")
    acknowledge(a, [b"expired", b"1", b"2", b"3", b"4"], b"2")
    acknowledge(b, [b"expired", b"1", b"3", b"4"])
    b.broker.kill()
    a.admin("POST", f"{SUBSCRIPTION}/expireMessages", {"ledgerId": ledger, "entryId": entry})
    acknowledge(a, [b"1", b"3", b"4"], b"4")
    eventually(lambda: a.backlog(TOPIC, b), "the acknowledgment is on its way")


def assert_origins(a: Region, b: Region) -> None:
    acknowledge(b, [b"expired", b"1", b"3"], b"3")
    acknowledge(a, [b"1"])


def store_heritage(region: Region) -> None:
    region.admin("POST", "namespaces/public/default/deduplication", True)
    topic = ScalableTopic(region.broker).create(1, ["s"])
    with topic.producer(0, producer_name="p-seg-0", producer_access_mode="Exclusive") as connection:
        connection.publish(b"m", SEQUENCE_ID, producer_name="p-seg-0")
    topic.do("POST", "/split/0")


def assert_heritage(region: Region) -> None:
    child = ScalableTopic(region.broker).segment(1)
    with region.connect(child) as connection:
        answer = connection.producer(child, producer_name="p-seg-1", producer_access_mode="Exclusive")
    assert (answer["last_sequence_id"], answer["topic_epoch"]) == (SEQUENCE_ID, 1)


def write(binary: Path, target: Path) -> None:
    with tempfile.TemporaryDirectory() as folder, Regions(binary, Path(folder)) as regions:
        a, b = regions.vela("a", *FLAGS), regions.vela("b", *FLAGS)
        regions.join(a, b)
        store_origins(a, b)
        store_heritage(a)
        a.broker.kill()
        target.mkdir(parents=True, exist_ok=True)
        with tarfile.open(target / "data.tar.gz", "w:gz") as archive:
            for region in a, b:
                archive.add(Path(folder) / region.name, region.name)


if __name__ == "__main__":
    write(Path(sys.argv[1]), Path(sys.argv[2]))
