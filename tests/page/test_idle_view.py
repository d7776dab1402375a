"""Topics that are not in memory."""

import pytest
from playwright.sync_api import expect

from controls import link
from stored_data.stored_directory import call


@pytest.fixture
def arguments():
    return ["--fault-unload-topics=true"]


def test_a_search_names_the_idle_topics(page, broker):
    for name in ("invoices", "orders"):
        call(broker, "PUT", f"/admin/v2/persistent/public/default/{name}/subscription/s")
    page.goto("/#/topics")
    expect(page.get_by_text("Not listed: 2 idle topics")).to_be_visible()
    page.goto("/#/topics?search=VOICE")
    expect(link(page, "public/default/invoices")).to_be_visible()
    expect(link(page, "public/default/orders")).to_have_count(0)
    page.get_by_role("searchbox").press("Enter")
    expect(page.get_by_role("heading", level=1)).to_have_text("invoices")
