"""Leaves 30 million holes in the acknowledgments of one subscription, under a memory limit.

Every second message is due in a week. A Shared consumer acknowledges each of the others. After kill -9 and a start, the backlog must be
exactly the holes. An Exclusive consumer, for which delays do not hold, then reads the first 100,000, and none may be an acknowledged one.
A million holes take about 130 MB of disk.
"""

import re
import time

from .. import options
from ..limited import LimitedBroker, LimitedCase, limited_broker, limited_parser
from ..pipeline import PONG, WITH_RESPONSE, Pipeline, ack_ids, flow, producer, send, subscribe
from ..processes import cpu_seconds, require, say
from ..servers import call, memory_mib

TOPIC = "persistent://public/default/holes"
WEEK_MS = 7 * 86_400_000
#: The receiver queue of clients, and the most ids that they put into one ACK.
BLOCK = 1000
#: Lets the sends of two blocks share their syncs.
WINDOW = f"--max-pending-publish-requests-per-connection={4 * BLOCK}"
DUE, DELAYED = b"<due>", b"<later>"
#: In a MESSAGE for consumer 1: the length of its id, the ledger, the entry, and any partition.
MESSAGE_ID = re.compile(rb"\x08\x09\x4a.\x08\x01\x12(.\x08[\x80-\xff]*.\x10[\x80-\xff]*.(?:\x18\xff{9}\x01)?)", re.DOTALL)
SAMPLE = 100_000


def make_holes(broker: LimitedBroker, blocks: int) -> None:
    """Receipts are passed over: a delivery shows that all before it is stored."""
    block = flow(BLOCK) + (send(DELAYED, deliver_at_time=int(time.time() * 1000) + WEEK_MS) + send(DUE)) * BLOCK + PONG
    with Pipeline(broker) as link:
        link.ask([subscribe(TOPIC), producer(TOPIC)])
        sent, received, rest = 0, 0, b""
        while received < blocks * BLOCK:
            while sent < min(blocks, received // BLOCK + 2):
                link.queue(block)
                sent += 1
                if sent % 2000 == 0:
                    say(f"{sent * BLOCK:,} holes, {memory_mib(broker):.0f} MiB")
            whole, _, rest = (rest + link.read()).rpartition(DUE)
            require(DELAYED not in whole, "a message was delivered before its time")
            if ids := MESSAGE_ID.findall(whole):
                received += len(ids)
                link.queue(ack_ids(ids, WITH_RESPONSE if received == blocks * BLOCK else b""))
        link.await_ack_response(rest)


class Holes(LimitedCase):
    def measure(self) -> None:
        blocks = -(-self.args.holes // BLOCK)
        holes, sample = blocks * BLOCK, min(blocks * BLOCK, SAMPLE)
        with limited_broker(self.args, WINDOW) as broker:
            began = time.monotonic()
            make_holes(broker, blocks)
            self.row(f"making {holes:,} holes", "", f"{time.monotonic() - began:.0f} s; CPU of the broker "
                     f"{cpu_seconds(broker.child.pid):.1f} s, of the load {time.process_time():.1f} s", None)
            self.limit_rows(broker, "until the kill")
            began = broker.crash()
            with Pipeline(broker) as link:
                link.ask([subscribe(TOPIC, subType="Exclusive")])
                self.row("serves after kill -9", "", f"{time.monotonic() - began:.2f} s, {memory_mib(broker):.0f} MiB", None)
                backlog = call(broker, "GET", f"{TOPIC.replace('://', '/')}/stats")["subscriptions"]["s"]["msgBacklog"]
                self.row("the backlog after the start", f"{holes:,}", f"{backlog:,}", backlog == holes)
                require(all(each.endswith(DELAYED) for each in link.exchange(flow(sample), sample)), "an acknowledgment was forgotten")
            self.limit_rows(broker, "from the start")


def main(arguments: list[str]) -> int:
    parser = limited_parser("holes", __doc__, 128)
    parser.add_argument("--holes", type=options.positive, default=30_000_000, help=f"rounded up to a multiple of {BLOCK}")
    return Holes(parser.parse_args(arguments)).run()
