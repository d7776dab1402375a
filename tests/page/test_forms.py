"""What people type into the page's forms, and where its dialogs and tabs leave them."""

import pytest
from playwright.sync_api import expect

from controls import button, column, confirm, link, region
from publishing import admin, admin_path, make_partitions

ORDERS = "persistent://public/default/orders"


def submit(page, opener, verb, refusal=None, **fields):
    dialog = page.get_by_role("dialog")
    button(page, opener).click()
    for label, value in fields.items():
        control = dialog.get_by_label(label)
        control.check() if value is True else control.fill(value)
    if refusal is None:
        return confirm(page, verb)
    button(dialog, verb).click()
    expect(dialog.get_by_role("alert")).to_contain_text(refusal)
    return page.keyboard.press("Escape")


@pytest.mark.long
def test_names_are_trimmed_and_a_refused_name_gets_the_rule(page, broker):
    def stored(path):
        return admin(broker, "GET", f"/admin/v2/{path}")[1]

    rule = "name is not valid: the names of tenants and namespaces have only the letters A to Z and a to z, digits, and - _ = : ."
    page.goto("/#/tenants")
    submit(page, "Create tenant", "Create", f"Tenant {rule}", Name="my shop")
    submit(page, "Create tenant", "Create", Name=" shop ", Admin=" dave, erin \n\nfay")
    assert sorted(stored("tenants/shop")["adminRoles"]) == ["dave", "erin", "fay"]
    submit(page, "Create namespace", "Create", f"Namespace {rule}", Name="é")
    submit(page, "Create namespace", "Create", Name=" eu ")
    link(page, "Permissions").click()
    submit(page, "Grant permission", "Grant", Role=" dave, erin", consume=True)
    assert stored("namespaces/shop/eu/permissions") == {"dave": ["consume"], "erin": ["consume"]}
    for name, path in (" shop / eu / orders ", "persistent/shop/eu/orders"), ("topic://shop/eu/wide ", "scalable/shop/eu/wide"):
        page.goto("/#/topics")
        submit(page, "Create topic", "Create", Name=name)
        submit(page, "Create subscription", "Create", "needs a name", Name=" ")
        submit(page, "Create subscription", "Create", Name=" lead ")
        assert list(stored(f"{path}/stats")["subscriptions"]) == ["lead"]

    page.goto("/#/why")
    page.get_by_label("Topic", exact=True).fill("shop/eu/orders ")
    page.get_by_label("Subscription", exact=True).fill(" lead ")
    button(page, "Explain").click()
    expect(region(page, "Findings")).to_contain_text("Subscription lead on shop/eu/orders")
    page.get_by_role("searchbox").fill(" ORD ")
    page.keyboard.press("Enter")
    expect(page.get_by_role("heading", level=1)).to_have_text("orders")

    assert admin(broker, "POST", "/admin/v2/tenants/shop", {"adminRoles": ["CN=a, O=b"], "allowedClusters": ["standalone"]})[0] == 204
    page.goto("/#/tenants")
    submit(page, "Admins of shop", "Save")
    assert stored("tenants/shop")["adminRoles"] == ["CN=a, O=b"], "a stored role keeps its comma"


@pytest.mark.long
def test_sizes_are_typed_with_units(page, broker, look):
    namespace = "/admin/v2/namespaces/public/default"
    page.goto("/#/namespace?name=public/default&tab=policies")
    for text in "ten", "5 XB", "1e30", "99999999 TiB":
        submit(page, "Change Backlog quota by size", "Save", "is not a size", Size=text)
    submit(page, "Change Compaction", "Save", "is less than 0", Size="-1 MiB")
    submit(page, "Change Backlog quota by size", "Save", Size=" 1.5 GiB")
    submit(page, "Change Compaction", "Save", Size="100m")
    submit(page, "Change Publish rate", "Save", Size="1001")
    assert admin(broker, "GET", f"{namespace}/backlogQuotaMap")[1]["destination_storage"]["limitSize"] == 3 << 29
    assert admin(broker, "GET", f"{namespace}/compactionThreshold")[1] == 100 << 20
    assert admin(broker, "GET", f"{namespace}/publishRate")[1]["publishThrottlingRateInByte"] == 1001
    expect(column(page, "In force").filter(has_text="1.5 GiB")).to_be_visible()
    button(page, "Change Backlog quota by size").click()
    expect(page.get_by_label("Size, such as")).to_have_value("1536 MiB")
    look("quota")


@pytest.mark.long
def test_back_closes_dialogs_and_no_tab_shows_a_deleted_topic(page, broker):
    assert admin(broker, "PUT", admin_path(ORDERS))[0] == 204
    for tab, opener in ("Overview", "Delete topic"), ("Policies", "Change Retention"):
        page.goto("/#/topics")
        page.goto(f"/#/topic?name=orders&tab={tab.lower()}")
        button(page, opener).click()
        expect(page.get_by_role("dialog")).to_be_visible()
        page.go_back()
        expect(page.get_by_role("heading", level=1)).to_have_text("Topics")
        expect(page.get_by_role("dialog")).to_have_count(0)

    assert admin(broker, "DELETE", admin_path(ORDERS))[0] == 204
    for name in "orders", "topic://public/default/orders":
        for tab in "schema", "policies", "permissions":
            page.goto("/#/topics")
            expect(page.locator("#problem")).to_be_empty()
            page.goto(f"/#/topic?name={name}&tab={tab}")
            expect(page.locator("#problem")).to_contain_text("not found")
            expect(page.get_by_role("main")).to_be_empty()


def test_no_menu_of_the_message_filters_is_cut_off(page, broker, look):
    make_partitions(broker, ORDERS, 3)
    page.goto("/#/topic?name=orders&tab=messages")
    look("filters")
    # A copy outside the form takes the width that the menu's text needs.
    missing = """menu => {
        const copy = document.body.appendChild(menu.cloneNode(true));
        const needed = copy.offsetWidth;
        copy.remove();
        return needed - menu.offsetWidth;
    }"""
    for width in 375, 900, 1280:
        page.set_viewport_size({"width": width, "height": 800})
        for label in "Order", "Partition":
            assert page.get_by_label(label, exact=True).evaluate(missing) <= 0, (label, width)
