"""What kubelet and kube-proxy do for the pods of the namespace `vela`.

A pod is a process with the user, the variables and the mounted Secrets of its manifest, in a root that otherwise has only the programs.
Pods share one network, so each binds the address that the file `hosts` gives its name."""

import http.client
import os
import random
import select
import shlex
import shutil
import socket
import socketserver
import ssl
import stat
import threading
import time
from base64 import b64decode
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any

from control_plane import ControlPlane
from harness.children import spawn
from harness.ports import HOST

API = "/api/v1/namespaces/vela"
Secrets = dict[str, dict[str, bytes]]
#: kubelet does not verify the certificate of what it probes.
UNVERIFIED = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
UNVERIFIED.check_hostname, UNVERIFIED.verify_mode = False, ssl.CERT_NONE


class Pod:
    """Starts at once. It is not restarted, so that a broker that ends by itself fails the test."""

    def __init__(self, manifest: dict[str, Any], secrets: Secrets, vela: Path, folder: Path) -> None:
        self.name, self.spec = manifest["metadata"]["name"], manifest["spec"]
        [self.container] = self.spec["containers"]
        self.host = f"{self.spec['hostname']}.{self.spec['subdomain']}.vela.svc.cluster.local"
        self.address, self.root = socket.gethostbyname(self.host), folder / manifest["metadata"]["uid"]
        self.is_ready = self.is_stopping = False
        for name in ("dev", "etc", "proc", "usr/bin"):
            (self.root / name).mkdir(parents=True)
        for device in ("dev/random", "dev/urandom"):
            os.mknod(self.root / device, stat.S_IFCHR | 0o644, os.stat(f"/{device}").st_rdev)
        shutil.copy("/etc/hosts", self.root / "etc")
        for program in ("vela", "vela-client"):
            os.link(vela.with_name(program), self.root / "usr/bin" / program)
        self.mount(secrets)
        user = self.spec["securityContext"]
        enter = ["unshare", f"--root={self.root}", "--mount-proc", f"--setuid={user['runAsUser']}", f"--setgid={user['runAsGroup']}"]
        command = [*enter, "/usr/bin/vela", f"--bind-address={self.address}"]
        #: Takes the place of `kubectl exec POD --` in a script.
        self.exec = shlex.join(["env", "-i", *(f"{name}={value}" for name, value in self._variables(secrets).items()), *enter])
        cpus = sorted(os.sched_getaffinity(0))[:int(self.container["resources"]["limits"]["cpu"])]
        with open(folder / f"{self.name}.log", "ab") as log:
            self.process = spawn(command, cpus, env=self._variables(secrets), stdout=log, stderr=log)

    def _variables(self, secrets: Secrets) -> dict[str, str]:
        found = {name: value.decode() for each in self.container["envFrom"] for name, value in secrets[each["secretRef"]["name"]].items()}
        for entry in self.container["env"]:
            match entry.get("valueFrom"):
                case {"fieldRef": {"fieldPath": field}}:
                    value = {"metadata.name": self.name, "status.podIP": self.address}[field]
                case {"secretKeyRef": {"name": secret, "key": key}}:
                    value = secrets[secret][key].decode()
                case _:
                    value = entry["value"]
                    for name, earlier in found.items():
                        value = value.replace(f"$({name})", earlier)
            found[entry["name"]] = value
        return found

    def mount(self, secrets: Secrets) -> None:
        """Writes the files that have changed. As with kubelet, they belong to root and to the pod's `fsGroup`."""
        volumes = {each["name"]: each.get("secret") for each in self.spec["volumes"]}
        for mount in self.container["volumeMounts"]:
            volume, folder = volumes[mount["name"]], self.root / mount["mountPath"].lstrip("/")
            folder.mkdir(parents=True, exist_ok=True)
            if not volume:  # An emptyDir.
                folder.chmod(0o777)
                continue
            secret = secrets[volume["secretName"]]
            files = {item["path"]: secret[item["key"]] for item in volume["items"]} if "items" in volume else secret
            for name, content in files.items():
                if not (folder / name).exists() or (folder / name).read_bytes() != content:
                    new = folder / "..new"
                    new.write_bytes(content)
                    os.chown(new, 0, self.spec["securityContext"]["fsGroup"])
                    new.chmod(volume["defaultMode"] | 0o440)
                    new.replace(folder / name)

    def port(self, name: str) -> int:
        return next(int(each["containerPort"]) for each in self.container["ports"] if each["name"] == name)

    def passes(self, kind: str) -> bool:
        """Asks a probe once."""
        probe = self.container[f"{kind}Probe"]
        assert probe["httpGet"]["scheme"] == "HTTPS"
        port = self.port(probe["httpGet"]["port"])
        connection = http.client.HTTPSConnection(self.address, port, timeout=probe["timeoutSeconds"], context=UNVERIFIED)
        with closing(connection), suppress(OSError, http.client.HTTPException):
            connection.request("GET", probe["httpGet"]["path"])
            return connection.getresponse().status == 200
        return False


class Node:
    """Runs until `stack` is closed."""

    def __init__(self, plane: ControlPlane, vela: Path, folder: Path, stack: ExitStack) -> None:
        folder.mkdir()
        shutil.copy(vela.with_name("vela-client"), folder)
        self._plane, self._folder, self._stack, self._vela = plane, folder, stack, Path(shutil.copy(vela, folder))
        self.pods: dict[str, Pod] = {}
        #: Of the pods that were deleted.
        self.exit_codes: list[int] = []
        self._ended = threading.Event()
        work = stack.enter_context(ThreadPoolExecutor(1)).submit(self._work)
        stack.callback(work.result)
        stack.callback(self._ended.set)

    def expose(self, name: str) -> None:
        """Opens the ports of a Service on localhost."""
        for port in self._plane.call("GET", f"{API}/services/{name}")["spec"]["ports"]:
            proxy = self._stack.enter_context(ServicePort(self, port["port"], port["targetPort"]))
            threading.Thread(target=proxy.serve_forever, daemon=True).start()
            self._stack.callback(proxy.shutdown)

    def _work(self) -> None:
        try:
            while not self._ended.wait(0.5):
                manifests = self._plane.call("GET", f"{API}/pods")["items"]
                secrets = {each["metadata"]["name"]: {key: b64decode(value) for key, value in each["data"].items()}
                           for each in self._plane.call("GET", f"{API}/secrets?fieldSelector=type=Opaque")["items"]}
                for manifest in manifests:
                    self._reconcile(manifest, secrets)
        finally:
            for pod in self.pods.values():
                pod.process.kill()
                pod.process.wait()

    def _reconcile(self, manifest: dict[str, Any], secrets: Secrets) -> None:
        name = manifest["metadata"]["name"]
        path, pod = f"{API}/pods/{name}", self.pods.get(name)
        if not pod:
            # A pod without a node would be deleted at once, and its successor would start beside it.
            self._plane.call("POST", f"{path}/binding", {"metadata": {"name": name}, "target": {"name": "node"}})
            self.pods[name] = Pod(manifest, secrets, self._vela, self._folder)
        elif "deletionTimestamp" not in manifest["metadata"]:
            pod.mount(secrets)
            if pod.passes("readiness") != pod.is_ready:
                pod.is_ready = not pod.is_ready
                ready = {"type": "Ready", "status": str(pod.is_ready), "lastTransitionTime": time.strftime("%FT%TZ", time.gmtime())}
                self._plane.call("PATCH", f"{path}/status", {"status": {"phase": "Running", "conditions": [ready]}})
        elif not pod.is_stopping:
            pod.is_ready, pod.is_stopping = False, True
            pod.process.terminate()
        elif pod.process.poll() is not None:
            self.exit_codes.append(self.pods.pop(name).process.returncode)
            self._plane.call("DELETE", f"{path}?gracePeriodSeconds=0")


class ServicePort(socketserver.ThreadingTCPServer):
    """Passes each connection on to some pod that is ready."""

    daemon_threads = True

    def __init__(self, node: Node, port: int, target: str) -> None:
        super().__init__((HOST, port), socketserver.BaseRequestHandler)
        self._node, self._target = node, target

    def finish_request(self, request: Any, client_address: Any) -> None:
        ready = [pod for pod in list(self._node.pods.values()) if pod.is_ready]
        if not ready:
            return
        pod = random.choice(ready)
        with suppress(OSError), socket.create_connection((pod.address, pod.port(self._target))) as broker:
            opposite = {request: broker, broker: request}
            while True:
                for source in select.select(list(opposite), [], [])[0]:
                    if not (data := source.recv(65536)):
                        return
                    opposite[source].sendall(data)
