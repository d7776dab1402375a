"""What the API server says to upgrades of earlier charts, and to the manual's other values. No pod runs."""

import json
import re
import uuid
from contextlib import ExitStack

import pytest

from control_plane import ControlPlane
from harness.manual import run_script
from harness.polling import eventually
from harness.programs import ROOT

CHART = ROOT / "deploy/helm/vela"
CLUSTER = {"configData": {"storageUrl": "s3://bucket/vela", "metadataStoreUrl": "etcd:http://etcd-1.example:2379"},
           "cluster": {"tokenKeySecret": "tokens", "credentialsSecret": "keys", "journalUrlSecret": "database"}}
RECIPES = re.findall(r"(?s)```yaml\n(.*?)```", (ROOT / "docs/installing.md").read_text())


@pytest.fixture(scope="module")
def plane(tmp_path_factory):
    with ExitStack() as stack:
        yield ControlPlane(tmp_path_factory.mktemp("plane"), stack)


@pytest.fixture
def shell(plane, tmp_path):
    """Runs kubectl or Helm in a new namespace."""
    name = f"test-{uuid.uuid4().hex[:8]}"
    plane.call("POST", "/api/v1/namespaces", {"metadata": {"name": name}})
    return lambda command: run_script(f"{command} --namespace {name}", tmp_path, plane.variables)


@pytest.mark.parametrize("how", ["--reuse-values", "--values values.json"])
@pytest.mark.parametrize("values", [{}, CLUSTER], ids=["single", "cluster"])
@pytest.mark.parametrize("earlier", sorted(ROOT.glob("tests/data/charts/*.tgz")), ids=lambda path: path.stem)
def test_a_release_of_an_earlier_chart_is_upgraded_and_rolled_back(shell, tmp_path, earlier, values, how):
    def variables():
        pod = json.loads(shell("kubectl get statefulset vela-broker -o json"))["spec"]["template"]["spec"]
        return {entry["name"]: entry for entry in pod["containers"][0]["env"]}

    (tmp_path / "values.json").write_text(json.dumps({"broker": values}))
    shell(f"helm install vela {earlier} --values values.json")
    before = variables()
    shell(f"helm upgrade vela {CHART} {how}")
    assert before.items() <= variables().items()
    monitoring = ",".join(f"broker.{name}.enabled=true" for name in ("serviceMonitor", "prometheusRule", "dashboard"))
    shell(f"helm upgrade vela {CHART} {how} --set broker.tlsSecret=tls,{monitoring}")
    assert "VELA_TLS_KEY_FILE_PATH" in variables()
    shell("helm rollback vela 1")
    assert variables() == before


@pytest.mark.parametrize("recipe", RECIPES, ids=range(len(RECIPES)))
def test_the_pod_of_each_recipe_is_admitted(shell, tmp_path, recipe):
    (tmp_path / "values.yaml").write_text(recipe)
    shell(f"helm install vela {CHART} --values values.yaml")
    eventually(lambda: "pod/vela-broker-0" in shell("kubectl get pods -o name"), lambda: shell("kubectl get events"), pause=0.5)


def test_a_cluster_with_tls_and_no_authority_is_warned(shell, tmp_path):
    (tmp_path / "values.json").write_text(json.dumps({"broker": CLUSTER}))
    assert "name no authority" in shell(f"helm install vela {CHART} --values values.json --set broker.configData.webServicePortTls=8443")
