"""Each project in this folder has tests in its own language. Here each gets a broker, which must log no error."""

import os
import subprocess
import time
from pathlib import Path

import pytest

from harness.broker import BrokerProcess
from harness.isolation import build_environment, for_tests
from harness.ports import free_port
from publishing import make_partitions
from secure_broker import secure_broker

HERE = Path(__file__).resolve().parent

# The first run downloads and compiles.
pytestmark = pytest.mark.timeout(1800)


@pytest.fixture
def vela(tmp_path):
    ports = {"port": free_port(), "web_port": free_port()}
    broker = BrokerProcess(os.environ["VELA_BIN"], tmp_path / "data", tmp_path / "broker.log", cores=2, **ports).start()
    yield broker
    assert broker.stop() == 0, broker.log()
    assert [line for line in broker.log_path.read_text().splitlines() if " ERROR " in line] == []


def run(project, command, broker, **variables):
    """A test that creates the file KILL_REQUEST gets a kill -9 of the broker. The file goes when the broker is ready again."""
    request = broker.log_path.with_name("kill-request")
    variables |= {"PULSAR_URL": broker.url, "PULSAR_ADMIN_URL": broker.admin, "KILL_REQUEST": str(request)}
    with subprocess.Popen(command, cwd=HERE / project, env=build_environment() | for_tests(variables)) as tests:
        try:
            while tests.poll() is None:
                if request.exists():
                    broker.kill()
                    broker.start()
                    request.unlink()
                time.sleep(0.05)
        finally:
            tests.kill()
    assert tests.returncode == 0, broker.log()


@pytest.mark.parametrize("project", ["flink", "spring"])
def test_java(vela, project):
    run(project, [os.environ["MVN"], "--batch-mode", "--no-transfer-progress", "--strict-checksums", "test"], vela)


def test_rust(vela):
    # The crate's client of the admin API needs OpenSSL, so the partitioned topics are made here.
    for topic in ["keyed", "failover", "sought"]:
        make_partitions(vela, f"persistent://public/default/{topic}", 3)
    with secure_broker(os.environ["VELA_BIN"]) as secure:
        facts = {f"SECURE_{name.upper()}": str(secure.facts[name]) for name in ["url", "ca", "token"]}
        run("rust", ["cargo", "test", "--locked"], vela, **facts)
