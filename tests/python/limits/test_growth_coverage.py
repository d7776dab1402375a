"""`scripts/overload growth` knows every command and route."""

import json
import re

import pytest

from checks.growth.coverage import KEEP_NOTHING, ROWS, short
from harness.programs import ROOT

pytestmark = pytest.mark.vela_only


def test_every_command_and_route_has_a_row_or_a_reason_to_keep_nothing(broker):
    proto = (ROOT / "proto/proto/pulsar.proto").read_text()
    commands = re.findall(r"(\w+) *= \d+;", proto.split("message BaseCommand")[1].split("}")[0])
    routes = json.loads(broker.http("/admin/v2/brokers/routes"))
    known = {*commands, *(short(route["method"], route["path"]) for route in routes if route["method"] != "DELETE")}
    repeated = {name for row in ROWS.values() for name in row.covers}
    excused = {name for names in KEEP_NOTHING.values() for name in names}
    assert not known - repeated - excused, "add a row to bench/checks/growth, or a reason to its coverage.py"
    assert not (repeated | excused) - known, "the broker has no such command or route"
    assert not repeated & excused
