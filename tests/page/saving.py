"""Downloading messages."""

import json
from typing import Any

from playwright.sync_api import Locator, Page

from controls import button


def saved(page: Page, scope: Locator | None = None) -> list[dict[str, Any]]:
    with page.expect_download() as download:
        button(scope or page, "Save").click()
    return [json.loads(line) for line in download.value.path().read_bytes().splitlines()]
