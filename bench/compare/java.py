"""What the peers on a JVM share: a Java, the jars of a pom.xml, and files of properties."""

import hashlib
import os
import pathlib
import re
import shutil
import subprocess
import sys

from .processes import Unable, say

COPY = "org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy-dependencies"


def java_version(java: str) -> tuple[int, str]:
    """The major version, 0 if there is none, and what the program says of itself."""
    try:
        said = subprocess.run([java, "-version"], capture_output=True, text=True, timeout=30).stderr
    except OSError:
        return 0, ""
    found = re.search(r'version "(\d+)', said)
    return (int(found[1]) if found else 0), " / ".join(said.split("\n")[:3]).strip(" /")


def find_java(least: int, wanted: str | None = None) -> tuple[str, int, str]:
    """The program `wanted`, else that of JAVA_HOME, the newest below /usr/lib/jvm, or that of the PATH; and its version."""
    home = os.environ.get("JAVA_HOME")
    installed = [str(path) for path in pathlib.Path("/usr/lib/jvm").glob("*/bin/java")]
    installed.sort(key=lambda java: java_version(java)[0], reverse=True)
    for java in [wanted] if wanted else [*([f"{home}/bin/java"] if home else []), *installed, "java"]:
        major, said = java_version(java)
        if major >= least:
            return java, major, said
        if wanted:
            raise Unable(f"--java {wanted} is version {major or 'unknown'}; Java {least} or newer is needed")
    raise Unable(f"found no Java {least} or newer: install one (for instance Eclipse Temurin {least}) or name it with JAVA_HOME")


def fetch_jars(pom: pathlib.Path, name: str, kept: pathlib.Path) -> pathlib.Path:
    """The folder below `kept` with the jars of a pom.xml; copied once for each content of that file."""
    folder = kept / f"{name}-{hashlib.sha256(pom.read_bytes()).hexdigest()[:12]}"
    if folder.is_dir():
        return folder
    maven = os.environ.get("MVN", "mvn")
    if not shutil.which(maven):
        raise Unable(f"there is no '{maven}' to copy the jars of {name}: install Maven 3.6.3 or newer, or name it with MVN=")
    part = folder.with_name(f"{folder.name}.part.{os.getpid()}")
    say(f"copying the jars of {name} from Maven Central to {folder}")
    command = [maven, "--batch-mode", "--quiet", "--strict-checksums", "-f", str(pom), COPY, f"-DoutputDirectory={part.resolve()}"]
    done = subprocess.run([*command, f"-Dmaven.repo.local={kept.resolve() / 'maven'}"], stdout=sys.stderr)
    if done.returncode:
        shutil.rmtree(part, ignore_errors=True)
        raise Unable(f"Maven could not copy the jars (exit code {done.returncode}); its words are above")
    try:
        part.rename(folder)
    except OSError:
        # Another start was quicker.
        shutil.rmtree(part, ignore_errors=True)
    return folder


def digest(folder: pathlib.Path) -> tuple[int, str]:
    """Names and contents of all jars in one number: two manifests with the same one ran the same code."""
    total, jars = hashlib.sha256(), sorted(folder.glob("*.jar"))
    for jar in jars:
        with open(jar, "rb") as file:
            total.update(jar.name.encode() + b"\0" + hashlib.file_digest(file, "sha256").digest())
    return len(jars), total.hexdigest()


def properties(path: pathlib.Path) -> dict[str, str]:
    """The lines KEY=VALUE of a file."""
    lines = (line.strip() for line in path.read_text().splitlines())
    return dict(line.split("=", 1) for line in lines if line and not line.startswith("#"))
