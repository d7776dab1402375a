"""Runs whole installations, each drawn from a seed, against brokers with a memory limit of 128 or 512 MiB.

A seed makes three or four of these large at once: connections, bytes, messages, backlogs, topics, subscriptions, history. It takes half
of these features: many tenants, partitions, fan-out, readers, idle readers, catching up, slow uplinks, slow downlinks, publish rates,
dispatch rates, quotas, delays, TLS, two cores, two brokers, early sorting. These rates and speeds end after two to five seconds.
Half of the seeds add hundreds of readers on links from 100 kbit/s, which stay slow for the whole run, beside frozen ones.
Each of these offenders is in half of the seeds: silent half-sent frames, slow WebSocket workers with batches of the default size, schema
checks against many versions, a restarting worker with a selector, patterns, searches. They begin before the load, in one of its tenants.
After the load come kill -9, a start or a take-over, some more use, and `vela check`, all under the same limit. The rules:

  memory    no process is killed, or exceeds the limit together with its sockets and dirty pages.
  disk      the volume is never full, and topics and files come down to what their policies keep.
  healthy   no healthy client is closed, or waits for over 1 s. In the offenders' tenant and in another, they publish and consume 8 bytes
            to 5 MB, also over WebSocket, and make admin calls, on long-lived and on new connections. The offenders' workers count too.
  progress  each send gets a receipt; each consumer that reads stays connected and gets all that is due; the check finds no damage.
  refusals  nothing is refused while caches, copies of scheduled messages and loaded idle topics take over an eighth of the limit.
            A client that is refused for memory eight times gives up, and is owed nothing.
  turns     no turn of a core handles over 20,000 frames, internal messages, entries and KiB, or takes over 200 ms of CPU.

As root, each process has a control group and a single broker a small volume. The output says if not.
A seed repeats the installation, not the order of events.
"""

import argparse
import gc
import itertools
import random
import shutil
import tempfile
import time
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

from compare import options
from compare.case import Parser
from compare.processes import allow_open_files

from .draw import Installation, draw
from .rules import Verdict
from .site import Site
from .trial import Trial

WORDS = {True: "pass", False: "FAIL", None: "-"}


def keep_logs(folder: Path, target: Path) -> None:
    """A seed that is repeated gets a new directory."""
    names = itertools.chain([target], (target.with_suffix(f".{run}") for run in itertools.count(2)))
    target = next(name for name in names if not name.exists())
    target.mkdir(parents=True)
    for log in folder.glob("*.log"):
        shutil.copy(log, target)


def judge(installation: Installation, args: argparse.Namespace) -> dict[str, Verdict]:
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="vela-mixed-", dir=args.dir)))
        if args.logs:
            stack.callback(keep_logs, folder, args.logs / str(installation.seed))
        timeline = stack.enter_context(open(folder / "timeline.log", "w"))
        # The collector would go through the positions of all messages again and again.
        gc.disable()
        stack.callback(gc.enable)
        return Trial(installation, args, Site(installation, args, folder, stack), timeline).run()


def read_options(arguments: list[str]) -> argparse.Namespace:
    parser = Parser("overload mixed", __doc__)
    parser.broker()
    parser.vela_arguments()
    parser.add_argument("--seed", type=int, nargs="+", help="these seeds, instead of --count")
    parser.add_argument("--count", type=options.positive, default=10, help="how many consecutive seeds")
    parser.add_argument("--first", type=int, help="the first of them, instead of a fresh one")
    parser.add_argument("--no-offenders", action="store_true", help="run only the applications beside the healthy clients")
    parser.add_argument("--show", action="store_true", help="print the installations, and run nothing")
    parser.add_argument("--logs", type=Path, help="keep each seed's logs and a timeline of its memory below this directory")
    parser.add_argument("--time-scale", type=options.positive, default=1,
                        help="multiplies the 1 s and the 200 ms, for a busy machine or a build with little optimisation")
    parser.add_argument("--patience", type=options.seconds, default=30, help="seconds without progress after which a wait fails")
    parser.add_argument("--no-control-group", action="store_true", help="use --memory-limit and watch the process")
    if "--show" in arguments:
        parser.set_defaults(vela=None)
    return parser.parse_args(arguments)


def main(arguments: list[str]) -> int:
    args = read_options(arguments)
    first = random.randrange(10**9) if args.first is None else args.first
    seeds = args.seed or range(first, first + args.count)
    installations = [replace(each, offenders=()) if args.no_offenders else each for each in map(draw, seeds)]
    if args.show:
        print(*installations, sep="\n")
        return 0
    allow_open_files(12_000)
    broken: dict[str, list[int]] = {}
    for installation in installations:
        print(installation, flush=True)
        began = time.monotonic()
        for rule, verdict in judge(installation, args).items():
            print(f"    {WORDS[verdict.holds]:4}  {rule:8}  {verdict.evidence}")
            if verdict.holds is False:
                broken.setdefault(rule, []).append(installation.seed)
        print(f"    {time.monotonic() - began:.0f} s", flush=True)
    print(f"{len(seeds) - len(set().union(*broken.values()))} of {len(seeds)} seeds pass")
    for rule, failed in broken.items():
        print(f"{rule} fails with --seed", *failed)
    return int(bool(broken))
