"""Makes a data directory with large topics that later versions must open whole.

    PYTHONPATH=tests/python target/tools/venv/bin/python -m stored_data.stored_large path/to/vela tests/data/large-7

writes `data.tar.gz`, what a broker left behind that was killed. The topic `stored` is in a catalog. The topic `loaded` has
returned from one to the log, in parts."""

import sys
import tarfile
import tempfile
from pathlib import Path

from harness.broker import Broker, BrokerProcess
from harness.polling import eventually
from numbered import connected
from stored_data.stored_topics import UNLOADING, catalogs

#: The ack sets of each topic, of 8 KiB each. A part has 128 KiB.
SETS = {"stored": 3, "loaded": 36}
WORDS = 1024


def ack_set(entry: int) -> list[int]:
    return [-2 - entry] * WORDS


def acknowledge_partly(broker: Broker, topic: str) -> None:
    """Its entries only claim to be batches."""
    with connected(broker) as raw:
        raw.producer(topic)
        raw.subscribe(topic, "s")
        for _ in range(SETS[topic]):
            raw.publish(b"batch", num_messages_in_batch=64 * WORDS)
        raw.flow(1 << 30)
        for ledger, entry in (message.position for message in raw.messages(SETS[topic])):
            raw.ack({"ledgerId": ledger, "entryId": entry, "ack_set": ack_set(entry)})
        raw.subscribe(topic, f"end-of-{topic}", consumer_id=2)


def assert_ack_sets(broker: Broker, topic: str) -> None:
    with connected(broker) as raw:
        raw.subscribe(topic, "s")
        raw.flow(1 << 30)
        for entry, message in enumerate(raw.messages(SETS[topic])):
            assert message["ack_set"] == ack_set(entry), (topic, entry)


def write(binary: Path, target: Path) -> None:
    """The checkpoint has neither topic."""
    with tempfile.TemporaryDirectory() as folder:
        data = Path(folder) / "data"
        flags = ["--shards", "1", "--segment-size-mb", "8", "--segment-cleaning-interval-seconds", "1", *UNLOADING]
        broker = BrokerProcess(binary, data, Path(folder) / "broker.log", arguments=flags).start()
        for topic in SETS:
            acknowledge_partly(broker, topic)
            eventually(lambda it=topic: any(f"end-of-{it}".encode() in each for each in catalogs(data)), "it is stored", pause=0.5)
        broker.stop()
        with connected(broker.start()) as raw:
            raw.subscribe("loaded", "woken")
            broker.kill()
        target.mkdir(parents=True, exist_ok=True)
        with tarfile.open(target / "data.tar.gz", "w:gz") as archive:
            archive.add(data, "data")


if __name__ == "__main__":
    write(Path(sys.argv[1]), Path(sys.argv[2]))
