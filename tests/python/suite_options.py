"""The suite's own options. A plugin, not part of conftest.py: pytest must know them before it looks for conftest.py files,
or it would take the path behind --vela for a place to look for tests. `run` and pytest.ini load it."""

import os

import pytest


def pytest_addoption(parser):
    group = parser.getgroup("broker under test")
    group.addoption("--broker", help="pulsar:// URL of a running broker; without it the suite starts Vela")
    group.addoption("--admin", help="http:// URL of the running broker's web port")
    group.addoption("--vela", type=os.path.abspath, default=os.environ.get("VELA_BIN"), help="the Vela binary [VELA_BIN, else the newest build]")
    group.addoption("--cores", default="1", help="cores of the Vela that is started [1]")
    group.addoption("--sync", choices=["always", "interval", "never"], help="Vela's --sync, if not its default")
    group.addoption("--cluster", action="store_true", help="start three brokers of a cluster, with MinIO and etcd")
    group.addoption("--round-robin", action="store_true", help="with --cluster: each connection to the web port goes to the next broker")
    group.addoption("--own-clusters", action="store_true", help="with --cluster: a broker that a test starts is a cluster of one, not a reason to skip it")
    parser.addoption("--skip-long", action="store_true", help="skip the tests that are marked `long`, as `scripts/test full` does")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    for item in items:
        if config.getoption("--skip-long") and item.get_closest_marker("long"):
            item.add_marker(pytest.mark.skip(reason="left to scripts/test long"))
