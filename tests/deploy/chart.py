"""Rendering the Helm chart, and reading its manifests."""

import json
import tempfile
from pathlib import Path
from typing import Any

import yaml

from support import DEPLOY, run

CHART = DEPLOY / "helm/vela"
# The oldest that Chart.yaml allows, and a new one.
VERSIONS = ["1.25", "1.37"]


def render(values: dict[str, Any], *flags: str, chart: Path = CHART) -> dict[str, dict[str, Any]]:
    """The manifests by kind; the headless Service is called Headless, and that of one pod as the pod."""
    with tempfile.TemporaryDirectory() as place:
        file = Path(place) / "values.json"
        file.write_text(json.dumps(values))
        text = run("helm", "template", "vela", chart, *flags, "--values", file)
    manifests = filter(None, yaml.safe_load_all(text))
    return {name_of(each): each for each in manifests}


def name_of(manifest: dict[str, Any]) -> str:
    spec = manifest.get("spec", {})
    pod = spec.get("selector", {}).get("statefulset.kubernetes.io/pod-name")
    return "Headless" if spec.get("clusterIP") == "None" else pod or manifest["kind"]


def container(manifests: dict[str, dict[str, Any]]) -> dict[str, Any]:
    return manifests["StatefulSet"]["spec"]["template"]["spec"]["containers"][0]


def variables(manifests: dict[str, dict[str, Any]]) -> dict[str, str]:
    return {entry["name"]: entry["value"] for entry in container(manifests)["env"]}
