"""Measures the throughput of one producer and of one consumer over a link with a long round trip, for several builds by turns.

The link is a TUN device in a network namespace of its own, whose packets a process delays. So TCP's real windows apply.
net.ipv4.tcp_rmem is that of Linux 6.1, but net.core.rmem_max is the machine's. It needs root. Ratios are to the first build.
"""

import argparse
import ctypes
import fcntl
import multiprocessing
import os
import select
import signal
import statistics
import struct
import time
from collections import deque
from contextlib import suppress
from pathlib import Path

from harness.broker import Broker, BrokerProcess
from harness.children import run

from .. import options
from ..case import Parser
from ..pipeline import Pipeline, flow, producer, send, subscribe
from ..processes import require
from ..servers import new_folder, running

NEAR, FAR = "192.0.2.1", "192.0.2.2"
CLONE_NEWNET, TUNSETIFF, TUN_WITHOUT_HEADER = 0x4000_0000, 0x4004_54CA, 0x1001
TOPIC, SIZE = "persistent://public/default/far", 50_000


def reflect(device: int, delay: float) -> None:
    """Returns each packet with its two addresses exchanged, which keeps the checksums valid."""
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    delayed: deque[tuple[float, bytes]] = deque()
    while True:
        select.select([device], [], [], max(0, delayed[0][0] - time.monotonic()) if delayed else None)
        with suppress(BlockingIOError):
            while packet := os.read(device, 16384):
                delayed.append((time.monotonic() + delay, packet[:12] + packet[16:20] + packet[12:16] + packet[20:]))
        while delayed and delayed[0][0] <= time.monotonic():
            os.write(device, delayed.popleft()[1])


def enter_namespace(round_trip_ms: int) -> None:
    require(ctypes.CDLL(None).unshare(CLONE_NEWNET) == 0, "a network namespace needs root")
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", b"far", TUN_WITHOUT_HEADER))
    for command in ("link set lo up", f"address add {NEAR} peer {FAR} dev far", "link set far up mtu 9000 txqueuelen 10000"):
        run("ip", *command.split())
    Path("/proc/sys/net/ipv4/tcp_rmem").write_text("4096 131072 6291456")
    multiprocessing.get_context("fork").Process(target=reflect, args=(device, round_trip_ms / 2000), daemon=True).start()


def rates(args: argparse.Namespace, vela: Path) -> list[float]:
    """Megabytes a second, from the first byte of a new connection."""
    count = args.megabytes * 10**6 // SIZE

    def timed(opening: list[bytes], data: bytes) -> float:
        with Pipeline(Broker(f"pulsar://{FAR}:{broker.port}", "")) as link:
            link.ask(opening)
            link.queue(data)
            began = time.monotonic()
            for _ in range(count):
                link.take(1)
            return float(args.megabytes / (time.monotonic() - began))

    with new_folder() as folder:
        broker = BrokerProcess(vela, folder / "data", folder / "log", arguments=[f"--memory-limit={args.limit_mib}M", "--sync=never"])
        broker.command[broker.command.index("--bind") + 1] = NEAR
        with running(broker):
            return [timed([subscribe(TOPIC, 2), producer(TOPIC)], send(bytes(SIZE)) * count), timed([subscribe(TOPIC)], flow(count))]


def main(arguments: list[str]) -> int:
    parser = Parser("long-link", __doc__)
    parser.add_argument("brokers", nargs="+", type=lambda path: Path(path).resolve(), metavar="VELA", help="a build of the broker")
    parser.add_argument("--round-trip-ms", type=options.positive, default=50, help="of the link")
    parser.add_argument("--limit-mib", type=options.positive, default=1024, help="the broker's memory")
    parser.add_argument("--megabytes", type=options.positive, default=200, help="in each direction")
    parser.runs(3)
    args = parser.parse_args(arguments)
    enter_namespace(args.round_trip_ms)
    runs = [[rates(args, vela) for vela in args.brokers] for _ in range(args.runs)]
    medians = [list(map(statistics.median, zip(*own, strict=True))) for own in zip(*runs, strict=True)]
    print("| build | producer, MB/s | ratio | consumer, MB/s | ratio |\n|---|---|---|---|---|")
    for vela, own in zip(args.brokers, medians, strict=True):
        print(f"| {vela} | " + " | ".join(f"{rate:.1f} | {rate / first:.2f}" for rate, first in zip(own, medians[0], strict=True)) + " |")
    return 0
