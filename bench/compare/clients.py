"""Runs a load under an official client (bench/peers/go, bench/peers/apache-kafka), and measures the broker meanwhile.

A load connects, says `ready`, and stays for any number of rounds, so that a JVM keeps its compiled code. A line `LEAD MEASURED RATE` on
its standard input starts a round; the times are milliseconds. It says `begin` and `end` around the measured window, waits for what is
outstanding, writes its records (records.py) and says `done SENT STRANGE`.
"""

import argparse
import pathlib
import select
import time
import tomllib
from collections.abc import Callable

from . import manifest, options, peer_programs, records
from .load import GRACE_SECONDS, Result
from .peer_plan import KAFKA, WORKLOADS, Setup
from .processes import Process, Unable, cpu_list, cpu_seconds

SCENARIO = options.ROOT / "bench" / "scenarios" / "iot.toml"
SHAPE = ("size", "clients", "topics", "devices", "window")
PATIENCE_MS = 10_000
# The load's log is for what goes wrong. Its heap neither grows nor takes page faults while it measures.
JAVA_FLAGS = ["-Xms1G", "-Xmx1G", "-XX:+AlwaysPreTouch", "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"]


def program(setup: Setup) -> list[str]:
    if setup.server != KAFKA:
        return [str(peer_programs.go_program("load"))]
    kafka = peer_programs.kafka()
    return [kafka.java, *JAVA_FLAGS, "-cp", f"{kafka.load_classes}:{kafka.jars}/*", "Load"]


def flags(args: argparse.Namespace, setup: Setup, url: str) -> list[str]:
    """The shape is that of the scenario `iot`, with the changes of the workload."""
    scenario = tomllib.loads(SCENARIO.read_text())
    values = {"url": url, "tick-us": args.load_tick_us, "patience-ms": PATIENCE_MS}
    values |= {key: scenario[key] for key in SHAPE} | dict(WORKLOADS[args.workload].shape)
    return [*setup.flags, *(word for name, value in values.items() for word in (f"--{name}", str(value)))]


def resident(pid: int) -> int:
    return int((manifest.first_value(f"/proc/{pid}/status", "VmRSS") or "0").split()[0]) << 10


class Client(Process):
    """A load that is ready for its rounds."""

    def __init__(self, command: list[str], output: pathlib.Path, cpus: str, broker_pid: int) -> None:
        self.broker_pid, self.records = broker_pid, output.with_suffix(".records")
        super().__init__([*command, "--records", self.records], output, cpu_list(cpus), piped=True)
        try:
            self._await("ready", 0)
        except BaseException:
            self.stop()
            raise

    def round(self, lead: float, seconds: float, rate: int) -> Result:
        try:
            self.child.stdin.write(f"{round(lead * 1000)} {round(seconds * 1000)} {rate}\n".encode())
        except BrokenPipeError:
            raise Unable(f"the load has ended by itself:\n{self.last_words()}") from None
        self._await("begin", lead)
        before, sizes = self._clocks(), []
        self._await("end", seconds, lambda: sizes.append(resident(self.broker_pid)))
        wall, broker, load = (after - earlier for after, earlier in zip(self._clocks(), before, strict=True))
        recorded = records.parse(self._await("done", 0), self.records.read_bytes())
        self.records.unlink()
        return records.judge(recorded, records.Usage(broker / wall, load / wall, max(sizes)), rate, lead, seconds)

    def stop(self) -> None:  # type: ignore[override]
        super().stop()
        self.child.stdin.close()
        self.child.stdout.close()

    def _clocks(self) -> tuple[float, float, float]:
        return time.monotonic(), cpu_seconds(self.broker_pid), cpu_seconds(self.child.pid)

    def _await(self, word: str, seconds: float, each_second: Callable[[], None] = lambda: None) -> str:
        """The load's next line, which begins with `word` and is expected after `seconds`."""
        end = time.monotonic() + seconds + GRACE_SECONDS
        while time.monotonic() < end:
            each_second()
            if select.select([self.child.stdout], [], [], 1)[0]:
                line = self.child.stdout.readline().decode(errors="replace").strip()
                if line.split()[:1] == [word]:
                    return line
                raise Unable(f"the load {f'said {line!r}' if line else 'ended'} before '{word}':\n{self.last_words(3)}")
        raise Unable(f"the load did not say '{word}' within {seconds + GRACE_SECONDS:.0f} s:\n{self.last_words(3)}")
