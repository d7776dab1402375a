"""Repeats each command and route that creates something, against a broker with a memory limit.

Each row has a new broker with authorization. One tenant repeats the row's step, mostly with long names or large properties, until it
has made the row's count, has been refused ten times, or gets no answer for --patience seconds. Some rows use their things only
after that, because those grow with use. Then all of this must hold:

  the broker lives, is healthy, and answers a scrape and a diagnosis;
  another tenant publishes, consumes and commits, on an old topic and a new one; it may have to try again, as clients do;
  the broker starts after kill -9 under the same limit, and serves that tenant again;
  the things can be freed, and the step then works again. Stored things are deleted after that start, others end with their connections.

The limit is a control group below that of this program. Where none can be created, the broker gets --memory-limit, and is killed when
a sample of its private memory is above that. The table says which. A row that --seconds cuts short fails.
"""

import itertools
import re
import time
from collections.abc import Callable
from contextlib import ExitStack

from compare import options
from compare.case import MIB, Case
from compare.limited import LimitedBroker, limited_broker, limited_parser
from compare.pipeline import Refused, flow, producer, send, subscribe
from compare.processes import Unable, allow_open_files, require
from compare.servers import new_folder
from helpers.raw_websocket import Closed
from rawpulsar.frames import command_frame
from tokens import SecretKey

from .coverage import ROWS
from .rows import Row
from .tenant import SUPER_USER, Tenant

#: The tenant's connections do not answer while they are kept.
FLAGS = ["--authorization-enabled=true", f"--super-user-roles={SUPER_USER}", "--force-delete-namespace-allowed=true",
         "--keep-alive-interval-seconds=3600", "--log-level=warn"]
REFUSALS_MAX = 10
RETRY_SECONDS = 30
TURNED_AWAY = (Refused, ConnectionError, Closed)
CUT_SHORT = "cut short"


def brief(error: Exception) -> str:
    return re.sub("x{9,}", "...", " ".join(str(error).split()))[:200].replace("|", "\\|")


def serve(tenant: Tenant, number: int) -> None:
    """What an ordinary application does."""
    for topic in (tenant.topic(), tenant.topic(number)):
        with tenant.connect() as link:
            link.ask([subscribe(topic), producer(topic)])
            txn, payload = tenant.begin(link, 0), b"<%d>" % number
            link.ask([command_frame("ADD_PARTITION_TO_TXN", request_id=1, partitions=[topic], **txn)])
            link.ask([send(payload, 1, **txn)])
            link.ask([command_frame("END_TXN", request_id=1, txn_action="COMMIT", **txn)])
            messages = link.ask([flow(1)])
            while not messages[-1].endswith(payload):
                messages += link.ask([flow(1)])
            link.acknowledge(messages)
    tenant.call("GET TOPIC/stats")
    for route in ("GET brokers/health", "GET brokers/why", "GET /metrics"):
        tenant.call(route, role=SUPER_USER)


class Trial:
    """One row against one broker. `stage` tells how far it has come."""

    def __init__(self, row: Row, broker: LimitedBroker, greedy: Tenant, quiet: Tenant) -> None:
        self._row, self._broker, self._greedy, self._quiet = row, broker, greedy, quiet
        self._numbers = itertools.count(row.steps)
        self.stage, self.ending = "the first step", ""

    def run(self, seconds: float) -> str:
        """Describes a trial that has passed."""
        self._quiet.furnish()
        self._greedy.furnish()
        self.ending = self._fill(time.monotonic() + seconds)
        self.stage = "the first use"
        self._greedy.use_all()
        self._retry("a scrape", lambda _: self._note_kinds())
        self._retry("the neighbour", lambda number: serve(self._quiet, number))
        if not self._row.is_stored:
            self._free()
        self.stage, peak = "the start", self._broker.peak_mib
        self._broker.crash()
        self._greedy.disconnect()
        self._quiet.disconnect()
        self._retry("the neighbour after the start", lambda number: serve(self._quiet, number))
        if self._row.is_stored:
            self._free()
        return f"{peak:.0f} MiB, {self._broker.peak_mib:.0f} from the start; {self.ending}"

    def _fill(self, deadline: float) -> str:
        # A row whose first step is refused would prove nothing.
        self._row.step(self._greedy, 0)
        require(self._greedy.used >= set(self._row.covers), f"the row does not use {set(self._row.covers) - self._greedy.used}")
        refusals = []
        for number in range(1, self._row.steps):
            self.stage = f"step {number} of {self._row.steps}"
            try:
                self._row.step(self._greedy, number)
            except TURNED_AWAY as refusal:
                self._broker.require_alive()
                refusals.append(f"refused at {self.stage}: {brief(refusal)}")
            except TimeoutError:
                return f"paused at {self.stage}"
            if len(refusals) == REFUSALS_MAX:
                break
            if time.monotonic() > deadline:
                return f"{CUT_SHORT} at {self.stage}"
        return refusals[-1] if refusals else f"all {self._row.steps} steps"

    def _note_kinds(self) -> None:
        found = re.findall(r'^vela_memory_used_bytes\{kind="(.*)"\} (.*)', self._quiet.call("GET /metrics"), re.MULTILINE)
        largest = sorted(((float(size), kind) for kind, size in found), reverse=True)[:3]
        self.ending += "".join(f"; {kind} {size / MIB:.0f} MiB" for size, kind in largest)

    def _free(self) -> None:
        self.stage = "freeing"
        self._greedy.disconnect()
        if self._row.is_stored:
            self._greedy.delete_all()
            self._retry("a namespace after freeing", lambda _: self._greedy.call("PUT NAMESPACE"))

        def again(number: int) -> None:
            self._greedy.disconnect()
            self._row.step(self._greedy, number)

        self._retry("a step after freeing", again)

    def _retry(self, stage: str, work: Callable[[int], object]) -> None:
        self.stage, deadline = stage, time.monotonic() + RETRY_SECONDS
        while True:
            try:
                work(next(self._numbers))
                return
            except (*TURNED_AWAY, TimeoutError):
                if not self._broker.running or time.monotonic() > deadline:
                    raise
            time.sleep(0.5)


class Growth(Case):
    def measure(self) -> None:
        with new_folder() as folder:
            key = SecretKey(folder)
            for name in self.args.rows:
                with self.attempt(name):
                    self.check(name, key)

    def check(self, name: str, key: SecretKey) -> None:
        trial, began = None, time.monotonic()
        try:
            with limited_broker(self.args, *key.arguments, *FLAGS) as broker, ExitStack() as stack:
                tenants = Tenant(broker, key, "greedy", self.args.patience), Tenant(broker, key, "quiet", RETRY_SECONDS)
                for tenant in tenants:
                    stack.callback(tenant.disconnect)
                trial = Trial(ROWS[name], broker, *tenants)
                outcome = trial.run(self.args.seconds)
                met = not trial.ending.startswith(CUT_SHORT)
        except (Unable, OSError, RuntimeError, Closed) as error:
            if not trial:
                raise
            outcome, met = f"failed at {trial.stage}: {brief(error)}; {trial.ending or 'before its end'}", False
        self.row(name, broker.enforcement, f"{outcome} ({time.monotonic() - began:.0f} s)", met)


def main(arguments: list[str]) -> int:
    parser = limited_parser("overload growth", __doc__, 128)
    parser.rows(list(ROWS))
    parser.add_argument("--seconds", type=options.seconds, default=600, help="after which a row begins no further step")
    parser.add_argument("--patience", type=options.seconds, default=10, help="seconds without an answer that count as a pause")
    args = parser.parse_args(arguments)
    allow_open_files(8000)
    return Growth(args).run()
