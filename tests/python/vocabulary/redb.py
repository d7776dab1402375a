"""The last commit of a redb file of version 3 that no process writes. Keys must be of variable size."""

import itertools
from collections.abc import Iterator

from vocabulary.encodings import Bytes, number_at

LEAF, BRANCH = 1, 2


class Redb:
    def __init__(self, data: bytes) -> None:
        self._data = data
        self._page_size, self._header_pages, self._data_pages = (number_at(data, at, 4) for at in (12, 16, 20))
        slot = 64 + 128 * (number_at(data, 9, 1) & 1)
        self.version, self._root = number_at(data, slot, 1), number_at(data, slot + 8, 8)

    def tables(self) -> Iterator[tuple[str, dict[str, bytes]]]:
        for name, definition in self._pairs(self._root, 0):
            has_root, root, value_size = definition[9], number_at(definition, 10, 8), number_at(definition, 48, 4)
            yield name, dict(self._pairs(root, value_size)) if has_root else {}

    def _page(self, number: int) -> bytes:
        order, region = number >> 59, number >> 20 & 0xFFFFF
        first = 1 + region * (self._header_pages + self._data_pages) + self._header_pages + ((number & 0xFFFFF >> order) << order)
        return self._data[first * self._page_size:(first + (1 << order)) * self._page_size]

    def _pairs(self, number: int, value_size: int) -> Iterator[tuple[str, bytes]]:
        """`value_size` is 0 if values are of variable size."""
        head = Bytes(page := self._page(number))
        kind, _, count = head.number(1), head.number(1), head.number(2)
        if kind == BRANCH:
            head.take(4 + 16 * (count + 1))
            for _ in range(count + 1):
                yield from self._pairs(head.number(8), value_size)
        elif kind == LEAF:
            ends = [head.number(4) for _ in range(count)]
            ends += [ends[-1] + value_size * (index + 1) if value_size else head.number(4) for index in range(count)]
            items = [page[start:end] for start, end in itertools.pairwise([len(page) - len(head), *ends])]
            yield from zip(map(bytes.decode, items[:count]), items[count:], strict=True)
        else:
            raise ValueError(f"a redb page of kind {kind}")
