"""Running the commands that the manual prints."""

import os
import re
import signal
import subprocess
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path


def commands(text: str, examples: Mapping[str, str]) -> str:
    """The shell blocks of a text as one script, with each key of `examples` replaced by its value."""
    script = "".join(re.findall(r"```sh\n(.*?)```", text, re.DOTALL))
    return re.sub("|".join(map(re.escape, examples)), lambda found: examples[found[0]], script)


def run_script(script: str, folder: Path, variables: Mapping[str, str], answers: bytes = b"") -> str:
    """The output of a script in which every command has to succeed. Whatever it leaves running is killed."""
    with open(folder / "manual.log", "w+") as log:
        shell = subprocess.Popen(["bash", "-euo", "pipefail", "-c", script], env=variables, cwd=folder,
                                 stdin=subprocess.PIPE, stdout=log, stderr=log, start_new_session=True)
        try:
            shell.communicate(answers, timeout=300)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)
    output = Path(log.name).read_text()
    assert shell.returncode == 0, script + output
    return output
