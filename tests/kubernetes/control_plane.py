"""Kubernetes' real API server and its controller of StatefulSets. Pod Security `restricted` holds in every namespace."""

import http.client
import json
import os
import secrets
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

from certificates import RSA, Authority
from harness.children import START_LIMIT_SECONDS, spawn
from harness.etcd import Etcd
from harness.polling import eventually
from harness.ports import HOST, free_port
from harness.programs import program

ADMISSION = {"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AdmissionConfiguration", "plugins": [{
    "name": "PodSecurity",
    "configuration": {"apiVersion": "pod-security.admission.config.k8s.io/v1", "kind": "PodSecurityConfiguration",
                      "defaults": {"enforce": "restricted"}},
}]}


@contextmanager
def server(name: str, folder: Path, flags: Mapping[str, object]) -> Iterator[None]:
    """Runs a program within `with`. Its log is in `folder`."""
    with open(folder / f"{name}.log", "ab") as log:
        command = [program(name, "kubernetes"), *(f"--{flag}={value}" for flag, value in flags.items())]
        process = spawn(command, cwd=folder, stdout=log, stderr=log)
    try:
        yield
    finally:
        process.kill()
        process.wait()


class ControlPlane:
    """Runs until `stack` is closed. With `variables`, kubectl and Helm find it."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        assert "vela-broker.vela" in Path("/etc/hosts").read_text(), "these tests need their own network: use tests/kubernetes/run"
        authority = Authority(folder)
        pem, key = authority.issue("api", RSA)
        self._port, self._token, self._trust = free_port(), secrets.token_hex(), authority.context()
        url = f"https://{HOST}:{self._port}"
        (folder / "tokens.csv").write_text(f"{self._token},tester,tester,system:masters\n")
        (folder / "admission.json").write_text(json.dumps(ADMISSION))
        (folder / "config").touch(0o600)
        (folder / "config").write_text(json.dumps({
            "clusters": [{"name": "test", "cluster": {"server": url, "certificate-authority": authority.pem}}],
            "users": [{"name": "test", "user": {"token": self._token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}], "current-context": "test",
        }))
        self.variables = {"KUBECONFIG": str(folder / "config"), "HOME": str(folder), "PATH": os.environ["PATH"]}
        stack.enter_context(server("kube-apiserver", folder, {
            "bind-address": HOST, "secure-port": self._port, "tls-cert-file": pem, "tls-private-key-file": key,
            "advertise-address": HOST, "endpoint-reconciler-type": "none",  # The reconciler refuses loopback.
            "etcd-servers": stack.enter_context(Etcd(folder / "etcd")).url.removeprefix("etcd:"),
            "token-auth-file": "tokens.csv", "admission-control-config-file": "admission.json",
            "service-account-issuer": url, "service-account-key-file": pem, "service-account-signing-key-file": key,
        }))
        eventually(self._serves, (folder / "kube-apiserver.log").read_text, START_LIMIT_SECONDS, pause=0.5)
        for kind in ("ServiceMonitor", "PrometheusRule"):
            self._define(kind)
        stack.enter_context(server("kube-controller-manager", folder, {
            "kubeconfig": "config", "controllers": "serviceaccount,statefulset", "leader-elect": "false", "secure-port": 0,
        }))

    def call(self, method: str, path: str, body: object = None) -> Any:
        """The answer to a request that has to succeed."""
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        with closing(http.client.HTTPSConnection(HOST, self._port, timeout=60, context=self._trust)) as connection:
            headers = {"Authorization": f"Bearer {self._token}", "Content-Type": kind}
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            answer = connection.getresponse()
            if answer.status >= 300:
                raise OSError(f"{method} {path} got {answer.status}: {answer.read()!r}")
            return json.load(answer)

    def _serves(self) -> bool:
        try:
            return bool(self.call("GET", "/apis/networking.k8s.io/v1/servicecidrs")["items"])
        except OSError:
            return False

    def _define(self, kind: str) -> None:
        """A kind of the Prometheus operator, without its schema."""
        group, plural = "monitoring.coreos.com", f"{kind.lower()}s"
        schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
        self.call("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", {
            "metadata": {"name": f"{plural}.{group}"},
            "spec": {"group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural},
                     "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}]},
        })
