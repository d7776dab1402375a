"""Measures the broker's CPU time per message with TLS and without, on one core of the same broker, by turns.

Each message is published, delivered and acknowledged. The broker has the first CPU and the load generator the last.
"""

import argparse
import statistics
import uuid

from certificates import Authority

from ..case import Parser
from ..generator import generate
from ..servers import CPUS, new_folder, on_cpus, single_broker

LOADS = {
    "128 B, 20,000/s": "--size 128 --rate 20000",
    "128 B, flat out": "--size 128",
    "1 KiB, flat out": "--size 1K",
    "64 KiB, 1,000/s": "--size 64K --rate 1000 --window 16",
}


def measure(args: argparse.Namespace, load: str, **flags: object) -> tuple[float, float]:
    """Microseconds of the broker's CPU time per message, and messages per second."""
    result = generate(args.binaries / "vela-bench", f"publish --consume {load}", duration=args.seconds, warmup=args.seconds / 3,
                      topic_prefix=f"persistent://public/default/{uuid.uuid4().hex}", **flags)
    return result["cpu_seconds_per_million"]["broker"], result["work"]["messages_per_second"]


def main(arguments: list[str]) -> int:
    parser = Parser("tls", __doc__)
    parser.binaries()
    parser.seconds(3)
    parser.runs(3)
    args = parser.parse_args(arguments)
    with new_folder() as folder, on_cpus(CPUS[-1]):
        authority = Authority(folder)
        with single_broker(args.binaries / "vela", *authority.broker_arguments()) as broker:
            flags = {"broker_pid": broker.child.pid, "tls_trust_cert_path": authority.pem}
            print("| load | plain, µs | TLS, µs | ratio | plain, messages/s | TLS, messages/s |\n" + "|---" * 6 + "|")
            for title, load in LOADS.items():
                runs = [measure(args, load, url=broker.url, **flags) + measure(args, load, url=broker.url_tls, **flags)
                        for _ in range(args.runs)]
                plain, plain_rate, tls, tls_rate = map(statistics.median, zip(*runs, strict=True))
                print(f"| {title} | {plain:.2f} | {tls:.2f} | {tls / plain:.2f} | {plain_rate:,.0f} | {tls_rate:,.0f} |", flush=True)
    return 0
