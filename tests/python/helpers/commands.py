"""The management commands of `vela`, as a test runs them."""

import json
import os
import shlex
import subprocess
import time
from pathlib import Path
from typing import Any

from harness.broker import Broker
from harness.polling import LIMIT_SECONDS


class Commands:
    """Runs `vela` against one broker. `report` is the standard error of the last command."""

    def __init__(self, binary: Path, broker: Broker) -> None:
        self.binary, self.broker, self.report = binary, broker, ""

    def command(self, line: str) -> list[str | Path]:
        return [self.binary, *shlex.split(line), "--admin-url", self.broker.admin]

    def __call__(self, line: str, code: int = 0) -> Any:
        ended = subprocess.run(self.command(line), stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=90)
        assert ended.returncode == code, ended.stderr
        self.report = ended.stderr
        return ended.stderr if code else json.loads(ended.stdout) if "--json" in line else ended.stdout

    def on_terminal(self, line: str, answer: str = "", code: int = 0) -> str:
        """What the terminal shows. The answer is typed in advance."""
        keys, terminal = os.openpty()
        with open(keys, "r+b", buffering=0) as screen, open(terminal, "wb", buffering=0) as device:
            screen.write(f"{answer}\n".encode())
            ended = subprocess.run(self.command(line), stdin=device, stdout=device, stderr=device, timeout=LIMIT_SECONDS)
            device.write(b"END")
            shown = b""
            while not shown.endswith(b"END"):
                shown += screen.read(4096)
        assert ended.returncode == code, shown
        return shown.decode()

    def get(self, path: str) -> Any:
        return json.loads(self.broker.http(f"/admin/v2/{path}") or "null")

    def publish(self, topic: str, *texts: str) -> None:
        """Each message is an entry with a publish time of its own."""
        for text in texts:
            body = json.dumps({"messages": [{"payload": text}]})
            self(f"api POST /topics/persistent/public/default/{topic} -d '{body}'")
            time.sleep(0.002)

    def backlog(self, topic: str = "t") -> Any:
        return self(f"subscriptions show {topic} s --json")["msgBacklog"]
