"""Keeps a plain backlog of 100 million messages under a memory limit, with default settings.

vela-bench publishes single messages of 64 bytes at full rate, over 2,000 topics whose subscription nobody reads. The broker is killed
at once, with its sorts and merges unfinished. After its start the backlog must equal the receipts. Then one topic in 200 is read
whole, and all topics together for a hundredth of the messages, each verified. A million messages take up to 200 MB of disk.
`scripts/compare deep-backlog` measures the reads and writes of such a backlog.
"""

import time
from typing import Any

from .. import options
from ..generator import generate
from ..limited import LimitedBroker, LimitedCase, limited_broker, limited_parser
from ..pipeline import Pipeline, producer, send, subscribe
from ..processes import cpu_seconds, require
from ..servers import LOAD_CPU, call, memory_mib, require_free_space
from .backlog_broker import PREFIX, UNREAD, topic_path


class LimitedBacklog(LimitedCase):
    def measure(self) -> None:
        topics = self.args.topics
        with limited_broker(self.args) as broker:
            with Pipeline(broker) as link:
                link.ask([subscribe(f"{PREFIX}-{each}", each, subscription=UNREAD) for each in range(topics)])
            report = self.load(broker, "run deep-backlog --same-topics --quiet --backlog=0 --subscriptions=0 --rate=0", topics,
                               self.args.messages)
            kept = report["publish"]["acknowledged"]
            self.row(f"publishing {self.args.messages:,} messages", "all have receipts",
                     f"{report['seconds']:.0f} s, {cpu_seconds(broker.child.pid):.0f} s of CPU", kept >= self.args.messages)
            self.limit_rows(broker, "until the kill")
            began = broker.crash()
            with Pipeline(broker) as link:
                link.ask([producer(f"{PREFIX}-served"), producer(f"{PREFIX}-{topics - 1}", 2)])
                link.ask([send(b"x")])
            self.row("serves after kill -9", "", f"{time.monotonic() - began:.2f} s, {memory_mib(broker):.0f} MiB", None)
            backlog = broker.metric("pulsar_broker_msg_backlog") or 0
            self.row("the backlog after the start", f"{kept:,}", f"{backlog:,.0f}", backlog == kept)
            few = max(1, topics // 200)
            whole = sum(call(broker, "GET", f"{topic_path(each)}/stats")["subscriptions"][UNREAD]["msgBacklog"] for each in range(few))
            for name, count, messages in (("few", few, whole), ("all", topics, max(1, kept // 100))):
                received = self.load(broker, f"consume --earliest --applications=8 --subscription={name}", count, messages)["received"]
                require(received >= messages, f"{received} messages were read, {messages} were expected")
            self.limit_rows(broker, "the start and the reads")

    def load(self, broker: LimitedBroker, command: str, topics: int, messages: int) -> Any:
        return generate(self.args.bench, command, lambda: require_free_space(self.args.dir), url=broker.url, cpu=LOAD_CPU,
                        topic_prefix=PREFIX, topics=topics, messages=messages, patience=120)


def main(arguments: list[str]) -> int:
    parser = limited_parser("limited-backlog", __doc__, 128)
    parser.bench()
    parser.add_argument("--messages", type=options.positive, default=100_000_000, help="of all topics together")
    parser.add_argument("--topics", type=options.positive, default=2000, help="each has one subscription")
    return LimitedBacklog(parser.parse_args(arguments)).run()
