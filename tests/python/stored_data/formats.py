"""Data directories that begin with an earlier format."""

from pathlib import Path

from rawpulsar.frames import crc32c

#: The format of the last release, which data keeps until `vela upgrade`.
RELEASED_FORMAT = 11


def create_directory(data: Path, format_number: int, shards: int) -> None:
    """An empty data directory of this format."""
    text = f"version={format_number}\nshards={shards}\n"
    data.mkdir(mode=0o700)
    (data / "format").write_text(f"{text}checksum={crc32c(text.encode()):08x}\n")
