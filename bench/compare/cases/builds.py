"""Measures the CPU time per message of several builds of the broker, by turns: plain, with TLS, and over WebSocket.

The first two loads publish, deliver and acknowledge messages of 128 B at full speed. The third publishes them, with 100 pending.
The broker has the first CPU and the load the last. Ratios are to the first build.
"""

import argparse
import statistics
import time
import uuid
from pathlib import Path

from certificates import Authority
from harness.broker import BrokerProcess
from helpers.raw_websocket import WebSocket, encoded

from ..case import Parser
from ..processes import cpu_seconds
from ..servers import CPUS, new_folder, on_cpus, single_broker
from .tls import measure

LOADS = ("plain", "TLS", "WebSocket")
PENDING = 100


def websocket_cost(broker: BrokerProcess, seconds: float) -> float:
    """Microseconds of the broker's CPU time per publish."""
    socket = WebSocket(f"{broker.admin}/ws/v2/producer/persistent/public/default/{uuid.uuid4().hex}")
    message = {"payload": encoded(bytes(128))}
    before, end, count = cpu_seconds(broker.child.pid), time.monotonic() + seconds, 0
    while time.monotonic() < end:
        for _ in range(PENDING):
            socket.send(message)
        for _ in range(PENDING):
            if (answer := socket.receive())["result"] != "ok":
                raise RuntimeError(f"a publish failed: {answer}")
        count += PENDING
    spent = cpu_seconds(broker.child.pid) - before
    socket.close()
    return spent / count * 1e6


def costs(args: argparse.Namespace, vela: Path, authority: Authority) -> list[float]:
    with single_broker(vela, *authority.broker_arguments()) as broker:
        flags = {"broker_pid": broker.child.pid, "tls_trust_cert_path": authority.pem}
        binary = [measure(args, "--size 128", url=url, **flags)[0] for url in (broker.url, broker.url_tls)]
        return [*binary, websocket_cost(broker, args.seconds)]


def main(arguments: list[str]) -> int:
    parser = Parser("builds", __doc__)
    parser.add_argument("brokers", nargs="+", type=lambda path: Path(path).resolve(), metavar="VELA", help="a build of the broker")
    parser.binaries()
    parser.seconds(3)
    parser.runs(5)
    args = parser.parse_args(arguments)
    with new_folder() as folder, on_cpus(CPUS[-1]):
        authority = Authority(folder)
        runs = [[costs(args, vela, authority) for vela in args.brokers] for _ in range(args.runs)]
    medians = [list(map(statistics.median, zip(*own, strict=True))) for own in zip(*runs, strict=True)]
    print("| build | " + " | ".join(f"{load}, µs | ratio" for load in LOADS) + " |\n" + "|---" * (1 + 2 * len(LOADS)) + "|")
    for vela, own in zip(args.brokers, medians, strict=True):
        print(f"| {vela} | " + " | ".join(f"{cost:.2f} | {cost / first:.2f}" for cost, first in zip(own, medians[0], strict=True)) + " |")
    return 0
