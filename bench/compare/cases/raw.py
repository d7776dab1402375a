"""Measures what a message, an idle connection and a start cost, with `vela-bench publish`, `idle` and `start`.

The broker has one core on the first CPU, and the load the second. Flags after `--` go to `vela-bench publish`.
Ends with 1 if a run is invalid.
"""

import argparse
from typing import Any

from .. import manifest, preparation, table
from ..case import MIB, Parser
from ..generator import Generator, generate
from ..processes import allow_open_files, require, say
from ..servers import BROKER_CPU, LOAD_CPU, leave_broker_cpu, on_cpus, other_server, single_broker

CONNECTIONS = 10_000
TITLES = ["", "messages/s", "broker s/M", "own s/M", "p50 ms", "p99 ms", "p99.9 ms", "max ms", "RSS MiB"]


def measure(args: argparse.Namespace, server: Any, command: str, *more: str, **flags: object) -> Any:
    """An invalid run is shown too."""
    with server as it, Generator(args.binaries / "vela-bench", command, *more, url=it.url, broker_pid=it.child.pid, cpu=LOAD_CPU,
                                 **flags) as load:
        say(f"{command} ...")
        return load.report(allows_invalid=True)


def cells(run: Any) -> list[str]:
    cpu, rss = run["cpu_seconds_per_million"], run["cost"]["broker_rss"]
    latencies = (f"{run['receipt_us'][rank] / 1000:.2f}" for rank in ("p50", "p99", "p999", "max"))
    return [f"{run['work']['messages_per_second']:.0f}", f"{cpu['broker'] or 0:.3f}", f"{cpu['own']:.3f}", *latencies,
            f"{rss['median'] / MIB:.1f}" if rss else "-"]


def main(arguments: list[str]) -> int:
    parser = Parser("raw", __doc__)
    parser.binaries()
    parser.add_argument("--duration", default="10", help="measured seconds of each row")
    parser.add_argument("--warmup", default="3", help="seconds of load before")
    parser.add_argument("--skip-build", action="store_true", help="do not run cargo; other --binaries imply it")
    parser.add_argument("flags", nargs="*", metavar="-- FLAG")
    args = parser.parse_args(arguments)
    if not args.skip_build and args.binaries == parser.get_default("binaries"):
        preparation.build(argparse.Namespace(vela=None, vela_bench=None))
    leave_broker_cpu()
    allow_open_files(CONNECTIONS + 500)
    vela, bench = args.binaries / "vela", args.binaries / "vela-bench"
    # Others' work on the same CPUs shows in every number but CPU time per message.
    say(f"load average before the run: {manifest.load_average()}")
    servers = {"null sink": other_server(bench, "sink"),
               **{f"--sync {sync}": single_broker(vela, f"--sync={sync}") for sync in ("never", "always")}}
    runs = {f"publish, {title}": measure(args, server, "publish", *args.flags, duration=args.duration, warmup=args.warmup)
            for title, server in servers.items()}
    print(table.lines([TITLES, *([title, *cells(run)] for title, run in runs.items())]), flush=True)
    runs["idle"] = measure(args, single_broker(vela), "idle", connections=CONNECTIONS, hold=5)
    with on_cpus(BROKER_CPU, LOAD_CPU):
        start, rss = generate(bench, "start", exec=vela, runs=5, cores=1), runs["idle"]["rss"]
    print(f"idle broker: {start['idle_rss'] / MIB:.1f} MiB RSS")
    print(f"{runs['idle']['connections']} idle connections: {rss['before'] / MIB:.1f} -> {rss['held'] / MIB:.1f} MiB RSS, "
          f"{rss['per_connection']:.0f} B each")
    print(f"start (median of {start['runs']}): {start['ready_ms']:.1f} ms to the ready line, "
          f"{start['connected_ms']:.1f} ms to CONNECTED, {start['stop_ms']:.1f} ms to stop")
    invalid = [f"{name}: {run['fault']}" for name, run in runs.items() if not run.get("valid", True)]
    require(not invalid, "\n".join(["INVALID", *invalid]))
    return 0
