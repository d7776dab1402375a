"""The unit and its environment file."""

import re
import tempfile
import unittest
from pathlib import Path

from support import DEPLOY, LOOPBACK, VELA, Broker, run, settings, tokens


class Systemd(unittest.TestCase):
    def test_the_unit_is_valid_and_gives_the_broker_little(self) -> None:
        with tempfile.TemporaryDirectory() as place:
            unit = Path(place) / "vela.service"
            text = (DEPLOY / "systemd/vela.service").read_text()
            self.assertIn("ExecStart=/usr/bin/vela\n", text)
            # Vela need not be installed where this runs.
            unit.write_text(text.replace("ExecStart=/usr/bin/vela", f"ExecStart={VELA}"))
            self.assertEqual(run("systemd-analyze", "verify", "--man=no", unit), "")
            # Ten times the exposure that it calculates; without the hardening it is 92.
            run("systemd-analyze", "security", "--offline=true", "--threshold=15", unit)

    def test_the_environment_file_names_settings(self) -> None:
        text = (DEPLOY / "systemd/vela.env").read_text()
        pairs = dict(re.findall(r"^#?(VELA_\w+)=(.*)$", text, re.MULTILINE))
        self.assertGreater(len(pairs), 3)
        self.assertLessEqual(pairs.keys(), {setting["variable"] for setting in settings().values()})
        run(VELA, "config", env=pairs)

    def test_the_first_start_protects_the_service(self) -> None:
        text = (DEPLOY / "systemd/vela.service").read_text() + (DEPLOY / "systemd/vela.env").read_text()
        env = re.findall(r"^(?:Environment=)?(VELA_.*)$", text, re.MULTILINE)
        with tempfile.TemporaryDirectory() as place:
            broker = Broker(Path(place), "env", *env, VELA, *LOOPBACK, "--shards", "1", "--data-dir", "data")
            try:
                broker.check_protected(*tokens(Path(place) / "data"))
            finally:
                broker.stop()
