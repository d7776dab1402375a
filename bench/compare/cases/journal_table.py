"""Measures how large the journal's table gets under a long load.

The servers are those of `scripts/compare replicated`. The load is the scenario iot with messages of 1,000 bytes, 4 MB/s by
default. About every 20 s another producer adds five messages of 4 MiB at once.

Every second the database is asked for the size of the table, with its index, TOAST and dead rows. That is told
in seconds of payload. The write-ahead log is not counted. MinIO needs room for all the traffic in --bucket-dir.

Ends with 1 if the table reaches 100 s of traffic, or if the journal was in the bucket for over 2 % of the samples.
"""

import time
from concurrent.futures import ThreadPoolExecutor

from harness.broker import Broker
from rawpulsar import frames
from rawpulsar.connection import RawConnection

from .. import three_copies
from ..case import MB, Case
from ..generator import Generator, all_sent, publish_ms
from ..processes import require, say
from ..servers import LOAD_CPU, leave_broker_cpu

SIZE, SAMPLE_SECONDS, MOST_SECONDS = 1000, 1, 100
BURST_SAMPLES, BURST_MESSAGES, BURST_SIZE = 20, 5, 4 << 20
TABLE_BYTES = "select sum(pg_total_relation_size(relid)) from pg_stat_user_tables"


def burst(broker: Broker) -> None:
    with RawConnection(broker.host, broker.port) as connection:
        connection.connect()
        connection.producer("persistent://public/default/bursts")
        for number in range(BURST_MESSAGES):
            entry = frames.entry_bytes(bytes(BURST_SIZE), checksum="none", sequence_id=number)
            connection.write(frames.send_frame(entry, producer_id=1, sequence_id=number, num_messages=1))
        for _ in range(BURST_MESSAGES):
            connection.expect("SEND_RECEIPT")


class JournalTable(Case):
    def measure(self) -> None:
        args, traffic = self.args, self.args.rate * SIZE
        sizes, in_database, bursts = [], [], []
        with (three_copies.vela(args, args.dir) as vela, ThreadPoolExecutor(1) as thread,
              Generator(args.bench, "run iot --warmup=0 --patience=60", url=vela.broker.url, cpu=LOAD_CPU, size=SIZE, rate=args.rate,
                        window=3 * args.rate, duration=args.seconds) as load):
            began, before = time.monotonic(), vela.switches()
            while not load.ends_within(min(SAMPLE_SECONDS, args.seconds / 4)):
                sizes.append(int(vela.database.sql(TABLE_BYTES)))
                in_database.append(vela.is_in_database())
                if len(sizes) % BURST_SAMPLES:
                    continue
                bursts.append(thread.submit(burst, vela.broker))
                say(f"{time.monotonic() - began:.0f} s: {sizes[-1] / MB:.0f} MB, {sizes[-1] / traffic:.0f} s of traffic; "
                    f"the journal is in the {'database' if in_database[-1] else 'bucket'}")
            report, switches = all_sent(load.report()), vela.switches() - before
        for each in bursts:
            each.result()
        require(bool(sizes), "the load has ended before the first sample")
        self.row(f"the table during {args.seconds:g} s at {traffic / MB:g} MB/s", f"under {MOST_SECONDS} s of traffic",
                 f"{max(sizes) / traffic:.0f} s at most ({max(sizes) / MB:.0f} MB); {sizes[len(sizes) // 2] / traffic:.0f} s halfway",
                 max(sizes) < MOST_SECONDS * traffic)
        self.row("the journal is in the database", "98 % of the time", f"{sum(in_database)} of {len(sizes)}; {switches:.0f} switches",
                 sum(in_database) >= 0.98 * len(sizes))
        self.row("publish latency", "", ", ".join(f"{rank} {publish_ms(report, rank):.1f} ms" for rank in ("p50", "p99", "max")), None)


def main(arguments: list[str]) -> int:
    parser = three_copies.parser("journal-table", __doc__)
    parser.seconds(900)
    parser.rate(4000)
    args = parser.parse_args(arguments)
    leave_broker_cpu()
    return JournalTable(args).run()
