"""Runs in a guest: publishes, sorts, kills, reads cold and overloads a broker in a control group of version 2."""

import argparse
import json
import random
import socket
import struct
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from compare.control_group import charged_bytes
from compare.pipeline import Pipeline, flow, producer, push, send, subscribe
from guest import DATA, SCRATCH
from harness.broker import BrokerProcess
from harness.children import run
from harness.polling import eventually
from helpers.raw_websocket import WebSocket

GROUP = Path("/sys/fs/cgroup/vela")
BACKLOG, FLOODED, QUIET = (f"persistent://{name}" for name in ("public/default/backlog", "public/default/flooded", "quiet/default/t"))
PAYLOADS = [random.Random(number).randbytes(20_000) for number in range(500)]
#: An emulated CPU is about ten times slower than a real one.
PATIENCE = 60
OVERLOAD_SECONDS = 10


def limited_broker(args: argparse.Namespace) -> BrokerProcess:
    GROUP.mkdir()
    (GROUP / "memory.max").write_text(f"{args.limit_mib}M")
    (GROUP / "cpu.max").write_text(f"{args.cpu_quota} 100000")
    broker = BrokerProcess(SCRATCH / "vela", DATA / "data", SCRATCH / "log", args.cores, arguments=[
        "--segment-cleaning-interval-seconds=1", "--managed-ledger-cache-size-mb=4", "--segment-size-mb=8", f"--sync={args.sync}",
        "--keep-alive-interval-seconds=3600", "--expose-topic-level-metrics-in-prometheus=false"])
    broker.command[:0] = ["sh", "-c", f'echo $$ >{GROUP}/cgroup.procs && ulimit -l {args.locked_kib} && exec "$@"', "sh",
                          "setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"]
    return broker


def call(broker: BrokerProcess, method: str, path: str, body: object) -> None:
    request = urllib.request.Request(f"{broker.admin}/admin/v2/{path}", json.dumps(body).encode(), {"Content-Type": "application/json"},
                                     method=method)
    urllib.request.urlopen(request, timeout=PATIENCE).close()


def publish(broker: BrokerProcess) -> None:
    call(broker, "PUT", "tenants/quiet", {"allowedClusters": ["standalone"]})
    call(broker, "PUT", "namespaces/quiet/default", {})
    with Pipeline(broker, patience=PATIENCE) as link:
        link.ask([subscribe(BACKLOG), producer(BACKLOG, 2)])
        link.ask([send(payload, 2) for payload in PAYLOADS])


def sort(broker: BrokerProcess) -> None:
    eventually(lambda: broker.metric("vela_tables"), "the backlog is sorted", PATIENCE, pause=1)


def reader(broker: BrokerProcess, name: str) -> Pipeline:
    link = Pipeline(broker, patience=PATIENCE)
    link.ask([subscribe(BACKLOG, subscription=name, subType="Exclusive", durable=False)])
    return link


def read_backlog(link: Pipeline) -> None:
    with link:
        assert all(map(bytes.endswith, link.take(len(PAYLOADS)), PAYLOADS)), "a message is wrong"


def kill(broker: BrokerProcess) -> None:
    broker.kill()
    broker.start()


def read_cold(broker: BrokerProcess) -> None:
    link = reader(broker, "cold")
    link.queue(flow(len(PAYLOADS)))
    read_backlog(link)


def serve_other_tenant(broker: BrokerProcess, payload: bytes = b"quiet") -> None:
    """One new client after the other publishes and consumes."""
    end, peak, waits = time.monotonic() + OVERLOAD_SECONDS, 0, list[float]()
    while time.monotonic() < end or len(waits) < 3:
        time.sleep(0.5)
        began = time.monotonic()
        with Pipeline(broker, patience=PATIENCE) as link:
            link.ask([subscribe(QUIET, subscription=str(began), initialPosition="Latest", durable=False), producer(QUIET, 2)])
            assert any(each.endswith(payload) for each in link.exchange(flow(1) + send(payload, 2), 2))
        waits.append(time.monotonic() - began)
        peak = max(peak, charged_bytes(GROUP))
    print(f"peak {peak >> 20} MiB; the longest of {len(waits)} visits of another tenant took {max(waits):.1f} s")
    assert 0 < peak < int((GROUP / "memory.max").read_text())


def flood(broker: BrokerProcess, connections: int) -> None:
    """At full speed, which lets the buffers of the sockets grow, and then against a publish rate, which fills them."""
    with ExitStack() as stack:
        links, stop = [stack.enter_context(Pipeline(broker, patience=PATIENCE)) for _ in range(connections)], threading.Event()
        for link in links:
            link.ask([producer(FLOODED)])
            link.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 200_000)
            link.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        pushing = stack.enter_context(ThreadPoolExecutor()).submit(push, links, stop)
        stack.callback(stop.set)
        serve_other_tenant(broker)
        call(broker, "POST", "namespaces/public/default/publishRate", {"publishThrottlingRateInByte": 10**6})
        serve_other_tenant(broker)
    pushing.result()


def freeze(broker: BrokerProcess, connections: int) -> None:
    """Readers ask for the backlog and read nothing. A few more do so over WebSocket."""
    with ExitStack() as stack:
        links = [stack.enter_context(reader(broker, f"frozen{number}")) for number in range(connections)]
        for _ in range(connections // 100):
            stack.callback(WebSocket(f"{broker.admin}/ws/v2/reader/{BACKLOG.replace(':/', '')}?messageId=earliest").socket.close)
        for link in links:
            link.socket.send(flow(len(PAYLOADS)))
        delivered = None
        while delivered != (delivered := (broker.metric("vela_bytes_out_total") or 0) // (8 << 20)):
            serve_other_tenant(broker, PAYLOADS[0])


def hang_volume(broker: BrokerProcess) -> None:
    """A read of a suspended volume is reported, and ends when the volume returns."""
    def health() -> str:
        try:
            return broker.http("/admin/v2/brokers/health")
        except urllib.error.HTTPError as error:
            return error.read().decode()

    kill(broker)
    link = reader(broker, "hanging")
    run("dmsetup", "suspend", "--nolockfs", "--noudevsync", "volume")
    link.socket.send(flow(len(PAYLOADS)))
    eventually(lambda: "ERROR A read of shard" in broker.log(), "the stall is logged", 2 * PATIENCE, pause=1)
    assert "has made no progress" in health()
    assert "A read of shard" in broker.http("/admin/v2/brokers/why")
    assert broker.metric("vela_stalled_operations")
    run("dmsetup", "resume", "--noudevsync", "volume")
    read_backlog(link)
    eventually(lambda: health() == "ok", "the broker is healthy again", PATIENCE, pause=1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    defaults = {"limit-mib": 128, "cores": 2, "cpu-quota": "max", "locked-kib": 8192, "connections": 1000, "sync": "always",
                "steps": "publish sort kill read flood freeze kill read"}
    for name, value in defaults.items():
        parser.add_argument(f"--{name}", type=type(value), default=value)
    args = parser.parse_args()
    steps: dict[str, Callable[[BrokerProcess], None]] = {
        "publish": publish, "sort": sort, "kill": kill, "read": read_cold, "hang": hang_volume,
        "flood": lambda broker: flood(broker, args.connections), "freeze": lambda broker: freeze(broker, args.connections)}
    broker = limited_broker(args).start()
    try:
        for step in args.steps.split():
            print(f"{time.monotonic():.0f} s: {step}")
            steps[step](broker)
            assert broker.running, "the broker has ended"
        broker.check_log()
    finally:
        print(broker.log(8), (GROUP / "memory.events").read_text().split(), sep="")


if __name__ == "__main__":
    main()
