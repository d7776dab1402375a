"""The Debian package in a new Debian 12:   scripts/check-deploy debian_root

It downloads and installs a base system, so it runs only when it is named. Needs root and debootstrap. VELA_DEB is the
absolute path of a package; without it cargo-deb makes one. No systemd runs there: the test starts what the unit names.
"""

import os
import re
import tempfile
import unittest
from pathlib import Path

from support import BENCH, DEPLOY, MANUAL, ROOT, VELA, Broker, build, run, tokens


class DebianRoot(unittest.TestCase):
    def setUp(self) -> None:
        package = os.environ.get("VELA_DEB") or build(DEPLOY / "debian/build", VELA, MANUAL, seconds=900).splitlines()[-1]
        self.place = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.root = self.place / "root"
        # Every mount is made in a namespace that ends with its command, so none is left when the root is removed.
        base = ["debootstrap", "--variant=minbase", "--include=systemd", "bookworm", str(self.root)]
        build("unshare", "--mount", *base, seconds=1800)
        (self.root / "vela.deb").write_bytes((ROOT / package).read_bytes())

    def inside(self, *command: str, user: str = "root") -> list[str]:
        script = 'mount -t proc proc "$0/proc" && mount -t sysfs -o ro sysfs "$0/sys" && exec chroot "$@"'
        root = str(self.root)
        return ["unshare", "--mount", "sh", "-c", script, root, f"--userspec={user}:{user}", root, *command]

    def start(self) -> Broker:
        unit = run(*self.inside("cat", "/lib/systemd/system/vela.service", "/etc/default/vela"))
        said = dict(re.findall(r"^(\w+)=(.*)$", unit, re.MULTILINE))
        env = re.findall(r"^(?:Environment=)?(VELA_.*)$", unit, re.MULTILINE)
        run(*self.inside("install", "-d", "-o", said["User"], f"/var/lib/{said['StateDirectory']}"))
        command = ["env", *env, said["ExecStart"], "--port", "0", "--web-port", "0"]
        broker = Broker(self.place, *self.inside(*command, user=said["User"]))
        self.addCleanup(broker.stop)
        return broker

    def test_it_installs_serves_and_leaves_the_data_when_it_is_purged(self) -> None:
        run(*self.inside("dpkg", "--install", "/vela.deb"))
        self.assertEqual(run(*self.inside("systemctl", "is-enabled", "vela")), "enabled\n")
        self.assertTrue((self.root / "usr/share/man/man1/vela.1.gz").exists())

        broker = self.start()
        admin, stranger = tokens(self.root / "var/lib/vela")
        broker.check_protected(admin, stranger)
        run(BENCH, "publish", "--url", broker.url, "--token", admin, "--rate", "100", "--duration", "1", "--warmup", "0")
        self.assertEqual(broker.stop(), 0)

        run(*self.inside("dpkg", "--purge", "vela"))
        self.assertFalse((self.root / "etc/default/vela").exists())
        run(*self.inside("dpkg", "--install", "/vela.deb"))
        self.start().check_protected(admin, stranger)
