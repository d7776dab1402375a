"""A user who is not root, with Rust, a new clone of the last commit, and no cache of any tool."""

import os
import re
import shutil
import subprocess
from contextlib import ExitStack
from pathlib import Path

from harness.children import STOP_LIMIT_SECONDS, run, spawn
from harness.isolation import build_environment
from harness.postgres import NOBODY
from harness.programs import ROOT

#: The variables by which this machine reaches the registries.
NETWORK = re.compile(r"(?i:\w+_proxy)|PIP_(INDEX_URL|CERT|DEFAULT_TIMEOUT)|SSL_CERT_(FILE|DIR)|\w+_CA_BUNDLE")
#: Programs of the full tier, which the user lacks.
ABSENT = re.compile(r"go|java.*|mvn|micromamba|node|npm|openssl|curl|jq|valgrind|psql|apt-get|make|cmake|protoc|kill|cargo-.*")
#: The soft limit of a login shell.
OPEN_FILES = 1024


class NewUser:
    """Lives in `folder`, and is `nobody` if root runs the tests. Leaving `with` ends the programs that it has started."""

    def __init__(self, folder: Path) -> None:
        self.home, self.clone = folder / "home", folder / "vela"
        self._folder, self._started = folder, ExitStack()
        caller = build_environment()
        self.home.mkdir()
        subprocess.run(["git", "-c", "safe.directory=*", "clone", "--quiet", "--no-local", ROOT, self.clone], env=caller, check=True)
        # Copies, because the caller's programs may be in a home that is closed to other users.
        rust = subprocess.check_output(["rustc", "--print", "sysroot"], cwd=ROOT, env=caller, text=True).strip()
        shutil.copytree(rust, folder / "programs", symlinks=True, ignore=shutil.ignore_patterns("html"))
        for system in "/usr/local/bin", "/usr/bin", "/bin":
            for program in Path(system).glob("*"):
                if not ABSENT.fullmatch(program.name) and not os.path.lexists(link := folder / "programs/bin" / program.name):
                    link.symlink_to(program)
        # SIGTERM, so that scripts/test stops its servers even if this process is killed.
        self._prefix = ["prlimit", f"--nofile={OPEN_FILES}:", "setpriv", "--pdeathsig=TERM"]
        if os.geteuid() == 0:
            self._prefix += [f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"]
            run("chown", "-Rh", f"{NOBODY}:{NOBODY}", folder)
        self._variables = {name: value for name, value in caller.items() if NETWORK.fullmatch(name)} | {
            "HOME": str(self.home), "LANG": "C.UTF-8", "PATH": f"{folder}/programs/bin",
        }

    def __enter__(self) -> "NewUser":
        return self

    def __exit__(self, *_: object) -> None:
        self._started.close()

    def start(self, name: str, line: str, **exported: str) -> subprocess.Popen[bytes]:
        """Types a line into a new shell in the clone. `output(name)` has what it prints."""
        with open(self._folder / f"{name}.log", "wb") as log:
            process = spawn([*self._prefix, "bash", "-ec", line], cwd=self.clone, env=self._variables | exported, stdout=log, stderr=log)
        self._started.callback(process.kill)
        self._started.callback(process.wait, STOP_LIMIT_SECONDS)
        self._started.callback(process.terminate)
        return process

    def run(self, name: str, line: str) -> str:
        """The output of a line that has to succeed."""
        assert self.start(name, line).wait() == 0, f"{line}\n{self.output(name)}"
        return self.output(name)

    def output(self, name: str) -> str:
        return (self._folder / f"{name}.log").read_text(errors="replace")
