"""Measures Vela as fast as a window allows, by turns with the bare loop, and prints medians as a table.

Each cell has messages a second, the server's CPU seconds per million, and the publish p99. Each measurement starts
its server anew on the first CPU; the load has the last. `two-cores` takes both, so only its CPU time says something.
"""

import argparse
import statistics
from collections.abc import Callable
from pathlib import Path
from typing import Any

from ..case import Parser
from ..generator import generate, publish_ms
from ..processes import allow_open_files
from ..servers import BROKER_CPU, CPUS, other_server, single_broker

#: How each is started from the directory of the programs.
SERVERS: dict[str, Callable[[Path], Any]] = {
    "bare-loop": lambda at: other_server(at / "vela-bench", "floor", "--log", "DIR"),
    "vela": lambda at: single_broker(at / "vela"),
    "unsynced": lambda at: single_broker(at / "vela", "--sync=never"),
    "two-cores": lambda at: single_broker(at / "vela", cpus=(BROKER_CPU, CPUS[-1]), cores=2),
}
KEYED = "run iot --quiet --rate 0 --topics 1 --applications 0"
TABLES = {
    "publish": {
        "128 B, window 1,024": "publish",
        "the same, and one consumer": "publish --consume",
        "1 KiB, 16 connections, window 256": "publish --size 1K --connections 16 --window 256",
        "1 KiB x 100 in a batch, window 64": "publish --size 1K --batch 100 --window 64",
    },
    "dispatch": {
        f"{kind} x {consumers:,}, {batching}": f"{KEYED} --subscription-type {kind} --consumers {consumers} {flags}"
        for batching, flags in (("unbatched", ""), ("batches of 100", "--batch 100 --window 64"))
        for kind, counts in (("exclusive", [1]), ("shared", [1, 10, 1000]), ("key-shared", [1, 10, 1000]))
        for consumers in counts
    },
}


def measure(server: str, load: str, options: argparse.Namespace) -> tuple[float, float, float]:
    """Messages a second, CPU seconds per million, and the publish p99 in milliseconds."""
    with SERVERS[server](options.binaries) as it:
        result = generate(options.binaries / "vela-bench", load, url=it.url, broker_pid=it.child.pid, cpu=CPUS[-1],
                          duration=options.seconds, warmup=options.seconds / 2)
    if load.startswith("run "):
        return result["delivery"]["messages_per_second"], result["broker"]["cpu_seconds_per_million"], publish_ms(result, "p99")
    cpu = result["cpu_seconds_per_million"]["broker"]
    return result["work"]["messages_per_second"], cpu, result["receipt_us"]["p99"] / 1000


def main(arguments: list[str]) -> int:
    parser = Parser("full-rate", __doc__)
    parser.add_argument("table", choices=TABLES)
    parser.add_argument("--servers", nargs="+", choices=SERVERS, default=["bare-loop", "vela"], help="the columns")
    parser.binaries()
    parser.seconds(3)
    parser.runs(3)
    options = parser.parse_args(arguments)
    allow_open_files()
    print(f"| | {' | '.join(options.servers)} |\n" + "|---" * (len(options.servers) + 1) + "|")
    for title, load in TABLES[options.table].items():
        rounds = [[measure(server, load, options) for server in options.servers] for _ in range(options.runs)]
        cells = []
        for runs in zip(*rounds, strict=True):
            rate, cpu, p99 = map(statistics.median, zip(*runs, strict=True))
            cells.append(f"{round(rate, -3):,.0f} at {cpu:.2f}, {p99:.1f} ms")
        print(f"| {title} | {' | '.join(cells)} |", flush=True)
    return 0
