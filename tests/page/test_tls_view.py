"""The page over TLS, with the tokens of an OpenID issuer."""

import pytest
from playwright.sync_api import expect

from certificates import Authority
from controls import button, confirm, sign_in
from helpers.oidc_issuer import Issuer


@pytest.fixture
def issuer():
    with Issuer() as running:
        yield running


@pytest.fixture
def arguments(tmp_path, issuer):
    provider = "org.apache.pulsar.broker.authentication.oidc.AuthenticationProviderOpenID"
    return [
        *Authority(tmp_path).broker_arguments(), "--authentication-enabled", "--authentication-providers", provider,
        *issuer.arguments, "--authorization-enabled", "--super-user-roles", "admin",
    ]


@pytest.fixture
def context_options(broker):
    # The browser does not know the test's authority.
    return {"base_url": broker.admin_tls, "ignore_https_errors": True}


@pytest.mark.long
def test_a_token_of_the_issuer_is_used_over_tls_until_it_expires(page, issuer):
    dialog = page.get_by_role("dialog")
    page.clock.install()
    page.goto("/#/topics")
    assert page.url.startswith("https://")
    dialog.get_by_label("Token", exact=True).fill(issuer.token("admin", aud="another"))
    button(dialog, "Sign in").click()
    expect(dialog.get_by_role("alert")).to_have_text("The broker does not accept these credentials.")
    page.reload()
    sign_in(page, issuer.token("admin"), "/#/topics")
    button(page, "Create topic").click()
    dialog.get_by_label("Name").fill("orders")
    confirm(page, "Create")
    expect(page.get_by_role("heading", level=1)).to_have_text("orders")
    page.clock.fast_forward(1000 * (issuer.lifetime + 60))
    expect(dialog).to_contain_text("have expired")
    expect(page.locator("main")).to_be_empty()
