"""Boots one of Debian's kernels in QEMU, without hardware virtualisation. The guest has only loopback, and sees our files read-only."""

import lzma
import os
import re
import shlex
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

from harness.children import run, spawn
from harness.programs import ROOT, program

QEMU = ROOT / "target/tools/qemu-system-x86"
DISK_BYTES = 4 << 30
#: Device-mapper tables for the volume, with the number of disks and the modules that each needs.
VOLUMES = {
    "plain": ("", 1, []),
    "striped": ("striped 2 128 /dev/nvme0n1 0 /dev/nvme1n1 0", 2, ["dm-mod"]),
    "encrypted": (f"crypt aes-xts-plain64 {bytes(range(32)).hex()} 0 /dev/nvme0n1 0", 1, ["ecb", "xts", "aes_generic", "dm-crypt"]),
}
#: The guest's own files. The root file system cannot be written.
SCRATCH, DATA = Path("/dev/shm"), Path("/dev/shm/volume")


@dataclass(frozen=True)
class Guest:
    kernel: str
    cpus: int = 2
    file_system: str = "ext4"
    volume: str = "plain"
    sector_bytes: int = 512
    #: The largest request that a disk takes.
    request_kib: int = 128
    mtu: int = 1500

    @property
    def _package(self) -> Path:
        return ROOT / f"target/tools/linux-{self.kernel}"

    def _modules(self) -> dict[str, bytes]:
        """Each after those that it depends on. One without a file is built into the kernel."""
        files = {path.name.split(".")[0].replace("-", "_"): path for path in self._package.rglob("*.ko*")}
        ordered: dict[str, bytes] = {}

        def add(name: str) -> None:
            if (name := name.replace("-", "_")) in files and name not in ordered:
                code = lzma.decompress(files[name].read_bytes()) if files[name].suffix == ".xz" else files[name].read_bytes()
                for dependency in re.findall(rb"\0depends=([^\0]*)", code)[0].decode().split(","):
                    add(dependency)
                ordered[name] = code

        for name in ("virtio_pci", "9pnet_virtio", "9p", "crc32c_generic", "nvme", "tun", self.file_system, *VOLUMES[self.volume][2]):
            add(name)
        return ordered

    def _script(self, command: list[str]) -> str:
        """Runs in our root file system."""
        table = VOLUMES[self.volume][0]
        device = "/dev/dm-0" if table else "/dev/nvme0n1"
        return f"""
            export PATH={shlex.quote(os.environ["PATH"])} PYTHONPATH={shlex.quote(f"{ROOT}/tests/python:{ROOT}/bench")}
            export _VELA_UNDER_TEST=1 PYTHONUNBUFFERED=1 TMPDIR={DATA}
            {f'dmsetup create volume --noudevsync --table "0 {DISK_BYTES // 512} {table}"' if table else ""}
            mkfs.{self.file_system} -q {device}
            mkdir {DATA}
            {SCRATCH}/busybox mount -t {self.file_system} {device} {DATA}
            chmod 1777 {DATA}
            {shlex.join(command)}
        """

    def _initial_files(self, root: Path, vela: Path, command: list[str]) -> None:
        modules = self._modules()
        for name, code in modules.items():
            (root / f"{name}.ko").write_bytes(code)
        shutil.copy(QEMU / "bin/busybox", root)
        run("strip", "-o", root / "vela", vela)
        (root / "script").write_text(self._script(command))
        (root / "init").write_text(f"""#!/busybox sh
            /busybox mkdir -p /bin /host; /busybox --install -s /bin
            for module in {" ".join(modules)}; do insmod /$module.ko; done
            mount -t 9p -o ro,trans=virtio,cache=loose,msize=512000 host /host; cd /host
            mount -t proc proc proc; mount -t sysfs sys sys; mount -t devtmpfs dev dev; mount -t cgroup2 groups sys/fs/cgroup
            mkdir .{SCRATCH}; mount -t tmpfs scratch .{SCRATCH}; mv /vela /script .{SCRATCH}; cp /busybox .{SCRATCH}
            echo +memory +cpu >sys/fs/cgroup/cgroup.subtree_control
            # The limit of all sockets on a machine of 24 GiB.
            echo 250000 350000 500000 >proc/sys/net/ipv4/tcp_mem
            ip link set lo up mtu {self.mtu}; ulimit -n 20000
            until [ -e dev/nvme{VOLUMES[self.volume][1] - 1}n1 -a -e dev/nvme0n1 ]; do sleep 0.1; done
            chroot . sh -e {SCRATCH}/script; echo "exit status $?"; poweroff -nf
        """)
        (root / "init").chmod(0o755)

    def _disks(self, folder: Path) -> list[str]:
        options = []
        for number in range(VOLUMES[self.volume][1]):
            with open(folder / f"disk{number}", "wb") as disk:
                disk.truncate(DISK_BYTES)
            options += ["-drive", f"file=disk{number},format=raw,if=none,cache=unsafe,id=d{number}", "-device",
                        (f"nvme,drive=d{number},serial=d{number},mdts={(self.request_kib // 8).bit_length()},"
                         f"logical_block_size={self.sector_bytes},physical_block_size={self.sector_bytes}")]
        return options

    def run(self, folder: Path, vela: Path, command: list[str], seconds: float) -> str:
        """Runs a command as root, with the broker in SCRATCH and the volume at DATA. Returns the console, with the exit status."""
        qemu, root = program("qemu-system-x86_64", "guests"), folder / "root"
        root.mkdir()
        self._initial_files(root, vela, command)
        subprocess.run([QEMU / "bin/busybox", "cpio", "-o", "-H", "newc", "-F", folder / "initrd"],
                       input="\n".join(os.listdir(root)), text=True, cwd=root, check=True)
        machine: list[str | Path] = [
            qemu, "-L", QEMU / "usr/share/qemu", "-L", QEMU / "usr/share/seabios", "-nodefaults", "-display", "none", "-no-reboot",
            "-cpu", "Westmere", "-smp", str(self.cpus), "-m", "3072", "-serial", "file:console", *self._disks(folder),
            "-virtfs", "local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap",
            "-kernel", next(self._package.glob("boot/vmlinuz-*")), "-initrd", "initrd",
            "-append", "console=ttyS0 loglevel=1 panic=-1 mitigations=off cryptomgr.notests init_on_alloc=0 no_timer_check"]
        with spawn(machine, cwd=folder, env={**os.environ, "QEMU_MODULE_DIR": str(QEMU / "usr/lib/x86_64-linux-gnu/qemu")}) as child:
            try:
                child.wait(seconds)
            except subprocess.TimeoutExpired:
                child.kill()
        return (folder / "console").read_text(errors="replace")
