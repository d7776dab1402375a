"""Measures what a deep backlog costs a real broker, and prints a Markdown table.

    scripts/compare deep-backlog --before OLDER_VELA            every row but `billion`
    scripts/compare deep-backlog --rows memory start            some rows
    scripts/compare deep-backlog --scale 0.01 --rest 2          a trial

The broker has one core on the first CPU and --buffer-memory 128; the load has the second. Messages have 64 bytes and go to 2,000
topics in turn, unbatched. Each topic has a subscription that nobody reads. One directory is filled to 10 million
messages and then to 100 million, and serves most rows. "At rest" is --rest seconds after the last publish, and no
sooner than vela_merge_pending_bytes is 0. "Cold" is after a restart, with the files evicted from the page cache.

memory       RssAnon, sampled ten times a second while a depth is filled, and at the end of that.
many-topics  The same with 100,000 topics, on a broker of its own.
start        From the start of the process after kill -9 until a message has its receipt. The median of three; each
             kill directly follows publishing, so half a million messages are added before the second and the third.
one-topic    read_bytes of the process while one topic is read, at rest and cold, against the topic's storageSize.
lookups      vela_cold_reads_total and read_bytes of a seek by time, a TTL check and the first message of a reader,
             each at 37 % of a topic of its own, at rest and cold.
drain        The first depth is read to its end, at rest and cold, over 2,000 topics and over 8. Another process
             publishes 5,000 messages a second to other topics, first alone and then for as long as the drain lasts.
             The draining process is in the idle scheduling class, so it cannot keep the publisher waiting.
written      write_bytes of the process for each message, at rest: of messages that are consumed at once (100,000 a
             second for 15 s, no retention) and of those that are kept. The size in the log is the entry and 29 bytes.
             Segments that are prepared with zeros and the three starts count too, and dominate at a small scale.
batches      1 KiB x 100 in a batch, kept, at full rate for 75 s or 25 GB, by turns with the older build.
billion      RssAnon with a billion messages of 40 bytes in batches of 100. It needs 66 GB and runs only if named.

Every send must have its receipt, and the broker's backlog must equal the receipts, after restarts too. One topic in
200 is read back and verified message by message; --read-all reads them all. Drains and what is consumed at once are
always verified in full. Ends with 1 if a row misses its target or a measurement fails.
Build `vela` and `vela-bench` with --release first.
"""

import argparse
import shutil
import statistics
import time
from contextlib import ExitStack

from .. import options
from ..case import GB, MIB, Case, Parser, listed
from ..processes import require, say
from ..servers import ENTRY_OVERHEAD, leave_broker_cpu
from .backlog_broker import Backlog, Drain, Memory, Reads

ROWS = ["memory", "many-topics", "start", "one-topic", "lookups", "drain", "written", "batches", "billion"]
# The rows that need the second depth of the shared directory.
DEEP_ROWS = {"memory", "start", "one-topic", "lookups", "written"}
TOPICS = 2000
# Bytes on disk of a message of 64 bytes, of one of 1 KiB in a batch, and of one of 40 bytes in a batch.
SMALL, LARGE, TINY = 145, 1040, 53
# A merge keeps its inputs until its output is complete.
MERGE_ROOM = 1.2
# Free bytes beside the messages.
SPARE = 2 * GB
MOST_MIB, MOST_GROWTH_MIB = 192, 16


def count(messages: float) -> str:
    """A number of messages in words."""
    return f"{messages / 1e6:,g} million"


def size(number: float) -> str:
    """Bytes with a unit."""
    return f"{number / MIB:,.1f} MiB" if number >= MIB else f"{number / 1024:,.0f} KiB"


def reads_text(reads: Reads | None) -> str:
    """Requests, if they were counted, and bytes."""
    if reads is None:
        return "a measurement that failed"
    return size(reads.size) if reads.requests is None else f"{reads.requests} reads, {size(reads.size)}"


def memory_text(memory: Memory) -> str:
    """Both figures."""
    return f"peak {memory.peak:.0f} MiB, end {memory.end:.0f} MiB"


class DeepBacklog(Case):
    def __init__(self, args: argparse.Namespace) -> None:
        super().__init__(args)
        self.wanted = set(args.rows)
        self.shallow, self.deep = self.scaled(10_000_000), self.scaled(100_000_000)

    def scaled(self, messages: int) -> int:
        """The same number for each topic, and at least one."""
        return max(1, round(messages * self.args.scale / TOPICS)) * TOPICS

    def seconds(self, full: float) -> float:
        """A duration at this scale, and at least two seconds."""
        return max(2.0, full * self.args.scale)

    def broker(self, topics: int = TOPICS, older: bool = False, keeps: bool = True) -> Backlog:
        """A broker that runs within `with`."""
        return Backlog(self.args.before if older else self.args.vela, self.args.bench, self.args.dir, topics, keeps)

    def add(self, name: str, what: str, must: str, measured: str, met: bool | None) -> None:
        """Adds a row if it was asked for."""
        if name in self.wanted:
            self.row(what, must, measured, met, ROWS.index(name))

    def memory_row(self, name: str, topics: int, shallow: Memory, deep: Memory) -> None:
        """Only the row of 2,000 topics has a bound of its own, beside that of growth."""
        bounded = name == "memory"
        growth = max(deep.peak - shallow.peak, deep.end - shallow.end)
        self.add(name, f"private memory over {topics:,} topics, {count(self.deep)} messages against {count(self.shallow)}",
                 f"+ {MOST_GROWTH_MIB} MiB at most" + (f", and under {MOST_MIB} MiB" if bounded else ""),
                 f"{growth:+.0f} MiB: {memory_text(deep)}, against {memory_text(shallow)}",
                 growth <= MOST_GROWTH_MIB and (not bounded or max(deep.peak, shallow.peak) < MOST_MIB))

    def fill_and_restart(self, backlog: Backlog, depth: int) -> tuple[Memory, list[float]]:
        """Memory while the depth is filled, and the seconds of three starts if that row is wanted."""
        memory, starts = backlog.fill(depth), []
        for number in range(3 if "start" in self.wanted else 0):
            if number:
                backlog.fill(backlog.messages + self.scaled(500_000))
            starts.append(backlog.restart())
        return memory, starts

    def rest(self, *backlogs: Backlog) -> float:
        """Lets the brokers come to rest together. Answers the seconds that the first of them had."""
        if not self.wanted & {"one-topic", "lookups", "drain", "written"}:
            return 0
        say("resting")
        time.sleep(self.args.rest)
        return self.args.rest + [backlog.await_merges() for backlog in backlogs][0]

    def lookups(self, backlog: Backlog) -> dict[str, Reads]:
        """Of three topics in the middle."""
        found: dict[str, Reads] = {}
        if "lookups" in self.wanted:
            with self.attempt("lookups"):
                found["a seek by time"] = backlog.seek(700)
                found["the first read of a topic"] = backlog.first_read(1100)
                found["a TTL check"] = backlog.expiry(900)
        return found

    def one_topic(self, backlog: Backlog, rested: float | None) -> None:
        """`rested` is None where the rest was longer, because other brokers were filled meanwhile."""
        if "one-topic" not in self.wanted:
            return
        with self.attempt("one-topic"):
            reads, own = backlog.whole_topic(1300)
            rest = "at rest" if rested is None else f"after a rest of {rested:.0f} s"
            self.add("one-topic", f"bytes read for one topic, of {count(backlog.messages)} messages, {rest}",
                     "3 x its own" + ("" if rested is None else f", after {self.args.rest:g} s"),
                     f"{reads.size / own:,.2f} x: {reads_text(reads)} for {size(own)}",
                     reads.size <= 3 * own and (rested or 0) <= self.args.rest)

    def drain_rows(self, many: Drain, few: Drain) -> None:
        """Latency beside each drain, and their rates."""
        for topics, drain in ((TOPICS, many), (8, few)):
            ratio = drain.p99_during / drain.p99_without
            self.add("drain", f"publish p99 at 5,000/s while {topics:,} topics are drained", "3 x that without",
                     f"{ratio:.2f} x: {drain.p99_during:.1f} ms against {drain.p99_without:.1f} ms", ratio <= 3)
        self.add("drain", f"drain rate over {TOPICS:,} topics", "0.7 x that over 8",
                 f"{many.rate / few.rate:.2f} x: {many.rate:,.0f}/s against {few.rate:,.0f}/s "
                 f"(the consumers took {many.load_cpu:.0%} and {few.load_cpu:.0%} of their CPU)", many.rate >= 0.7 * few.rate)

    def written_row(self, what: str, each: float, in_log: float, older: float | None, kept: bool) -> None:
        """All figures are bytes for one message."""
        measured = f"{each:.0f} B: {each / in_log:.2f} x its {in_log:.0f} B in the log"
        if older:
            measured += f", {each / older:.2f} x the older build's {older:.0f} B"
        what = f"bytes written for a message that is {what}"
        if kept:
            self.add("written", what, "4 x its size in the log", measured, each <= 4 * in_log)
        else:
            self.add("written", what, "as the older build, within a tenth", measured, each <= 1.1 * older if older else None)

    def companions(self, stack: ExitStack) -> dict[str, Backlog]:
        """Loads the other brokers of the row `written`, which then share the rest of the first depth."""
        made: dict[str, Backlog] = {}
        if "written" not in self.wanted:
            return made
        if self.args.before:
            made["older kept"] = stack.enter_context(self.broker(older=True))
            self.fill_and_restart(made["older kept"], self.shallow)
        for name in ["older consumed", "consumed"] if self.args.before else ["consumed"]:
            with self.attempt("written"):
                backlog = stack.enter_context(self.broker(older=name != "consumed", keeps=False))
                report, _ = backlog.publish(rate=100_000, subscriptions=1, duration=self.seconds(15))
                # With fewer messages, each would bear more of what a broker writes in any case.
                require(report["publish"]["unsent"] == 0, "100,000 messages a second, consumed at once, were not reached")
                made[name] = backlog
        return made

    def first_depth(self, backlog: Backlog) -> tuple[Memory, list[float], dict[str, float]]:
        """Memory, starts, and the bytes written for a message by each broker; and the rows of the drains."""
        with ExitStack() as stack:
            others = self.companions(stack)
            memory, starts = self.fill_and_restart(backlog, self.shallow)
            if "drain" in self.wanted:
                others["few"] = stack.enter_context(self.broker(8))
                others["few"].fill(backlog.messages)
            self.rest(backlog, *others.values())
            written = {name: each.written() / each.messages for name, each in {**others, "kept": backlog}.items()}
            few = others.pop("few", None)
            for name, other in others.items():
                if name == "older kept":
                    other.verify(self.args.read_all)
                other.close()
            if few:
                with self.attempt("drain"):
                    over_few = few.drain(self.seconds(10))
                    few.close()
                    self.drain_rows(backlog.drain(self.seconds(10)), over_few)
        return memory, starts, written

    def shared(self) -> None:
        """The rows that share one directory."""
        with self.broker() as backlog:
            memory, starts, written = self.first_depth(backlog)
            if not self.wanted & DEEP_ROWS:
                return
            shallow = backlog.messages
            self.one_topic(backlog, None)
            lookups = self.lookups(backlog)
            backlog.verify(self.args.read_all)
            # What the drain and the lookups wrote is left out.
            beside = backlog.written() - written["kept"] * shallow
            deep_memory, deep_starts = self.fill_and_restart(backlog, self.deep)
            rested = self.rest(backlog)
            deep_written = (backlog.written() - beside) / backlog.messages
            self.memory_row("memory", TOPICS, memory, deep_memory)
            if starts:
                self.start_row(starts, deep_starts)
            in_log = backlog.stats(0)["storageSize"] / backlog.backlog(0) + ENTRY_OVERHEAD
            if "consumed" in written:
                self.written_row("consumed at once", written["consumed"], in_log, written.get("older consumed"), False)
            for depth, each in ((shallow, written["kept"]), (backlog.messages, deep_written)):
                self.written_row(f"kept, of {count(depth)}", each, in_log, written.get("older kept"), True)
            self.one_topic(backlog, rested)
            for what, reads in self.lookups(backlog).items():
                self.add("lookups", f"{what}, {count(backlog.messages)} messages against {count(shallow)}",
                         "a few reads at any depth", f"{reads_text(reads)}, against {reads_text(lookups.get(what))}", None)
            backlog.verify(self.args.read_all)

    def start_row(self, shallow: list[float], deep: list[float]) -> None:
        """Medians, with the single starts."""
        before, after = statistics.median(shallow), statistics.median(deep)
        self.add("start", f"start after `kill -9`, {count(self.deep)} messages against {count(self.shallow)}",
                 "1.5 x, and 2 s", f"{after / before:.2f} x: {after:.2f} s ({listed(deep)}) against {before:.2f} s ({listed(shallow)})",
                 after <= min(1.5 * before, 2))

    def many_topics(self) -> None:
        """One process, without restarts."""
        topics = min(100_000, self.shallow // 100)
        with self.broker(topics) as backlog:
            self.memory_row("many-topics", topics, backlog.fill(self.shallow), backlog.fill(self.deep))
            backlog.verify(self.args.read_all)

    def batches(self) -> None:
        """Each turn has a new directory, and the same limits."""
        room = (shutil.disk_usage(self.args.dir).free - SPARE) / MERGE_ROOM
        messages = int(min(25 * GB * self.args.scale, room) / LARGE)
        rates: dict[bool, list[float]] = {False: [], True: []}
        seconds, pending = [], 0
        for older in ([True, False] if self.args.before else [False]) * self.args.runs:
            with self.broker(older=older) as backlog:
                backlog.batch = 100
                report, _ = backlog.publish(size=1024, window=64, messages=messages, duration=self.seconds(75))
                rates[older].append(report["publish"]["messages_per_second"])
                if not older:
                    seconds.append(report["seconds"])
                    pending = max(pending, backlog.pending())
                backlog.verify(self.args.read_all)
        rate, met = statistics.median(rates[False]), None
        measured = f"{rate:,.0f}/s for {min(seconds):.0f} s, {size(pending)} left to merge"
        if rates[True]:
            before = statistics.median(rates[True])
            measured, met = f"{rate / before:.2f} x: {measured}, against {before:,.0f}/s", rate >= 0.85 * before
        self.add("batches", "1 KiB x 100 in a batch, kept, at full rate", "0.85 x the older build's", measured, met)

    def billion(self) -> None:
        """One fill."""
        with self.broker() as backlog:
            backlog.batch = 100
            memory = backlog.fill(self.scaled(10_000_000) * 100, size=40, window=512)
            self.add("billion", f"private memory with {count(backlog.messages)} messages in batches of 100",
                     f"under {MOST_MIB} MiB", memory_text(memory), memory.peak < MOST_MIB)
            backlog.verify(self.args.read_all)

    def bytes_needed(self) -> float:
        """Of the largest directory. The row `batches` takes what there is, but a fifth of its 25 GB at least."""
        needs = {**dict.fromkeys([*DEEP_ROWS, "many-topics"], self.deep * SMALL), "drain": 3 * self.shallow * SMALL,
                 "batches": 5 * GB * self.args.scale, "billion": 100 * self.shallow * TINY}
        return max(needs[name] for name in self.wanted) * MERGE_ROOM + SPARE

    def measure(self) -> None:
        """One directory after the other. The rows that measure time come first."""
        stages = [(DEEP_ROWS | {"drain"}, self.shared), ({"batches"}, self.batches),
                  ({"many-topics"}, self.many_topics), ({"billion"}, self.billion)]
        for names, stage in stages:
            if asked := sorted(names & self.wanted, key=ROWS.index):
                say(f"measuring: {', '.join(asked)}")
                with self.attempt(", ".join(asked)):
                    stage()


def main(arguments: list[str]) -> int:
    parser = Parser("deep-backlog", __doc__)
    parser.programs()
    parser.before()
    parser.rows(ROWS, ROWS[:-1])
    parser.scale()
    parser.runs(1, "turns of each build in `batches`")
    parser.add_argument("--rest", type=options.seconds, default=60, help="seconds that the log rests")
    parser.add_argument("--read-all", action="store_true", help="read every kept message back, not one topic in 200")
    args = parser.parse_args(arguments)
    case = DeepBacklog(args)
    needed, free = case.bytes_needed(), shutil.disk_usage(args.dir).free
    require(free >= needed, f"these rows need {needed / GB:.0f} GB, and {args.dir} has {free / GB:.0f} GB: change --dir or --scale")
    leave_broker_cpu()
    return case.run()
