"""Finding and using the parts of the page."""

from re import Pattern

from playwright.sync_api import Locator, Page, expect

BOTH = ("dark", "light")


def region(page: Page, name: str) -> Locator:
    return page.get_by_role("region", name=name, exact=True)


def button(scope: Page | Locator, name: str) -> Locator:
    return scope.get_by_role("button", name=name, exact=True)


def link(scope: Page | Locator, name: str) -> Locator:
    return scope.get_by_role("link", name=name, exact=True)


def column(scope: Page | Locator, label: str) -> Locator:
    return scope.locator(f'td[data-label="{label}"]')


def confirm(page: Page, verb: str) -> None:
    """Submits the open dialog, which must then close."""
    dialog = page.get_by_role("dialog")
    button(dialog, verb).click()
    expect(dialog).to_have_count(0)


def press(page: Page, control: Locator) -> None:
    """Reaches a control with Tab alone, and presses Enter."""
    expect(control).to_be_visible()
    for _ in range(60):
        if control.evaluate("element => element === document.activeElement"):
            return page.keyboard.press("Enter")
        page.keyboard.press("Tab")
    raise AssertionError(f"Tab does not reach {control}")


def sign_in(page: Page, token: str, address: str = "/") -> None:
    page.goto(address)
    page.get_by_label("Token", exact=True).fill(token)
    confirm(page, "Sign in")


def act(page: Page, opener: str, forecast: str | Pattern[str], report: str | Pattern[str], option: str = "", **fields: str) -> None:
    """Does what a button offers, and checks what the page says before and after. `fields` are found by a word of their label."""
    button(page, opener).click()
    dialog = page.get_by_role("dialog")
    if option:
        dialog.get_by_label(option).check()
    for label, value in fields.items():
        dialog.locator("label.field", has_text=label).locator("input").fill(value)
    expect(dialog.locator(".forecast")).to_have_text(forecast)
    confirm(page, opener.split()[0])
    expect(page.locator("#toast")).to_have_text(report)
