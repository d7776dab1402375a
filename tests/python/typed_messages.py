"""Seeded messages of every schema type, each with its bytes and the text that people must see."""

import base64
import io
import json
import random
import struct
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal

import fastavro

from harness.broker import BrokerProcess
from publishing import admin
from rawpulsar.wire import varint

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
WORDS = ["Zoë", "😀", '<a href="x">', r"C:\dir", "plain", "€"]


@dataclass
class Message:
    payload: bytes
    # Text, or else what the shown text is as JSON.
    value: object
    # The key of a pair.
    key: str | None = None

    def is_shown_as(self, text: str) -> bool:
        return bool(self.value == (text if isinstance(self.value, str) else json.loads(text)))


class Single:
    """Equals each number that rounds to the same 32 bits."""

    def __init__(self, number: float) -> None:
        self.bits = struct.pack(">f", number)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, int | float) and struct.pack(">f", other) == self.bits

    def __hash__(self) -> int:
        return hash(self.bits)


@dataclass
class SchemaCase:
    kind: str
    draw: Callable[[random.Random], Message]
    definition: object = None
    properties: dict[str, str] = field(default_factory=dict)

    def upload(self, broker: BrokerProcess, topic: str) -> None:
        text = "" if self.definition is None else json.dumps(self.definition, indent=True)
        body = {"type": self.kind, "schema": text, "properties": self.properties}
        status, answer = admin(broker, "POST", f"/admin/v2/schemas/public/default/{topic}/schema", body)
        assert status == 200, answer


def record(name: str, /, **types: object) -> dict[str, object]:
    return {"type": "record", "name": name, "fields": [{"name": name, "type": kind} for name, kind in types.items()]}


ORDER = record(
    "Order", id="long", note=["null", "string"], ratio="float", total="double", blob="bytes",
    at={"type": "long", "logicalType": "timestamp-micros"}, day={"type": "int", "logicalType": "date"},
    price={"type": "bytes", "logicalType": "decimal", "precision": 28, "scale": 2}, either=["null", "long", "string"],
    state={"type": "enum", "name": "State", "symbols": ["NEW", "PAID"]}, tags={"type": "map", "values": "boolean"},
    items={"type": "array", "items": record("Item", count="int")},
)


def words(draw: random.Random) -> str:
    return " ".join(draw.choices(WORDS, k=3))


def whole(draw: random.Random, bits: int) -> int:
    return draw.choice([-(2 ** (bits - 1)), 2 ** (bits - 1) - 1, draw.randrange(-(2 ** (bits - 1)), 2 ** (bits - 1))])


def single(draw: random.Random) -> float:
    return draw.choice([123456.78, 16777216.0, 7.038531e-26, draw.uniform(-1, 1) * 10 ** draw.randint(-30, 30)])


def double(draw: random.Random) -> float:
    return draw.uniform(-1, 1) * 10.0 ** draw.randint(-300, 300)


def moment(draw: random.Random) -> datetime:
    return EPOCH + timedelta(microseconds=draw.randrange(-(10**15), 4 * 10**15))


def avro(draw: random.Random) -> Message:
    at, either = moment(draw), draw.choice([None, whole(draw, 64), words(draw)])
    ratio, blob, price = single(draw), draw.randbytes(5), Decimal(draw.randrange(-(10**24), 10**24)).scaleb(-2)
    plain = {
        "id": whole(draw, 64), "note": draw.choice([None, words(draw)]), "total": double(draw),
        "state": draw.choice(["NEW", "PAID"]), "tags": {words(draw): True}, "items": [{"count": whole(draw, 32)}] * draw.randrange(3),
    }
    payload = io.BytesIO()
    written = {"ratio": ratio, "blob": blob, "at": at, "day": at.date(), "price": price, "either": either}
    fastavro.schemaless_writer(payload, ORDER, plain | written)
    return Message(payload.getvalue(), plain | {
        "ratio": Single(ratio), "blob": f"0x{blob.hex()}", "at": f"{at:%Y-%m-%dT%H:%M:%S.%f}Z", "day": f"{at:%Y-%m-%d}",
        "price": str(price), "either": None if either is None else {"long" if isinstance(either, int) else "string": either},
    })


def delimited(number: int, *parts: bytes) -> bytes:
    """A string or a message in Protocol Buffers' encoding."""
    return bytes(varint(number << 3 | 2) + varint(sum(map(len, parts))) + b"".join(parts))


def described(name: bytes, number: int, kind: int, type_name: bytes = b"", label: int = 1) -> bytes:
    named = delimited(6, type_name) if type_name else b""
    return delimited(2, delimited(1, name), bytes([0x18, number, 0x20, label, 0x28, kind]), named)


READING = {
    "fileDescriptorSet": base64.b64encode(delimited(
        1, delimited(1, b"a.proto"), delimited(2, b"lab"),
        delimited(
            4, delimited(1, b"Reading"), described(b"oven_name", 1, 9), described(b"values", 2, 18, label=3),
            described(b"next", 3, 11, b".lab.Reading"), described(b"unit", 4, 14, b".lab.Unit"), described(b"level", 5, 2),
        ),
        delimited(5, delimited(1, b"Unit"), delimited(2, delimited(1, b"NONE"), b"\x10\0"),
                  delimited(2, delimited(1, b"KELVIN"), b"\x10\1")),
        delimited(12, b"proto3"),
    )).decode(),
    "rootMessageTypeName": "lab.Reading", "rootFileDescriptorName": "a.proto",
}


def protobuf(draw: random.Random) -> Message:
    name, values, level = words(draw), [whole(draw, 64), whole(draw, 64)], draw.uniform(-1e6, 1e6)
    packed = delimited(2, *(varint((it << 1) ^ (it >> 63)) for it in values))
    payload = delimited(1, name.encode()) + packed + delimited(3, b"\x20\x01") + b"\x2d" + struct.pack("<f", level)
    return Message(payload, {"oven_name": name, "values": values, "next": {"unit": "KELVIN"}, "level": Single(level)})


def outlined(draw: random.Random) -> Message:
    name = words(draw)
    return Message(delimited(1, name.encode()), {"name": name})


def document(draw: random.Random) -> Message:
    value = {"id": whole(draw, 64), "note": words(draw)}
    return Message(json.dumps(value, separators=(",", ":")).encode(), value)


def pair(draw: random.Random) -> Message:
    key, value = whole(draw, 32), avro(draw)
    return Message(struct.pack(">iii", 4, key, len(value.payload)) + value.payload, value.value, str(key))


def text(charset: str, choices: list[str]) -> Callable[[random.Random], Message]:
    return lambda draw: Message((word := f"{draw.choice(choices)} {draw.random()}").encode(charset), word)


def number(
    form: str, pick: Callable[[random.Random], float], shown: Callable[[float], object] = lambda it: it,
) -> Callable[[random.Random], Message]:
    return lambda draw: Message(struct.pack(form, value := pick(draw)), shown(value))


def time_of(encode: Callable[[datetime], bytes], show: Callable[[datetime], str]) -> Callable[[random.Random], Message]:
    def draw_time(draw: random.Random) -> Message:
        # With this fraction, no notation drops trailing zeros.
        at = moment(draw).replace(microsecond=1000 * draw.randrange(1, 1000, 10))
        return Message(encode(at), show(at.replace(tzinfo=None)))

    return draw_time


def days(at: datetime) -> bytes:
    return struct.pack(">q", (at.date() - date(1970, 1, 1)).days)


def nanos(at: datetime) -> bytes:
    return struct.pack(">q", (at - at.replace(hour=0, minute=0, second=0, microsecond=0)) // timedelta(microseconds=1) * 1000)


def instant(at: datetime) -> bytes:
    return struct.pack(">qi", (at - EPOCH) // timedelta(seconds=1), at.microsecond * 1000)


def iso(at: datetime) -> str:
    return at.isoformat(timespec="milliseconds")


MILLIS = time_of(lambda at: struct.pack(">q", (at - EPOCH) // timedelta(milliseconds=1)), lambda at: f"{iso(at)}Z")
CASES = [
    SchemaCase("AVRO", avro, ORDER),
    SchemaCase("JSON", document, record("Document", id="long", note=["null", "string"])),
    SchemaCase("PROTOBUF_NATIVE", protobuf, READING),
    SchemaCase("PROTOBUF", outlined, record("R", name="string"), {"__PARSING_INFO__": '[{"number":1,"name":"name","type":"STRING"}]'}),
    SchemaCase("KEY_VALUE", pair, {"key": "", "value": ORDER},
               {"key.schema.type": "INT32", "value.schema.type": "AVRO", "kv.encoding.type": "INLINE"}),
    SchemaCase("STRING", text("utf-8", WORDS)),
    SchemaCase("STRING", text("latin-1", ["Zoë"]), properties={"__charset": "ISO-8859-1"}),
    SchemaCase("BOOLEAN", number(">?", lambda draw: draw.random() < 0.5)),
    SchemaCase("INT8", number(">b", lambda draw: whole(draw, 8))),
    SchemaCase("INT16", number(">h", lambda draw: whole(draw, 16))),
    SchemaCase("INT32", number(">i", lambda draw: whole(draw, 32))),
    SchemaCase("INT64", number(">q", lambda draw: whole(draw, 64))),
    SchemaCase("FLOAT", number(">f", lambda draw: draw.choice([123456.78, 16777216.0, draw.uniform(-9, 9)]), Single)),
    SchemaCase("DOUBLE", number(">d", double)),
    SchemaCase("DATE", MILLIS),
    SchemaCase("TIME", MILLIS),
    SchemaCase("TIMESTAMP", MILLIS),
    SchemaCase("INSTANT", time_of(instant, lambda at: f"{iso(at)}Z")),
    SchemaCase("LOCAL_DATE", time_of(days, lambda at: iso(at)[:10])),
    SchemaCase("LOCAL_TIME", time_of(nanos, lambda at: iso(at)[11:])),
    SchemaCase("LOCAL_DATE_TIME", time_of(lambda at: days(at) + nanos(at), iso)),
]
