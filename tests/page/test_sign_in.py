"""The page on a broker with authentication and authorization."""

import pytest
from playwright.sync_api import expect

from certificates import openssl
from tokens import SecretKey

PASSWORD = "sésame"


@pytest.fixture
def key(tmp_path):
    return SecretKey(tmp_path)


@pytest.fixture
def arguments(tmp_path, key):
    (tmp_path / "users").write_bytes(b"admin:" + openssl("passwd", "-apr1", PASSWORD))
    return [
        *key.arguments, "--authentication-providers", "token,basic", "--basic-auth-conf", str(tmp_path / "users"),
        "--authorization-enabled", "--super-user-roles", "admin",
    ]


def test_sign_in_by_token_and_by_password(page, key, look):
    dialog = page.get_by_role("dialog")

    def enter(label, text):
        dialog.get_by_label(label, exact=True).fill(text)
        page.keyboard.press("Enter")

    page.goto("/")
    enter("Token", key.token("admin", expires_in=-3600))
    expect(dialog.get_by_role("alert")).to_have_text("The broker does not accept these credentials.")
    look("sign-in")
    enter("Token", key.token("app"))
    expect(dialog).to_contain_text("do not allow this view")
    enter("Token", key.token("admin"))
    expect(page.get_by_text("No topics yet")).to_be_visible()
    page.reload()
    page.get_by_role("button", name="create one").click()
    enter("Name", "orders")
    expect(page.get_by_role("heading", level=1)).to_have_text("orders")

    page.get_by_role("button", name="Sign out").click()
    dialog.get_by_label("Name and password").check()
    expect(page.get_by_role("main")).to_be_empty()
    dialog.get_by_label("Name", exact=True).fill("admin")
    enter("Password", PASSWORD)
    expect(page.get_by_role("heading", level=1)).to_have_text("orders")
    assert page.evaluate("sessionStorage.length + localStorage.length") == 0
