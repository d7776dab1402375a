"""The servers and loads of `scripts/compare peers`, fetched and built once below target/peers."""

import functools
import os
import pathlib
import shutil
import subprocess
import sys
from dataclasses import dataclass

from . import java, options
from .processes import Unable

SOURCES = options.ROOT / "bench" / "peers"
KEPT = options.ROOT / "target" / "peers"
KAFKA_SOURCES = SOURCES / "apache-kafka"
KAFKA_VERSION = "4.4.0"
KAFKA_JAVA_MIN = 17
GO_PACKAGES = {"load": ".", "nats-server": "github.com/nats-io/nats-server/v2"}


@dataclass(frozen=True)
class Kafka:
    java: str
    java_version: str
    jars: pathlib.Path
    load_classes: pathlib.Path


def make(command: list[str], directory: pathlib.Path, variables: dict[str, str] | None = None) -> None:
    try:
        done = subprocess.run(command, cwd=directory, env={**os.environ, **(variables or {})}, stdout=sys.stderr)
    except OSError as error:
        raise Unable(f"cannot run {command[0]}: {error.strerror}; bench/compare/README.md lists what is needed") from None
    if done.returncode:
        raise Unable(f"{command[0]} ended with {done.returncode} in {directory}; its words are above")


@functools.cache
def go_program(name: str) -> pathlib.Path:
    """One of GO_PACKAGES, with the versions of go.mod. Go builds only what has changed."""
    place = KEPT / "go"
    variables = {"GOMODCACHE": str(place / "modules"), "GOCACHE": str(place / "cache"), "CGO_ENABLED": "0", "GOTOOLCHAIN": "local"}
    # Without -modcacherw the modules are read-only, and `cargo clean` fails on them.
    flags = ["-mod=readonly", "-modcacherw", "-buildvcs=false"]
    make([os.environ.get("GO", "go"), "build", *flags, "-o", str(place / name), GO_PACKAGES[name]], SOURCES / "go", variables)
    return place / name


def go_versions() -> dict[str, str]:
    """The versions of the clients and of the server in go.mod."""
    lines = (line.split() for line in (SOURCES / "go" / "go.mod").read_text().splitlines())
    names = ("/pulsar-client-go", "/nats.go", "/nats-server/v2")
    return {words[0]: words[1] for words in lines if len(words) > 1 and words[0].endswith(names)}


@functools.cache
def kafka() -> Kafka:
    program, _, version = java.find_java(KAFKA_JAVA_MIN)
    jars = java.fetch_jars(KAFKA_SOURCES / "pom.xml", f"apache-kafka-{KAFKA_VERSION}", KEPT)
    classes = KEPT / "apache-kafka-load"
    compiler = pathlib.Path(shutil.which(program) or program).resolve().with_name("javac")
    sources = sorted(path.name for path in KAFKA_SOURCES.glob("*.java"))
    make([str(compiler), "-proc:none", "-cp", f"{jars}/*", "-d", str(classes), *sources], KAFKA_SOURCES)
    return Kafka(program, version, jars, classes)
