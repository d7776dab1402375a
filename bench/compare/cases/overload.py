"""Overloads a broker and prints what became of its memory, as a table.

    scripts/compare overload [NAME ...] [--seconds N] [--rounds N] [--samples]
    scripts/compare overload growth [--help]      repeats each command and route that creates something, in 128 MiB
    scripts/compare overload mixed [--help]       whole installations, drawn from seeds, in 128 and 512 MiB

Without names: all of them. VELA_BIN names the broker's binary (default: the newest build; figures of latency need a release build).

  overload  256 MiB of memory, L of 4 MiB, log writes slowed by 500 ms, 64 connections that publish 1 MiB messages as fast as they can and 2,000
            with unfinished frames; the limiter enabled, and fair shares off, so that it has to do all the work. Alive; retained at most 1.5 L and a buffer and a frame per core; every SEND gets its
            receipt once the storage is quick again; throttled, and cleared each time; retained 0 in the end.
  overload-default
            the same with fair shares, and the L that 128 MiB of buffers have by default, 64 MiB: the shares of those that publish hold
            them before the limiter has to, so here "throttled" may stay 0.
  disabled  the same without the limiter and without a bound on memory: the growth that it prevents.
  auto      mode auto, 20 MiB of buffers, L of 8 MiB, fair shares off: 800 connections with one pending SEND each flood slow storage, so
            that what has been read waits in memory. Not active before, active while it lasts (it may stand down and begin again),
            not active in the end, when the storage is quick again.
  silent    512 MiB of buffers, 600 connections that each send 4 MiB of an announced 5 MiB frame and fall silent. An honest client's
            publish p99 before and during; the broker inside its budget.
  trickle   the same with 10,000 connections that announce 5 MiB and send a byte at a time; fast-trickle: five bytes a second.
  handshakes
            TLS and tokens on, 256 MiB of buffers: in each round 10,000 connections from 16 loopback addresses send a
            ClientHello and fall silent. An honest client's publish p99 before and while they come; new honest clients
            from another address get in.
  unauthenticated
            the same with connections to the plain port that send 30 KiB of a first frame of 39 KiB.
  fair      a quiet client's publish p99 beside one that floods with 1 MiB messages; fair-small: with 128 B; unfair, unfair-small: the
            same with --memory-fairness off. "disk alone" is the synced write of one such message without a broker.

Healthy clients run beside the offenders, in their tenant and in another: see bench/README.md. None may be closed, or wait for over 1 s, plus
two writes where those are slowed. Without fair shares or the limiter, their waits and refusals are only printed. Where a p99 is compared,
they run in an additional first round, so that their large messages do not change it.

The broker runs in a memory cgroup where this user may make one below that of this program, else under RLIMIT_DATA. All traffic is on loopback.
"""

import concurrent.futures
import contextlib
import math
import multiprocessing
import os
import pathlib
import re
import resource
import selectors
import shutil
import signal
import socket
import ssl
import struct
import subprocess
import sys
import tempfile
import time

from certificates import RSA, Authority
from checks.healthy.clients import MOST_SECONDS, HealthyClients, create_namespaces, judge, longest_waits
from checks.healthy.connections import Target
from checks.healthy.process import ANY_REFUSAL
from checks.raw_clients import At, Peer, Publisher, flood, push, unfinished
from harness.broker import BrokerProcess
from harness.polling import TimedOut, eventually
from harness.programs import newest_build
from rawpulsar import frames
from tokens import SecretKey

from ..case import MIB, Parser
from ..control_group import ControlGroup
from ..disk_alone import synced_writes_ms
from ..growth import check as growth
from ..idle_load import idle_load
from ..mixed import check as mixed
from ..options import ROOT
from ..processes import Unable, allow_open_files, cpu_seconds

# What a round of a flood writes, about. Some GiB more fill the cache behind a virtual disk, and then any write takes tens of milliseconds.
FLOOD_BYTES = 2048 * MIB
FLOOD_WARM_UP = 0.5
SYNC_DELAY_MS = 500
BINARY = os.environ.get("VELA_BIN") or str(newest_build() / "vela")
USAGE = "pulsar_broker_publish_in_progress_buffer_memory_usage"
THROTTLED = "pulsar_broker_publish_in_progress_buffer_memory_throttled"


class Group:
    """A memory cgroup for the broker, or a limit of its data segment."""

    def __init__(self, size):
        self.size, self.group = size, ControlGroup.create(size) if size else None

    def kind(self):
        if not self.size:
            return "no bound"
        return f"{self.size // MIB} MiB, " + ("memory cgroup" if self.group else "RLIMIT_DATA")

    def hold(self, pid):
        if self.group:
            self.group.add(pid)
        elif self.size:
            resource.prlimit(pid, resource.RLIMIT_DATA, (self.size, self.size))

    def close(self):
        if self.group:
            self.group.remove()


class Samples:
    """/metrics, once a second."""

    def __init__(self, broker, group, show):
        self.broker, self.group, self.show, self.rows, self.due = broker, group, show, [], 0
        self.began = time.monotonic()

    def take(self, force=False):
        now = time.monotonic()
        if now < self.due and not force:
            return
        self.due = now + 1
        row = {"t": now - self.began, "rss": rss(self.broker.process.pid)}
        for line in self.broker.http("/metrics", timeout=30).splitlines():
            if line and line[0] != "#":
                name, value = line.rsplit(" ", 1)
                row[re.sub(r'\{cluster="[^"]*"\}', "", name)] = float(value)
        self.rows.append(row)
        if self.show:
            names = [USAGE, THROTTLED, "vela_memory_crowded", "vela_memory_auto_active", "vela_memory_held_connections",
                     "vela_frame_timeouts_total", "vela_frame_evictions_total"]
            held = {re.search(r'holder="(\w+)"', name)[1]: value for name, value in row.items()
                    if name.startswith("vela_buffer_memory_bytes")}
            print(f"    {row['t']:5.1f} s  rss {row['rss'] / MIB:6.1f}  buffers {sum(held.values()) / MIB:6.1f}  "
                  + "  ".join(f"{name} {value / MIB:.1f}" for name, value in held.items()) + "  "
                  + "  ".join(f"{name.split('_')[-1] if name != USAGE else 'retained'} "
                              + (f"{row[name] / MIB:.2f}" if name == USAGE else f"{row[name]:.0f}") for name in names), flush=True)

    def most(self, name):
        """The highest value, summed over labels such as the core; a metric that is missing is an error, not 0."""
        series = [key for key in self.rows[0] if key == name or key.startswith(name + "{")]
        if not series:
            raise RuntimeError(f"the broker has no metric {name}")
        return max(sum(row[key] for key in series) for row in self.rows)

    def last(self, name):
        return self.rows[-1][name]

    def turns(self, name):
        """The values in their order, without repetitions."""
        out = []
        for row in self.rows:
            if not out or out[-1] != row[name]:
                out.append(row[name])
        return [int(value) for value in out]


def buffers_of(row):
    """Bytes of buffer memory that a sample shows, over all holders."""
    return sum(value for name, value in row.items() if name.startswith("vela_buffer_memory_bytes"))


def rss(pid):
    try:
        with open(f"/proc/{pid}/statm") as statm:
            return int(statm.read().split()[1]) * resource.getpagesize()
    except OSError:
        return 0


def start(directory, memory, *arguments, cores=0):
    group = Group(memory)
    broker = BrokerProcess(BINARY, directory / "data", directory / "log", cores=cores, arguments=arguments)
    broker.start()
    group.hold(broker.process.pid)
    return broker, group


@contextlib.contextmanager
def healthy_clients(target, options, most_seconds=MOST_SECONDS):
    """They run during the block. Their verdict goes into `options.checks`."""
    create_namespaces(target, "public")
    # The opening of a WebSocket is refused after a long wait.
    expected = ANY_REFUSAL if most_seconds == math.inf else None
    with HealthyClients(target, "public", (expected, expected)) as healthy:
        eventually(healthy.is_prepared, "the healthy clients connect")
        yield healthy
        # It finds those that were closed since their last message.
        eventually(healthy.tour(), "the healthy clients are served in the end")
    if options.samples:
        print(*(f"    {wait}" for wait in longest_waits([healthy])), sep="\n")
    holds, evidence = judge([healthy], most_seconds)
    claim = "healthy clients are served in time" if most_seconds < math.inf else "no healthy client is closed, and waits are not judged"
    options.checks[f"{claim}: {evidence}"] = holds


def overload(directory, options, mode, memory, buffers, limit, seconds, *extra, count=64, size=MIB, others=2000):
    broker, group = start(
        directory, memory, "--buffer-memory", str(buffers), "--max-message-publish-buffer-size-in-mb", str(limit),
        "--in-progress-request-frame-memory-limit-enabled", mode, "--log-buffer-mb", "16",
        "--fault-sync-delay-millis", str(SYNC_DELAY_MS), "--fault-sync-delay-seconds", str(seconds),
        # A healthy client answers no PING while another one of its thread waits.
        "--keep-alive-interval-seconds", "3600", *extra, *options.broker.split(),
    )
    facts = {"bound": group.kind()}
    selector = selectors.DefaultSelector()
    try:
        entry = memoryview(frames.entry_bytes(bytes(size), checksum="none"))
        publishers = [Publisher(broker, f"persistent://public/default/overload-{n % 8}", entry) for n in range(count)]
        samples = Samples(broker, group, options.samples)
        samples.take(force=True)
        is_fair = mode != "disabled" and "--memory-fairness" not in extra
        # A receipt waits for the write that is under way, and for its own.
        most = MOST_SECONDS + 2 * SYNC_DELAY_MS / 1000 if is_fair else math.inf
        with healthy_clients(Target(broker.url, broker.admin), options, most):
            partial = unfinished(broker, others, 48 * 1024)
            for peer in publishers:
                selector.register(peer.socket, selectors.EVENT_READ | selectors.EVENT_WRITE, peer)
            end = time.monotonic() + seconds
            push_due = 0
            limit_s = time.monotonic() + seconds + 60
            while True:
                now = time.monotonic()
                if now >= end:
                    for peer in publishers:
                        peer.stopped = True
                    if all(p.receipts == p.sent and not p.out for p in publishers) or now > limit_s:
                        break
                for key, events in selector.select(0.05):
                    peer = key.data
                    if events & selectors.EVENT_WRITE or events & selectors.EVENT_READ:
                        try:
                            peer.on_ready(events)
                        except BlockingIOError:
                            pass
                    # A publisher that has stopped still has to answer each PING.
                    wanted = selectors.EVENT_READ | (selectors.EVENT_WRITE if peer.out or not peer.stopped else 0)
                    if key.events != wanted:
                        selector.modify(peer.socket, wanted, peer)
                if now >= push_due and partial:
                    # A few at a time: this thread serves the publishers too.
                    push_due, some = now + 0.02, partial[:100]
                    del partial[:100]
                    push(some)
                    partial += some
                samples.take()
            facts["unfinished connections left"] = len(partial)
            facts["sent"] = sum(p.sent for p in publishers)
            facts["receipts"] = sum(p.receipts for p in publishers)
            for peer in publishers:
                peer.socket.close()
            for peer, _ in partial:
                peer.close()
        for _ in range(50):
            samples.take(force=True)
            if samples.last(USAGE) == 0:
                break
            time.sleep(0.2)
        facts["alive"] = broker.running
        facts["limit L, MiB"] = samples.last("vela_memory_limit_bytes") / MIB
        facts["retained, most, MiB"] = samples.most(USAGE) / MIB
        facts["retained, end, bytes"] = int(samples.last(USAGE))
        facts["buffers, most, MiB"] = max(map(buffers_of, samples.rows)) / MIB
        facts["rss, most, MiB"] = samples.most("rss") / MIB
        facts["throttled, once a second"] = samples.turns(THROTTLED)[:12]
        facts["throttles / clears"] = (int(samples.last("vela_memory_throttles_total")), int(samples.last("vela_memory_clears_total")))
        facts["auto active, in order"] = samples.turns("vela_memory_auto_active")[:12]
        facts["frames timed out / evicted"] = (int(samples.last("vela_frame_timeouts_total")), int(samples.last("vela_frame_evictions_total")))
        checks = {
            "broker alive": facts["alive"],
            "every SEND has its receipt": facts["sent"] == facts["receipts"] and facts["sent"] > 0,
        }
        if mode == "disabled":
            # Nothing is counted then; what the process takes is what shows it.
            checks["memory grows beyond the budget of the buffers"] = facts["rss, most, MiB"] > buffers
        else:
            checks["retained ends at 0"] = facts["retained, end, bytes"] == 0
        if mode == "enabled":
            # Far below one frame per connection, which would be 160 MiB here. Beyond L comes only what was on its way when L was
            # passed: a receive buffer of each core, and frames that had been admitted are read to their end, which are half of L and
            # one more frame of each core at most.
            cores = len(os.sched_getaffinity(0))
            bound = 1.5 * facts["limit L, MiB"] + cores * (1 + 1.01 * size / MIB)
            facts["retained may be, MiB"] = bound
            checks["retained <= 1.5 L + a buffer and a frame per core"] = facts["retained, most, MiB"] <= bound
            if limit < buffers // 2:
                # Counters: a sample a second may fall between the times it was throttled.
                throttles, clears = facts["throttles / clears"]
                checks[f"throttled ({throttles} times), and cleared each time"] = throttles > 0 and clears == throttles and samples.last(THROTTLED) == 0
        if mode == "auto":
            active = samples.turns("vela_memory_auto_active")
            checks["active 0, 1, 0"] = active[0] == 0 and 1 in active and active[-1] == 0
            activations = samples.last("vela_memory_auto_activations_total")
            checks["each activation has its end"] = 0 < activations == samples.last("vela_memory_auto_stand_downs_total")
            checks["buffers inside their budget"] = facts["buffers, most, MiB"] <= buffers
        return facts, checks
    finally:
        selector.close()
        broker.kill()
        group.close()


def probe(host, port, ready, stop, answers, login=None):
    """An honest client: one 1 KiB message at a time, some hundred a second. Latencies in milliseconds, by time."""
    peer = Peer(At(host, port), "persistent://public/default/honest", nonblocking=False, login=login)
    entry = frames.entry_bytes(bytes(1024), checksum="none")
    ready.set()
    taken, n = [], 0
    while not stop.is_set():
        began = time.monotonic()
        peer.socket.sendall(frames.send_frame(entry, producer_id=1, sequence_id=n))
        peer.expect("SEND_RECEIPT")
        taken.append((began, (time.monotonic() - began) * 1000))
        n += 1
        time.sleep(0.004)
    answers.put(taken)


def percentile(values, part):
    values = sorted(values)
    return values[min(len(values) - 1, int(len(values) * part))] if values else float("nan")


def abuse(directory, options, count, sent, rate):
    """Unloaded and attacked windows of one honest client, by turns. `rate`: bytes per second of each attacker; 0: silent."""
    budget = 512
    broker, group = start(directory, 0, "--buffer-memory", str(budget), *options.broker.split(), cores=1)
    facts = {"buffer budget, MiB": budget, "connections": count, "bytes/s of each": rate}
    ready, stop, answers = multiprocessing.Event(), multiprocessing.Event(), multiprocessing.Queue()
    client = multiprocessing.Process(target=probe, args=(broker.host, broker.port, ready, stop, answers), daemon=True)
    window = options.seconds / (2 * options.rounds)

    def one_round(when_in_place=lambda: None):
        peers = unfinished(broker, count, sent)
        # Everything that is sent at once has been sent; the connections themselves are not what is measured.
        settled = time.monotonic() + 3
        while time.monotonic() < settled:
            push(peers)
            samples.take()
        attack, spent = time.monotonic(), cpu_seconds(broker.process.pid)
        when_in_place()
        at, debt = 0, 0.0
        last = attack
        while (now := time.monotonic()) - attack < window:
            # Few at a time, one after the other.
            debt, last = min(debt + (now - last) * rate * len(peers), 1000), now
            while debt >= 1 and peers:
                debt -= 1
                at = (at + 1) % len(peers)
                each = peers[at]
                try:
                    each[0].send(b"x")
                except BlockingIOError:
                    pass
                except OSError:
                    each[0].close()
                    peers[at] = peers[-1]
                    peers.pop()
            if not rate:
                push(peers)
            samples.take()
            time.sleep(0.002 if rate else 0.1)
        share = (cpu_seconds(broker.process.pid) - spent) / (now - attack)
        for peer, _ in peers:
            peer.close()
        time.sleep(2)
        return attack, now, f"attackers left {len(peers)}; broker {share * 100:.0f} % of its core"

    try:
        apart(broker)
        samples = Samples(broker, group, options.samples)
        samples.take(force=True)
        with healthy_clients(Target(broker.url, broker.admin), options) as healthy:
            one_round(healthy.tour)
        client.start()
        ready.wait(30)
        options.stack.enter_context(idle_load())
        time.sleep(2)
        windows, notes = [], []
        for _ in range(options.rounds):
            before = time.monotonic()
            while time.monotonic() - before < window:
                samples.take()
                time.sleep(0.1)
            began, ended, note = one_round()
            windows.append((before, before + window, began, ended))
            notes.append(note)
        stop.set()
        taken = answers.get(timeout=60)
        client.join(10)
        for _ in range(50):
            samples.take(force=True)
            if samples.last(USAGE) == 0:
                break
            time.sleep(0.2)
        by_turns(facts, windows, taken, notes)
        facts["alive"] = broker.running
        facts["retained, most, MiB"] = samples.most(USAGE) / MIB
        facts["retained, end, bytes"] = int(samples.last(USAGE))
        facts["rss, most, MiB"] = samples.most("rss") / MIB
        facts["frames timed out / evicted"] = (int(samples.last("vela_frame_timeouts_total")), int(samples.last("vela_frame_evictions_total")))
        checks = {
            "broker alive": facts["alive"],
            "the attackers were there": samples.most("vela_connections") > count / 2,
            "inside its budget": facts["rss, most, MiB"] <= budget,
            "honest p99 within 2x": facts["p99 with it, ms"] <= 2 * facts["p99 without, ms"],
            "retained ends at 0": facts["retained, end, bytes"] == 0,
        }
        return facts, checks
    finally:
        if client.is_alive():
            client.terminate()
        broker.kill()
        group.close()


def client_hello(authority):
    output = ssl.MemoryBIO()
    try:
        authority.context().wrap_bio(ssl.MemoryBIO(), output, server_hostname="localhost").do_handshake()
    except ssl.SSLWantReadError:
        pass
    return output.read()


def sign_in(at, login):
    """Milliseconds until a new client is connected, and whether at the first attempt; like real ones it tries again."""
    began = time.monotonic()
    for attempt in range(10):
        try:
            Peer(at, None, login=login).socket.close()
            return (time.monotonic() - began) * 1000, attempt == 0
        except OSError:
            time.sleep(0.1)
    raise RuntimeError("an honest client did not get in")


def strangers(directory, options, count, handshakes):
    """One honest client, by turns alone and while `count` connections come that never authenticate."""
    budget, authority, key = 256, Authority(directory), SecretKey(directory)
    broker, group = start(directory, 0, "--buffer-memory", str(budget), *authority.broker_arguments(RSA),
                          *key.arguments, *options.broker.split(), cores=1)
    secure, login = At(broker.host, int(broker.url_tls.rsplit(":", 1)[1])), (authority.context(), key.token("honest"))
    frame = struct.pack(">II", 39 << 10, 100) + bytes(30 << 10)
    target, sent = (secure, client_hello(authority)) if handshakes else (broker, frame)
    ready, stop, answers = multiprocessing.Event(), multiprocessing.Event(), multiprocessing.Queue()
    client = multiprocessing.Process(target=probe, args=(secure.host, secure.port, ready, stop, answers, login),
                                     daemon=True)
    window = options.seconds / (2 * options.rounds)
    windows, notes, logins, newcomers = [], [], [], concurrent.futures.ThreadPoolExecutor(20)

    def sign_in_at_times(n):
        if n % 500 == 499:
            logins.append(newcomers.submit(sign_in, secure, login))

    def one_round(progress):
        began, spent, peers = time.monotonic(), cpu_seconds(broker.process.pid), []
        for n in range(count):
            peers.append(socket.create_connection((target.host, target.port), 30, (f"127.0.0.{2 + n % 16}", 0)))
            peers[-1].sendall(sent)
            progress(n)
            samples.take()
            time.sleep(max(0, began + window * n / count - time.monotonic()))
        took = time.monotonic() - began
        spent = cpu_seconds(broker.process.pid) - spent
        concurrent.futures.wait(logins)
        for peer in peers:
            peer.close()
        # Queued handshakes go on until their time is over, which must not fall into the next quiet window.
        for _ in range(15):
            time.sleep(1)
            if not broker.metric("vela_unauthenticated_connections"):
                break
        return began, began + took, f"{count / took:.0f} connections/s; broker {spent / took:.0%} of its core"

    try:
        apart(broker)
        samples = Samples(broker, group, options.samples)
        with healthy_clients(Target(broker.url_tls, broker.admin_tls, token=login[1], authority=authority.pem), options) as healthy:
            one_round(lambda n: n == count // 2 and healthy.tour())
        client.start()
        ready.wait(30)
        # The honest client is not to wait for this process, nor its first window to have the broker's start in it.
        options.stack.enter_context(idle_load())
        time.sleep(3)
        for _ in range(options.rounds):
            before = time.monotonic()
            time.sleep(window)
            began, ended, note = one_round(sign_in_at_times)
            windows.append((before, began, began, ended))
            notes.append(note)
        stop.set()
        samples.take(force=True)
        facts = {"buffer budget, MiB": budget, "connections of a round": count}
        by_turns(facts, windows, answers.get(timeout=60), notes)
        times, at_once = zip(*(each.result() for each in logins))
        facts["new clients: p50 / most, ms"] = f"{percentile(times, 0.5):.1f} / {max(times):.1f}"
        facts["new clients in at the first attempt"] = f"{sum(at_once)} of {len(at_once)}"
        facts["unauthenticated, most"] = int(samples.most("vela_unauthenticated_connections"))
        facts["evicted"] = int(samples.last("vela_unauthenticated_evictions_total"))
        facts["rss, most, MiB"] = samples.most("rss") / MIB
        return facts, {
            "broker alive": broker.running,
            "the bound was reached and held": facts["evicted"] > 0 and facts["unauthenticated, most"] <= 2048,
            "inside its budget": facts["rss, most, MiB"] <= budget,
            "honest p99 within 2x": facts["p99 with it, ms"] <= 2 * facts["p99 without, ms"],
            "none is left in the end": samples.last("vela_unauthenticated_connections") == 0,
        }
    finally:
        if client.is_alive():
            client.terminate()
        broker.kill()
        group.close()


def fair(directory, options, size, count, fairness):
    """A quiet client beside one that floods, by turns without and with it."""
    broker, group = start(directory, 0, "--memory-fairness", fairness, *options.broker.split(), cores=1)
    facts = {"the flood": f"messages of {size} B, memoryFairness {fairness}"}
    ready, stop, go, end = (multiprocessing.Event() for _ in range(4))
    answers = multiprocessing.Queue()
    entry = frames.entry_bytes(bytes(size), checksum="none")
    client = multiprocessing.Process(target=probe, args=(broker.host, broker.port, ready, stop, answers), daemon=True)
    # Only the second gets the idle priority.
    first, noisy = (multiprocessing.Process(target=flood, args=(broker.host, broker.port, entry, count, go, end), daemon=True) for _ in range(2))
    window = options.seconds / (2 * options.rounds)

    def one_round(when_in_place=lambda: None):
        earlier = broker.metric("vela_bytes_in_total")
        go.set()
        time.sleep(FLOOD_WARM_UP)
        began, published = time.monotonic(), broker.metric("vela_bytes_in_total")
        rate = max(published - earlier, 1) / FLOOD_WARM_UP
        when_in_place()
        time.sleep(min(window, max(FLOOD_BYTES / rate - FLOOD_WARM_UP, FLOOD_WARM_UP)))
        done = time.monotonic()
        rate = (broker.metric("vela_bytes_in_total") - published) / (done - began) / MIB
        go.clear()
        time.sleep(2)
        return began, done, rate

    try:
        apart(broker)
        first.start()
        with healthy_clients(Target(broker.url, broker.admin), options, MOST_SECONDS if fairness == "on" else math.inf) as healthy:
            one_round(healthy.tour)
        end.set()
        first.join()
        end.clear()
        client.start()
        options.stack.enter_context(idle_load())
        noisy.start()
        ready.wait(30)
        time.sleep(2)
        windows, rates = [], []
        for _ in range(options.rounds):
            before = time.monotonic()
            time.sleep(window)
            began, done, rate = one_round()
            windows.append((before, before + window, began, done))
            rates.append(rate)
        end.set()
        stop.set()
        taken = answers.get(timeout=60)
        by_turns(facts, windows, taken, [f"{rate:.0f} MiB/s flooded" for rate in rates])
        facts["disk alone: p50 / p99, ms"] = disk_alone(directory, size)
        # Beside nobody everybody is quick.
        checks = {"broker alive": broker.running, "flooded in each round": min(rates) > 1}
        if fairness == "on":
            checks["quiet p99 within 2x"] = facts["p99 with it, ms"] <= 2 * facts["p99 without, ms"]
        return facts, checks
    finally:
        for process in (client, first, noisy):
            if process.is_alive():
                process.terminate()
                process.join()
        broker.kill()
        group.close()


def disk_alone(directory: pathlib.Path, size: int) -> str:
    """The synced write of one message of a flood, which a receipt may have to wait for."""
    try:
        times = synced_writes_ms(directory, size, 1000)
    except OSError as error:
        return f"not measured: {error}"
    return f"{percentile(times, 0.5):.2f} / {percentile(times, 0.99):.2f}"


def apart(broker):
    """The broker's core is its own; clients share another, on which honest ones go first."""
    cpus = sorted(os.sched_getaffinity(0))
    if len(cpus) > 1:
        for thread in os.listdir(f"/proc/{broker.process.pid}/task"):
            os.sched_setaffinity(int(thread), cpus[:1])
        os.sched_setaffinity(0, cpus[1:])


def by_turns(facts, windows, taken, notes):
    """Latencies of an honest client without and with the others, each round and all."""
    rounds = [([ms for at, ms in taken if a < at < b], [ms for at, ms in taken if c < at < d]) for a, b, c, d in windows]
    for n, ((without, with_it), note) in enumerate(zip(rounds, notes)):
        facts[f"round {n + 1}: publishes"] = f"{len(without)} without, {len(with_it)} with; {note}"
        facts[f"round {n + 1}: p50 / p99 / most, ms"] = " -> ".join(
            f"{percentile(v, 0.5):.2f} / {percentile(v, 0.99):.2f} / {max(v, default=0):.1f}" for v in (without, with_it))
    facts["p99 without, ms"] = percentile([ms for without, _ in rounds for ms in without], 0.99)
    facts["p99 with it, ms"] = percentile([ms for _, with_it in rounds for ms in with_it], 0.99)


def main(arguments):
    checks = {"growth": growth, "mixed": mixed}
    if arguments and arguments[0] in checks:
        return checks[arguments[0]].main(["--vela", BINARY] * os.path.isfile(BINARY) + arguments[1:])
    parser = Parser("overload", __doc__)
    scenarios = {
        "overload": lambda d, o: overload(d, o, "enabled", 256 * MIB, 128, 4, o.seconds, "--memory-fairness", "off"),
        "overload-default": lambda d, o: overload(d, o, "enabled", 256 * MIB, 128, 64, o.seconds),
        "disabled": lambda d, o: overload(d, o, "disabled", 0, 128, 8, o.seconds),
        "auto": lambda d, o: overload(
            d, o, "auto", 256 * MIB, 20, 8, o.seconds, "--memory-fairness", "off",
            "--max-pending-publish-requests-per-connection", "1", count=800, size=1024, others=0),
        "silent": lambda d, o: abuse(d, o, 600, 4 * MIB, 0),
        "trickle": lambda d, o: abuse(d, o, 10_000, 1, 1),
        "handshakes": lambda d, o: strangers(d, o, 10_000, True),
        "unauthenticated": lambda d, o: strangers(d, o, 10_000, False),
        "fair": lambda d, o: fair(d, o, MIB, 4, "on"),
        "fair-small": lambda d, o: fair(d, o, 128, 5000, "on"),
        "unfair": lambda d, o: fair(d, o, MIB, 4, "off"),
        "unfair-small": lambda d, o: fair(d, o, 128, 5000, "off"),
        "fast-trickle": lambda d, o: abuse(d, o, 10_000, 1, 5),
    }
    parser.add_argument("names", nargs="*", choices=[*scenarios, []], metavar="NAME")
    parser.add_argument("--seconds", type=int, default=60, help="how long each lasts")
    parser.add_argument("--rounds", type=int, default=3, help="silent, trickle: how often unloaded and attacked by turns")
    parser.add_argument("--broker", default="", help="silent, trickle: further options of the broker, in one word")
    parser.add_argument("--samples", action="store_true", help="print every sample, and the longest wait of each healthy client")
    options = parser.parse_args(arguments)
    allow_open_files()
    # The clients are forks of this process, and SIGTERM ends them.
    os.register_at_fork(after_in_child=lambda: signal.signal(signal.SIGTERM, signal.SIG_DFL))
    if len(options.names) != 1:
        # Each in a process of its own: what one does to its priority is not the next one's.
        flags = ["--seconds", str(options.seconds), "--rounds", str(options.rounds), f"--broker={options.broker}"]
        flags += ["--samples"] * options.samples
        itself = [sys.executable, ROOT / "scripts/compare", "overload"]
        return max([subprocess.call([*itself, name, *flags]) for name in options.names or scenarios])
    failed = False
    for name in options.names:
        directory = pathlib.Path(tempfile.mkdtemp(prefix="vela-overload-"))
        print(f"== {name}", flush=True)
        try:
            with contextlib.ExitStack() as options.stack:
                options.checks = {}
                facts, checks = scenarios[name](directory, options)
        except (OSError, RuntimeError, TimedOut, Unable) as error:
            print(f"    it broke off: {error}")
            log = directory / "log"
            print("\n".join("    | " + line for line in log.read_text().splitlines()[-15:]) if log.exists() else "")
            failed = True
            continue
        finally:
            if not os.environ.get("VELA_KEEP"):
                shutil.rmtree(directory, ignore_errors=True)
        for fact, value in facts.items():
            print(f"    {fact:36} {value:.1f}" if isinstance(value, float) else f"    {fact:36} {value}")
        for check, good in (checks | options.checks).items():
            print(f"    {'pass' if good else 'FAIL'}  {check}")
            failed |= not good
    return int(failed)
