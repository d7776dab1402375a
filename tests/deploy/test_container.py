"""The image's file system in a container: not root, nothing writable but the data, the seccomp profile, small limits."""

import json
import os
import re
import subprocess
import tempfile
import unittest
import uuid
from pathlib import Path
from typing import Any

from support import DEPLOY, LOOPBACK, VELA, Broker, build, get, run

MIB = 1 << 20
RING = {"io_uring_setup", "io_uring_enter", "io_uring_register"}


def image_settings() -> dict[str, Any]:
    """What the last stage of the Dockerfile says about the process."""
    last = (DEPLOY / "container/Dockerfile").read_text().split("FROM scratch")[1]
    [(user, group)] = re.findall(r"^USER (\d+):(\d+)$", last, re.MULTILINE)
    [program] = re.findall(r"^ENTRYPOINT (.*)$", last, re.MULTILINE)
    return {
        "user": {"uid": int(user), "gid": int(group)},
        "env": re.findall(r"^ENV (\S+)$", last, re.MULTILINE),
        "args": json.loads(program),
    }


@unittest.skipUnless(os.geteuid() == 0, "only root can start containers here")
class Container(unittest.TestCase):
    def setUp(self) -> None:
        holder = tempfile.TemporaryDirectory()
        self.addCleanup(holder.cleanup)
        self.place = Path(holder.name)
        build(DEPLOY / "container/build", self.place / "rootfs", VELA)

    def start(self, profile: dict[str, Any]) -> tuple[Broker, str]:
        """A broker in the smallest container of docs/installing.md, which has one CPU."""
        run("runc", "spec", cwd=self.place)
        path = self.place / "config.json"
        spec = json.loads(path.read_text())
        process = spec["process"]
        process |= image_settings() | {"terminal": False, "noNewPrivileges": True, "capabilities": {}}
        process["args"] += LOOPBACK
        owner = process["user"]
        options = ["size=1G", f"uid={owner['uid']}", f"gid={owner['gid']}", "mode=0700"]
        spec["root"] = {"path": "rootfs", "readonly": True}
        spec["mounts"].append({"destination": "/data", "type": "tmpfs", "source": "tmpfs", "options": options})
        linux = spec["linux"]
        # The broker stays reachable on loopback.
        linux["namespaces"] = [space for space in linux["namespaces"] if space["type"] != "network"]
        # The volume is memory here, so what a new one takes is added.
        linux["resources"]["memory"] = {"limit": (128 + 136) * MIB}
        linux["resources"]["cpu"] = {"quota": 100_000, "period": 100_000}
        linux["seccomp"] = profile
        path.write_text(json.dumps(spec))
        name = f"vela-{uuid.uuid4().hex}"
        state = ["runc", "--root", str(self.place / "state")]
        self.addCleanup(subprocess.run, [*state, "delete", "--force", name], capture_output=True)
        return Broker(self.place, *state, "run", name), name

    def stop(self, broker: Broker, name: str) -> None:
        ended = broker.stop(lambda: run("runc", "--root", self.place / "state", "kill", name, "TERM"))
        self.assertEqual(ended, 0, broker.log())

    def profile(self, without: set[str]) -> dict[str, Any]:
        profile = json.loads((DEPLOY / "container/seccomp.json").read_text())
        for group in profile["syscalls"]:
            group["names"] = [name for name in group["names"] if name not in without]
        return profile

    def test_the_smallest_container_of_the_manual_serves_with_io_uring(self) -> None:
        self.assertEqual((self.place / "rootfs/tmp").stat().st_mode & 0o7777, 0o1777)
        broker, name = self.start(self.profile(set()))
        self.assertEqual(get(f"{broker.web}/status.html").strip(), "OK")
        create = ["runc", "--root", str(self.place / "state"), "exec", name, "/usr/bin/vela", "tokens", "create"]
        create += ["--secret-key", "file:///data/auth/secret.key", "--subject"]
        broker.check_protected(run(*create, "admin").strip(), run(*create, "stranger").strip())
        self.stop(broker, name)
        self.assertEqual([line for line in broker.warnings() if "authentication failed" not in line], [])

    def test_mapped_ports_reach_it_unless_a_setting_names_an_address(self) -> None:
        variables = dict(each.split("=") for each in image_settings()["env"]) | {"VELA_AUTHENTICATION_ENABLED": "false"}
        variables["VELA_CONF"] = f"{self.place}/rootfs{variables['VELA_CONF']}"
        for more, address in (({}, "0.0.0.0"), ({"PULSAR_PREFIX_bindAddress": "127.0.0.1"}, "127.0.0.1")):
            self.assertEqual(json.loads(run(VELA, "config", "--json", env=variables | more))["bindAddress"]["value"], address)

    def test_without_io_uring_it_says_so_once_and_serves(self) -> None:
        broker, name = self.start(self.profile(RING))
        self.assertEqual(get(f"{broker.web}/status.html").strip(), "OK")
        self.stop(broker, name)
        self.assertRegex("\n".join(broker.warnings()), r"\A.*io_uring is not available.*\Z")
