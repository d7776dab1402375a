"""The Rust client beside the official Python client, whose core is C++: one producer or consumer each, with the same batching.

Without --broker a Vela is started. CPU is what the client's process used, in seconds per million messages.
Build `vela` and `vela-client` with --release first.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import time
from pathlib import Path

from ..case import Parser, need_official_client
from ..options import RELEASE, ROOT
from ..processes import cpu_seconds_of_ended
from ..servers import CPUS, single_broker

BATCH_MESSAGES, BATCH_BYTES, DELAY_MS = 1000, 128 << 10, 1


def python_produce(url: str, topic: str, size: int, count: int) -> float:
    import pulsar

    client = pulsar.Client(url, io_threads=1, logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error))
    producer = client.create_producer(
        topic, batching_enabled=True, batching_max_messages=BATCH_MESSAGES, batching_max_allowed_size_in_bytes=BATCH_BYTES,
        batching_max_publish_delay_ms=DELAY_MS, block_if_queue_full=True, max_pending_messages=50_000)
    payload, failed = b"x" * size, []

    def done(result: object, _: object) -> None:
        if result != pulsar.Result.Ok:
            failed.append(result)

    begun = time.monotonic()
    for _ in range(count):
        producer.send_async(payload, done)
    producer.flush()
    seconds = time.monotonic() - begun
    assert not failed, failed[0]
    client.close()
    return seconds


def python_consume(url: str, topic: str, size: int, count: int) -> float:
    import pulsar

    client = pulsar.Client(url, io_threads=1, logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error))
    begun = time.monotonic()
    consumer = client.subscribe(topic, "python", initial_position=pulsar.InitialPosition.Earliest, receiver_queue_size=1000)
    for _ in range(count):
        consumer.acknowledge(consumer.receive())
    seconds = time.monotonic() - begun
    client.close()
    return seconds


def measured(command: list[str]) -> tuple[float, float]:
    """The seconds that a child says it took, and the CPU seconds it used, without those for loading this program."""
    before = cpu_seconds_of_ended()
    output = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, timeout=170).stdout
    answer = json.loads(output.splitlines()[-1])
    seconds = answer["summary"]["seconds"] if "summary" in answer else answer["seconds"]
    return seconds, cpu_seconds_of_ended() - before - answer.get("start_cpu", 0)


def compare(args: argparse.Namespace, url: str) -> None:
    count = args.messages
    print("| | payload | messages/s | CPU s per million |")
    print("|---|---|---|---|")
    for size in args.sizes:
        runs: dict[tuple[str, str], list[tuple[float, float]]] = {}
        for number in range(args.runs):
            topics = {who: f"bench-{who}-{size}-{os.getpid()}-{number}" for who in ("rust", "python")}
            program = [str(args.client), "--url", url, "--json", "--quiet"]
            itself = [sys.executable, str(ROOT / "scripts/compare"), "client", "--child"]
            commands = {
                ("produce", "rust"): program + [
                    "produce", topics["rust"], "--size", str(size), "-n", str(count), "--batching-max-messages", str(BATCH_MESSAGES),
                    "--batching-max-bytes", str(BATCH_BYTES), "--batching-max-publish-delay", f"{DELAY_MS}ms"],
                ("produce", "python"): itself + ["produce", url, topics["python"], str(size), str(count)],
                ("consume", "rust"): program + [
                    "consume", topics["rust"], "-s", "rust", "-p", "earliest", "-n", str(count), "--hide-content", "-q", "1000"],
                ("consume", "python"): itself + ["consume", url, topics["python"], str(size), str(count)],
            }
            for what, command in commands.items():
                runs.setdefault(what, []).append(measured(command))
        for (action, who), figures in runs.items():
            seconds = statistics.median(seconds for seconds, _ in figures)
            cpu = statistics.median(cpu for _, cpu in figures)
            print(f"| {action}, {who} | {size} B | {count / seconds:,.0f} | {cpu / count * 1e6:.2f} |", flush=True)


def main(arguments: list[str]) -> int:
    parser = Parser("client", __doc__)
    parser.runs(3)
    parser.add_argument("--broker", metavar="URL", help="a broker that runs already")
    parser.add_argument("--vela", type=Path, default=RELEASE / "vela", help="the broker to start otherwise")
    parser.add_argument("--client", type=Path, default=RELEASE / "vela-client", help="the Rust client")
    parser.add_argument("--messages", type=int, default=1_000_000, help="of each run")
    parser.add_argument("--sizes", type=int, nargs="+", default=[128, 1024], help="bytes of payload")
    parser.add_argument("--child", nargs=5, help=argparse.SUPPRESS)
    args = parser.parse_args(arguments)
    need_official_client()
    if args.child:
        action, url, topic, size, count = args.child
        run = python_produce if action == "produce" else python_consume
        print(json.dumps({"start_cpu": time.process_time(), "seconds": run(url, topic, int(size), int(count))}))
    elif args.broker:
        compare(args, args.broker)
    else:
        with single_broker(args.vela, cpus=CPUS) as broker:
            compare(args, broker.url)
    return 0
