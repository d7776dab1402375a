"""The versions of a schema, and their comparison."""

import json

from playwright.sync_api import expect

from controls import BOTH, column, link, region
from publishing import admin

SCHEMAS = "/admin/v2/schemas/public/default/orders"


def record(name, *fields):
    return {"type": "record", "name": name, "fields": list(fields)}


def optional(name):
    return {"name": name, "type": ["null", "string"], "default": None}


def order(address, *more):
    return record("Order", {"name": "id", "type": "long"}, {"name": "addr", "type": record("Address", *address)}, *more)


def test_versions_are_compared_with_their_nested_fields_and_side_by_side(page, broker, look):
    city, country, vat = optional("city"), optional("country"), optional("vat")
    for version in order([city]), order([city, country], vat), order([country], vat):
        assert admin(broker, "POST", f"{SCHEMAS}/schema", {"type": "AVRO", "schema": json.dumps(version), "properties": {}})[0] < 300
    page.goto("/#/topic?name=orders&tab=schema")
    expect(page.get_by_text("The topic does not exist")).to_be_visible()
    expect(column(page, "Change")).to_have_text(["Removes addr.city.", "Adds addr.country, vat.", "First version"])
    expect(column(region(page, "Fields of version 2"), "Field")).to_have_text(["id", "addr", "addr.country", "vat"])

    link(page, "Version 1").click()
    changes = region(page, "Changes in version 1")
    expect(column(changes, "Field")).to_have_text(["addr.country", "vat"])
    expect(column(changes, "Version 0")).to_have_text(["absent"] * 2)
    expect(column(changes, "Version 1")).to_have_text(["null or string"] * 2)
    expect(changes.locator("ins", has_text='"name"')).to_have_text(['"name": "country",', '"name": "vat",'])
    expect(changes.locator("del")).to_have_count(0)
    sides = changes.locator(".sides > :not(strong)").all_inner_texts()
    assert [json.loads("".join(sides[side::2])) for side in (0, 1)] == [order([city]), order([city, country], vat)]
    look("schema-comparison", BOTH)

    changes.get_by_label("Compare with").select_option("Version 2")
    expect(column(changes, "Field")).to_have_text(["addr.city"])
    expect(column(changes, "Version 2")).to_have_text(["absent"])
