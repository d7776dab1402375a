"""The workflow for a tag, against the scripts and the chart. Its steps run with stand-ins for Docker, the registry and GitHub."""

import os
import re
import tomllib

import pytest
import yaml

from support import DEPLOY, ROOT, run

TEXT = (ROOT / ".github/workflows/release.yml").read_text()
WORKFLOW = yaml.safe_load(TEXT)
STEPS = {step["name"]: step["run"] for job in WORKFLOW["jobs"].values() for step in job["steps"] if "run" in step}
VERSION = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
#: As the head of scripts/release lists them.
FILES = re.findall(r"(?m)^#   (\S+)", (ROOT / "scripts/release").read_text().replace("VERSION", VERSION))
#: Registries take no capital letters.
GITHUB = {"GITHUB_REF_NAME": f"v{VERSION}", "GITHUB_REPOSITORY_OWNER": "Owner", "GITHUB_REPOSITORY": "Owner/vela",
          "GITHUB_SERVER_URL": "https://github.example", "GITHUB_ACTOR": "actor", "GH_TOKEN": "token"}
STAND_INS = "".join(f'{name}() {{ echo {name} "$@"; }}\n' for name in ("docker", "helm", "gh", "scripts/release"))
STAND_INS += "scripts/setup() { :; }\n"


def follow(step, folder, **variables):
    """Runs a step. Its output has a line for each call of a stand-in."""
    return run("bash", "-euo", "pipefail", "-c", STAND_INS + STEPS[step], cwd=folder, env=os.environ | GITHUB | variables)


def images_of(chart):
    return set(re.findall(r"image: \"?([^\s\"]+)", run(
        "helm", "template", chart, "--set=components.functions=true,functions.configData.authenticationEnabled=false")))


def test_what_it_names_exists():
    paths = set(re.findall(r"(?:scripts|deploy|docs|\.github)/[\w./-]+|\w+\.(?:toml|md)", TEXT))
    assert "scripts/release" in paths and [path for path in paths if not (ROOT / path).exists()] == []
    [group] = re.findall(r"scripts/setup (\w+)", TEXT)
    assert f"    {group}) needs" in (ROOT / "scripts/setup").read_text()
    [stage] = re.findall(r"--build-context (\w+)=", TEXT)
    assert f"COPY --from={stage} /image /\n" in (DEPLOY / "container/Dockerfile").read_text()


def test_only_the_last_job_may_write():
    *others, last = jobs = WORKFLOW["jobs"]
    assert WORKFLOW["permissions"] == {"contents": "read"}
    assert [name for name in jobs if "permissions" in jobs[name]] == [last] and jobs[last]["needs"] == others


def test_a_tag_of_another_version_is_refused():
    follow("Compare the tag with the version", ROOT)
    with pytest.raises(AssertionError, match=r"The tag is v0\.0\.1"):
        follow("Compare the tag with the version", ROOT, GITHUB_REF_NAME="v0.0.1")


def test_a_chart_without_a_registry_keeps_its_images(tmp_path):
    run(DEPLOY / "helm/build", tmp_path, "")
    assert images_of(tmp_path / f"vela-{VERSION}.tgz") == {f"vela:{VERSION}", f"vela-functions:{VERSION}"}


def test_it_publishes_every_file_and_the_images_that_its_chart_pulls(tmp_path):
    made, artifact = tmp_path / f"target/release-{VERSION}", tmp_path / "target/publish"
    made.mkdir(parents=True)
    (tmp_path / "glibc-source").mkdir()
    for name in FILES:
        run("tar", "-czf", made / name, "-C", ROOT, "LICENSE")
    _, registry = follow("Build the files", tmp_path).split()
    run(DEPLOY / "helm/build", made, registry)
    run("sh", "-c", "sha256sum vela* >SHA256SUMS", cwd=made)

    follow("Collect the files", tmp_path, RUNNER_TEMP=str(tmp_path))
    built = follow("Build the images", tmp_path)
    assert (tmp_path / re.search(r"--build-context \w+=(\S+)", built)[1] / "image/LICENSE").exists()
    published = follow("Publish", artifact)

    saved = re.search(r"docker save --output \S+ (.*)", built)[1].split()
    assert re.findall(r" -t (\S+)", built) == saved == re.findall(r"docker tag (\S+)", published)
    [chart] = re.findall(r"helm push (\S+) oci://ghcr.io/owner/charts", published)
    assert images_of(artifact / chart) == set(re.findall(r"docker push (\S+)", published))
    assert set(re.findall(r"files/(\S+)", published.partition("gh release create")[2])) == {*FILES, "glibc-source.tar"}
