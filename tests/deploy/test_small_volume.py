"""A first start on a volume of 1 GiB, with the shards of a large machine."""

import os
import shutil
import tempfile
import unittest
from pathlib import Path

from support import BENCH, LOOPBACK, VELA, Broker, run


@unittest.skipUnless(os.geteuid() == 0, "only root can mount a volume")
class SmallVolume(unittest.TestCase):
    def test_sixteen_shards_take_messages_and_leave_half_of_a_gibibyte(self) -> None:
        place = Path(self.enterContext(tempfile.TemporaryDirectory()))
        volume = place / "volume"
        volume.mkdir()
        run("mount", "-t", "tmpfs", "-o", "size=1G", "tmpfs", volume)
        self.addCleanup(run, "umount", volume)
        broker = Broker(place, VELA, *LOOPBACK, "--data-dir", volume / "data", "--shards", "16")
        self.addCleanup(broker.stop)
        load = ["--topics", "128", "--rate", "1000", "--duration", "1", "--warmup", "0"]
        run(BENCH, "publish", "--url", broker.url, *load)
        self.assertEqual(len({file.parent for file in volume.glob("data/lane-*/*.seg")}), 16)
        self.assertGreater(shutil.disk_usage(volume).free, 512 << 20)
