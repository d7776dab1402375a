"""Gives a reader all that a data directory, a backup or a cluster has stored."""

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from rawpulsar.frames import crc32c
from vocabulary.encodings import delimited, fields, repeated, unframed
from vocabulary.reader import Reader

#: The content of one object below `data/`.
OBJECT_BYTES = 4 << 20
#: Such a file grows under its final name, and the log adopts it when it is whole. A broker can end before that.
#: An index grows in the same way, but each of its pages is whole by itself.
MAY_END_EARLY = ("catalog", "sorted")


def create_directory(data: Path, format_number: int, shards: int) -> None:
    """An empty data directory, which a broker keeps at this format."""
    text = f"version={format_number}\nshards={shards}\n"
    data.mkdir(mode=0o700)
    (data / "format").write_text(f"{text}checksum={crc32c(text.encode()):08x}\n")


def read_segments(reader: Reader, data: Path) -> None:
    """The broker may be running. It deletes segments, so only repeated calls see all records."""
    for path in data.glob("lane-*/*.seg"):
        reader.place = str(path)
        with suppress(FileNotFoundError), path.open("rb") as file:
            reader.read_segment(file)


def read_directory(reader: Reader, data: Path) -> None:
    """The broker must have ended."""
    read_segments(reader, data)
    for path in filter(Path.is_file, data.rglob("*")):
        reader.place, name = str(path), str(path.relative_to(data))
        layout = reader.words.layout("file", name)
        if layout in MAY_END_EARLY:
            reader.read_unfinished(layout, path.read_bytes(), f"file {name}")
        else:
            reader.read_named("file", name, None if layout in (None, "rest", "segment") else path.read_bytes())


def read_backup(reader: Reader, objects: Mapping[str, bytes]) -> None:
    """The objects themselves, and the metadata and the files of each restore point."""
    contents = {name: unframed(stored) for name, stored in objects.items()}

    def content_of(run: bytes) -> bytes:
        generation, first, size = (int(dict(fields(run)).get(number, 0)) for number in (1, 2, 3))
        return b"".join(contents[f"data/{generation:08}-{first + at // OBJECT_BYTES:012}"] for at in range(0, size, OBJECT_BYTES))[:size]

    files: dict[bytes, str] = {}
    for name, content in contents.items():
        reader.place = name
        reader.read_named("backup-object", name, content)
        if name.startswith("points/"):
            point = dict(fields(delimited(content)))
            catalog, metadata = (delimited(content_of(point[number])) for number in (1, 2))
            reader.read("proto:Catalog", catalog, "the catalog")
            reader.read("proto:Metadata", metadata, "the metadata")
            files |= {file: name for shard in repeated(catalog, 1) for file in repeated(shard, 4)}
    for file, name in files.items():
        number = f"{int(dict(fields(file)).get(1, 0)):016x}"
        reader.place = f"file {number} of {name}"
        reader.read_named("backup-file", number, b"".join(map(content_of, repeated(file, 4))))


def read_cluster_bucket(reader: Reader, objects: Mapping[str, bytes]) -> None:
    files: dict[str, dict[int, bytes]] = defaultdict(dict)
    for name, stored in objects.items():
        part = re.fullmatch(r"(shards/.+)\.(\d+)", name)
        files[part[1] if part else name][int(part[2]) if part else 0] = unframed(stored)
    for name, parts in files.items():
        reader.place = name
        reader.read_named("cluster-object", name, b"".join(parts[number] for number in sorted(parts)))


def read_etcd(reader: Reader, pairs: Iterable[tuple[str, bytes]]) -> None:
    for key, value in pairs:
        reader.place, name = f"etcd's {key}", re.sub(r"^/vela/[^/]+/", "", key)
        reader.read_named("metadata-key" if name.startswith("meta/") else "etcd-key", name.removeprefix("meta/"), value)
