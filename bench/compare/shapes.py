"""What `disk` and `omb` share: one shape of load on each build and on its references, by turns."""

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from harness.broker import BrokerProcess
from harness.polling import eventually

from .case import Case, Parser, program
from .generator import Generator, Watch, publish_ms
from .plan import by_turns
from .processes import Server, proc_figure
from .servers import LOAD_CPU, PATIENCE, other_server, require_free_space, single_broker

Figures = dict[str, float]
AnyServer = BrokerProcess | Server

PREFIX = "persistent://public/default/shape"
#: What a load has unless its shape says otherwise.
PLAIN = {"size": 1024, "devices": 0, "rate": 0, "warmup": 0, "subscriptions": 0, "subscription_type": "exclusive"}
RATE, WRITTEN = "MB/s", "bytes written for a byte"


def disk_bytes(server: AnyServer, direction: str) -> int:
    """`direction` is read or write. What the page cache serves does not count."""
    return proc_figure(server.child.pid, "io", f"{direction}_bytes")


def await_quiet_disk(server: AnyServer) -> None:
    def is_quiet() -> bool:
        before = disk_bytes(server, "read") + disk_bytes(server, "write")
        time.sleep(1.5)
        return disk_bytes(server, "read") + disk_bytes(server, "write") - before < 128 << 10

    eventually(is_quiet, "the server has stopped reading and writing", PATIENCE, pause=0)


def percentiles(report: Any) -> Figures:
    return {f"publish {rank} ms": publish_ms(report, rank) for rank in ("p50", "p99")}


def labelled(label: str, figures: Figures) -> Figures:
    return {f"{label}: {title}": value for title, value in figures.items()}


class Shapes(Case):
    """The columns of the table are the builds and the references; a row is one figure of one shape."""

    def compare(self, shape: str, one_run: Callable[[Path], Figures], references: Mapping[str, Callable[[], Figures]]) -> None:
        builds = {"vela": self.args.vela, "beside": self.args.beside}
        variants: dict[str, Callable[[], Figures]] = {name: partial(one_run, path) for name, path in builds.items() if path}
        variants.update(references)
        for name in by_turns(variants, 1 if self.args.quick else self.args.runs):
            with self.attempt(f"{shape}, {name}"):
                self.medians.add(name, labelled(shape, variants[name]()))

    def seconds(self, usual: float = 10) -> float:
        return float(self.args.seconds or (2 if self.args.quick else usual))

    def warmup(self) -> float:
        return 1 if self.args.quick else 4

    @contextmanager
    def broker(self, vela: Path, *flags: str) -> Iterator[BrokerProcess]:
        with single_broker(vela, "--broker-delete-inactive-topics-enabled=false", *flags, parent=self.args.dir) as broker:
            yield broker

    def on_bare_loop(self, measure: Callable[[AnyServer], Figures]) -> Figures:
        with other_server(self.args.bench, "floor", "--log", "DIR", parent=self.args.dir) as server:
            return measure(server)

    def load(self, server: AnyServer, command: str, flags: Mapping[str, object]) -> Generator:
        usual = {"url": server.url, "broker_pid": server.child.pid, "cpu": LOAD_CPU, "topic_prefix": PREFIX, "patience": 60}
        return Generator(self.args.bench, command, **{**usual, **flags})

    def publish(self, server: AnyServer, flags: Mapping[str, object], watch: Watch = lambda: None) -> Any:
        """The report of a valid run, and under WRITTEN what the server wrote meanwhile, the warm-up included."""
        def look() -> None:
            require_free_space(self.args.dir)
            watch()

        before = disk_bytes(server, "write")
        with self.load(server, "run iot --quiet --same-topics", {**PLAIN, **flags}) as load:
            report = load.report(look)
        payload = report["publish"]["acknowledged"] * report["settings"]["size"]
        return report | {WRITTEN: (disk_bytes(server, "write") - before) / payload}


def shapes_parser(name: str, method: str | None, shapes: list[str]) -> Parser:
    parser = Parser(name, method)
    parser.rows(shapes)
    parser.programs()
    parser.add_argument("--beside", type=program, metavar="PATH", help="a second broker, which takes turns with --vela")
    parser.runs(5)
    parser.seconds(None)
    parser.add_argument("--quick", action="store_true", help="a trial: one run whatever --runs says, of 2 s and with small backlogs")
    return parser
