"""Unpacking the archives of tests/data."""

import os
import tarfile
from pathlib import Path


def extract(archive: tarfile.TarFile, folder: str | Path) -> None:
    """The files belong to the caller. `filter="data"` would do that too, but Debian 12's Python lacks it."""
    for member in archive:
        member.uid, member.gid = os.getuid(), os.getgid()
    archive.extraction_filter = getattr(tarfile, "data_filter", None)
    archive.extractall(folder, numeric_owner=True)
