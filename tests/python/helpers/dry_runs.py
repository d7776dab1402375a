"""Shows that a dry run leaves everything as it was."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from zlib import crc32

from harness.cluster import Cluster
from harness.minio import Bucket
from stored_data.stored_cluster import ALL_KEYS


def state(store: Path | Bucket | Cluster) -> object:
    if isinstance(store, Path):
        return {path: (path.stat().st_mtime_ns, path.is_file() and crc32(path.read_bytes())) for path in store.rglob("*")}
    if isinstance(store, Bucket):
        return {key: crc32(store.request("GET", key)) for key in store.objects()}
    if store.database:
        tables = store.database.sql("select tablename from pg_tables where tablename like 'vela%'").split()
        return state(store.bucket), {name: store.database.sql(f"select t::text from {name} t order by 1") for name in tables}
    return state(store.bucket), store.etcd.members[0].call("kv/range", ALL_KEYS).get("kvs")


@contextmanager
def unchanged(*stores: Path | Bucket | Cluster) -> Iterator[None]:
    before = [state(store) for store in stores]
    yield
    assert [state(store) for store in stores] == before, "a dry run has changed something"
