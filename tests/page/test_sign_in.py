"""The page on a broker with authentication and authorization."""

import re

import pulsar
import pytest
from playwright.sync_api import expect

from certificates import openssl
from controls import BOTH, button, column, confirm, link, press, region, sign_in
from helpers.secured import Secured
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
        "--authorization-enabled", "--super-user-roles", "admin", "--read-only-roles", "viewer",
    ]


def test_sign_in_by_token_and_by_password(page, key, look):
    dialog = page.get_by_role("dialog")

    def enter(label, text):
        dialog.get_by_label(label, exact=True).fill(text)
        page.keyboard.press("Enter")

    page.goto("/#/topics")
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


@pytest.fixture
def tenants(broker, key):
    """`owner` administers `shop` and `tools`, but not `shop-rival`. `app` may consume in shop/eu."""
    secured = Secured(broker, key)

    def do(method, path, body=None):
        assert secured.call("admin", method, f"/admin/v2/{path}", body)[0] == 204

    for tenant, owner in [("shop", "owner"), ("tools", "owner"), ("shop-rival", "rival")]:
        do("PUT", f"tenants/{tenant}", {"adminRoles": [owner], "allowedClusters": ["standalone"]})
        do("PUT", f"namespaces/{tenant}/eu")
    do("POST", "namespaces/shop/eu/permissions/app", ["consume"])
    do("POST", "namespaces/shop-rival/eu/publishRate", {"publishThrottlingRateInMsg": 1})
    client = pulsar.Client(
        broker.url, authentication=pulsar.AuthenticationToken(key.token("admin")),
        logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error),
    )
    for topic in ["shop/eu/orders", "shop-rival/eu/secrets"]:
        client.subscribe(topic, "archive").close()
    producers = [
        client.create_producer(topic, send_timeout_millis=0, producer_name="checkout")
        for topic in ["shop/eu/orders", "shop-rival/eu/secrets"]
    ]
    producers[0].send(b"an order")
    # The limit of the other tenant's topic holds the connection that both producers share.
    for _ in range(500):
        producers[1].send_async(b"a secret", lambda *_: None)
    yield secured
    client.shutdown()


def test_the_admin_of_tenants_sees_those_and_no_other(page, key, tenants, look):
    answers = []
    page.on("response", lambda response: answers.append(response) if "/admin/" in response.url else None)
    sign_in(page, key.token("owner"))
    expect(page.get_by_role("heading", level=1)).to_have_text("Tenant shop")
    waiting = region(page, "What is waiting")
    expect(waiting).to_contain_text("Subscription archive on shop/eu/orders")
    expect(waiting).to_contain_text("The connection has exceeded a topic's publish rate limit")
    expect(column(page, "Topic")).to_contain_text(["orders"])
    expect(column(page, "Namespace")).to_contain_text(["shop/eu"])
    expect(page.get_by_label("Views").get_by_role("link")).to_have_text(["Overview", "Topics", "Subscriptions", "Namespaces", "Why"])
    look("tenant", BOTH)

    link(page, "shop/eu").click()
    link(page, "Permissions").click()
    expect(region(page, "Permissions")).to_contain_text("appconsume")
    link(page, "Why").click()
    page.get_by_label("Topic", exact=True).fill("shop-rival/eu/secrets")
    button(page, "Explain").click()
    expect(region(page, "Findings").get_by_role("listitem")).to_have_count(0)
    expect(page.get_by_label("Tenant").get_by_role("option")).to_have_text(["shop", "tools"])
    page.get_by_label("Tenant").select_option("tools")
    expect(page).to_have_url(re.compile("tenant=tools"))
    expect(page.get_by_label("Topic", exact=True)).to_be_empty()
    link(page, "Namespaces").click()
    button(page, "Create namespace").click()
    page.get_by_label("Name", exact=True).fill("us")
    confirm(page, "Create")
    button(page, "create one").click()
    page.get_by_label("Name", exact=True).fill("builds")
    confirm(page, "Create")
    expect(page.get_by_text("persistent://tools/us/builds", exact=True)).to_be_visible()
    assert [each.url for each in answers[1:] if each.status in (401, 403)] == []

    groups = [f"overview?group={group}" for group in ["tenant", "namespace", "subscription"]]
    for path in ["overview", *groups, "overview?namespace=shop-rival/eu", "why", "why?producer=checkout"]:
        status, text = tenants.call("owner", "GET", f"/admin/v2/tenants/shop/{path}")
        assert status == 200 and "rival" not in str(text), (path, text)
    assert "secrets" in str(tenants.call("admin", "GET", "/admin/v2/brokers/why?topic=shop/eu/orders")[1])


def test_a_read_only_role_sees_all_tenants_and_no_action(page, key, tenants):
    sign_in(page, key.token("viewer"))
    link(page, "Tenants").click()
    expect(link(page, "shop-rival")).to_be_visible()
    expect(page.get_by_role("main").get_by_role("button")).to_have_count(0)
    page.goto("/#/topic?name=shop/eu/orders")
    expect(page.get_by_role("main").get_by_role("button")).to_have_text(["Peek"])
    button(page, "Peek archive").click()
    expect(column(page, "Value")).to_have_text(["an order"])


def test_a_read_only_role_returns_to_all_tenants_and_changes_only_its_own(page, key, tenants):
    assert tenants.call("admin", "POST", "/admin/v2/tenants/tools", {"adminRoles": ["viewer"], "allowedClusters": ["standalone"]})[0] == 204
    sign_in(page, key.token("viewer"), "/#/tenants")
    buttons, menu = page.get_by_role("main").get_by_role("button"), page.get_by_label("Tenant", exact=True)
    expect(link(page, "shop")).to_be_visible()
    expect(buttons).to_have_count(0)
    link(page, "shop").click()
    expect(column(page, "Namespace")).to_contain_text(["shop/eu"])
    expect(buttons).to_have_count(0)
    menu.select_option("tools")
    expect(buttons).to_have_text(["Create namespace"])
    menu.select_option("All tenants")
    expect(link(page, "shop-rival/eu")).to_be_visible()
    expect(buttons).to_have_count(0)
    link(page, "tools/eu").click()
    expect(button(page, "Delete namespace")).to_be_visible()
    page.goto("/#/topic?name=shop/eu/orders")
    expect(buttons).to_have_text(["Peek"])


def expect_empty_page(page):
    """Nothing is left but the dialog that asks for credentials."""
    expect(page.get_by_role("dialog").get_by_role("heading")).to_have_text(["Sign in"])
    expect(page.get_by_role("dialog")).to_contain_text("have expired")
    expect(page.locator("main")).to_be_empty()
    assert not re.search("shop|an order|owner", page.locator("body").text_content() + page.title())


def test_nothing_stays_on_the_page_when_the_token_expires(page, key, tenants):
    def open_message():
        column(page, "Message ID").get_by_role("button").click()
        expect(page.get_by_role("dialog")).to_contain_text("an order")

    def pause():
        expect(column(page, "Topic").first).to_contain_text("shop")
        button(page, "Pause").click()

    def change_admins():
        button(page, "Admins of shop").click()
        expect(page.get_by_label("Admin roles")).to_have_value("owner")

    page.clock.install()
    for address, leave_open in ("topic?name=shop/eu/orders&tab=messages", open_message), ("", pause), ("tenants", change_admins):
        sign_in(page, key.token("admin", expires_in=600), f"/#/{address}")
        leave_open()
        # The broker still accepts the token, so no request can have told the page.
        page.clock.fast_forward(601_000)
        expect_empty_page(page)
        assert page.evaluate("sessionStorage.length") == 0
        page.reload()


def test_a_denial_clears_the_page_for_a_lesser_role(page, key, tenants):
    sign_in(page, key.token("admin"), "/#/tenants")
    button(page, "Admins of shop").click()
    expect(page.get_by_label("Admin roles")).to_have_value("owner")
    page.route("**/admin/v2/**", lambda route: route.fulfill(status=401))
    expect_empty_page(page)
    page.unroute("**/admin/v2/**")
    page.get_by_label("Token", exact=True).fill(key.token("app"))
    page.keyboard.press("Enter")
    expect(page.locator("#account")).to_have_attribute("title", "Signed in as app")
    expect_empty_page(page)


def test_any_other_role_opens_its_own_topics(page, key, tenants, look):
    sign_in(page, key.token("app"))
    expect(page.get_by_text("administers no tenant")).to_be_visible()
    look("role")
    page.get_by_label("Topic", exact=True).fill("shop/eu/orders")
    page.keyboard.press("Enter")
    expect(page.get_by_label("Parts").get_by_role("link")).to_have_text(["Overview", "Messages", "Scheduled", "Schema"])
    expect(column(page, "Backlog")).to_have_text(["1"])
    expect(button(page, "Delete topic")).to_have_count(0)
    button(page, "Peek archive").click()
    expect(column(page, "Value")).to_have_text(["an order"])
    page.goto("/#/topic?name=shop-rival/eu/secrets&tab=messages")
    expect(page.get_by_role("dialog")).to_contain_text("do not allow this view")
    expect(page.get_by_role("main")).to_be_empty()


@pytest.mark.long
def test_a_tenant_is_set_up_and_removed_by_keyboard(page, broker, key, look):
    secured, dialog, role = Secured(broker, key), page.get_by_role("dialog"), "<i>app</i> 50%+é"

    def enter(opener, keys, verb, refusal=None):
        press(page, button(page, opener))
        expect(dialog).to_be_visible()
        for index, text in enumerate(keys):
            if index:
                page.keyboard.press("Tab")
            page.keyboard.type(text)
        press(page, button(dialog, verb))
        if refusal:
            expect(dialog.get_by_role("alert")).to_contain_text(refusal)
            look(opener.lower().replace(" ", "-"))
            page.keyboard.press("Escape")
        expect(dialog).to_have_count(0)

    def may_read(who):
        return secured.call(who, "POST", "/admin/v2/persistent/shop/eu/orders/searchMessages", {})[0] == 200

    sign_in(page, key.token("admin"), "/#/tenants")
    enter("Create tenant", ["shop", "owner"], "Create")
    enter("Create namespace", ["eu"], "Create")
    enter("Create topic", ["orders", "2"], "Create")
    enter("Add partitions", [], "Add")
    expect(column(page, "Partition")).to_have_count(3)
    assert may_read("owner") and not may_read(role)

    page.goto("/#/namespace?name=shop/eu&tab=permissions")
    enter("Grant permission", [role], "Grant", "at least one action")
    enter("Grant permission", [role, " "], "Grant")
    enter("Delete namespace", [], "Delete", "non empty")
    page.goto("/#/topic?name=shop/eu/orders&tab=permissions")
    expect(link(page, "the whole namespace")).to_be_visible()
    enter("Grant permission", [role, " "], "Grant")
    enter(f"Change {role}", [" ", " "], "Save")
    expect(column(page, "May")).to_have_text(["consume", "produce"])
    expect(column(page, "Role")).to_have_text([role, role])
    look("permissions")
    assert may_read(role)
    enter(f"Revoke {role}", [], "Revoke")
    assert not may_read(role)

    page.goto("/#/tenants")
    enter("Admins of shop", ["deputy\n"], "Save")
    assert may_read("deputy") and may_read("owner")
    enter("Delete shop", [], "Delete", "still has active namespaces")
    look("tenants")
    page.goto("/#/topic?name=shop/eu/orders")
    with secured.connect("owner") as connection:
        connection.producer("persistent://shop/eu/orders-partition-0")
        enter("Delete topic", ["order", " "], "Delete", "not the name")
        enter("Delete topic", ["orders"], "Delete", "producers")
        enter("Delete topic", ["orders", " "], "Delete")
        connection.expect("CLOSE_PRODUCER")
    enter("Delete namespace", [], "Delete")
    expect(page.get_by_text("No namespaces yet")).to_be_visible()
    page.goto("/#/tenants")
    enter("Delete shop", [], "Delete")
    expect(link(page, "shop")).to_have_count(0)
    assert secured.call("admin", "GET", "/admin/v2/tenants/shop")[0] == 404


class TestAnonymousRole:
    @pytest.fixture
    def arguments(self, arguments):
        return [*arguments, "--anonymous-user-role", "viewer"]

    def test_a_page_that_it_may_read_offers_to_sign_in(self, page, key):
        page.goto("/#/topics")
        page.get_by_role("button", name="Sign in").click()
        page.get_by_label("Token", exact=True).fill(key.token("admin"))
        confirm(page, "Sign in")
        expect(page.get_by_role("button", name="Sign out")).to_have_attribute("title", "Signed in as admin")


class TestStrictAuthMethod:
    @pytest.fixture
    def arguments(self, arguments):
        return [*arguments, "--strict-auth-method"]

    def test_the_page_names_its_method(self, page, key):
        sign_in(page, key.token("admin"))
        expect(page.get_by_role("button", name="Sign out")).to_have_attribute("title", "Signed in as admin")
