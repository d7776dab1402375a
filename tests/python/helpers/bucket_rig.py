"""What the tests of backup, restore and offload share: brokers and commands on one prefix of a bucket."""

import functools
import shutil
import subprocess
import time
from datetime import datetime
from pathlib import Path
from typing import Any

from harness.bucket_broker import BucketBroker, environment
from harness.bucket_proxy import Proxy
from harness.minio import Bucket
from harness.polling import eventually
from numbered import Publisher, connected

MIB = 1 << 20
SEGMENT = 8 * MIB
TOPIC = "persistent://public/default/t"
PREFIX = "some/prefix"
#: Files stay on the disk unless a test says otherwise, however full the machine's own volume is.
QUICK = {
    "backup_interval_seconds": 1, "segment_cleaning_interval_seconds": 1, "retention_check_interval_in_seconds": 1,
    "segment_size_mb": SEGMENT // MIB, "offload_disk_percent": 100,
}
#: Long messages stay in their segments, and short ones are copied to sorted files.
MIXED = [128, 4096, 200_000, 128, 40_000]
#: With pauses that suit a question to /metrics or to MinIO.
until = functools.partial(eventually, pause=0.05)


def await_backup(broker: BucketBroker) -> None:
    """Returns when all that has happened so far is in a restore point."""
    now = time.time()
    until(lambda: broker.backed_up_until() >= now, "a restore point has everything")


def await_offload(broker: BucketBroker, least: int) -> None:
    until(lambda: broker.figure("vela_offloaded_bytes") >= least,
          lambda: f"{least} bytes are offloaded, not only {broker.figure('vela_offloaded_bytes')}")


def publish(broker: BucketBroker, size: int, first: int = 0, topic: str = TOPIC, sizes: list[int] = MIXED) -> list[int]:
    """Publishes so many bytes, which the subscription `s` keeps. The numbers of the messages."""
    with connected(broker) as connection:
        connection.subscribe(topic, "s")
        connection.request("CLOSE_CONSUMER", consumer_id=1)
    publisher = Publisher(broker, topic, first, sizes, size)
    publisher.join()
    assert not publisher.refused and publisher.receipts == list(range(first, publisher.next)), "a publish has failed"
    return publisher.receipts


def message_bytes(broker: BucketBroker) -> int:
    """The size of the segments and sorted files on a broker's disk."""
    total = 0
    for file in [*broker.data.glob("lane-*/*.seg"), *broker.data.glob("lane-*/*.sorted")]:
        try:
            total += file.stat().st_size
        except FileNotFoundError:
            continue
    return total


class Rig:
    """Directories are named by a word. Brokers and commands reach the bucket through `proxy`."""

    def __init__(self, binary: Path, folder: Path, bucket: Bucket, proxy: Proxy) -> None:
        self.binary, self.folder, self.bucket, self.proxy = binary, folder, bucket, proxy
        self.url = f"s3://{bucket.name}/{PREFIX}"
        self.brokers: list[BucketBroker] = []

    def broker(self, name: str = "first", *arguments: str, cores: int = 1, **settings: object) -> BucketBroker:
        """A broker that is not started yet. A setting of None is left out."""
        settings = {"storage_url": self.url, **QUICK, **settings}
        flags = [f"--{key.replace('_', '-')}={value}" for key, value in settings.items() if value is not None]
        log = self.folder / f"{len(self.brokers)}-{Path(name).name}.log"
        self.brokers.append(BucketBroker(self.binary, self.folder / name, log, self.proxy.port, [*flags, *arguments], cores))
        return self.brokers[-1]

    def start(self, name: str = "first", *arguments: str, cores: int = 1, **settings: object) -> BucketBroker:
        broker = self.broker(name, *arguments, cores=cores, **settings)
        broker.start()
        return broker

    def refusal(self, broker: BucketBroker) -> str:
        """Standard error of a broker that must end with 1 before it is ready."""
        try:
            broker.start()
        except RuntimeError as error:
            assert "ended with 1 before it was ready" in str(error), error
            return str(broker.log_path.read_text())
        raise AssertionError("the broker has started")

    def lose(self, broker: BucketBroker) -> None:
        """The end of a machine."""
        assert broker.running, f"the broker has ended by itself\n{broker.log()}"
        broker.kill()
        shutil.rmtree(broker.data)

    def vela(self, *arguments: str | Path, status: int = 0) -> str:
        """Standard output and error of a command that must end with this status."""
        command = [str(word) for word in (self.binary, *arguments)]
        done = subprocess.run(command, env=environment(self.proxy.port), stdin=subprocess.DEVNULL, capture_output=True, text=True,
                              timeout=300, check=False)
        assert done.returncode == status, f"{' '.join(command)} ended with {done.returncode}\n{done.stdout}{done.stderr}"
        assert status != 2 or done.stderr.strip(), f"{' '.join(command)} gave no reason"
        return done.stdout + done.stderr

    def restore(self, name: str, *flags: str, status: int = 0) -> str:
        return self.vela("restore", "--storage-url", self.url, "--data-dir", self.folder / name, *flags, status=status)

    def check(self, *flags: str, status: int = 0) -> str:
        return self.vela("check", "--storage-url", self.url, *flags, status=status)

    def points(self) -> list[str]:
        """The times of the restore points as `--list` prints them, oldest first."""
        lines = self.vela("restore", "--storage-url", self.url, "--list").splitlines()
        return sorted((line.split()[0] for line in lines), key=datetime.fromisoformat)

    def objects(self, folder: str = "") -> dict[str, int]:
        return self.bucket.objects(f"{PREFIX}/{folder}")

    def close(self) -> None:
        """Ends the brokers, and prints the end of the last logs: pytest shows it if the test has failed."""
        for broker in self.brokers:
            broker.kill()
            shutil.rmtree(broker.data, ignore_errors=True)
        for broker in self.brokers[-4:]:
            print(broker.log(30))
        for key in self.bucket.objects():
            self.bucket.request("DELETE", key)


#: The open segment, the one that is prepared, and one that has entries which are too few to be sorted.
STAYING = 3 * SEGMENT


def offloaded(rig: Rig, **settings: Any) -> tuple[BucketBroker, list[int]]:
    """A broker with 48 MiB of messages, most of which are in the bucket alone, and their numbers."""
    broker = rig.start(offload_disk_percent=0, **settings)
    numbers = publish(broker, 48 * MIB)
    await_offload(broker, 48 * MIB - 2 * SEGMENT)
    until(lambda: message_bytes(broker) <= STAYING, "the files have left the disk")
    return broker, numbers
