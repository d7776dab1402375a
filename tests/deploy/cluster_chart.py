"""Rendering the Helm chart for a cluster."""

from typing import Any

from chart import container, render
from harness.ports import HOST

URLS = {"storageUrl": "s3://bucket/vela", "metadataStoreUrl": "etcd:https://etcd-0:2379,https://etcd-1:2379"}
SECRETS = {"credentialsSecret": "keys", "tokenKeySecret": "tokens", "etcdAuthoritySecret": "ca", "etcdCertificateSecret": "identity"}


def cluster(settings: dict[str, Any] | None = None, **broker: Any) -> dict[str, dict[str, Any]]:
    return render({"broker": {"configData": URLS | (settings or {}), "cluster": SECRETS, **broker}})


def pod(manifests: dict[str, dict[str, Any]]) -> dict[str, Any]:
    return manifests["StatefulSet"]["spec"]["template"]["spec"]


def variables(manifests: dict[str, dict[str, Any]]) -> dict[str, str]:
    """As Kubernetes gives them to the second pod: a value may name the variables before it."""
    fields = {"metadata.name": "vela-broker-1", "status.podIP": HOST}
    found: dict[str, str] = {}
    for entry in container(manifests)["env"]:
        value = entry["value"] if "value" in entry else fields[entry["valueFrom"]["fieldRef"]["fieldPath"]]
        for name, earlier in found.items():
            value = value.replace(f"$({name})", earlier)
        found[entry["name"]] = value
    return found
