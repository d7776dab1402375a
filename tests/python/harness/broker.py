"""Starting and stopping the broker binary under test."""

import os
import re
import select
import signal
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Self
from urllib.parse import urlparse

from harness.children import START_LIMIT_SECONDS, STOP_LIMIT_SECONDS, spawn
from harness.ready import parse_ready

#: A release build serves on after a broken invariant, and a test that kills brokers would not miss one that has panicked.
INTERNAL_ERROR = re.compile(rb"broken invariant|internal error, the broker ends")


def series_values(lines: Sequence[str], name: str) -> list[float]:
    """The values of all series of a metric in the lines of a scrape."""
    return [float(line.split()[-1]) for line in lines if line.startswith((name + " ", name + "{"))]


class Broker:
    """Where a broker is reached: `url` and `admin`, and the parts of `url`."""

    def __init__(self, url: str, admin: str) -> None:
        self.url, self.admin = url, admin
        parts = urlparse(url)
        self.host, self.port = parts.hostname or "", parts.port or 6650

    def http(self, path: str, method: str = "GET", timeout: float = 60) -> str:
        """The text of an HTTP answer of the web port."""
        request = urllib.request.Request(self.admin + path, method=method)
        with urllib.request.urlopen(request, timeout=timeout) as answer:
            return answer.read().decode()

    def metric(self, name: str) -> float | None:
        """The value of a metric, summed over its labels; None when the broker does not publish it or has no /metrics."""
        try:
            text = self.http("/metrics")
        except urllib.error.URLError:
            return None
        values = series_values(text.splitlines(), name)
        return sum(values) if values else None

    def throttled(self, reason: str) -> tuple[int, ...]:
        """(times that connections began to be held for a reason, times that they were let go) since the start: counters, for whoever
        looks at what holds now looks too early or too late. They are a heartbeat old."""
        text = self.http("/metrics")
        return tuple(
            int(line.split()[-1]) for kind in ("holds", "releases") for line in text.splitlines()
            if line.startswith(f'vela_throttle_{kind}_total{{reason="{reason}"}} '))


class BrokerProcess(Broker):
    """A broker of our own. `start` and `kill` may be repeated on one data directory; with a fixed port clients find it again."""

    #: The name in the ready line.
    PROGRAM = "vela"

    def __init__(self, binary: str | Path, data_dir: Path, log_path: Path, cores: int = 1, port: int = 0, web_port: int = 0,
                 arguments: Sequence[str] = ()) -> None:
        self.data, self.log_path = data_dir, log_path
        self.log_start = 0
        self.process: subprocess.Popen[bytes] | None = None
        self.command = [
            str(binary), "broker", "--bind", "127.0.0.1", "--port", str(port), "--web-port", str(web_port),
            "--data-dir", str(data_dir), "--cores", str(cores), *arguments,
        ]

    def start(self) -> Self:
        """Starts the broker and returns when it has said on standard output that it accepts connections."""
        self.launch()
        return self.await_ready()

    def use(self, binary: Path) -> Self:
        """Later starts run another build."""
        self.command[self.command.index("broker") - 1] = str(binary)
        return self

    def launch(self) -> None:
        with open(self.log_path, "ab") as log:
            self.log_start = log.tell()
            self.process = spawn(self.command, stdout=subprocess.PIPE, stderr=log)

    def await_ready(self) -> Self:
        output = self.child.stdout
        assert output is not None
        deadline = time.monotonic() + START_LIMIT_SECONDS
        line, readable = b"", select.poll()
        readable.register(output, select.POLLIN)
        while not line.endswith(b"\n"):
            left = deadline - time.monotonic()
            if left <= 0:
                self.kill()
                raise RuntimeError(f"the broker was not ready within {START_LIMIT_SECONDS} s\n{self.log()}")
            if not readable.poll(left * 1000):
                continue
            byte = os.read(output.fileno(), 1)
            if not byte:
                code = self.child.wait(STOP_LIMIT_SECONDS)
                raise RuntimeError(f"the broker ended with {code} before it was ready\n{' '.join(self.command)}\n{self.log()}")
            line += byte
        ready = parse_ready(line.decode(errors="replace"))
        if not ready or ready.name != self.PROGRAM:
            self.kill()
            raise RuntimeError(f"the broker's first line must be its ready line, it is {line!r}")
        self.pid = ready.pid or self.child.pid
        self.url_tls, self.admin_tls = ready.url_tls, ready.admin_tls
        super().__init__(ready.url, ready.admin or "")
        return self

    @property
    def child(self) -> subprocess.Popen[bytes]:
        """The process of a broker that must have been started."""
        assert self.process is not None, "the broker is not started"
        return self.process

    @property
    def running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def kill(self) -> None:
        """kill -9: nothing in the process can still write after this returns."""
        if self.process is not None:
            self.process.kill()
            self.process.wait(STOP_LIMIT_SECONDS)
            assert self.process.stdout is not None
            self.process.stdout.close()
            self.process = None
            self.check_log()

    def check_log(self) -> None:
        """Fails if the broker has logged a fault of its own since its last start."""
        with suppress(FileNotFoundError), open(self.log_path, "rb") as log:
            log.seek(self.log_start)
            found = next(filter(INTERNAL_ERROR.search, log), None)
            assert found is None, f"{found!r}\n{self.log()}"

    def stop(self) -> int | None:
        """An orderly stop, and the exit code. A broker that does not end in time is killed and reported."""
        if self.process is None:
            return None
        self.process.send_signal(signal.SIGTERM)
        try:
            return self.process.wait(STOP_LIMIT_SECONDS)
        except subprocess.TimeoutExpired as error:
            raise RuntimeError(f"the broker did not stop within {STOP_LIMIT_SECONDS} s\n{self.log()}") from error
        finally:
            self.kill()

    def log(self, lines: int = 60) -> str:
        """The end of what the broker wrote to standard error."""
        try:
            with open(self.log_path, errors="replace") as log:
                return f"--- {self.log_path}\n" + "".join(log.readlines()[-lines:])
        except FileNotFoundError:
            return "(no log)"
