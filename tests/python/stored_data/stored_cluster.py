"""Makes the bucket and the etcd keys of a cluster that later versions must open whole.

    PYTHONPATH=tests/python target/tools/venv/bin/python -m stored_data.stored_cluster path/to/vela tests/data/cluster-12

migrates the directory of format 4 and continues it. It writes `data.tar.gz` with the folders `bucket` and `rows` and `etcd.json`, as a
broker left them that was killed, and `expected.json` as stored_directory.py does."""

import json
import subprocess
import sys
import tarfile
import tempfile
from base64 import b64encode
from pathlib import Path

from harness.archives import extract
from harness.bucket_broker import environment
from harness.cluster import PREFIX, Cluster, cluster_with_minio
from harness.minio import Bucket
from harness.polling import eventually
from harness.programs import ROOT
from stored_data.stored_directory import CLEANING, FILLING, UPGRADE, connect, fill, publish
from stored_data.stored_jobs import reject, store_jobs
from stored_data.stored_packages import store_packages
from stored_data.stored_producers import store_producers
from stored_data.stored_regions import store_regions
from stored_data.stored_scalable import store_scalable
from stored_data.stored_schemas import store_schemas
from stored_data.stored_topics import UNLOADING, load_again, store

BEFORE = ROOT / "tests/data/format-4"
POINTS = ["--backup-retention-seconds=60"]
#: The store of the detour. Journals name it, and a database would need the same port in every run.
ROWS = "vela-stored-rows"
ALL_KEYS = {"key": b64encode(b"/").decode(), "range_end": b64encode(b"0").decode()}


def migration(cluster: Cluster, data: Path, *flags: str, port: int = 0) -> subprocess.Popen[str]:
    """Starts `vela migrate`, which reaches the bucket at `port` if that is given."""
    stores = [f"--storage-url=s3://{cluster.bucket.name}/{PREFIX}",
              f"--metadata-store-url=etcd:http://127.0.0.1:{cluster.etcd.members[0].port}"]
    command = [str(cluster.binary), "migrate", "--data-dir", str(data), "--segment-size-mb", "8", *stores, *flags]
    return subprocess.Popen(command, env=environment(port or cluster.bucket.port), text=True,
                            stdout=subprocess.PIPE, stderr=subprocess.STDOUT)


def load(cluster: Cluster, stored: Path, rows: Bucket | None = None) -> None:
    """Puts what `write` has saved into the servers of a cluster without brokers."""
    with tarfile.open(stored / "data.tar.gz") as archive:
        files = {each.name: source.read() for each in archive if (source := archive.extractfile(each))}
    for pair in json.loads(files.pop("etcd.json")):
        # From format 2 on the bucket names revisions, so no key may get a lower one than it had.
        revision = int(pair.pop("mod_revision", 0))
        while int(cluster.etcd.members[0].call("kv/put", pair)["header"]["revision"]) < revision:
            pass
    for name, content in files.items():
        part, key = name.split("/", 1)
        if bucket := {"bucket": cluster.bucket, "rows": rows}[part]:
            bucket.request("PUT", key, body=content)


def save(cluster: Cluster, rows: Bucket, folder: Path, target: Path) -> None:
    pairs = cluster.etcd.members[0].call("kv/range", ALL_KEYS)["kvs"]
    lasting = [{field: pair.get(field, "") for field in ("key", "value", "mod_revision")} for pair in pairs if "lease" not in pair]
    (folder / "etcd.json").write_text(json.dumps(lasting, indent=0))
    for part, bucket in ("bucket", cluster.bucket), ("rows", rows):
        for name in bucket.objects():
            (folder / part / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / part / name).write_bytes(bucket.request("GET", name))
    target.mkdir(parents=True, exist_ok=True)
    with tarfile.open(target / "data.tar.gz", "w:gz") as archive:
        for part in ("etcd.json", "bucket", "rows"):
            archive.add(folder / part, part)


def catalogs(cluster: Cluster) -> list[bytes]:
    return [cluster.bucket.request("GET", name) for name in cluster.bucket.objects() if ".catalog" in name]


def write(binary: Path, target: Path) -> None:
    """A table that points into segments, catalogs, a hand-over, points, an inventory, and a killed broker's journal with a detour."""
    with tempfile.TemporaryDirectory() as name, cluster_with_minio(binary, Path(name), [*CLEANING, *POINTS, *UNLOADING]) as cluster:
        folder = Path(name)
        with tarfile.open(BEFORE / "data.tar.gz") as archive:
            extract(archive, folder)
        left = json.loads((BEFORE / "expected.json").read_text())
        assert migration(cluster, folder / "data", "--shards", "4").wait() == 0
        rows = Bucket(cluster.bucket.port, ROWS)
        broker, topic = cluster.add(f"--journal-url=s3://{ROWS}/fast").start(), "persistent://public/default/in-segments"
        left[topic], before = [f"kept {number:03}" for number in range(20)], set(cluster.objects("shards"))
        client = connect(broker)
        client.subscribe(topic, "s").close()
        publish(client, topic, [text + FILLING * 100_000 for text in left[topic]])
        client.close()
        eventually(lambda: any(".index" in each for each in set(cluster.objects("shards")) - before), "they are sorted")
        broker.http(UPGRADE, "POST")
        left |= fill(broker, "third") | store(broker, "stored", lambda: catalogs(cluster))
        left |= store_jobs(broker, lambda: catalogs(cluster))
        stored = store(broker, "loaded", lambda: catalogs(cluster))
        eventually(lambda: cluster.objects("inventories"), "an inventory is stored", 120)
        broker.stop()
        left |= fill(broker.start(), "fourth") | load_again(broker, stored) | reject(broker, "logged")
        store_scalable(broker)
        store_schemas(broker)
        store_packages(broker)
        store_regions(broker)
        store_producers(broker, "logged")
        broker.call("PUT", "/admin/v2/namespaces/public/last")
        broker.kill()
        save(cluster, rows, folder, target)
    (target / "expected.json").write_text(json.dumps(left, indent=0) + "\n")


if __name__ == "__main__":
    write(Path(sys.argv[1]).resolve(), Path(sys.argv[2]))
