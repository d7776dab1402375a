"""A broker with a memory limit, and the rows that all cases with one have."""

import argparse
import subprocess
import threading
import time
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from harness.broker import BrokerProcess

from . import options
from .case import MIB, Case, Parser
from .control_group import PREFIX, ControlGroup, charged_bytes, own_group
from .processes import Unable, proc_figure, require
from .servers import BROKER_CPU, PATIENCE, new_folder, on_cpus, running

SETTINGS = ["--broker-delete-inactive-topics-enabled=false", "--metrics-servlet-timeout-ms=0"]
LONGEST_TURN = "vela_core_longest_turn_cpu_seconds"
TURN_MS_MAX = 10
WATCH_SECONDS = 0.02


class MemoryWatch(threading.Thread):
    """Samples the memory of a process until it ends: all that its group is charged, if it has one of ours, or else its private memory."""

    def __init__(self, child: subprocess.Popen[bytes], kill_above_mib: float) -> None:
        super().__init__(daemon=True)
        self.child, self.peak_mib, self._kill_above_mib = child, 0.0, kill_above_mib
        self.start()

    def _sample_mib(self) -> float:
        private = proc_figure(self.child.pid, "status", "RssAnon") / 1024
        group = own_group(Path(f"/proc/{self.child.pid}/cgroup").read_text())
        return charged_bytes(group[0]) / MIB if group and group[0].name.startswith(PREFIX) else private

    def run(self) -> None:
        # Each of these errors means that the process has ended.
        with suppress(Unable, OSError):
            while self.child.returncode is None:
                self.peak_mib = max(self.peak_mib, self._sample_mib())
                if self.peak_mib > self._kill_above_mib:
                    self.child.kill()
                time.sleep(WATCH_SECONDS)


class LimitedBroker(BrokerProcess):
    """`peak_mib` is the highest sample of its memory since its last start. `enforcement` says what limits it."""

    def __init__(self, vela: Path, folder: Path, flags: Sequence[str], limit_mib: int, group: ControlGroup | None) -> None:
        super().__init__(vela, folder / "data", folder / "log", arguments=[*SETTINGS, *flags])
        self._kill_above_mib = float("inf") if group else limit_mib
        self._watch: MemoryWatch | None = None
        if group:
            self.command[:0] = group.launcher()
            self.enforcement = f"a control group of {limit_mib} MiB"
        else:
            self.command.append(f"--memory-limit={limit_mib}M")
            self.enforcement = f"no control group: --memory-limit, and kill -9 above {limit_mib} MiB of RssAnon"

    @property
    def peak_mib(self) -> float:
        return self._watch.peak_mib if self._watch else 0

    def launch(self) -> None:
        super().launch()
        self._watch = MemoryWatch(self.child, self._kill_above_mib)

    def kill(self) -> None:
        super().kill()
        if self._watch:
            self._watch.join()

    def require_alive(self) -> None:
        require(self.running, f"the broker ended with {self.child.returncode} at {self.peak_mib:.0f} MiB")

    def crash(self) -> float:
        """kill -9 and a start. Returns the monotonic time at which the start began."""
        self.require_alive()
        self.kill()
        began = time.monotonic()
        with on_cpus(BROKER_CPU):
            self.start()
        return began

    def metric(self, name: str) -> float | None:
        """The first series of that name. The rest of the scrape, which may be long, is not read."""
        with urllib.request.urlopen(f"{self.admin}/metrics", timeout=PATIENCE) as lines:
            starts = (f"{name} ".encode(), f"{name}{{".encode())
            return next((float(line.split()[-1]) for line in lines if line.startswith(starts)), None)


def limit_options(parser: argparse.ArgumentParser, default_mib: int) -> None:
    parser.add_argument("--limit-mib", type=options.positive, default=default_mib, help="the broker's memory")
    parser.add_argument("--no-control-group", action="store_true", help="use --memory-limit and watch the process")


def limited_parser(name: str, method: str | None, default_mib: int) -> Parser:
    """The options that `limited_broker` needs."""
    parser = Parser(name, method)
    parser.broker()
    parser.vela_arguments()
    limit_options(parser, default_mib)
    return parser


@contextmanager
def limited_broker(args: argparse.Namespace, *flags: str) -> Iterator[LimitedBroker]:
    """If the block fails because the broker has died, the error says that."""
    with ExitStack() as stack:
        group = None if args.no_control_group else ControlGroup.create(args.limit_mib * MIB)
        if group:
            stack.callback(group.remove)
        folder = stack.enter_context(new_folder(args.dir))
        broker = stack.enter_context(running(LimitedBroker(args.vela, folder, [*flags, *args.vela_arguments], args.limit_mib, group)))
        try:
            yield broker
        except Exception:
            if broker.process:
                # Its sockets close before it can be waited for.
                with suppress(subprocess.TimeoutExpired):
                    broker.child.wait(1)
                broker.require_alive()
            raise
        broker.require_alive()


class LimitedCase(Case):
    def limit_rows(self, broker: LimitedBroker, phase: str) -> None:
        """The peak of memory and the longest turn since the broker's last start."""
        seconds = broker.metric(LONGEST_TURN)
        self.row(f"{phase}: peak of memory", broker.enforcement, f"{broker.peak_mib:.0f} MiB", broker.running)
        self.row(f"{phase}: longest turn", f"at most {TURN_MS_MAX} ms of CPU",
                 "this build does not tell" if seconds is None else f"{seconds * 1000:.1f} ms",
                 None if seconds is None else seconds * 1000 <= TURN_MS_MAX)
