"""A refused start or offline command changes neither the data directory nor the bucket."""

import socket
from random import Random
from zlib import crc32

import pytest

from harness.ports import HOST
from helpers.bucket_rig import MIB, TOPIC, publish
from helpers.dry_runs import state
from numbered import waiting

pytest_plugins = ["helpers.bucket_fixtures"]
pytestmark = pytest.mark.restart

#: Guarded settings of the first start, and stricter ones that a refused start must not record.
RETAINING = ["--default-retention-time-in-minutes=100000", "--default-retention-size-in-mb=100000"]
STRICTER = [f"{flag}0" for flag in RETAINING]
NO_DATABASE = "--metadata-store-url=postgres://vela@127.0.0.1:1/vela"


def stored(rig):
    """Opening the metadata store rewrites its header, and locking writes a process id. `settings-record` shows the store's record."""
    paths = [path for name in ("first", "new", "folder") for path in [rig.folder / name, *(rig.folder / name).rglob("*")]]
    return state(rig.bucket), {path: path.is_file() and not path.name.startswith(("meta", "LOCK")) and crc32(path.read_bytes())
                               for path in paths if path.exists()}


def test_refusals_in_any_order_change_nothing_and_the_advised_restore_works(rig):
    other = rig.start("other", storage_url=f"{rig.url}-other")
    assert other.stop() == 0
    broker = rig.start("first", *RETAINING)
    numbers = publish(broker, MIB)
    assert broker.stop() == 0
    (broker.data / "reshard").mkdir()
    (broker.data / "reshard/copying").write_text("3")
    folder = f"file://{rig.folder}/folder"

    def start(name, *flags, **settings):
        return lambda: rig.refusal(rig.broker(name, *STRICTER, *flags, **settings))

    def command(name, directory, *flags, url=rig.url, status=2):
        return lambda: rig.vela(name, f"--data-dir={rig.folder / directory}", f"--storage-url={url}", *flags, status=status)

    with socket.create_server((HOST, 0)) as taken:
        port = f"--web-service-port={taken.getsockname()[1]}"
        cases = [case for name in ("first", "new") for case in [
            ("is taken", start(name, port)),
            ("belongs to another broker", start(name, storage_url=f"{rig.url}-other")),
            ("does not fit a log segment", start(name, storage_url=folder, max_message_size=20 * MIB)),
            ("is in the data directory", start(name, storage_url=f"file://{rig.folder / name}/backup")),
            ("needs the bucket", start(name, storage_url="s3://no-such-bucket/prefix")),
            ("/no/such/key", start(name, "--authentication-enabled", "--authentication-providers=token",
                                   token_secret_key="file:///no/such/key")),
        ]] + [
            ("vela restore", start("new")),
            ("was made with", start("first", shards=7)),
            ("--settings-revision", lambda: rig.refusal(rig.broker("first", storage_url=folder))),
            ("no backup", command("restore", "new", url=f"{rig.url}-empty")),
            ("no backup", command("restore", "new", "--copy", url=f"{rig.url}-empty")),
            ("restore point", command("restore", "new", "--at=1d")),
            ("is not empty", command("restore", "first")),
            ("has a backup of", command("relocate", "first", url=f"{rig.url}-other")),
            ("not a broker's data directory", command("repair", "new", "--yes")),
            ("not a broker's data directory", command("reshard", "new", "--shards=2", status=1)),
            ("knows no cluster", command("migrate", "first", NO_DATABASE, "--cluster-name=unknown")),
        ]
        Random(1).shuffle(cases)
        before = stored(rig)
        for cause, refused in cases:
            assert cause in refused()
            assert stored(rig) == before, cause

    rig.restore("new")
    broker = rig.start("new", *RETAINING)
    assert waiting(broker, TOPIC) == numbers
    before = {path: value for path, value in stored(rig)[1].items() if "first" in path.parts}
    assert "belongs to another broker" in start("first")()
    assert before.items() <= stored(rig)[1].items()


def test_a_restore_that_fails_while_it_downloads_blocks_a_start(rig):
    broker = rig.start()
    publish(broker, 10 * MIB, sizes=[100_000])
    assert broker.stop() == 0
    for key, size in rig.objects("data/").items():
        if size > MIB:
            rig.bucket.request("PUT", key, body=bytes(size))
    rig.restore("second", "--copy", status=2)
    assert "`vela restore` has not finished" in rig.refusal(rig.broker("second", storage_url=None))
