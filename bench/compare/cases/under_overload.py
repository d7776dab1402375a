"""Runs the same three overloads against Vela and Apache Pulsar 5.0.1, each with 512 MiB for its buffers. Draws their memory and a healthy
client's waits over time as one SVG, and prints two Markdown tables.

  silent     1,500 producers, one after the other, send half of a message of 1 MiB and fall silent
  flood      32 connections publish messages of 1 KiB, and 32 others of 1 MiB, as fast as the broker reads them
  consumers  200 consumers, ten on each of 20 topics with a backlog of 30 MB, ask for messages and never read their sockets

Each overload meets a new, warmed-up broker on the first CPU, which syncs to a simulated disk of 50 MB/s with 5 ms for a flush. The healthy
client is the official Python client, in the offenders' namespace. Memory is the broker's resident private and shared memory, with Pulsar's
Java heap, plus the bytes that are queued in its sockets. docs/performance.md has the whole method.

Takes about seven minutes. Needs root, two CPUs, 8 GiB of memory, Maven and Java 21. Ends with 1 if a measurement fails; a broker that ends
under an overload is a result.
"""

import argparse
import signal
import socket
import statistics
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from checks.raw_clients import push
from harness.apache_pulsar import ApachePulsar
from harness.broker import BrokerProcess

from .. import options, pipeline, preparation, timeline
from ..bystander import bystander
from ..case import MB, MIB, Case, Parser, need_official_client, program, scale
from ..generator import Generator, generate
from ..pipeline import Pipeline
from ..processes import Unable, allow_open_files, proc_figure, require, say
from ..servers import LOAD_CPU, leave_broker_cpu, running
from ..slow_disk import slow_disk
from ..timeline import LAST_WAIT, OverloadChart, Timeline

BUFFERS_MIB = 512
DISK_RATE, FLUSH_SECONDS = 50 * MB, 0.005
#: Seconds that are recorded before and after an overload.
BEFORE, AFTER = 5, 10
SAMPLE_SECONDS = 0.4
PREFIX = "persistent://public/default/"

VELA_FLAGS = ["--sync=always", f"--buffer-memory={BUFFERS_MIB}", f"--memory-limit={2 * BUFFERS_MIB}M"]
#: Pulsar's bookie runs in the broker's process, and gets the memory for its two caches in addition.
BOOKIE_CACHE_MIB = 64
PULSAR_OPTIONS = ["--heap=1g", f"--direct={BUFFERS_MIB + 2 * BOOKIE_CACHE_MIB}m"]
#: The cache and the reads have the limits that Pulsar derives from 512 MiB. The publish buffer is below its default of a half, because
#: the bookie has a second copy of each message in it.
PULSAR_SETTINGS = [f"maxMessagePublishBufferSizeInMB={BUFFERS_MIB // 8}", f"managedLedgerCacheSizeMB={BUFFERS_MIB // 5}",
                   f"managedLedgerMaxReadsInFlightSizeInMB={BUFFERS_MIB * 15 // 100}",
                   f"dbStorage_writeCacheMaxSizeMb={BOOKIE_CACHE_MIB}", f"dbStorage_readAheadCacheMaxSizeMb={BOOKIE_CACHE_MIB}",
                   # With its default of 10,000, the bookie fails writes of the flood of small messages.
                   "maxPendingAddRequestsPerThread=100000"]


class Offenders:
    """One overload. The constructor prepares it while the disk is still fast; `stack` ends it."""

    title = ""

    def __init__(self, args: argparse.Namespace, broker: BrokerProcess, stack: ExitStack) -> None:
        self.args, self.broker, self.stack = args, broker, stack
        #: What the offenders themselves observed, by title.
        self.figures: dict[str, float] = {}

    def scaled(self, count: int) -> int:
        return max(1, round(count * self.args.scale))

    def connect(self, command: bytes) -> socket.socket:
        link = self.stack.enter_context(Pipeline(self.broker))
        link.ask([command])
        return link.socket

    def run(self, end: float) -> None:
        """Returns at the monotonic time `end`."""
        raise NotImplementedError


class Silent(Offenders):
    title = "Silent half-sent messages"

    def __init__(self, args: argparse.Namespace, broker: BrokerProcess, stack: ExitStack) -> None:
        super().__init__(args, broker, stack)
        self.sockets = [self.connect(pipeline.producer(f"{PREFIX}silent-{number % 20}")) for number in range(self.scaled(1500))]
        for each in self.sockets:
            # What the broker does not read would otherwise fill the memory for TCP of this machine, which the broker needs too.
            each.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 64 << 10)

    def run(self, end: float) -> None:
        half = memoryview(pipeline.send(bytes(MIB)))[: MIB // 2]
        began, begun, sending = time.monotonic(), 0, []
        while (now := time.monotonic()) < end:
            # The last one begins after three quarters of the time.
            due = int(len(self.sockets) * (now - began) / (0.75 * (end - began)))
            sending += [[each, half] for each in self.sockets[begun:due]]
            begun = due
            push(sending)
            sending = [each for each in sending if each[1]]
            time.sleep(0.05)


class Flood(Offenders):
    title = "Floods on a slow disk"
    #: The payload, and the sends without a receipt on each connection.
    LOADS = {"small": (1024, 1000), "large": (MIB, 32)}

    def run(self, end: float) -> None:
        clients = self.scaled(32)
        loads = {name: self.stack.enter_context(Generator(
            self.args.bench, "run max-throughput --subscriptions=0 --warmup=0 --duration=1000 --patience=1000", url=self.broker.url,
            cpu=LOAD_CPU, clients=clients, size=size, window=clients * window, batch=1, devices=0, topics=8,
        )) for name, (size, window) in self.LOADS.items()}
        time.sleep(max(0, end - time.monotonic()))
        for load in loads.values():
            load.child.send_signal(signal.SIGINT)
        for name, load in loads.items():
            report = load.report(allows_invalid=True)
            self.figures[f"{name} messages confirmed, MB/s"] = report["publish"]["megabytes_per_second"]


class StoppedConsumers(Offenders):
    title = "Consumers that stop reading"
    TOPICS, MESSAGES, SIZE = 20, 300, 100_000

    def __init__(self, args: argparse.Namespace, broker: BrokerProcess, stack: ExitStack) -> None:
        super().__init__(args, broker, stack)
        topics = [f"{PREFIX}stopped-{number}" for number in range(self.scaled(self.TOPICS))]
        self.sockets = [self.connect(pipeline.subscribe(topic, subscription=f"s{number}")) for topic in topics for number in range(10)]
        for topic in topics:
            with Pipeline(broker) as link:
                link.ask([pipeline.producer(topic)])
                for _ in range(self.MESSAGES // 20):
                    link.ask([pipeline.send(bytes(self.SIZE))] * 20)

    def run(self, end: float) -> None:
        for each in self.sockets:
            each.send(pipeline.flow(1000))
        time.sleep(max(0, end - time.monotonic()))


OVERLOADS = {"silent": Silent, "flood": Flood, "consumers": StoppedConsumers}


def queued_bytes(sockets: str, port: int) -> int:
    """By the text of /proc/net/tcp: the unsent and unread bytes in the connections of a server's port."""
    rows = (line.split(None, 5) for line in sockets.splitlines()[1:])
    listening = "0A"
    # The kernel repeats rows if the table changes while it is read.
    by_connection = {(local, remote): queues for _, local, remote, state, queues, _ in rows
                     if local.endswith(f":{port:04X}") and state != listening}
    return sum(int(queue, 16) for queues in by_connection.values() for queue in queues.split(":"))


def memory_mib(broker: BrokerProcess) -> float:
    """Java's collector keeps the heap in shared memory, and Java's sockets may be listed under IPv6."""
    resident = sum(proc_figure(broker.pid, "status", field) for field in ("RssAnon", "RssShmem")) * 1024
    tables = (path.read_text() for path in Path("/proc/net").glob("tcp*"))
    return (resident + sum(queued_bytes(each, broker.port) for each in tables)) / MIB


@contextmanager
def watching(broker: BrokerProcess, course: Timeline, zero: float) -> Iterator[None]:
    """Samples the broker's memory during the block, and notes the time if its process ends."""
    stop = threading.Event()

    def watch() -> None:
        while not stop.wait(SAMPLE_SECONDS):
            try:
                course.memory.append((time.monotonic() - zero, memory_mib(broker)))
            except (Unable, FileNotFoundError, ProcessLookupError):
                course.exit = (time.monotonic() - zero, "ends")
                return

    thread = threading.Thread(target=watch)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


class UnderOverload(Case):
    def __init__(self, args: argparse.Namespace) -> None:
        super().__init__(args)
        self.timelines: dict[str, dict[str, Timeline]] = {}

    def broker(self, name: str, volume: Path) -> BrokerProcess:
        data, log = volume / "data", volume.with_name("log")
        if name == "Vela":
            return BrokerProcess(self.args.vela, data, log, arguments=VELA_FLAGS)
        return ApachePulsar(data, log, [*PULSAR_SETTINGS, *self.args.pulsar_set], PULSAR_OPTIONS)

    def warm_up(self, name: str, broker: BrokerProcess) -> None:
        """Small messages as fast as they go, then large ones; all are consumed. Vela has no compiler to wait for."""
        seconds = self.args.warmup if name == "Pulsar" else min(self.args.warmup, 4)
        for part, flags in ((0.85, "--rate=0"), (0.15, "--rate=50 --size=200000")):
            generate(self.args.bench, f"run iot --warmup=0 --patience=60 {flags}", url=broker.url, cpu=LOAD_CPU, duration=part * seconds)

    def record(self, name: str, overload: type[Offenders]) -> None:
        course, seconds = Timeline(), self.args.seconds
        with slow_disk() as disk, running(self.broker(name, disk.volume)) as broker, ExitStack() as stack:
            stack.callback(disk.speed_up)
            self.warm_up(name, broker)
            with bystander(broker.url) as healthy:
                offenders = overload(self.args, broker, stack.enter_context(ExitStack()))
                subprocess.run(["sync", "--file-system", disk.volume], check=True)
                disk.slow_down(DISK_RATE, FLUSH_SECONDS)
                zero = time.monotonic() + BEFORE
                with watching(broker, course, zero):
                    time.sleep(BEFORE)
                    with offenders.stack:
                        offenders.run(zero + seconds)
                    time.sleep(max(0, zero + seconds + AFTER - time.monotonic()))
                    messages = healthy.finish(0 if course.exit else LAST_WAIT)
            course.waits = [(due - zero, came and came - due) for due, came in messages if due >= zero - BEFORE]
            log = broker.log(1_000_000)
        (self.args.output / f"{name}-{overload.__name__}.log".lower()).write_text(log)
        if course.exit:
            require(course.exit[0] > 0, f"{name} has ended before the overload; its log is in {self.args.output}")
            is_memory = "OutOfMemoryError" in log or "OutOfDirectMemoryError" in log
            course.exit = (course.exit[0], "exits out of memory" if is_memory else "exits")
        self.timelines.setdefault(overload.title, {})[name] = course
        quiet = {"median wait before, ms": 1000 * statistics.median(course.delivered(end=-1)), "memory before, MiB": course.memory[0][1]}
        self.medians.add(name, {f"{overload.title}: {title}": value for title, value in (quiet | offenders.figures).items()})

    def measure(self) -> None:
        for row in dict.fromkeys(self.args.rows):
            for name in dict.fromkeys(self.args.brokers):
                say(f"measuring: {row} on {name}")
                with self.attempt(f"{row} on {name}"):
                    self.record(name.capitalize(), OVERLOADS[row])
        if self.timelines:
            self.present()

    def present(self) -> None:
        version = subprocess.check_output([self.args.vela, "--version"], text=True).strip()
        caption = f"scripts/compare under-overload: {version} and Apache Pulsar 5.0.1, each on one CPU and a disk of {DISK_RATE // MB} MB/s"
        chart = OverloadChart(self.timelines, BEFORE, self.args.seconds, AFTER)
        path = self.args.svg or self.args.output / "overload.svg"
        path.write_text(chart.svg(f"Three overloads, with {BUFFERS_MIB} MiB of buffers for each broker", caption))
        say(f"the chart is {path}")
        print(timeline.markdown(self.timelines, self.args.seconds))


def main(arguments: list[str]) -> int:
    parser = Parser("under-overload", __doc__)
    parser.add_argument("--vela", type=program, default=str(options.RELEASE / "vela"), help="the broker")
    parser.bench()
    parser.rows(list(OVERLOADS))
    parser.add_argument("--brokers", nargs="+", choices=["vela", "pulsar"], default=["vela", "pulsar"], help="which brokers run")
    parser.seconds(15)
    parser.add_argument("--scale", type=scale, default=1, help="multiplies the number of offenders")
    parser.add_argument("--warmup", type=options.seconds, default=25, help="seconds of load that each new Pulsar gets first")
    parser.add_argument("--pulsar-set", action="append", default=[], metavar="KEY=VALUE", help="a further setting of Pulsar")
    parser.add_argument("--output", "-o", type=Path, default=options.ROOT / "target/compare/under-overload", help="for chart and logs")
    parser.add_argument("--svg", type=Path, help="where the chart goes instead")
    args = parser.parse_args(arguments)
    need_official_client()
    if "pulsar" in args.brokers:
        preparation.fetch_pulsar()
    args.output.mkdir(parents=True, exist_ok=True)
    allow_open_files(4096)
    leave_broker_cpu()
    return UnderOverload(args).run()
