"""The fixtures of test_geo_*.py, which load this module as a plugin."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pulsar
import pytest

from harness.polling import LIMIT_SECONDS
from harness.regions import Region, Regions


@pytest.fixture
def regions(vela_binary: Path, tmp_path: Path) -> Iterator[Regions]:
    with Regions(vela_binary, tmp_path) as made:
        yield made


@pytest.fixture(scope="module")
def shared_regions(vela_binary: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Regions]:
    with Regions(vela_binary, tmp_path_factory.mktemp("regions")) as made:
        yield made


@pytest.fixture(scope="module")
def two_regions(shared_regions: Regions) -> tuple[Region, Region]:
    """The joined brokers `a` and `b`, for the tests of a module that neither stop a broker nor cut a link."""
    a, b = shared_regions.vela("a"), shared_regions.vela("b")
    shared_regions.join(a, b)
    return a, b


@pytest.fixture(scope="session")
def apache(vela_binary: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Region]:
    """One Apache Pulsar for all tests, so each region that joins it needs a `new_name`."""
    with Regions(vela_binary, tmp_path_factory.mktemp("apache")) as made:
        yield made.pulsar("apache", "isDelayedDeliveryDeliverAtTimeStrict=true")


@pytest.fixture
def client_of(regions: Regions) -> Iterator[Callable[[Region], Any]]:
    """Makes official clients. They are closed before the test's `regions` end."""
    logger = pulsar.ConsoleLogger(pulsar.LoggerLevel.Error)
    with ExitStack() as stack:
        yield lambda region: stack.enter_context(closing(pulsar.Client(region.url, logger=logger, operation_timeout_seconds=LIMIT_SECONDS)))
