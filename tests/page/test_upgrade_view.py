"""The format of the stored data on the page."""

import pytest
from playwright.sync_api import expect

from controls import button, confirm, link, region
from stored_data.formats import create_directory


@pytest.fixture
def arguments(tmp_path):
    create_directory(tmp_path / "data", 11, shards=2)
    return []


def test_an_operator_sees_the_way_back_and_ends_it_with_the_button(page, broker, look):
    page.goto("/")
    link(page, "Health").click()
    card = region(page, "Stored data")
    expect(card).to_contain_text("Possible, to any version that reads format 11")
    look("upgrade")
    button(card, "Upgrade to format 12").click()
    expect(page.get_by_role("dialog")).to_contain_text("cannot be undone")
    assert broker.metric("vela_storage_format") == 11
    confirm(page, "Upgrade")
    expect(card).to_contain_text("Not to a version of an earlier format")
    expect(card.get_by_role("button")).to_have_count(0)
    assert broker.metric("vela_storage_format") == 12
