"""What is new in directories of format 7, for the programs that make stored data."""

from collections.abc import Callable, Iterable
from pathlib import Path

from harness.broker import Broker
from harness.polling import eventually
from numbered import connected
from transacting import sending

UNLOADING = ["--fault-unload-topics", "true"]
#: So many ranges are stored as a bitmap.
RANGES = 140


def riddle(broker: Broker, part: str) -> dict[str, list[str]]:
    """A topic with a partly acknowledged batch, and with bitmaps of acknowledged and of aborted entries: what is left for `s`."""
    topic = f"persistent://public/default/{part}-riddled"
    batch, plain, between = ([f"{kind} {number:03}" for number in range(count)]
                             for kind, count in (("batch", 4), ("plain", 2 * RANGES), ("between", RANGES)))
    with connected(broker) as raw:
        raw.producer(topic, schema={"name": "", "schema_data": b"", "type": "String"})
        raw.subscribe(topic, "s", "Shared")
        raw.publish_batch([text.encode() for text in batch])
        for text in plain:
            raw.publish(text.encode())
        raw.flow(len(batch) + len(plain))
        (ledger, entry), *positions = (message.position for message in raw.messages(1 + len(plain)))
        raw.ack({"ledgerId": ledger, "entryId": entry, "ack_set": [0b1010]}, *positions[::2])
        raw.request("CLOSE_CONSUMER", consumer_id=1)
        transaction = sending(raw, topic)
        for text in between:
            assert transaction.send(b"aborted") is None
            raw.publish(text.encode())
        assert transaction.abort() is None
        raw.subscribe(topic, f"end-of-{part}", consumer_id=2)
    return {topic: sorted(batch[1::2] + plain[1::2] + between)}


def catalogs(data: Path) -> Iterable[bytes]:
    """The contents of a directory's catalogs."""
    for file in data.glob("lane-*/*.catalog"):
        try:
            yield file.read_bytes()
        except FileNotFoundError:
            continue


def store(broker: Broker, part: str, contents: Callable[[], Iterable[bytes]]) -> dict[str, list[str]]:
    """`riddle`, and a wait until a catalog has the last state of that topic."""
    left = riddle(broker, part)
    eventually(lambda: any(f"end-of-{part}".encode() in each for each in contents()), "the topic is stored", 120, pause=0.2)
    return left


def load_again(broker: Broker, left: dict[str, list[str]]) -> dict[str, list[str]]:
    """Publishes to stored topics, which puts their states into the log."""
    with connected(broker) as raw:
        for producer, topic in enumerate(left):
            raw.producer(topic, producer_id=producer)
            raw.publish(b"woken", producer_id=producer)
    return {topic: [*texts, "woken"] for topic, texts in left.items()}
