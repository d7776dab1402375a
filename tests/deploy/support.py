"""What the checks of deploy/ share: where things are, and brokers that say when they are ready."""

import functools
import json
import os
import subprocess
import urllib.error
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

from harness.children import spawn
from harness.isolation import build_environment
from harness.polling import eventually
from harness.ready import parse_ready

ROOT = Path(__file__).resolve().parents[2]
DEPLOY = ROOT / "deploy"
VELA = Path(os.environ["VELA_BIN"])
BENCH = Path(os.environ["VELA_BENCH_BIN"])
MANUAL = Path(os.environ["VELA_MANUAL_BIN"])
LOOPBACK = ["--bind-address", "127.0.0.1", "--broker-service-port", "0", "--web-service-port", "0"]
#: With the time limit of these checks.
until = functools.partial(eventually, seconds=30, pause=0.05)


def run(*command: str | Path, cwd: Path | None = None, env: dict[str, str] | None = None, seconds: float = 100) -> str:
    """Runs a program to its end and gives what it wrote on both outputs; a failure shows all of it."""
    done = subprocess.run(
        command, check=False, cwd=cwd, env=env, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=seconds
    )
    if done.returncode != 0:
        raise AssertionError(f"{' '.join(map(str, command))} ended with {done.returncode}:\n{done.stdout}")
    return done.stdout


def build(*command: str | Path, seconds: float = 100) -> str:
    """As `run`, for a program that calls Cargo or downloads."""
    return run(*command, cwd=ROOT, env=build_environment(), seconds=seconds)


def get(url: str) -> str:
    """The body of a page that answers 200."""
    with urllib.request.urlopen(url, timeout=10) as answer:
        return answer.read().decode()


def settings() -> dict[str, dict[str, Any]]:
    """Every setting of the broker by its name, with its `variable`."""
    return json.loads(run(VELA, "config", "--json", env={}))


def tokens(data: Path) -> tuple[str, str]:
    """The token that the first start has left in a data directory, and one of a role without permissions."""
    stranger = run(VELA, "tokens", "create", "--secret-key", data / "auth/secret.key", "--subject", "stranger")
    return (data / "auth/admin.token").read_text(), stranger.strip()


class Broker:
    """A broker on loopback, started by `command`; its files are in `place`."""

    def __init__(self, place: Path, *command: str | Path) -> None:
        self._out, self._err = place / "out", place / "err"
        with self._out.open("w") as out, self._err.open("w") as err:
            # In our session, so that Ctrl-C reaches runc, which passes it on. A container outlives a runc that is killed.
            self._process = spawn(command, cwd=place, stdout=out, stderr=err, env={"PATH": os.environ["PATH"]}, start_new_session=False)
        try:
            self.url, self.web = until(self._addresses, "the broker is ready")
        except BaseException:
            self._process.kill()
            self._process.wait()
            raise

    def _addresses(self) -> tuple[str, str] | None:
        found = parse_ready(self._out.read_text())
        if not found and self._process.poll() is not None:
            raise AssertionError(f"the broker ended with {self._process.returncode}:\n{self.log()}")
        return (found.url, found.admin) if found and found.admin else None

    def status(self, path: str, token: str | None = None) -> int:
        """The status that its web port answers with."""
        request = urllib.request.Request(self.web + path, headers={"Authorization": f"Bearer {token}"} if token else {})
        try:
            with urllib.request.urlopen(request, timeout=30) as answer:
                return answer.status
        except urllib.error.HTTPError as error:
            return error.code

    def check_protected(self, admin: str, stranger: str) -> None:
        """Only the token `admin` may administer it, and scrapes need none."""
        found = [self.status("/admin/v2/tenants", token) for token in (None, stranger, admin)]
        found += [self.status("/admin/v2/brokers/ready", stranger), self.status("/metrics")]
        assert found == [401, 401, 200, 200, 200], f"{found}\n{self.log()}"

    def log(self) -> str:
        """What it has logged."""
        return self._err.read_text()

    def warnings(self) -> list[str]:
        """The lines of its log that are no mere information."""
        return [line for line in self.log().splitlines() if " INFO " not in line]

    def stop(self, end: Callable[[], object] | None = None) -> int:
        """Ends it as service managers do, and gives its exit code; `end` sends the signal another way."""
        if self._process.poll() is None:
            end() if end else self._process.terminate()
        try:
            return self._process.wait(30)
        finally:
            self._process.kill()
            self._process.wait()
