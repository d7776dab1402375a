"""The fixtures of the tests with a bucket, which load this module as a plugin."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from harness.bucket_proxy import Proxy
from harness.minio import Minio
from helpers.bucket_rig import Rig


@pytest.fixture(scope="session")
def minio(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Minio]:
    with Minio(tmp_path_factory.mktemp("minio") / "server") as server:
        yield server


@pytest.fixture
def rig(vela_binary: Path, tmp_path: Path, minio: Minio) -> Iterator[Rig]:
    """A bucket and a proxy of this test's own."""
    with Proxy(minio.port) as proxy, closing(Rig(vela_binary, tmp_path, minio.bucket(), proxy)) as made:
        yield made
