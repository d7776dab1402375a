"""Processes that are started, waited for and stopped by their id. None outlives this program, however it ends."""

import ctypes
import pathlib
import re
import resource
import shutil
import signal
import subprocess
import sys
import time

from harness.children import spawn
from harness.polling import TimedOut, eventually
from harness.ready import parse_ready

STOP_SECONDS = 40


class Unable(Exception):
    """Something could not be carried out; its text says what."""


def require(holds: bool, otherwise: str) -> None:
    """Ends a measurement whose result would be wrong."""
    if not holds:
        raise Unable(otherwise)


def say(text):
    print(f"compare: {text}", file=sys.stderr, flush=True)


def cpu_list(text):
    """The processors of a list such as 0,2-3."""
    cpus = set()
    for part in text.split(","):
        first, _, last = part.partition("-")
        try:
            cpus.update(range(int(first), int(last or first) + 1))
        except ValueError:
            raise Unable(f"'{text}' is not a list of processors such as 0 or 0,2-3") from None
    return cpus


def cpu_seconds(pid: int) -> float:
    """The time for which the scheduler ran all threads of a process, ended ones too: the clock that vela-bench reads."""
    clock = ctypes.c_int()
    if ctypes.CDLL(None).clock_getcpuclockid(pid, ctypes.byref(clock)):
        raise Unable(f"cannot measure process {pid}: it has ended")
    return time.clock_gettime(clock.value)


def cpu_seconds_of_ended() -> float:
    """The same for all children that this program has waited for."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def proc_figure(pid: int, file: str, field: str) -> int:
    """The number after `FIELD:` in a file of /proc/PID."""
    found = re.search(rf"^{field}:\s*(\d+)", pathlib.Path(f"/proc/{pid}/{file}").read_text(), re.MULTILINE)
    if not found:
        raise Unable(f"cannot measure process {pid}: it has ended")
    return int(found[1])


def allow_open_files(needed: int = 0) -> None:
    """Raises the limit of this program, which its children inherit, as far as it may."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    require(most >= needed, f"{needed} open files are needed, and the limit is {most}: raise it (ulimit -Hn)")
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))


class Process:
    """A child in a session of its own, so that Ctrl-C reaches us alone. Output goes to files beside each other.

    `piped`: its standard input and output are pipes instead.
    """

    def __init__(self, command, output, cpus=None, piped=False):
        self.command, self.output = [str(part) for part in command], output
        if not shutil.which(self.command[0]):
            raise Unable(f"cannot start {self.command[0]}: it is missing or not executable")
        with open(f"{output}.out", "wb") as out, open(f"{output}.err", "wb") as err:
            streams = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0} if piped else {"stdin": subprocess.DEVNULL, "stdout": out}
            self.child = spawn(self.command, cpus or (), **streams, stderr=err)

    def running(self):
        return self.child.poll() is None

    def said(self):
        with open(f"{self.output}.out", errors="replace") as out:
            return out.read()

    def last_words(self, lines=8):
        text = self.said()
        with open(f"{self.output}.err", errors="replace") as err:
            text += err.read()
        return "\n".join(text.strip().splitlines()[-lines:])

    def wait(self, seconds):
        """Exit code; None if it still runs after so long."""
        try:
            return self.child.wait(seconds)
        except subprocess.TimeoutExpired:
            return None

    def stop(self, first=signal.SIGTERM):
        """Asks it to end, waits, and ends it if it does not."""
        if self.running():
            self.child.send_signal(first)
            if self.wait(STOP_SECONDS) is None:
                self.child.kill()
        self.child.wait()


class Server(Process):
    """A process that prints a ready line. `metrics`: /metrics is read each second of a run."""

    def __init__(self, command, output, cpus=None, metrics=True, patience=260):
        super().__init__(command, output, cpus)
        self.metrics = metrics
        try:
            self._await_ready(patience)
        except BaseException:
            self.stop()
            raise

    def _ready(self):
        found = parse_ready(self.said())
        if found:
            self.url, self.web_url = found.url, found.admin
            self.pid = found.pid or self.child.pid
        return bool(found)

    def _await_ready(self, patience):
        try:
            eventually(lambda: self._ready() or not self.running(), seconds=patience, pause=0.05)
        except TimedOut:
            raise Unable(f"{self.command[0]} was not ready after {patience} s:\n{self.last_words()}") from None
        if not self._ready():
            raise Unable(f"{self.command[0]} ended with {self.child.returncode} before it was ready:\n{self.last_words()}")


class LoggingServer(Server):
    """A server that was given its address, and is ready when its log on standard error has the words `ready`."""

    def __init__(self, command, output, cpus, url, ready):
        self.url, self.web_url, self.ready = url, None, ready
        super().__init__(command, output, cpus, metrics=False)

    def _ready(self):
        self.pid = self.child.pid
        with open(f"{self.output}.err", errors="replace") as err:
            return self.ready in err.read()


class External:
    """A broker that somebody else runs."""

    def __init__(self, url, web_url=None, pid=None):
        self.url, self.web_url, self.pid, self.metrics = url, web_url, pid, bool(web_url)

    def running(self):
        return True

    def stop(self):
        pass
