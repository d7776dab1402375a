"""What the tests share that go back and forth between this build and an earlier release."""

import json
import os
import subprocess
from pathlib import Path

import pytest

from harness.broker import Broker, BrokerProcess
from stored_data.formats import RELEASED_FORMAT


def old_binary() -> Path:
    if "VELA_OLD_BIN" not in os.environ:
        pytest.skip("needs a build of an earlier release in VELA_OLD_BIN")
    return Path(os.environ["VELA_OLD_BIN"])


def upgrade(binary: Path, broker: Broker, status: int = 0) -> str:
    """The output of `vela upgrade`, which must end with this status."""
    done = subprocess.run([str(binary), "upgrade", "--admin-url", broker.admin, "--yes"], stdin=subprocess.DEVNULL,
                          capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == status, f"vela upgrade has ended with {done.returncode}\n{done.stdout}{done.stderr}"
    return done.stdout + done.stderr


def can_go_back(broker: Broker) -> bool:
    state = json.loads(broker.http("/admin/v2/brokers/storage-format"))
    assert state["format"] == (RELEASED_FORMAT if state["canGoBack"] else state["newest"]), state
    return bool(state["canGoBack"])


def assert_refused(broker: BrokerProcess, binary: Path) -> None:
    """A start with this build must fail, and name the format as the reason."""
    logged = broker.log_path.stat().st_size
    broker.use(binary)
    with pytest.raises(RuntimeError, match="ended with 1 before it was ready"):
        broker.start()
    broker.kill()
    reason = broker.log_path.read_bytes()[logged:].decode()
    assert "this build reads" in reason, reason
