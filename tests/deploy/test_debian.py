"""What goes into the Debian package: everything that cargo-deb's table names is there, and shells read the completions."""

import tempfile
import tomllib
import unittest
from pathlib import Path

from support import MANUAL, ROOT, run, settings


class Debian(unittest.TestCase):
    def setUp(self) -> None:
        holder = tempfile.TemporaryDirectory()
        self.addCleanup(holder.cleanup)
        self.made = Path(holder.name)
        run(MANUAL, self.made)

    def test_every_file_that_the_package_names_is_there(self) -> None:
        table = tomllib.loads((ROOT / "broker/Cargo.toml").read_text())["package"]["metadata"]["deb"]
        for name in ("vela", "vela-client", "THIRD-PARTY-NOTICES"):  # deploy/debian/build puts them there
            (self.made / name).touch()
        for source, _, _ in table["assets"]:
            with self.subTest(source=source):
                place, pattern = ROOT, source.removeprefix("../")
                if pattern.startswith("target/package/"):
                    place, pattern = self.made, pattern.removeprefix("target/package/")
                self.assertTrue(list(place.glob(pattern)))

    def test_the_manual_and_the_completions_know_every_setting(self) -> None:
        self.assertEqual(list(self.made.glob("*help*")), [])
        run("bash", "-n", self.made / "vela.bash")
        texts = [(self.made / name).read_text().replace("\\-", "-") for name in ("vela-broker.1", "vela.bash", "_vela")]
        for setting in settings().values():
            for text in texts:
                self.assertIn(setting["flag"], text)
