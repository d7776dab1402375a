"""The functions worker of the Helm chart."""

import json
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import yaml

from chart import CHART, VERSIONS, variables
from support import VELA, run

SECRETS = {"tokenSecret": "worker-token", "tokenKeySecret": "key"}


def render(folder: Path, functions: dict[str, Any], **broker: Any) -> dict[str, Any]:
    """The manifests by KIND/NAME."""
    (folder / "values.json").write_text(json.dumps({"components": {"functions": True}, "functions": functions, "broker": broker}))
    text = run("helm", "template", "vela", CHART, "--namespace", "ns", "--values", folder / "values.json")
    manifests = {f"{each['kind']}/{each['metadata']['name']}": each for each in yaml.safe_load_all(text) if each}
    for name in "StatefulSet/vela-functions", "Service/vela-functions", "Service/vela-functions-headless":
        kubernetes_validate.validate(manifests[name], VERSIONS[0], strict=True)
    return manifests


def worker(manifests: dict[str, Any]) -> tuple[dict[str, Any], dict[str, str]]:
    """Its settings, and the Secret of each file in /secrets."""
    pod = manifests["StatefulSet/vela-functions"]["spec"]["template"]["spec"]
    secrets = [source["secret"] for volume in pod["volumes"] for source in volume.get("projected", {}).get("sources", [])]
    settings = yaml.safe_load("\n".join(argument.replace("=", ": ", 1) for argument in pod["containers"][0]["args"]))
    return settings, {each["items"][0]["path"]: each["name"] for each in secrets}


def test_broker_and_worker_find_each_other(tmp_path: Path) -> None:
    manifests = render(tmp_path, SECRETS | {"configData": {"rescheduleTimeoutMs": 6_000_000}}, configData={"superUserRoles": "a, b"})
    env = variables({"StatefulSet": manifests["StatefulSet/vela-broker"]})
    assert "http://vela-functions.ns:6750" in run(VELA, "config", env=env)
    labels = manifests["StatefulSet/vela-functions"]["spec"]["template"]["metadata"]["labels"].items()
    assert [manifests[f"Service/vela-{each}"]["spec"]["selector"].items() <= labels for each in ("functions", "broker")] == [True, False]
    assert worker(manifests) == ({
        "workerId": "$(POD_NAME)", "workerHostname": "$(POD_NAME).vela-functions-headless.ns.svc.cluster.local",
        "pulsarServiceUrl": "pulsar://vela-broker.ns:6650", "pulsarWebServiceUrl": "http://vela-broker.ns:8080",
        "authenticationEnabled": True, "authorizationEnabled": True, "superUserRoles": ["a", "b"], "rescheduleTimeoutMs": 6_000_000,
        "brokerClientAuthenticationParameters": "file:///secrets/token", "properties": {"tokenSecretKey": "file:///secrets/secret.key"},
    }, {"token": "worker-token", "secret.key": "key"})


def test_the_worker_of_a_cluster_gets_its_key_and_its_authority(tmp_path: Path) -> None:
    stores = {"storageUrl": "s3://bucket/vela", "metadataStoreUrl": "etcd:http://etcd:2379"}
    settings, files = worker(render(tmp_path, {"tokenSecret": "t"}, configData=stores, cluster={"tokenKeySecret": "k"}, tlsSecret="tls",
                                    ports={"pulsar": "off", "http": "off"}))
    assert settings["pulsarServiceUrl"] == "pulsar+ssl://vela-broker.ns:6651"
    assert settings["pulsarWebServiceUrl"] == "https://vela-broker.ns:8443"
    assert files == {"token": "t", "secret.key": "k", "ca.crt": "tls"}


def test_an_open_worker_must_be_asked_for(tmp_path: Path) -> None:
    with pytest.raises(AssertionError, match="needs functions.tokenSecret"):
        render(tmp_path, {})
    assert worker(render(tmp_path, {"configData": {"authenticationEnabled": False}}))[1] == {}
