"""The license notices have the texts of everything that is linked, and whatever ships a program carries them."""

import os
import re
import runpy
import shutil
import tomllib

import pytest

from harness.isolation import build_environment
from support import DEPLOY, MANUAL, ROOT, VELA, build, run

NAME = "THIRD-PARTY-NOTICES"
SCRIPT = ROOT / "scripts/notices.py"
GRANT = re.compile(
    "Permission is hereby granted|Grant of Copyright License|Redistribution and use in source|Permission to use, copy"
    "|Permission is granted to anyone|Each Contributor hereby grants|A Data Recipient may use"
)


@pytest.fixture(scope="module")
def notices(tmp_path_factory):
    file = tmp_path_factory.mktemp("notices") / NAME
    build("sh", "-c", '"$0" >"$1"', SCRIPT, file)
    return file.read_bytes()


@pytest.fixture(scope="module")
def entries(notices):
    """Each entry by its title, on one line with the texts that it refers to."""
    _, *parts = re.split(r"^==== (.+) ====$", notices.decode(), flags=re.MULTILINE)
    sections = dict(zip(parts[::2], parts[1::2], strict=True))
    return {
        title: " ".join(re.sub(r"^\[\d+\]", lambda number: sections[number[0]], body, flags=re.MULTILINE).split())
        for title, body in sections.items()
        if not title.startswith("[")
    }


def test_every_linked_crate_has_the_text_of_a_license(entries):
    tree = build("cargo", "tree", "--locked", "--edges=normal,no-proc-macro", "-pvela-broker", "-pvela-client", "-pvela-bench")
    linked = {f"{name} {version}" for name, version in re.findall(r" ([\w-]+) v(\d\S+)", tree) if not name.startswith("vela-")}
    assert len(linked) > 100
    assert [crate for crate in linked if not GRANT.search(entries.get(crate, ""))] == []


def test_it_has_what_a_list_of_declared_licenses_would_miss(entries):
    for component, words in [
        ("zstd-sys ", "For Zstandard software"),
        ("glommio ", "Jens Axboe"),
        ("glommio ", "Copyright 2020 Datadog"),
        ("ring ", "The OpenSSL Project Authors"),
        ("object_store ", "This product includes software developed at The Apache Software Foundation"),
        ("bitmaps ", "Source: https://crates.io/api/v1/crates/bitmaps/"),
        ("The Rust standard library", "The Rust Project Developers"),
        ("The GNU C Library", "GNU LESSER GENERAL PUBLIC LICENSE"),
    ]:
        assert any(title.startswith(component) and words in text for title, text in entries.items()), (component, words)


@pytest.mark.parametrize("declared", [None, "MIT AND Unusual-1.0"])
def test_a_crate_without_a_text_of_its_own_is_refused(tmp_path, declared):
    script = runpy.run_path(str(SCRIPT))
    (tmp_path / "bundled").mkdir()
    (tmp_path / "bundled/LICENSE").write_text("of other code")
    package = {"name": "bare", "version": "1.0.0", "license": declared, "manifest_path": tmp_path / "Cargo.toml"}
    with pytest.raises(script["Missing"], match="bare 1.0.0 has no license file"):
        script["crate"](package, {"MIT": "its text"})


def test_the_archive_carries_them(tmp_path, notices):
    build(DEPLOY / "archive/build", tmp_path / "archive", MANUAL.parent)
    assert (tmp_path / "archive" / NAME).read_bytes() == notices


@pytest.mark.parametrize("image", ["container", "standalone"])
def test_the_image_carries_them(tmp_path, notices, image):
    build(DEPLOY / image / "build", tmp_path / "image", VELA)
    assert (tmp_path / "image/usr/share/doc/vela" / NAME).read_bytes() == notices


def test_the_package_is_made_with_them(tmp_path, notices):
    """Up to the call of cargo-deb, which only those who make releases have."""
    shutil.copytree(DEPLOY / "debian", tmp_path / "deploy/debian")
    (tmp_path / "scripts").symlink_to(ROOT / "scripts")
    for tool, answer in [("cargo-deb", "vela.deb"), ("dpkg-deb", "systemd-sysusers")]:
        (tmp_path / tool).write_text(f"#!/bin/sh\necho {answer}\n")
        (tmp_path / tool).chmod(0o755)
    run(tmp_path / "deploy/debian/build", VELA, MANUAL, env=build_environment() | {"PATH": f"{tmp_path}:{os.environ['PATH']}"})
    assets = tomllib.loads((ROOT / "broker/Cargo.toml").read_text())["package"]["metadata"]["deb"]["assets"]
    [source] = [source for source, place, _ in assets if place == f"usr/share/doc/vela/{NAME}"]
    assert (tmp_path / source.removeprefix("../")).read_bytes() == notices
