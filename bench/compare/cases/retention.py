"""Measures what retention, sorting, merging and the policies that delete cost a real broker.

    scripts/compare retention disk      50 million messages over 10,000 topics in 20 minutes, one of which nobody reads
    scripts/compare retention latency   publish p99 without and with expiry, eviction, trimming and compaction, in turn

Ends with 1 if segments take more than 1.3 times the live bytes and two segments per shard once the load has ended,
or if the policies raise p99 to more than 1.5 times. While the load runs, what has died in the last two sorting
intervals comes on top; each sample is printed. Build `vela` and `vela-bench` with --release first.
"""

import argparse
import statistics
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from harness.broker import BrokerProcess, series_values

from ..case import MIB, Parser
from ..generator import Generator, publish_ms
from ..processes import require
from ..servers import CPUS, ENTRY_OVERHEAD, call, single_broker, topics

CLEANING_SECONDS = 5
DEFAULTS = {"disk": {"topics": 10_000, "rate": 41_667, "seconds": 1200}, "latency": {"topics": 9, "rate": 0, "seconds": 20}}


@contextmanager
def loaded(args: argparse.Namespace, broker: BrokerProcess, namespace: str, unread: int) -> Iterator[Generator]:
    """Starts the load, and gives so many of its topics a subscription that nobody reads."""
    with Generator(args.binaries / "vela-bench", "run iot --clients=2 --warmup=5 --patience=60", url=broker.url, topics=args.topics,
                   topic_prefix=f"persistent://{namespace}/t", rate=args.rate, duration=args.seconds) as load:
        while len(found := topics(broker, namespace)) < unread and load.child.poll() is None:
            time.sleep(0.1)
        for topic in found[:unread]:
            call(broker, "PUT", f"{topic}/subscription/unread")
        yield load


def within_bound(args: argparse.Namespace, broker: BrokerProcess) -> bool:
    """Prints one sample."""
    # One scrape: asking topic by topic can take longer than a ledger lives.
    lines = broker.http("/metrics").splitlines()

    def total(name: str) -> float:
        return sum(series_values(lines, name))

    # Each entry of the load is one message, and all have the same size.
    overhead = ENTRY_OVERHEAD * total("pulsar_in_messages_total") / max(total("pulsar_in_bytes_total"), 1)
    live = total("pulsar_broker_storage_size") * (1 + overhead) / MIB
    used, spare = (len(list(broker.log_path.parent.glob(f"data/lane-0/*.{kind}"))) * args.segment_mb for kind in ("seg", "spare"))
    used += round(total("vela_table_file_bytes") / MIB)
    bound = 1.3 * live + 2 * args.segment_mb
    moved = total("vela_segment_cleaning_moved_bytes_total") / MIB
    print(f"{time.strftime('%X')} MiB: segments and tables {used}, bound {bound:.0f}, live {live:.0f}, spares {spare}, "
          f"moved {moved:.0f}", flush=True)
    return bool(used <= bound)


def disk(args: argparse.Namespace, broker: BrokerProcess) -> bool:
    """Whether the disk comes to rest within its bound."""
    samples = []
    with loaded(args, broker, "public/default", 1) as load:
        while not load.ends_within(args.seconds / 25):
            samples.append(within_bound(args, broker))
        p99 = 1000 * publish_ms(load.report(), "p99")
    print(f"publish p99 {p99:.0f} us; within the bound under load: {sum(samples)} of {len(samples)}")
    time.sleep(6 * CLEANING_SECONDS)
    return within_bound(args, broker)


def effects(stats: list[dict[str, Any]]) -> dict[str, int]:
    """What the policies have done to the topics with these statistics."""
    return {
        "entries expired": sum(each["subscriptions"]["unread"]["totalMsgExpired"] for each in stats),
        "entries evicted": sum(each.get("backlogQuotaEvictedEntries", 0) for each in stats),
        "MiB trimmed": max(0, sum(each["bytesInCounter"] - each["storageSize"] for each in stats)) // MIB,
        "removed by the last compactions": sum(each["compaction"]["lastCompactionRemovedEventCount"] for each in stats),
    }


def latency(args: argparse.Namespace, broker: BrokerProcess) -> bool:
    """Whether the policies leave p99 within 1.5 times what it is while everything is kept."""
    p99: dict[bool, list[float]] = {False: [], True: []}
    for number, deleting in enumerate([False, True] * args.runs):
        namespace = f"public/round-{number}"
        call(broker, "PUT", f"namespaces/{namespace}", {})
        call(broker, "POST", f"brokers/configuration/segmentCleaningRateMb/{args.cleaning_mb if deleting else 0}")
        policies = [
            ("messageTTL?messageTTL=5", None),
            ("backlogQuota", {"limitSize": 4 * MIB, "policy": "consumer_backlog_eviction"}),
            ("compactionThreshold", 4 * MIB),
        ]
        with loaded(args, broker, namespace, args.topics) as load:
            for place, topic in enumerate(topics(broker, namespace) if deleting else []):
                path, body = policies[place % len(policies)]
                call(broker, "POST", f"{topic}/{path}", body)
            p99[deleting].append(1000 * publish_ms(load.report(), "p99"))
        done = effects([call(broker, "GET", f"{topic}/stats") for topic in topics(broker, namespace)])
        print(f"{'with' if deleting else 'without'}: p99 {p99[deleting][-1]:.0f} us, {done}", flush=True)
        require(not deleting or all(done.values()), "a policy had nothing to do, so the round says nothing: raise --seconds or --rate")
        for topic in topics(broker, namespace):
            call(broker, "DELETE", f"{topic}?force=true")
        time.sleep(2 * CLEANING_SECONDS)
    ratio = statistics.median(p99[True]) / statistics.median(p99[False])
    print(f"with / without: {ratio:.2f}")
    return ratio <= 1.5


def main(arguments: list[str]) -> int:
    """Runs one measurement on a broker of its own, with one core."""
    parser = Parser("retention", __doc__)
    parser.add_argument("what", choices=DEFAULTS)
    parser.binaries()
    parser.seconds(None)
    parser.runs(3, "turns with and without policies in `latency`")
    parser.add_argument("--topics", type=int, help="of the load")
    parser.add_argument("--rate", type=int, help="messages per second; 0: as many as it takes")
    parser.add_argument("--segment-mb", type=int, default=64, help="segmentSizeMb")
    parser.add_argument("--cleaning-mb", type=int, default=64, help="segmentCleaningRateMb")
    parser.set_defaults(**DEFAULTS["latency" if "latency" in arguments else "disk"])
    args = parser.parse_args(arguments)
    # Hours become minutes, so that everything happens many times in a run.
    settings = [
        f"--segment-cleaning-rate-mb={args.cleaning_mb}",
        f"--segment-size-mb={args.segment_mb}", f"--segment-cleaning-interval-seconds={CLEANING_SECONDS}",
        "--managed-ledger-max-ledger-rollover-time-minutes=1", "--retention-check-interval-in-seconds=5",
        "--message-expiry-check-interval-in-minutes=0", "--max-clients-per-connection=0",
        "--expose-topic-level-metrics-in-prometheus=false", "--broker-delete-inactive-topics-enabled=false",
        "--backlog-quota-check-interval-in-seconds=1", "--broker-service-compaction-monitor-interval-in-seconds=5",
    ]
    with single_broker(args.binaries / "vela", *settings, cpus=CPUS) as broker:
        return 0 if (disk if args.what == "disk" else latency)(args, broker) else 1
