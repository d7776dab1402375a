"""A real etcd of one or more members on loopback."""

import http.client
import json
import shutil
import subprocess
from pathlib import Path
from typing import Any

from harness.children import START_LIMIT_SECONDS, spawn
from harness.polling import eventually
from harness.ports import HOST, free_port
from harness.programs import program


class Member:
    """One process. After `kill`, `start` brings it back with its data."""

    def __init__(self, folder: Path, name: str) -> None:
        self.folder, self.name = folder, name
        self.port, self.peer_url = free_port(), f"http://{HOST}:{free_port()}"
        self.process: subprocess.Popen[bytes]

    def start(self, members: list["Member"]) -> None:
        url = f"http://{HOST}:{self.port}"
        flags = {
            "name": self.name, "data-dir": self.folder / self.name, "auto-compaction-retention": "1h",
            "listen-client-urls": url, "advertise-client-urls": url,
            "listen-peer-urls": self.peer_url, "initial-advertise-peer-urls": self.peer_url,
            "initial-cluster": ",".join(f"{each.name}={each.peer_url}" for each in members),
        }
        command = ["env", "-i", program("etcd", "servers"), *(f"--{name}={value}" for name, value in flags.items())]
        with open(self.folder / f"{self.name}.log", "ab") as log:
            self.process = spawn(command, stdout=log, stderr=log)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def call(self, path: str, body: object) -> Any:
        """The answer of etcd's JSON gateway, or None if it gives no good one."""
        connection = http.client.HTTPConnection(HOST, self.port, timeout=2)
        try:
            connection.request("POST", f"/v3/{path}", json.dumps(body))
            answer = connection.getresponse()
            return json.load(answer) if answer.status == 200 else None
        except OSError:
            return None
        finally:
            connection.close()


class Etcd:
    """Runs within `with`. It makes `folder` for its data, and removes it at its end."""

    def __init__(self, folder: Path, size: int = 1) -> None:
        self.folder = folder
        self.members = [Member(folder, f"etcd-{number}") for number in range(size)]

    def __enter__(self) -> "Etcd":
        self.folder.mkdir(parents=True)
        for member in self.members:
            member.start(self.members)
        try:
            self.leader()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for member in self.members:
            member.kill()
        shutil.rmtree(self.folder)

    @property
    def url(self) -> str:
        """The value of `--metadata-store-url`."""
        return "etcd:" + ",".join(f"http://{HOST}:{member.port}" for member in self.members)

    def wipe(self) -> None:
        """Replaces it by an empty etcd at the same ports."""
        self.__exit__()
        self.__enter__()

    def leader(self) -> Member:
        """Waits until a member leads and serves."""
        return eventually(self._leading, lambda: f"etcd has a leader: {self._log()}", START_LIMIT_SECONDS, pause=0.05)

    def _leading(self) -> Member | None:
        if all(member.process.poll() is not None for member in self.members):
            raise RuntimeError(f"etcd has ended: {self._log()}")
        for member in self.members:
            status = member.call("maintenance/status", {})
            if status and status.get("leader") == status["header"]["member_id"] and member.call("kv/range", {"key": "Lw=="}):
                return member
        return None

    def _log(self) -> str:
        return (self.folder / "etcd-0.log").read_text()[-4000:]
