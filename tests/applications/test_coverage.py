"""Each option of the clients, each policy and each setting is drawn, or excluded with a reason."""

import asyncio
import re
from contextlib import closing

import pytest

from harness.programs import ROOT

from . import client_faults, draw, exclusions
from .choices import Excluded
from .driver import Drivers
from .model import LANGUAGES, NEIGHBOURS
from .options import BUILDERS, broker, other_settings


@pytest.fixture(scope="module")
def apps():
    return [draw.application(seed) for seed in range(0, 900 * NEIGHBOURS, 7)]


async def reflected(language, folder):
    with closing(Drivers(folder, 90)) as drivers:
        return await drivers[language].call("options")


def rust_options():
    """Rust has no reflection, so these are the methods that take the builder. A topic is an argument of its constructor."""
    files = {"producer": "producer_builder.rs", "consumer": "builder.rs", "reader": "reader.rs"}
    method = re.compile(r"pub (?:const )?fn (\w+)[^(]*\(\s*(?:mut )?self\b")
    return {kind: ["topic", *method.findall((ROOT / "client/src" / name).read_text())] for kind, name in files.items()}


def check(table, names, draws):
    assert set(table) == set(names)
    assert {name for name, row in table.items() if not isinstance(row, Excluded)} == set().union(*draws)


@pytest.mark.parametrize("language", LANGUAGES)
def test_options(language, apps, tmp_path):
    listed = rust_options() if language == "rust" else asyncio.run(reflected(language, tmp_path))
    assert listed.keys() == BUILDERS[language].keys()
    draws = [(it.language, "producer", it.options) for app in apps for it in app.producers]
    draws += [(it.language, it.builder, options) for app in apps for it in app.subscriptions for options in it.options]
    for kind, names in listed.items():
        check(BUILDERS[language][kind], names, [options for *key, options in draws if key == [language, kind]])


def test_policies(apps):
    table = (ROOT / "broker/admin/metadata/src/policy/table.rs").read_text().partition("\npolicies! {")[2]
    rows = re.findall(r"^    ([A-Z_]+)\b(.*?);$", table, re.MULTILINE | re.DOTALL)
    check(broker.POLICIES, [name for name, row in rows if ".inert(" not in row], [app.policies for app in apps])


def test_settings(apps):
    names = [name for name, (section, _) in broker.documented_settings().items() if section not in other_settings.SECTIONS]
    check(broker.SETTINGS | other_settings.SETTINGS, names, [app.installation.settings for app in apps])


def test_each_fault_of_a_client_has_a_case_or_is_a_race():
    named = [*(case.exclusion for case in client_faults.CASES.values()), *client_faults.WITHOUT_A_CASE]
    reasons = [*exclusions.PRODUCERS, *exclusions.SUBSCRIPTIONS]
    matches = [[reason for reason in reasons if reason.startswith(beginning)] for beginning in named]
    assert [beginning for beginning, found in zip(named, matches, strict=True) if len(found) != 1] == []
    assert set(exclusions.CLIENT_FAULTS) - {found[0] for found in matches} == set()
