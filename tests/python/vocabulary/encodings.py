"""The encodings that stored data is made of. Bytes that do not fit raise ValueError."""

from collections.abc import Iterator

from rawpulsar.wire import read_varint

#: An object has a checksum of four bytes after so much content, and at its end.
FRAME_BYTES = 64 << 10


class EndsEarly(ValueError):
    """The bytes fit, as far as they go."""


class Bytes:
    """Bytes that are read from front to back. Numbers are little-endian."""

    def __init__(self, data: bytes) -> None:
        self._data, self._at = data, 0

    def __len__(self) -> int:
        return len(self._data) - self._at

    def peek(self, size: int) -> bytes:
        return self._data[self._at:self._at + size]

    def take(self, size: int) -> bytes:
        if len(taken := self.peek(size)) < size:
            raise EndsEarly("bytes are missing")
        self._at += size
        return taken

    def rest(self) -> bytes:
        return self.take(len(self))

    def number(self, size: int) -> int:
        return int.from_bytes(self.take(size), "little")

    def varint(self) -> int:
        value, self._at = read_varint(self._data, self._at)
        return int(value)

    def blob(self) -> bytes:
        return self.take(self.number(4))

    def replace(self, data: bytes) -> None:
        self._data, self._at = data, 0


def number_at(data: bytes, at: int, size: int) -> int:
    return int.from_bytes(data[at:at + size], "little")


def unframed(stored: bytes) -> bytes:
    """The content of an object."""
    return b"".join(stored[at:at + FRAME_BYTES + 4][:-4] for at in range(0, len(stored), FRAME_BYTES + 4))


def delimited(content: bytes) -> bytes:
    """A protobuf message without the length before it."""
    data = Bytes(content)
    if data.varint() != len(data):
        raise ValueError("the length of a message is not that of its object")
    return data.rest()


def fields(message: bytes) -> Iterator[tuple[int, bytes]]:
    """The numbers and values of protobuf fields. A varint comes as decimal text."""
    data = Bytes(message)
    while data:
        number, wire_type = divmod(data.varint(), 8)
        match wire_type:
            case 0:
                yield number, b"%d" % data.varint()
            case 1 | 5:
                yield number, data.take(8 if wire_type == 1 else 4)
            case 2:
                yield number, data.take(data.varint())
            case _:
                raise ValueError(f"wire type {wire_type}")


def repeated(message: bytes, wanted: int) -> list[bytes]:
    return [value for number, value in fields(message) if number == wanted]
