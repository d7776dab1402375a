"""Schemas with versions in keys of their own, as the stored data from format 11 on has them."""

import json
import urllib.request
from typing import Any

from harness.broker import Broker

SCHEMAS = "/admin/v2/schemas/public/default"


def definition(number: int, size: int = 0) -> dict[str, Any]:
    """An Avro record of about so many bytes. Each may follow each other."""
    field = {"name": f"f{number}", "type": ["null", "int"], "default": None}
    return {"type": "record", "name": "R", "doc": "d" * size, "fields": [field]}


def upload(broker: Broker, name: str, number: int, size: int = 0) -> int:
    """The version that the admin API gives a definition."""
    body = json.dumps({"type": "AVRO", "schema": json.dumps(definition(number, size))}).encode()
    request = urllib.request.Request(f"{broker.admin}{SCHEMAS}/{name}/schema", body, {"Content-Type": "application/json"})
    with urllib.request.urlopen(request, timeout=60) as answer:
        return int(json.load(answer)["version"]["version"])


def listed(broker: Broker, name: str) -> list[int]:
    """The versions since the last deletion."""
    return [each["version"] for each in json.loads(broker.http(f"{SCHEMAS}/{name}/schemas"))["getSchemaResponses"]]


def store_schemas(broker: Broker, name: str = "evolved") -> None:
    """Two versions, a deletion, and two more."""
    assert [upload(broker, name, number) for number in (0, 1)] == [0, 1]
    broker.http(f"{SCHEMAS}/{name}/schema", "DELETE")
    assert [upload(broker, name, number) for number in (3, 4)] == [3, 4]


def assert_schemas(broker: Broker, name: str = "evolved") -> None:
    assert listed(broker, name) == [3, 4]
    for number in 0, 1, 3, 4:
        assert json.loads(json.loads(broker.http(f"{SCHEMAS}/{name}/schema/{number}"))["data"]) == definition(number)
