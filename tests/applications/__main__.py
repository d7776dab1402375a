"""Runs random applications against a broker, and checks that each confirmed message is accounted for."""

import argparse
import asyncio
import json
import random
import shutil
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, redirect_stdout
from pathlib import Path

from harness.children import run
from harness.programs import newest_build

from . import backlog, client_faults, draw, rules
from .clients import Clients
from .driver import Drivers
from .model import NEIGHBOURS, SITES, Application
from .running import Run
from .sites import Site


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="tests/applications/run", description=__doc__)
    parser.add_argument("--vela", type=Path, help="the broker; by default VELA_BIN, or else the newest build")
    parser.add_argument("--first", type=int, default=random.randrange(1 << 24) * NEIGHBOURS, help="the first seed; by default a fresh one")
    parser.add_argument("--count", type=int, default=NEIGHBOURS, help="how many consecutive seeds run")
    parser.add_argument("--seed", type=int, nargs="+", help="only these seeds")
    parser.add_argument("--site", choices=SITES, help=f"by default they take turns, each for {NEIGHBOURS} seeds")
    parser.add_argument("--patience", type=float, default=90, help="seconds without progress after which an application has failed")
    parser.add_argument("--logs", type=Path, help="where the folder with the histories and logs of a failed run is made")
    parser.add_argument("--client-faults", nargs="*", choices=client_faults.CASES, metavar="CASE",
                        help="only the fixed cases of the clients' faults, or those named; without --seed they run before the seeds")
    parser.add_argument("--show", action="store_true", help="print the draws, and run nothing")
    return parser.parse_args()


def describe(app: Application) -> str:
    return "\n".join(map(str, [app.installation, app, *app.producers, *app.subscriptions]))


async def run_neighbours(apps: list[Application], binary: Path, folder: Path, drivers: Drivers) -> list[Run]:
    folder.mkdir()
    with open(folder / "site.log", "w", buffering=1) as log, redirect_stdout(log), ExitStack() as stack:
        site = Site(apps[0].installation, binary, folder, drivers, stack)
        runs = [Run(Clients(app, site, stack)) for app in apps]
        await asyncio.gather(*(it.start() for it in runs))
        work = asyncio.gather(site.disturb(), *(it.finish() for it in runs))
        while not work.done():
            await asyncio.wait([work], timeout=1)
            site.check_brokers()
        work.result()
        # A client that is stuck would go on connecting to ports that are given up now.
        for language in {language for it in runs for language in it.clients.unclosed()}:
            drivers.kill(language)
    return runs


def passes(it: Run, folder: Path) -> bool:
    if violations := rules.judge(it.app, it.history):
        report = [*violations, describe(it.app), *it.history.lines, json.dumps(it.history.statistics)]
        (folder / f"seed-{it.app.seed}.log").write_text("\n".join(report) + "\n")
        print(f"FAILED --site {it.app.installation.site} --seed {it.app.seed}", *(text[:400] for text in violations), sep="\n    ")
    return not violations


async def check(groups: list[list[Application]], cases: list[str], binary: Path, folder: Path, patience: float) -> int:
    """Returns how many applications and cases have failed."""
    # Admin calls that wait for a broker must leave a thread to start it.
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(5 * NEIGHBOURS))
    run("openssl", "genrsa", "-traditional", "-out", folder / "private.pem", "2048")
    run("openssl", "rsa", "-in", folder / "private.pem", "-pubout", "-out", folder / "public.pem")
    failures = await client_faults.check(cases, binary, folder, patience) if cases else 0
    with closing(Drivers(folder, patience)) as drivers:
        for apps in groups:
            began, shared = time.monotonic(), apps[0].installation
            print(f"seeds {apps[0].seed} to {apps[-1].seed}: {shared.site}, {', '.join(shared.faults) or 'no faults'}", flush=True)
            runs = await run_neighbours(apps, binary, folder / f"site-{apps[0].seed}", drivers)
            failures += sum(not passes(it, folder) for it in runs)
            confirmed = sum(sent.outcome == "confirmed" for it in runs for sent in it.history.sent.values())
            delivered = sum(len(seen.deliveries) for it in runs for seen in it.history.subscriptions.values())
            print(f"  {confirmed} messages confirmed, {delivered} deliveries, {time.monotonic() - began:.0f} s", flush=True)
            misfits, answers = sum(bool(it.app.trouble) for it in runs), sum(len(it.history.diagnoses) for it in runs)
            print(f"  {misfits} clients stuck or refused on purpose, {answers} diagnoses judged")
            remains = sum((backlog.summary(it.history, each) for it in runs for each in it.app.subscriptions), Counter[str]())
            for reason, count in remains.items():
                print(f"  {count} entries remain in a backlog: {reason or 'unexplained'}")
    return failures


def main() -> int:
    options = parse()
    groups = draw.neighbourhoods(options.seed or list(range(options.first, options.first + options.count)), options.site)
    cases = [] if options.seed else list(client_faults.CASES)
    if options.client_faults is not None:
        groups, cases = [], options.client_faults or list(client_faults.CASES)
    if options.show:
        print(*(describe(app) for apps in groups for app in apps), sep="\n")
        return 0
    folder = Path(tempfile.mkdtemp(prefix="vela-applications-", dir=options.logs))
    print(f"After a failure the logs stay in {folder}.")
    failures = asyncio.run(check(groups, cases, options.vela or newest_build() / "vela", folder, options.patience))
    print(f"{failures} of {sum(map(len, groups))} applications and {len(cases)} cases have failed")
    if not failures:
        shutil.rmtree(folder)
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main())
