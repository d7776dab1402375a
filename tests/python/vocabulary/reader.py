"""Reads bytes by the layouts of a vocabulary, and notes what the vocabulary does not have.

A layout is a sequence of steps, and must use up its bytes:

    24                        so many bytes
    NAME                      an entry of `[layouts]`
    byte:G, text:G, magic:G   a word of group G, and then that word's layout. Words are regular expressions
    all:G, lines:G            the remaining text is one word, or one in each line
    proto:G, json:G           the remaining bytes are a message, whose fields are words
    list:STEP, flag:STEP      a count of 32 bits, or a byte that is 0 or 1, and so many times the step

These and the other steps are the methods `_step_*`."""

import io
import json
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import BinaryIO

import google_crc32c

from vocabulary.encodings import Bytes, EndsEarly, delimited, fields, number_at, unframed
from vocabulary.redb import Redb
from vocabulary.words import Words

PAGE, BLOCK_HEADER = 4096, 64


class UnknownWord(Exception):
    """What follows such a word cannot be read."""


class Reader:
    def __init__(self, format_number: int) -> None:
        self.format, self.words = format_number, Words(format_number)
        #: What the vocabulary lacks, and where each was met first.
        self.unknown: dict[str, str] = {}
        self.place = ""
        #: How far each segment has been read, by its header.
        self._segment_ends: dict[bytes, int] = {}

    def assert_all_known(self) -> None:
        found = "".join(f"\n  {what}, in {place}" for what, place in self.unknown.items())
        assert not found, f"format {self.format} does not have these, so a broker may write them only after `vela upgrade`:{found}"

    def read(self, layout: str, content: bytes, what: str) -> None:
        with self._noting(what):
            data = Bytes(content)
            self._follow(layout, data)
            if data:
                raise ValueError("bytes follow the last field")

    def read_named(self, group: str, word: object, content: bytes | None = None) -> None:
        """Checks a word, and the content that it names."""
        with self._noting(group):
            layout = self._layout(group, word)
            if content is not None:
                self.read(layout, content, f"{group} {word}")

    def read_unfinished(self, layout: str, content: bytes, what: str) -> None:
        """The content may end anywhere. Its whole records are still checked, and the states in a catalog's second copy."""
        with self._noting(what), suppress(EndsEarly):
            self._follow(layout, Bytes(content))

    def read_segment(self, file: BinaryIO) -> None:
        """Reads the whole blocks that are new since the last call. A broker may be writing the file."""
        header = file.read(PAGE)
        if not any(header):
            return
        self.read("magic:segment-header", header, "segment-header")
        file.seek(self._segment_ends.get(header, PAGE))
        while block := next_block(file, header):
            self.read("block", block, "block")
            self._segment_ends[header] = file.tell()

    @contextmanager
    def _noting(self, what: str) -> Iterator[None]:
        try:
            yield
        except UnknownWord as word:
            self.unknown.setdefault(str(word), self.place)
        except ValueError as error:
            self.unknown.setdefault(f"{what}: {error}", self.place)

    def _layout(self, group: str, word: object) -> str:
        if (layout := self.words.layout(group, str(word))) is None:
            raise UnknownWord(f"{group} {word}")
        return layout

    def _follow(self, layout: str, data: Bytes) -> None:
        for step in layout.split():
            if step.isdigit():
                data.take(int(step))
            elif step in self.words.layouts:
                self._follow(self.words.layouts[step], data)
            else:
                name, *argument = step.split(":", 1)
                getattr(self, f"_step_{name.replace('-', '_')}")(data, *argument)

    # Bytes without words.

    def _step_rest(self, data: Bytes) -> None:
        data.rest()

    def _step_blob(self, data: Bytes) -> None:
        data.blob()

    def _step_short_blob(self, data: Bytes) -> None:
        data.take(data.number(2))

    def _step_zeros(self, data: Bytes) -> None:
        if len(data) != data.rest().count(0):
            raise ValueError("unused bytes are not zero")

    # Words.

    def _step_byte(self, data: Bytes, group: str) -> None:
        self._follow(self._layout(group, data.number(1)), data)

    def _step_text(self, data: Bytes, group: str) -> None:
        self._follow(self._layout(group, data.blob().decode()), data)

    def _step_magic(self, data: Bytes, group: str) -> None:
        self._follow(self._layout(group, f"{data.take(4).decode()} {data.number(4)}"), data)

    def _step_all(self, data: Bytes, group: str) -> None:
        self.read_named(group, data.rest().decode())

    def _step_lines(self, data: Bytes, group: str) -> None:
        for line in data.rest().decode().splitlines():
            self.read_named(group, line)

    def _step_proto(self, data: Bytes, group: str) -> None:
        for number, value in fields(data.rest()):
            self.read_named(group, number, value)

    def _step_json(self, data: Bytes, group: str) -> None:
        document = json.loads(data.rest())
        for item in document if isinstance(document, list) else [document]:
            if isinstance(item, dict):
                for name, value in item.items():
                    self.read_named(group, name, json.dumps(value).encode())
            elif item is not None:
                self.read_named(group, item)

    # Repetitions.

    def _step_list(self, data: Bytes, step: str) -> None:
        for _ in range(data.number(4)):
            self._follow(step, data)

    def _step_list64(self, data: Bytes, step: str) -> None:
        for _ in range(data.number(8)):
            self._follow(step, data)

    def _step_flag(self, data: Bytes, step: str) -> None:
        if (flag := data.number(1)) > 1:
            raise ValueError(f"a flag is {flag}")
        if flag:
            self._follow(step, data)

    def _step_optional(self, data: Bytes, step: str) -> None:
        if data:
            self._follow(step, data)

    def _step_each(self, data: Bytes, step: str) -> None:
        while data:
            self._follow(step, data)

    def _step_until_zero(self, data: Bytes, step: str) -> None:
        while any(data.peek(1)):
            self._follow(step, data)

    # Encodings of all remaining bytes.

    def _step_unframed(self, data: Bytes) -> None:
        data.replace(unframed(data.rest()))

    def _step_delimited(self, data: Bytes) -> None:
        data.replace(delimited(data.rest()))

    def _step_unsqueezed(self, data: Bytes) -> None:
        data.replace(re.sub(b"\0(.)", lambda run: bytes(run[1][0]), data.rest(), flags=re.DOTALL))

    # Structures that the notation cannot express.

    def _step_segment(self, data: Bytes) -> None:
        self.read_segment(io.BytesIO(data.rest()))

    def _step_block(self, data: Bytes) -> None:
        header = data.take(BLOCK_HEADER)
        self.read("magic:block-header", header, "block-header")
        self._step_records(Bytes(data.take(number_at(header, 40, 4))))

    def _step_records(self, data: Bytes) -> None:
        while any(data.peek(4)):
            size, _checksum = data.number(4), data.take(4)
            self.read_named("record", data.number(1), data.take(size - 1))
        self._step_zeros(data)

    def _step_acked_id(self, data: Bytes) -> None:
        data.take(16)
        if words := data.number(4):
            data.take(8 * words + 4)

    def _step_short_set(self, data: Bytes) -> None:
        data.take(0 if data.number(1) else 16)
        data.take(data.number(1) or 8 * data.number(4))

    def _step_table(self, data: Bytes) -> None:
        data.take(25)
        has_schedule = data.number(4) >> 31
        self._follow("list:24 schedule" if has_schedule else "list:24", data)

    def _step_state_or_part(self, data: Bytes) -> None:
        """A state that comes in parts is read only in its catalog."""
        self._follow("rest" if data.peek(4) == b"\xff" * 4 else "state", data)

    def _step_catalog(self, data: Bytes) -> None:
        """The states are in the file twice, around the directory. The second copy begins a page and ends the file."""
        file = data.rest()
        copies = (at for at in range(PAGE, len(file), PAGE) if file.startswith(file[:PAGE], at))
        if (start := next(copies, None)) is None:
            raise EndsEarly("the states have no copy")
        states = Bytes(file[start + 4:])
        while any(states.peek(8)):
            states.take(4)
            self.read("state", states.blob(), "a topic's state")
        self._step_zeros(states)

    def _step_metadata_entry(self, data: Bytes) -> None:
        entry = dict(fields(data.peek(len(data))))
        self._step_proto(data, "MetadataEntry")
        self.read_named("metadata-key", entry.get(1, b"").decode(), entry.get(2))

    def _step_redb(self, data: Bytes) -> None:
        file = Redb(data.rest())
        self._layout("redb-version", file.version)
        for table, pairs in file.tables():
            self.read_named("redb-table", table)
            for key, value in pairs.items():
                if table == "entries":
                    self.read_named("metadata-key", key, value[8:])
                elif table == "counters":
                    self.read_named("redb-counter", key, value)


def next_block(file: BinaryIO, segment_header: bytes) -> bytes | None:
    """None at the end of a segment, where a block may be torn, or be left from an earlier use of the file."""
    header = file.read(BLOCK_HEADER)
    has_epoch_and_nonce = (header[16:24], header[52:60]) == (segment_header[24:32], segment_header[40:48])
    if not has_epoch_and_nonce or number_at(header, 24, 8) < number_at(segment_header, 32, 8):
        return None
    size, salt = number_at(header, 40, 4), number_at(header, 48, 4)
    payload, at = file.read(size), 0
    while at < size:
        end = at + 8 + number_at(payload, at, 4)
        if google_crc32c.extend(salt, payload[at:at + 4] + payload[at + 8:end]) != number_at(payload, at + 4, 4):
            return None
        at = end
    file.seek(-(BLOCK_HEADER + size) % PAGE, io.SEEK_CUR)
    return header + payload
