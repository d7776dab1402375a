"""Measures how a single broker uses its disk, beside fio and the bare loop.

  large-batches  8 producers publish --megabytes in batches of 1,000 x 1,000 B, 8 under way, synced and kept.
                 fio writes as much to a new file: direct, synced, 1 MiB at a time, --fio-depth under way.
  cold           Such a backlog is read cold: unsorted, again after a restart, and sorted. fio reads as much: direct, 1 MiB at a time.
  lagging        A quarter of --megabytes goes to 100 topics in batches of 10 x 1 KiB. One topic is read cold and unsorted.
  drain          The publish p99 of 5,000 x 128 B a second, alone and while the sorted backlog of `cold` is read cold.
                 The reader is a second process, in the idle scheduling class.
  kept           --kept-rate MB/s go to 100 topics in batches of 10 x 1 KiB for --seconds (60), and the disk must hold them all.
                 vela_merge_pending_bytes is read after each fifth of the time. The broker renews it about every 15 s.
  quiet-tenant   The publish latency of 1,000 x 128 B a second in another tenant, while the load of `kept` runs at full speed
                 for --seconds (120). The quiet tenant's messages are kept too.
  shards         10,000 x 128 B a second over 100 topics with consumers, on 1 shard and on 16. A write is a block of the log.
  unsynced       One producer waits for the receipt of each 1 KiB, with --sync interval.
  threads        The broker's threads by name: when idle, and the most while it publishes, delivers and sorts.

Cold means that fadvise has dropped the broker's files from the page cache. Without a restart, its own cache still has the
last 64 MiB. Nothing is sorted during a read.
Bytes read and written are those of /proc/PID/io for a byte of payload, so --dir must be on a disk.

Each run has a new server with one core on the first CPU; the load has the second. Other timed loads last 10 s by default.
Ends with 1 if a measurement fails.
"""

import json
import re
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stdout, suppress
from pathlib import Path
from typing import Any

from harness.broker import BrokerProcess
from harness.polling import eventually

from .. import options
from ..case import GB, MB, MIB
from ..generator import all_sent, publish_ms
from ..idle_load import idle_load
from ..processes import Unable, cpu_seconds, require, say
from ..servers import BROKER_CPU, KEEP_ALL, PATIENCE, call, evict, leave_broker_cpu, new_folder, on_cpus
from ..shapes import (
    PLAIN,
    PREFIX,
    RATE,
    WRITTEN,
    AnyServer,
    Figures,
    Shapes,
    await_quiet_disk,
    disk_bytes,
    labelled,
    percentiles,
    shapes_parser,
)

SHAPES = ["large-batches", "cold", "lagging", "drain", "kept", "quiet-tenant", "shards", "unsynced", "threads"]
LARGE = {"topics": 8, "clients": 8, "size": 1000, "batch": 1000, "window": 8}
BUSY = {"topics": 100, "clients": 4, "size": 1024, "batch": 10, "window": 400}
LIGHT = {"topic_prefix": f"{PREFIX}-light", "topics": 8, "clients": 2, "size": 128, "rate": 5000, "window": 10_000}
NO_SORTING, EARLY_SORTING = "--segment-cleaning-rate-mb=0", "--segment-cleaning-interval-seconds=1"
PENDING, BLOCKS = "vela_merge_pending_bytes", "vela_log_block_bytes_count"
CPU = "CPU s for a GB"


def metric(broker: BrokerProcess, name: str) -> float:
    value = broker.metric(name)
    if value is None:
        raise Unable(f"the broker does not answer with the metric {name}")
    return value


def restart(broker: BrokerProcess, sorting: str) -> None:
    require(broker.stop() == 0, "the broker did not stop cleanly")
    broker.command = [*(word for word in broker.command if word not in (NO_SORTING, EARLY_SORTING)), sorting]
    with on_cpus(BROKER_CPU):
        broker.start()


def sort(broker: BrokerProcess) -> None:
    def is_sorted() -> bool:
        await_quiet_disk(broker)
        return metric(broker, "vela_tables") > 0 and not metric(broker, PENDING)

    restart(broker, EARLY_SORTING)
    eventually(is_sorted, "the backlog is sorted", PATIENCE)


def make_cold(broker: BrokerProcess) -> None:
    restart(broker, NO_SORTING)
    await_quiet_disk(broker)
    evict(broker.data)


def thread_counts(pid: int) -> Counter[str]:
    """By name, with N for each number in it, and under `all` their sum."""
    names = []
    for task in Path(f"/proc/{pid}/task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):
            names.append(re.sub(r"\d+", "N", (task / "comm").read_text().strip()))
    return Counter({"all": len(names), **Counter(sorted(names))})


class Disk(Shapes):
    def fio(self, direction: str) -> Figures:
        """Before it reads, fio writes the file, which is not timed."""
        command = ["fio", "--name=disk", "--thread", "--output-format=json", "--output=report", "--ioengine=libaio", "--direct=1",
                   "--bs=1M", f"--rw={direction}", f"--sync={'dsync' if direction == 'write' else 'none'}",
                   f"--iodepth={self.args.fio_depth}", f"--size={max(MIB, self.args.megabytes * MB)}"]
        with new_folder(self.args.dir) as folder, on_cpus(BROKER_CPU):
            done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
            require(done.returncode == 0, f"fio ended with {done.returncode}: {done.stderr.strip()}")
            text = (folder / "report").read_text()
        # Notes may come before the JSON.
        figures = {RATE: json.loads(text[text.index("{"):])["jobs"][0][direction]["bw_bytes"] / MB}
        return figures if direction == "write" else labelled("unsorted", figures) | labelled("sorted", figures)

    def fill(self, server: AnyServer, shape: Mapping[str, int], share: float = 1) -> Any:
        """Publishes a share of --megabytes, and at least one batch for each topic."""
        messages = max(int(self.args.megabytes * MB * share) // shape["size"], shape["topics"] * shape["batch"])
        return self.publish(server, {**shape, "messages": messages, "duration": 86_400})

    def consume(self, broker: BrokerProcess, topics: int, messages: int) -> Any:
        with self.load(broker, "consume --earliest --unsubscribe", {"topics": topics, "messages": messages}) as load:
            report = load.report()
        require(report["received"] == messages, f"{report['received']} messages were read, {messages} were expected")
        return report

    def read_cold(self, broker: BrokerProcess, topics: int, messages: int, size: int) -> Figures:
        await_quiet_disk(broker)
        evict(broker.data)
        cpu, read = cpu_seconds(broker.child.pid), disk_bytes(broker, "read")
        report = self.consume(broker, topics, messages)
        cpu, read = cpu_seconds(broker.child.pid) - cpu, disk_bytes(broker, "read") - read
        return {RATE: report["work"]["megabytes_per_second"], CPU: cpu * GB / (messages * size),
                "bytes read for a byte": read / (messages * size)}

    def prepare_segments(self, broker: BrokerProcess, shards: int) -> None:
        """A shard zeroes segments after its first megabytes, which must not fall into a light load."""
        self.publish(broker, {**BUSY, "topic_prefix": f"{PREFIX}-first", "messages": 6000 * shards})
        await_quiet_disk(broker)

    def write_large(self, server: AnyServer) -> Figures:
        report = self.fill(server, LARGE)
        return {RATE: report["publish"]["megabytes_per_second"], CPU: report["broker"]["cpu_seconds_per_million"] * 1000 / LARGE["size"],
                **percentiles(report), WRITTEN: report[WRITTEN]}

    def large_batches(self, vela: Path) -> Figures:
        with self.broker(vela, *KEEP_ALL) as broker:
            return self.write_large(broker)

    def cold(self, vela: Path) -> Figures:
        with self.broker(vela, *KEEP_ALL, NO_SORTING) as broker:
            backlog = LARGE["topics"], self.fill(broker, LARGE)["publish"]["acknowledged"], LARGE["size"]
            unsorted = self.read_cold(broker, *backlog)
            make_cold(broker)
            restarted = self.read_cold(broker, *backlog)
            sort(broker)
            make_cold(broker)
            return labelled("unsorted", unsorted) | labelled("restarted", restarted) | labelled("sorted", self.read_cold(broker, *backlog))

    def lagging(self, vela: Path) -> Figures:
        with self.broker(vela, *KEEP_ALL, NO_SORTING) as broker:
            self.fill(broker, BUSY, 0.25)
            entries = call(broker, "GET", f"{PREFIX.replace('://', '/')}-0/internalStats")["numberOfEntries"]
            return self.read_cold(broker, 1, entries * BUSY["batch"], BUSY["size"])

    def drain(self, vela: Path) -> Figures:
        def read(broker: BrokerProcess, messages: int) -> Any:
            with redirect_stdout(sys.stderr), idle_load():
                return self.consume(broker, LARGE["topics"], messages)

        with self.broker(vela, *KEEP_ALL, NO_SORTING) as broker:
            messages = self.fill(broker, LARGE)["publish"]["acknowledged"]
            sort(broker)
            make_cold(broker)
            self.prepare_segments(broker, 1)
            alone = publish_ms(all_sent(self.publish(broker, {**LIGHT, "warmup": 1, "duration": self.seconds()})), "p99")
            # A thread of its own, because a thread cannot always leave the idle class again.
            with ThreadPoolExecutor(1) as thread, self.load(broker, "run iot", {**PLAIN, **LIGHT, "warmup": 1, "duration": 86_400}) as load:
                load.await_first_second()
                drained = thread.submit(read, broker, messages).result()
                load.child.send_signal(signal.SIGUSR1)
                during = publish_ms(all_sent(load.report()), "p99")
        return {"p99 ms alone": alone, "p99 ms during": during, "during / alone": during / alone,
                RATE: drained["work"]["megabytes_per_second"]}

    def kept(self, vela: Path) -> Figures:
        seconds = self.seconds(60)
        due = [seconds * fifth / 5 for fifth in range(1, 6)]
        waiting: Figures = {}
        with self.broker(vela, *KEEP_ALL) as broker:
            began = time.monotonic()

            def sample() -> None:
                if due and time.monotonic() - began >= due[0]:
                    waiting[f"MB waiting at {due.pop(0):g} s"] = metric(broker, PENDING) / MB

            report = self.publish(broker, {**BUSY, "rate": self.args.kept_rate * MB // BUSY["size"], "duration": seconds}, sample)
            sample()
        return {RATE: report["publish"]["megabytes_per_second"], **percentiles(report), WRITTEN: report[WRITTEN], **waiting}

    def quiet_tenant(self, vela: Path) -> Figures:
        quiet = {**PLAIN, **LIGHT, "topic_prefix": "persistent://quiet/app/light", "rate": 1000, "warmup": 1, "duration": 86_400}
        with self.broker(vela, *KEEP_ALL) as broker:
            call(broker, "PUT", "tenants/quiet", {"allowedClusters": ["standalone"]})
            call(broker, "PUT", "namespaces/quiet/app")
            with self.load(broker, "run iot", quiet) as load:
                load.await_first_second()
                busy = self.publish(broker, {**BUSY, "duration": self.seconds(120)})
                load.child.send_signal(signal.SIGUSR1)
                report = load.report()
            waiting = metric(broker, PENDING) / MB
        return {**percentiles(report), "busy MB/s": busy["publish"]["megabytes_per_second"],
                "busy p99 ms": publish_ms(busy, "p99"), "MB waiting at the end": waiting}

    def on_shards(self, vela: Path, shards: int) -> Figures:
        with self.broker(vela, f"--shards={shards}") as broker:
            self.prepare_segments(broker, shards)
            before = metric(broker, BLOCKS)
            report = self.publish(broker, {"topics": 100, "size": 128, "rate": 10_000, "subscriptions": 1, "duration": self.seconds()})
            # Metrics are a heartbeat old.
            await_quiet_disk(broker)
            writes = metric(broker, BLOCKS) - before
        return {"writes/s": writes / report["seconds"], WRITTEN: report[WRITTEN], **percentiles(all_sent(report))}

    def shards(self, vela: Path) -> Figures:
        one, many = self.on_shards(vela, 1), self.on_shards(vela, 16)
        return labelled("1", one) | labelled("16", many) | labelled("16 / 1", {key: many[key] / one[key] for key in one if one[key]})

    def unsynced(self, vela: Path) -> Figures:
        with self.broker(vela, "--sync=interval") as broker:
            self.prepare_segments(broker, 1)
            report = self.publish(broker, {"topics": 1, "clients": 1, "window": 1, "warmup": self.warmup(), "duration": self.seconds()})
        return {"receipts/s": report["publish"]["messages_per_second"], **percentiles(report), WRITTEN: report[WRITTEN]}

    def threads(self, vela: Path) -> Figures:
        with self.broker(vela, *KEEP_ALL, EARLY_SORTING) as broker:
            await_quiet_disk(broker)
            idle = thread_counts(broker.child.pid)
            samples: list[Counter[str]] = []
            self.publish(broker, {**BUSY, "rate": 50_000, "subscriptions": 1, "duration": self.seconds()},
                         lambda: samples.append(thread_counts(broker.child.pid)))
        most: Figures = {name: max(each[name] for each in samples) for name in sorted({name for each in samples for name in each})}
        return labelled("idle", {name: float(count) for name, count in idle.items()}) | labelled("under load", most)

    def references(self, shape: str) -> dict[str, Callable[[], Figures]]:
        found: dict[str, Callable[[], Figures]] = {}
        if shape == "large-batches":
            found["bare loop"] = lambda: self.on_bare_loop(self.write_large)
        if shape in ("large-batches", "cold"):
            if shutil.which("fio"):
                found["fio"] = lambda: self.fio("read" if shape == "cold" else "write")
            else:
                say(f"fio is missing, so {shape} goes on without it: install it with `apt-get install fio` or `dnf install fio`")
        return found

    def measure(self) -> None:
        for shape in dict.fromkeys(self.args.rows):
            self.compare(shape, getattr(self, shape.replace("-", "_")), self.references(shape))


def main(arguments: list[str]) -> int:
    parser = shapes_parser("disk", __doc__, SHAPES)
    parser.add_argument("--megabytes", type=options.positive, help="the size of a backlog; without it 1,600, or 160 with --quick")
    parser.add_argument("--kept-rate", type=options.positive, default=100, help="MB/s of `kept`")
    parser.add_argument("--fio-depth", type=options.positive, default=8, help="reads or writes that fio has under way")
    args = parser.parse_args(arguments)
    args.megabytes = args.megabytes or (160 if args.quick else 1600)
    leave_broker_cpu()
    return Disk(args).run()
