"""Measures a real broker with a bucket behind it, and prints a Markdown table.

    scripts/compare bucket                          every row
    scripts/compare bucket --rows away latency      some rows
    scripts/compare bucket --scale 0.05             a trial

The broker has one core on the first CPU, --buffer-memory 128, and the default settings of backup and offload unless a row says
otherwise. The load, MinIO and the proxy before it share the second. MinIO keeps its data in --bucket-dir, which should be
another file system than the broker's --dir: a real bucket does not compete for the broker's disk.

volume    10 GiB of messages of 1 KiB, in batches of 100 over 8 topics, are published at full rate to a broker on an ext4
          volume of 1 GiB (a loop device; needs root). Then all are read back and verified. A trial keeps the volume at
          256 MiB or more, and publishes at least three times its size.
catch-up  2 GiB of such messages in one topic are offloaded, and the broker is restarted. One consumer reads and verifies
          them while the proxy adds 50 ms to each request. Beside it: what 16 parallel ranged GETs of 8 MiB get of the
          same objects through the same proxy, and, to show what the proxy costs, without the delay and without the proxy.
away      The scenario iot at 10,000 messages a second, all of them kept. The bucket is away for five minutes: in the
          first half it refuses connections, in the second it answers nothing. RssAnon is sampled ten times a second.
          Afterwards the backup must catch up and pass `vela check`.
latency   The same load for a minute, on a new broker without a bucket and on one with it, by turns. Medians of --runs.
          There is no proxy, and MinIO is in the idle scheduling class, so it cannot keep the load generator waiting.

Ends with 1 if a row misses its target or a measurement fails. Build `vela` and `vela-bench` with --release first.
"""

import argparse
import http.client
import multiprocessing
import os
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, redirect_stdout
from typing import Any

from harness.broker import Broker
from harness.bucket_broker import BucketBroker, environment
from harness.bucket_proxy import Proxy
from harness.minio import Bucket, Minio, signed
from harness.polling import eventually
from harness.ports import HOST
from harness.volume import small_volume

from ..case import GIB, MB, MIB, Case, Parser, listed
from ..generator import Watch, all_sent, failed_sends, generate, publish_ms
from ..idle_load import idle_load
from ..plan import by_turns
from ..processes import require, say
from ..servers import (
    BROKER_CPU,
    DELAY_SECONDS,
    KEEP_ALL,
    LOAD_CPU,
    PATIENCE,
    leave_broker_cpu,
    memory_mib,
    new_folder,
    new_minio,
    on_cpus,
    running,
)

ROWS = ["volume", "catch-up", "away", "latency"]
BUFFER_MIB = 128
TOPICS = "persistent://public/default/bucket"
SIZE, BATCH = 1024, 100
PARALLEL_GETS, RANGE_BYTES = 16, 8 * MIB
FILL = "run deep-backlog --same-topics --quiet --backlog=0 --subscriptions=0 --rate=0"
PACED = "run iot --quiet --rate=10000"


def ranged_gets(bucket: Bucket, port: int, cpu: int) -> float:
    """MB/s of reading all data objects from this port, on the CPU that the broker would use."""
    ranges = [(bucket.path(key), first, min(RANGE_BYTES, size - first))
              for key, size in bucket.objects("vela/data/").items() for first in range(0, size, RANGE_BYTES)]

    def read(share: int) -> None:
        buffer = memoryview(bytearray(RANGE_BYTES))
        with closing(http.client.HTTPConnection(HOST, port, timeout=120)) as connection:
            for path, first, length in ranges[share::PARALLEL_GETS]:
                connection.request("GET", path, headers={**signed("GET", port, path), "range": f"bytes={first}-{first + length - 1}"})
                answer = connection.getresponse()
                require(answer.status == 206 and answer.readinto(buffer) == length, f"a ranged GET of {path} has failed")

    began = time.monotonic()
    with on_cpus(cpu), ThreadPoolExecutor(PARALLEL_GETS) as threads:
        list(threads.map(read, range(PARALLEL_GETS)))
    return sum(length for *_, length in ranges) / MB / (time.monotonic() - began)


class Loads(Case):
    """The loads of the cases that have a bucket."""

    def load(self, broker: Broker, command: str, watch: Watch = lambda: None, **flags: object) -> Any:
        return generate(self.args.bench, command, watch, url=broker.url, cpu=LOAD_CPU, topic_prefix=TOPICS, patience=120, **flags)

    def fill(self, broker: Broker, size: int, topics: int, watch: Watch = lambda: None) -> tuple[int, float]:
        """Publishes so many bytes of payload. The messages, and MB/s."""
        report = self.load(broker, FILL, watch, topics=topics, clients=topics, size=SIZE, batch=BATCH, window=128,
                           messages=-(-size // SIZE))
        messages = int(report["publish"]["acknowledged"])
        require(messages * SIZE >= size, f"only {messages} messages were published in time")
        return messages, float(report["publish"]["megabytes_per_second"])


class WithBucket(Loads):
    def __init__(self, args: argparse.Namespace) -> None:
        super().__init__(args)
        self.volume_bytes = max(256 * MIB, round(GIB * args.scale))
        #: What each row publishes. The paced load takes about 2.5 MB a second.
        self.published = {
            "volume": max(3 * self.volume_bytes, round(10 * GIB * args.scale)), "catch-up": max(512 * MIB, round(2 * GIB * args.scale)),
            "away": round(GIB * args.scale), "latency": round(GIB * args.scale) // 4 * args.runs,
        }

    @contextmanager
    def broker(self, bucket: Bucket | None, port: int, *flags: str, volume_bytes: int = 0) -> Iterator[BucketBroker]:
        """A broker on a new directory, which keeps all messages."""
        with new_folder(self.args.dir) as folder, ExitStack() as stack:
            home = stack.enter_context(small_volume(folder, volume_bytes)) if volume_bytes else folder
            url = [f"--storage-url=s3://{bucket.name}/vela"] if bucket else []
            arguments = [f"--buffer-memory={BUFFER_MIB}", *KEEP_ALL, *url, *flags]
            yield stack.enter_context(running(BucketBroker(self.args.vela, home / "data", folder / "log", port, arguments)))

    def read(self, broker: BucketBroker, messages: int, topics: int, watch: Watch = lambda: None) -> float:
        """MB/s of reading the topics, which must have exactly so many messages, each whole, once and in order."""
        report = self.load(broker, "consume --earliest --unsubscribe --receiver-queue=10000", watch, topics=topics, messages=messages)
        require(report["received"] == messages, f"{report['received']} messages were read, {messages} were expected")
        return messages * SIZE / MB / float(report["cost"]["seconds"])

    def volume(self) -> None:
        """More than the disk holds."""
        require(os.geteuid() == 0, "only root can mount a volume")
        with new_minio(self.args.bucket_dir) as minio, self.broker(minio.bucket(), minio.port, volume_bytes=self.volume_bytes) as broker:
            used: list[int] = []

            def watch() -> None:
                used.append(shutil.disk_usage(broker.data).used)

            messages, rate_in = self.fill(broker, self.published["volume"], 8, watch)
            say(f"published at {rate_in:.0f} MB/s")
            rate_out = self.read(broker, messages, 8, watch)
            errors = broker.figure("vela_publish_errors_total")
            self.row(f"{messages * SIZE / GIB:.3g} GiB through a volume of {self.volume_bytes / GIB:.3g} GiB", "read back whole",
                     f"{messages:,} messages verified, {errors:.0f} publishes refused; in at {rate_in:.0f} MB/s, out at {rate_out:.0f} "
                     f"MB/s; at most {max(used) / MIB:.0f} MiB of the volume used", errors == 0)

    def catch_up(self) -> None:
        """One consumer, far behind."""
        with new_minio(self.args.bucket_dir) as minio, Proxy(minio.port) as proxy:
            bucket = minio.bucket()
            with self.broker(bucket, proxy.port, "--offload-disk-percent=0") as broker:
                messages, _ = self.fill(broker, self.published["catch-up"], 1)
                # The open segment stays on the disk.
                remote = messages * SIZE - 64 * MIB
                eventually(lambda: broker.figure("vela_offloaded_bytes") >= remote, "the messages are offloaded", PATIENCE, pause=0.5)
                require(broker.stop() == 0, "the broker did not stop cleanly")
                with on_cpus(BROKER_CPU):
                    broker.start()
                proxy.delay, before = DELAY_SECONDS, broker.figure("vela_bucket_downloaded_bytes_total")
                rate = self.read(broker, messages, 1)
                downloaded = broker.figure("vela_bucket_downloaded_bytes_total") - before
                gets = broker.figure('vela_bucket_requests_total{kind="get"}')
                require(downloaded >= 0.95 * remote, f"only {downloaded / MIB:.0f} MiB came from the bucket: the cache was not empty")
            # A process of its own, so that the proxy's threads do not wait for the reader's.
            with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as reader:
                delayed = reader.submit(ranged_gets, bucket, proxy.port, BROKER_CPU).result()
                proxy.delay = 0
                proxied, direct = (reader.submit(ranged_gets, bucket, port, BROKER_CPU).result() for port in (proxy.port, minio.port))
        self.row(f"one consumer catches up on {messages * SIZE / GIB:.3g} GiB in the bucket, 50 ms added to each request",
                 "100 MB/s, or what MinIO gives",
                 f"{rate:.0f} MB/s, with {gets:,.0f} GETs of {downloaded / MIB:,.0f} MiB; MinIO gives {delayed:.0f} MB/s "
                 f"({proxied:.0f} without the delay, {direct:.0f} without the proxy)", rate >= min(100, delayed))

    def away(self) -> None:
        """An outage under a steady load."""
        seconds, warmup = max(20.0, 300 * self.args.scale), 15
        with new_minio(self.args.bucket_dir) as minio, Proxy(minio.port) as proxy:
            bucket = minio.bucket()
            with self.broker(bucket, proxy.port) as broker:
                samples, began = [memory_mib(broker)], time.monotonic()
                steps = [(warmup - 1, proxy.refuse), (warmup + seconds / 2, proxy.hang)]

                def watch() -> None:
                    samples.append(memory_mib(broker))
                    while steps and time.monotonic() - began >= steps[0][0]:
                        steps.pop(0)[1]()

                report = self.load(broker, PACED, watch, warmup=warmup, duration=seconds)
                lag, before = broker.figure("vela_backup_lag_seconds"), broker.figure("vela_bucket_uploaded_bytes_total")
                require(lag >= seconds, f"the lag is {lag:.0f} s after {seconds:.0f} s without the bucket")
                sent, failed = report["publish"]["sent"], failed_sends(report) + broker.figure("vela_publish_errors_total")
                proxy.come_back()
                back, after = time.time(), [memory_mib(broker)]

                def has_caught_up() -> bool:
                    after.append(memory_mib(broker))
                    return broker.backed_up_until() >= back

                eventually(has_caught_up, "the backup has caught up", PATIENCE, pause=0.1)
                recovery, uploaded = time.time() - back, broker.figure("vela_bucket_uploaded_bytes_total") - before
            checked = subprocess.run([self.args.vela, "check", f"--storage-url=s3://{bucket.name}/vela"], env=environment(minio.port),
                                     capture_output=True, text=True, check=False)
            require(checked.returncode == 0, f"vela check ended with {checked.returncode}: {checked.stdout}{checked.stderr}")
        self.row(f"the bucket is away for {seconds:.0f} s at 10,000/s", f"no publish fails; private memory under {BUFFER_MIB} MiB",
                 f"{failed:.0f} of {sent:,} failed; peak {max(samples):.0f} MiB, and {max(after):.0f} MiB while the backup "
                 f"caught up on {uploaded / MIB:.0f} MiB in {recovery:.0f} s", failed == 0 and max(samples + after) < BUFFER_MIB)

    def p99(self, minio: Minio, backs_up: bool) -> float:
        """Milliseconds, of one turn. It is at least as long as two rounds of the backup."""
        seconds = max(20.0, 60 * self.args.scale)
        with self.broker(minio.bucket() if backs_up else None, minio.port) as broker:
            p99 = publish_ms(all_sent(self.load(broker, PACED, warmup=seconds / 6, duration=seconds)), "p99")
            if backs_up:
                lag = broker.figure("vela_backup_lag_seconds")
                require(lag <= 20 and not broker.figure("vela_bucket_errors_total"), f"the backup did not keep up: its lag is {lag:.0f} s")
        say(f"p99 {'with' if backs_up else 'without'} backup: {p99:.2f} ms")
        return p99

    def latency(self) -> None:
        """With backup against without."""
        turns: dict[bool, list[float]] = {False: [], True: []}
        # A thread of its own, because a thread cannot always leave the idle class again. MinIO ends with the thread that started it.
        with ThreadPoolExecutor(1) as thread, ExitStack() as stack, redirect_stdout(sys.stderr):
            thread.submit(lambda: stack.enter_context(idle_load())).result()
            minio = thread.submit(lambda: stack.enter_context(new_minio(self.args.bucket_dir))).result()
            for backs_up in by_turns(turns, self.args.runs):
                turns[backs_up].append(self.p99(minio, backs_up))
        without, with_backup = (statistics.median(turns[each]) for each in (False, True))
        self.row("publish p99 at 10,000/s with backup", "1.25 x that without",
                 f"{with_backup / without:.2f} x: {with_backup:.2f} ms ({listed(turns[True])}) against {without:.2f} ms "
                 f"({listed(turns[False])})", with_backup <= 1.25 * without)


def main(arguments: list[str]) -> int:
    parser = Parser("bucket", __doc__)
    parser.programs()
    parser.bucket_dir()
    parser.rows(ROWS)
    parser.scale()
    parser.runs(3, "turns with and without backup in `latency`")
    args = parser.parse_args(arguments)
    if "latency" in args.rows and args.dir.stat().st_dev == args.bucket_dir.stat().st_dev:
        parser.error("for `latency`, --bucket-dir must be on another file system than --dir")
    case = WithBucket(args)
    needed, free = 1.3 * max(case.published[name] for name in args.rows) / GIB, shutil.disk_usage(args.bucket_dir).free / GIB
    require(free >= needed, f"MinIO needs {needed:.0f} GiB, and {args.bucket_dir} has {free:.0f} GiB: change --bucket-dir or --scale")
    leave_broker_cpu()
    return case.run()
