"""Numbered messages of a drawn shape, as frames that are encoded before the clock starts."""

import json
import random
import string
import time
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from rawpulsar import wire
from rawpulsar.frames import batch_payload, entry_bytes, send_frame

from ...pipeline import TYPE_AT, TYPES, WITH_RESPONSE, Pipeline, ack_ids, consumer_and_id, flow

DIGITS = 8
#: The permits of a consumer, which gives them back in halves, as the official clients do.
QUEUE = 1000
#: Further fields of the metadata, for the number of a message.
Metadata = Callable[[int], dict[str, Any]]


def now_ms() -> int:
    return int(time.time() * 1000)


def numbers(messages: Iterable[bytes]) -> list[int]:
    """Of payloads, or of the frames that end with them. A batch has the number of its last message."""
    return [int(each[-DIGITS:]) for each in messages]


def avro_record(version: int) -> str:
    """Each is compatible with all others."""
    return json.dumps({"type": "record", "name": "Event", "fields": [{"name": f"f{version}", "type": "long", "default": 0}]})


class Messages:
    """Payloads are text of `size` bytes that ends with the message's number. `keys` different keys take turns."""

    def __init__(self, draw: random.Random, least: int = 64, most: int = 256) -> None:
        self.size, self.keys, self.batch = draw.randint(least, most), draw.randint(50, 200), draw.randint(20, 100)
        self._filler = "".join(draw.choices(string.ascii_letters, k=self.size - DIGITS)).encode()
        self._began_ms = now_ms()

    def payload(self, number: int) -> bytes:
        return b"%b%0*d" % (self._filler, DIGITS, number)

    def key(self, number: int) -> str:
        return f"key-{number % self.keys}"

    def time_ms(self, number: int, count: int) -> int:
        """The publish times are different, and in the past."""
        return self._began_ms - count + number

    def singles(self, count: int, metadata: Metadata = lambda _: {}) -> list[bytes]:
        return [sent(self.payload(n), n, **{"partition_key": self.key(n), "publish_time": self.time_ms(n, count), **metadata(n)})
                for n in range(count)]

    def batches(self, count: int, is_compressed: bool = False) -> list[bytes]:
        frames = []
        for first in range(0, count, self.batch):
            payloads = [self.payload(n) for n in range(first, min(first + self.batch, count))]
            body = batch_payload(payloads, first)
            frames.append(sent(zlib.compress(body, 1) if is_compressed else body, first, num_messages_in_batch=len(payloads),
                               uncompressed_size=len(body), compression="ZLIB" if is_compressed else None))
        return frames

    def chunks(self, count: int, parts: int) -> list[bytes]:
        """`count` messages of `parts` payloads each. The payloads are numbered throughout."""
        return [sent(self.payload(n * parts + part), n, uuid=f"raw-{n}", chunk_id=part, num_chunks_from_msg=parts,
                     total_chunk_msg_size=parts * self.size, uncompressed_size=parts * self.size)
                for n in range(count) for part in range(parts)]


def sent(payload: bytes, sequence_id: int, producer_id: int = 1, **metadata: Any) -> bytes:
    """A SEND with a checksum and a sequence id, as a client makes it."""
    fields = {"num_messages": metadata.get("num_messages_in_batch"), "is_chunk": True if "uuid" in metadata else None}
    fields |= {name: value for name, value in metadata.items() if name.startswith("txnid")}
    return bytes(send_frame(entry_bytes(payload, sequence_id=sequence_id, **metadata), producer_id=producer_id, sequence_id=sequence_id,
                            **fields))


def take(link: Pipeline, kind: str, count: int) -> list[bytes]:
    """The next frames of one type. Others, such as ACTIVE_CONSUMER_CHANGE, are passed over."""
    found: list[bytes] = []
    wanted = TYPES[kind]
    while len(found) < count:
        found += [each for each in link.take(count - len(found)) if each[TYPE_AT] == wanted]
    return found


def receive(link: Pipeline, entries: int, consumers: int = 1, batch: int = 1, acknowledges: bool = True) -> list[bytes]:
    """Takes entries of `batch` messages for the consumers from 1 on. Returns when the last acknowledgment is confirmed."""
    link.queue(b"".join(flow(QUEUE, number + 1) for number in range(consumers)))
    found: list[bytes] = []
    while len(found) < entries:
        part = take(link, "MESSAGE", min(QUEUE // 2 // batch, entries - len(found)))
        found += part
        ids = defaultdict(list)
        for consumer, message_id in map(consumer_and_id, part):
            ids[consumer].append(message_id)
        is_last = len(found) == entries
        for consumer, own in ids.items():
            if acknowledges:
                link.queue(ack_ids(own, WITH_RESPONSE * is_last, consumer))
            if not is_last:
                link.queue(flow(len(own) * batch, wire.read_varint(consumer, 0)[0]))
        if is_last and acknowledges:
            take(link, "ACK_RESPONSE", len(ids))
    return found


def by_consumer(messages: Sequence[bytes]) -> list[list[int]]:
    """The numbers that each consumer has got."""
    found = defaultdict(list)
    for message, number in zip(messages, numbers(messages), strict=True):
        found[consumer_and_id(message)[0]].append(number)
    return list(found.values())
