"""A permission covers each object that a request changes, at the time of the change."""

import subprocess

import pytest

from harness.polling import eventually
from helpers.secured import COMMANDS, NAMESPACE, TOPIC, TOPICS, answer, secured_broker
from rawpulsar.frames import command_frame
from transacting import sending

pytestmark = pytest.mark.vela_only

TEXT = {"name": "s", "schema_data": b"", "type": "String"}
UPLOADED = {"type": "STRING", "schema": "", "properties": {}}


@pytest.fixture(scope="module")
def secured(make_broker, tmp_path_factory):
    flags = ("--proxy-roles", "proxy", "--authenticate-original-auth-data", "false")
    with secured_broker(make_broker, tmp_path_factory.mktemp("key"), *flags) as broker:
        yield broker


def ask(connection, command, **fields):
    return answer(connection, command_frame(command, **COMMANDS[command][1] | fields))


def has_schema(secured, name):
    return secured.call("super", "GET", f"/admin/v2/schemas/sec/ns/{name}/schema")[0] == 200


def test_a_revocation_aborts_a_transaction_and_a_restart_does_not(make_broker, tmp_path):
    with secured_broker(make_broker, tmp_path) as secured:
        secured.do("POST", f"{TOPICS}/t/permissions/checkout", ["produce"])
        transactions = {}
        for role in ("checkout", "producer", "admin"):
            with secured.connect(role) as connection:
                connection.producer(TOPIC)
                transactions[role] = sending(connection, TOPIC, b"x")
        secured.process.kill()
        secured.process.start()
        secured.do("DELETE", f"{TOPICS}/t/permissions/checkout")
        eventually(lambda: "an open transaction is aborted" in secured.process.log(1000))
        for role, error in [("producer", None), ("admin", None), ("checkout", "TransactionNotFound")]:
            with secured.connect(role) as connection:
                assert transactions[role].on(connection).commit() == error, role


@pytest.mark.parametrize(("name", "domain", "suffix"), [("fleeting", "non-persistent", ""), ("parts", "persistent", "-partition-0")])
def test_only_a_producer_of_the_persistent_topic_adds_to_the_shared_schema(secured, name, domain, suffix):
    path, topic = f"/admin/v2/{domain}/sec/ns/{name}", f"{domain}://sec/ns/{name}{suffix}"
    secured.do("PUT", *((f"{path}/partitions", 2) if suffix else (path,)))
    secured.do("POST", f"{path}{suffix}/permissions/guest", ["produce"])
    upload = f"/admin/v2/schemas/sec/ns/{name}{suffix}/schema"
    with secured.connect("guest") as guest:
        assert ask(guest, "PRODUCER", topic=topic, schema=TEXT) == "PRODUCER_SUCCESS"
        assert ask(guest, "GET_OR_CREATE_SCHEMA", topic=topic) == "GET_OR_CREATE_SCHEMA_RESPONSE"
        assert secured.call("guest", "POST", upload, UPLOADED)[0] == 401
        assert not has_schema(secured, name)
        assert secured.call("producer", "POST", f"/admin/v2/schemas/sec/ns/{name}/schema", UPLOADED)[0] < 300
        secured.do("PUT", f"{NAMESPACE}/schemaCompatibilityStrategy", "ALWAYS_COMPATIBLE")
        new = {"topic": topic, "schema": TEXT | {"type": "Int64"}}
        assert ask(guest, "PRODUCER", topic=topic, schema=TEXT, producer_id=2) == "PRODUCER_SUCCESS"
        assert ask(guest, "PRODUCER", producer_id=3, **new) == "ERROR AuthorizationError"
        assert ask(guest, "GET_OR_CREATE_SCHEMA", **new) == "GET_OR_CREATE_SCHEMA_RESPONSE AuthorizationError"
        secured.do("PUT", f"{NAMESPACE}/schemaCompatibilityStrategy", "FULL")


def test_a_consumer_defines_a_schema_only_if_it_may_produce(secured):
    fields = {"topic": "persistent://sec/ns/typed", "schema": TEXT}
    with secured.connect("consumer") as consumer, secured.connect("admin") as admin:
        for number in (1, 2):
            assert ask(consumer, "SUBSCRIBE", consumer_id=number, subscription=f"s{number}", **fields) == "SUCCESS"
        assert not has_schema(secured, "typed")
        assert ask(admin, "SUBSCRIBE", **fields) == "SUCCESS"
        assert has_schema(secured, "typed")
        fields["schema"] = TEXT | {"type": "Int64"}
        assert ask(consumer, "SUBSCRIBE", consumer_id=3, **fields) == "ERROR IncompatibleSchema"


def test_a_proxied_client_with_the_name_of_the_websocket_placeholder_gets_no_rights(secured):
    name = "__websocket_dummy_original_principle"
    with secured.connect("proxy", original_principal=name, proxy_version="5.0.1") as connection:
        assert ask(connection, "PRODUCER") == "ERROR AuthorizationError"


@pytest.mark.parametrize(("field", "value", "status"), [("resource_group_name", "keep", 403), ("migrated", True, 401)])
def test_a_new_namespace_takes_no_field_that_needs_a_super_user(secured, field, value, status):
    path = f"/admin/v2/namespaces/sec/{field}"
    assert secured.call("admin", "PUT", path, {field: value})[0] == status
    assert secured.call("super", "GET", path)[0] == 404
    assert secured.call("admin", "PUT", f"{path}-unset", {"resource_group_name": None, "migrated": False})[0] == 204
    secured.do("PUT", path, {field: value})


def test_the_commands_work_with_strict_methods_and_prefixed_subscriptions(make_broker, vela_binary, tmp_path):
    with secured_broker(make_broker, tmp_path) as secured:
        secured.do("POST", f"{NAMESPACE}/subscriptionAuthMode", "Prefix")
        process = secured.process
        process.kill()
        process.command.append("--strict-auth-method")
        process.start()
        assert secured.call("super", "GET", NAMESPACE)[0] == 401

        def run(program, role, *arguments):
            command = [vela_binary.with_name(program), *arguments, "--token", secured.token(role)]
            return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)

        assert "sec" in run("vela", "super", "tenants", "list", "--admin-url", process.admin).stdout
        assert run("vela-client", "producer", "produce", TOPIC, "-m", "hello", "--url", process.url).returncode == 0
        read = ("vela-client", "consumer", "read", TOPIC, "-m", "earliest", "--url", process.url)
        assert "Prefix" in run(*read).stderr
        assert "hello" in run(*read, "--subscription-role-prefix", "consumer").stdout
        copied = run("vela-client", "super", "copy", TOPIC, "--url", process.url, "--admin-url", process.admin,
                     "--to-url", process.url, "--to-admin-url", process.admin, "--to-token", secured.token("super"),
                     "--to-namespace", "other/ns", "--state-dir", tmp_path / "copied")
        assert copied.returncode == 0, copied.stderr
