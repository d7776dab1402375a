"""The storage format that a broker reports and stores, around `vela upgrade`."""

import subprocess
from pathlib import Path

from harness.broker import BrokerProcess
from harness.polling import LIMIT_SECONDS
from stored_data.archives import NEWEST


def vela(broker: BrokerProcess, *arguments: str, status: int = 0, stdin: int = subprocess.DEVNULL) -> str:
    binary = broker.command[broker.command.index("broker") - 1]
    done = subprocess.run([binary, *arguments, "--admin-url", broker.admin], stdin=stdin, capture_output=True, text=True,
                          timeout=LIMIT_SECONDS, check=False)
    assert done.returncode == status, done
    return done.stdout + done.stderr


def assert_shows(broker: BrokerProcess, expected: int) -> None:
    can_go_back = expected < NEWEST
    assert (broker.metric("vela_storage_format"), broker.metric("vela_storage_format_can_go_back")) == (expected, can_go_back)
    sentence = f"has format {expected}, {'so you can still roll back' if can_go_back else 'the newest that this version'}"
    for text in vela(broker, "why"), vela(broker, "upgrade", "--dry-run"):
        assert sentence in text
    log = broker.log(1000)
    assert sentence in log or f"upgraded to format {expected}, so" in log


def stored_format(data: Path) -> int:
    return int((data / "format").read_text().split()[0].removeprefix("version="))
