"""One browser for all tests; a broker, a client and a tab for each."""

import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pulsar
import pytest
from playwright.sync_api import Browser, ConsoleMessage, Page, expect, sync_playwright

from harness.broker import BrokerProcess
from harness.polling import LIMIT_MS
from harness.ports import free_port
from rawpulsar import RawConnection

SCREENSHOTS = Path(__file__).resolve().parents[2] / "target/page/screenshots"
SCREENS = {"phone": (375, 740), "desktop": (1280, 800)}
FLAGS = [
    "--disable-gpu", "--disable-quic", "--disable-background-networking", "--disable-component-update",
    "--disable-sync", "--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
]

expect.set_options(timeout=LIMIT_MS)


@pytest.fixture(scope="session")
def browser() -> Iterator[Browser]:
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=os.environ["CHROMIUM"], args=FLAGS)


@pytest.fixture
def arguments() -> list[str]:
    """Further arguments of the broker, for tests to override."""
    return []


@pytest.fixture
def broker(tmp_path: Path, arguments: list[str]) -> Iterator[BrokerProcess]:
    process = BrokerProcess(
        os.environ["VELA_BIN"], tmp_path / "data", tmp_path / "broker.log", cores=2, web_port=free_port(),
        # On a loaded machine a test outlasts the minute after which unused topics go.
        arguments=["--sync", "never", "--broker-delete-inactive-topics-enabled=false", *arguments],
    )
    yield process.start()
    process.kill()


@pytest.fixture
def client(broker: BrokerProcess) -> Iterator[pulsar.Client]:
    client = pulsar.Client(broker.url, logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error))
    yield client
    client.shutdown()


@pytest.fixture
def raw(broker: BrokerProcess) -> Iterator[RawConnection]:
    with RawConnection(broker.host, broker.port) as connection:
        connection.connect()
        yield connection


@pytest.fixture
def context_options(broker: BrokerProcess) -> dict[str, Any]:
    """The options of the browser's context, for tests to override."""
    return {"base_url": broker.admin}


@pytest.fixture
def page(browser: Browser, context_options: dict[str, Any]) -> Iterator[Page]:
    """A tab. The test fails if a script throws, the security policy is violated, or a cookie is set."""
    faults: list[str] = []

    def logged(message: ConsoleMessage) -> None:
        # The browser logs every refusal of the API, and those are the page's to show.
        if message.type == "error" and "/admin/v2/" not in message.location["url"]:
            faults.append(message.text)

    with browser.new_context(timezone_id="Africa/Johannesburg", **context_options) as context:
        context.set_default_timeout(LIMIT_MS)
        page = context.new_page()
        page.on("pageerror", lambda error: faults.append(str(error)))
        page.on("console", logged)
        yield page
        assert (faults, context.cookies()) == ([], [])


@pytest.fixture
def look(page: Page, pytestconfig: pytest.Config) -> Callable[..., None]:
    """Keeps screenshots of both screens, and checks that nothing has to be scrolled sideways on them."""

    def look(name: str, schemes: tuple[str, ...] = ("light",)) -> None:
        for screen, (width, height) in SCREENS.items():
            page.set_viewport_size({"width": width, "height": height})
            # Screenshots are for people, and take much of the suite's time.
            for scheme in () if pytestconfig.getoption("--skip-long") else schemes:
                page.emulate_media(color_scheme=scheme)
                whole = page.get_by_role("dialog").count() == 0
                page.screenshot(path=SCREENSHOTS / f"{name}-{screen}-{scheme}.png", full_page=whole, caret="initial")
            too_wide = "all => all.filter(e => e.scrollWidth > e.clientWidth).map(e => e.ariaLabel ?? e.tagName)"
            assert page.locator("html, .card, dialog, .entry").evaluate_all(too_wide) == [], screen

    return look
