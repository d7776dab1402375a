"""Measures what a scrape of many topics costs a real broker, and those who publish to it.

    scripts/compare scrape          100,000 topics, each with a subscription and a backlog
    scripts/compare scrape --bare   the same without subscriptions and messages

Phases of steady load alternate: without scrapes, and with one scrape after the other. The broker has one core, which
shares its CPU with HTTP, as where every CPU has a core. Load and scraper have the other CPUs.

Ends with 1 if the median scrape takes 2 s or more, or if scrapes raise publish p99 by more than a tenth.
Build `vela` and `vela-bench` with --release first.
"""

import argparse
import re
import socket
import statistics
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import urlparse

from harness.broker import BrokerProcess
from rawpulsar.frames import command_frame, entry_bytes, send_frame

from ..case import MIB, Parser
from ..generator import Generator, publish_ms
from ..idle_load import idle_load
from ..pipeline import Pipeline
from ..processes import require
from ..servers import CPUS, call, memory_mib, on_cpus, single_broker

# Topics are made as partitions, so many at a time.
PARTITIONS = 1000


def publish_once(broker: BrokerProcess, topics: list[str]) -> None:
    """A message to each. The load generator opens its producers one after the other, which would take minutes."""
    entry = entry_bytes(b"x", producer_name="p", sequence_id=0, publish_time=int(time.time() * 1000))
    opens = [command_frame("PRODUCER", topic=topic, producer_id=at, request_id=at) for at, topic in enumerate(topics)]
    sends = [send_frame(entry, producer_id=at, sequence_id=0) for at in range(len(topics))]
    with Pipeline(broker) as connection:
        connection.ask(opens)
        connection.ask(sends)


def populate(args: argparse.Namespace, broker: BrokerProcess) -> None:
    """Makes the topics."""
    for number, first in enumerate(range(0, args.topics, PARTITIONS)):
        count, path = min(PARTITIONS, args.topics - first), f"persistent/public/default/t{number}"
        call(broker, "PUT", f"{path}/partitions", count)
        if not args.bare:
            call(broker, "PUT", f"{path}/subscription/unread")
            publish_once(broker, [f"persistent://public/default/t{number}-partition-{each}" for each in range(count)])


def scrape(broker: BrokerProcess) -> tuple[float, int, str]:
    """Seconds, bytes, and the beginning of the text. The kernel drops the rest, as if it went to another machine."""
    began, buffer = time.monotonic(), bytearray(MIB)
    with socket.create_connection((broker.host, urlparse(broker.admin).port), timeout=60) as stream:
        stream.sendall(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        head = b""
        while len(head) < 1 << 16 and (more := stream.recv(1 << 16)):
            head += more
        size = len(head)
        while count := stream.recv_into(buffer, 0, socket.MSG_TRUNC):
            size += count
    require(b"\nvela_metrics_missing_cores 0\n" in head, f"a scrape came without the topics: {head[:40]!r}")
    return time.monotonic() - began, size, head.decode()


def cpu_seconds(process: Path) -> dict[str, float]:
    """Of the core and of HTTP."""
    threads = [((task / "comm").read_text(), task / "schedstat") for task in (process / "task").iterdir()]
    return {kind: sum(int(file.read_text().split()[0]) for name, file in threads if kind in name) / 1e9
            for kind in ("core", "http")}


def turns(head: str) -> Counter[float]:
    """How many turns took up to so many seconds."""
    found = re.findall(r'vela_core_turn_duration_seconds_bucket\{.*le="(.*)"\} (\d+)', head)
    return Counter({float(bound): int(count) for bound, count in found})


def at_rest(args: argparse.Namespace, broker: BrokerProcess) -> None:
    """Prints what a scrape costs while nothing else happens."""
    process = Path(f"/proc/{broker.child.pid}")
    # The peak counts from here on.
    (process / "clear_refs").write_text("5")
    resident = memory_mib(broker, "VmRSS")
    print(f"first scrape: {scrape(broker)[0]:.2f} s")
    before = cpu_seconds(process)
    times, sizes, heads = zip(*(scrape(broker) for _ in range(args.runs + 1)), strict=True)
    cpu = ", ".join(f"{kind} {(now - before[kind]) / len(times):.3f} s" for kind, now in cpu_seconds(process).items())
    print(f"at rest: {statistics.median(times):.2f} s, {sizes[-1] / MIB:.0f} MiB of text; CPU of {cpu}")
    print(f"memory: {resident:.0f} MiB before, {memory_mib(broker, 'VmHWM') - resident:.0f} MiB more at the peak")
    made = turns(heads[-1]) - turns(heads[0])
    total = made[float("inf")]
    over = ", ".join(f"{total - made[micros / 1e6]} over {micros} us" for micros in (128, 256, 512, 1024))
    print(f"turns: {total}, {over}", flush=True)


def under_load(args: argparse.Namespace, broker: BrokerProcess) -> bool:
    """Whether scrapes are quick enough, and leave p99 within a tenth of what it is without them."""
    p99: dict[bool, list[float]] = {False: [], True: []}
    times = []
    # The scraper must not keep the load generator waiting, which would count that as the broker's latency.
    with ThreadPoolExecutor(1) as scraper, ExitStack() as stack:
        scraper.submit(stack.enter_context, idle_load()).result()
        for number, scraping in enumerate([False, True] * args.runs):
            with Generator(args.binaries / "vela-bench", "run iot --warmup=1 --patience=60", url=broker.url, rate=args.rate,
                           duration=args.seconds, topic_prefix=f"persistent://public/default/load{number}") as load:
                until = time.monotonic() + 1 + args.seconds
                while scraping and time.monotonic() < until:
                    times.append(scraper.submit(scrape, broker).result()[0])
                    time.sleep(args.pause)
                p99[scraping].append(1000 * publish_ms(load.report(), "p99"))
            print(f"{'with' if scraping else 'without'}: p99 {p99[scraping][-1]:.0f} us", flush=True)
    seconds, ratio = statistics.median(times), statistics.median(p99[True]) / statistics.median(p99[False])
    print(f"under load: {len(times)} scrapes, median {seconds:.2f} s, longest {max(times):.2f} s")
    print(f"p99 with / without: {ratio:.2f}")
    return seconds < 2 and ratio <= 1.1


def main(arguments: list[str]) -> int:
    parser = Parser("scrape", __doc__)
    parser.binaries()
    parser.seconds(4)
    parser.runs(5)
    parser.add_argument("--topics", type=int, default=100_000)
    parser.add_argument("--bare", action="store_true", help="topics without subscriptions and messages")
    parser.add_argument("--rate", type=int, default=20_000, help="messages per second; 0: as many as it takes")
    parser.add_argument("--pause", type=float, default=0, help="seconds between two scrapes under load")
    args = parser.parse_args(arguments)
    settings = ["--broker-delete-inactive-topics-enabled=false", "--metrics-servlet-timeout-ms=0"]
    with single_broker(args.binaries / "vela", *settings) as broker, on_cpus(*CPUS[1:] or CPUS):
        populate(args, broker)
        at_rest(args, broker)
        return 0 if under_load(args, broker) else 1
