"""Makes a bucket, and a data directory with offloaded files, that later versions must open whole.

    PYTHONPATH=tests/python target/tools/venv/bin/python -m stored_data.stored_bucket path/to/vela tests/data/bucket-12

continues the directory of format 4 with a `file://` bucket. It writes `data.tar.gz` with the folders `data` and `bucket`, as
a broker left them that was killed, and `expected.json` as stored_directory.py does."""

import json
import sys
import tarfile
import tempfile
import time
from pathlib import Path

import pulsar

from harness.archives import extract
from harness.broker import BrokerProcess
from harness.polling import eventually
from harness.programs import ROOT
from rawpulsar import RawConnection
from stored_data.stored_directory import CLEANING, FILLING, UPGRADE, connect, fill, publish
from stored_data.stored_jobs import reject, store_jobs
from stored_data.stored_packages import store_packages
from stored_data.stored_producers import store_producers
from stored_data.stored_scalable import store_scalable
from stored_data.stored_schemas import store_schemas
from stored_data.stored_topics import UNLOADING, catalogs, store
from transacting import sending

BEFORE = ROOT / "tests/data/format-4"


def transact(broker: BrokerProcess, part: str) -> dict[str, list[str]]:
    """Three transactions that each acknowledge an input and send an output: one commits, one aborts, and one stays open.
    It has timed out two minutes later."""
    topic, endings = f"persistent://public/default/{part}-transactions", ["commit", "abort", "open"]
    client = connect(broker)
    client.subscribe(topic, "s", consumer_type=pulsar.ConsumerType.Shared).close()
    publish(client, topic, [f"input {ending}" for ending in endings])
    with RawConnection(broker.host, broker.port) as raw:
        raw.connect()
        raw.producer(topic)
        raw.subscribe(topic, "s", "Shared")
        raw.flow(3)
        for ending, message in zip(endings, raw.messages(3), strict=True):
            transaction = sending(raw, topic, f"output {ending}".encode(), timeout_ms=120_000)
            assert (transaction.add_subscription(topic, "s"), transaction.ack(message.position)) == (None, None)
            assert ending == "open" or getattr(transaction, ending)() is None
    publish(client, topic, ["held back"])
    client.close()
    return {topic: ["held back", "input abort", "input open", "output commit"]}


def fill_segment(broker: BrokerProcess) -> dict[str, list[str]]:
    """So many long messages that no merge empties their segment."""
    client, topic = connect(broker), "persistent://public/default/in-segments"
    texts = [f"kept {number:03}" for number in range(100)]
    client.subscribe(topic, "s").close()
    publish(client, topic, [text + FILLING * 100_000 for text in texts])
    client.close()
    return {topic: texts}


def write(binary: Path, target: Path) -> None:
    """Three generations of writers, the first from before `vela upgrade`, so that the last point has objects of each."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        with tarfile.open(BEFORE / "data.tar.gz") as archive:
            extract(archive, folder)
        left = json.loads((BEFORE / "expected.json").read_text())
        flags = ["--storage-url", (folder / "bucket").as_uri(), "--backup-interval-seconds", "1", "--offload-disk-percent", "0",
                 "--segment-size-mb", "8", *CLEANING, *UNLOADING]
        broker = BrokerProcess(binary, folder / "data", folder / "broker.log", arguments=flags).start()
        left |= store_jobs(broker, lambda: catalogs(folder / "data")) | fill_segment(broker)
        broker.http(UPGRADE, "POST")
        left |= store(broker, "stored", lambda: catalogs(folder / "data")) | transact(broker, "checkpointed")
        broker.stop()
        left |= fill(broker.start(), "third") | transact(broker, "logged") | reject(broker, "logged")
        store_scalable(broker)
        store_schemas(broker)
        store_packages(broker)
        store_producers(broker, "logged")
        for kind in ("seg", "sorted"):
            eventually(lambda kind=kind: any(folder.glob(f"data/lane-*/*.{kind}.offloaded")), f"a .{kind} file is offloaded")
        filled = time.monotonic()
        eventually(lambda: (lag := broker.metric("vela_backup_lag_seconds")) is not None and lag < time.monotonic() - filled - 0.5,
                   "the backup has it all")
        broker.kill()
        target.mkdir(parents=True, exist_ok=True)
        with tarfile.open(target / "data.tar.gz", "w:gz") as archive:
            for part in ("data", "bucket"):
                archive.add(folder / part, part)
    (target / "expected.json").write_text(json.dumps(left, indent=0) + "\n")


if __name__ == "__main__":
    write(Path(sys.argv[1]), Path(sys.argv[2]))
