"""The two loads by which publish latency is compared, as figures for `Medians`."""

import argparse
import time

from .generator import Generator, generate, publish_ms
from .servers import LOAD_CPU
from .usage import Groups, Meter

SYNCHRONOUS_P50, P50, P99 = "synchronous p50, ms", "publish p50, ms", "publish p99, ms"
SEND_TIME, DONE, CPU = "synchronous mean, ms", "messages a second", "CPU s per million"


def synchronous(args: argparse.Namespace, url: str, seconds: float) -> dict[str, float]:
    """One producer that waits for each receipt."""
    report = generate(args.bench, "run iot --rate=0 --window=1 --clients=1 --topics=1 --subscriptions=0", url=url, cpu=LOAD_CPU,
                      warmup=seconds / 4, duration=seconds)
    return {SYNCHRONOUS_P50: publish_ms(report, "p50"), SEND_TIME: publish_ms(report, "mean"),
            "synchronous sends a second": report["publish"]["messages_per_second"]}


def paced(args: argparse.Namespace, url: str, groups: Groups, seconds: float, warmup: int = 1,
          allows_invalid: bool = False) -> dict[str, float]:
    """The scenario iot at --rate. CPU time counts in the measured window only, so connecting and new topics are left out."""
    with Generator(args.bench, "run iot --patience=60", url=url, cpu=LOAD_CPU, rate=args.rate, tick_us=args.load_tick_us,
                   warmup=warmup, duration=seconds) as load:
        load.await_first_second()
        end = time.monotonic() + warmup - 1 + seconds
        time.sleep(warmup - 1)
        meter = Meter(groups)
        time.sleep(max(0, end - time.monotonic()))
        cores, steal, report = meter.cores(), meter.steal_percent(), load.report(allows_invalid=allows_invalid)
    done = report["publish"]["messages_per_second"]
    costs = {f"of that, {name}": busy * 1e6 / max(done, 1) for name, busy in cores.items()}
    # A server that is far behind was sent nothing that was due in the window.
    ranks = {P50: "p50", P99: "p99"} if report["publish"]["latency_us"] else {}
    return {DONE: done, **{title: publish_ms(report, rank) for title, rank in ranks.items()}, "steal, %": steal,
            CPU: sum(costs.values()), **(costs if len(costs) > 1 else {})}
