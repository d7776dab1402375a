"""Every route that the broker lists and every command of the protocol, with every kind of credentials and role."""

import re
import subprocess
from itertools import product

import pytest

from harness.programs import ROOT
from helpers.secured import COMMANDS, TOPIC, TOPICS, answer, secured_broker
from rawpulsar.frames import command_frame, entry_bytes, send_frame

pytestmark = pytest.mark.vela_only

UNKNOWN = ["nobody", "wrong", "expired"]
# `neighbour` has every right in another tenant.
KNOWN = ["stranger", "neighbour", "producer", "consumer", "admin", "super"]
ALLOWED = {
    "nothing": UNKNOWN + KNOWN,
    "login": KNOWN,
    "produce or consume": ["producer", "consumer", "admin", "super"],
    **dict.fromkeys(("produce", "own producer"), ["producer", "admin", "super"]),
    **dict.fromkeys(("consume", "own consumer"), ["consumer", "admin", "super"]),
    **dict.fromkeys(("packages", "tenant admin"), ["admin", "super"]),
    "super user": ["super"],
}
# The only routes that are open to roles without a permission.
OPEN = {
    "/metrics": "nothing",
    "/status.html": "nothing",
    "/": "nothing",
    "/ui/{file}": "nothing",
    "/admin/v2/brokers/access": "login",
    "/admin/v2/brokers/why/own": "login",
    "/admin/v2/brokers/ready": "login",
    "/admin/v2/brokers/version": "login",
    "/ws/v3/consumer/{subscription}": "login",
    "/admin/v2/namespaces/grantPermissionsOnTopics": "login",
    "/admin/v2/namespaces/revokePermissionsOnTopics": "login",
}
QUESTIONS = ("/searchMessages", "/replayPlan", "/analyzeBacklog", "/backlogSize", "/compatibility", "/version")
# What shows that a command of a producer or consumer was carried out.
EFFECT = {
    "SEND": "SEND_RECEIPT", "FLOW": "MESSAGE", "ACK": "ACK_RESPONSE", "REDELIVER_UNACKNOWLEDGED_MESSAGES": "MESSAGE",
    "SEEK": "SUCCESS", "UNSUBSCRIBE": "SUCCESS", "CONSUMER_STATS": "CONSUMER_STATS_RESPONSE",
    "GET_LAST_MESSAGE_ID": "GET_LAST_MESSAGE_ID_RESPONSE",
}


@pytest.fixture(scope="module")
def secured(make_broker, tmp_path_factory):
    with secured_broker(make_broker, tmp_path_factory.mktemp("key")) as broker:
        with broker.connect("super") as connection:
            connection.producer(TOPIC)
            connection.publish(b"for consumers")
        yield broker


def test_every_route(make_broker, tmp_path):
    names = {"tenant": "sec", "namespace": "ns", "domain": "persistent"}
    with secured_broker(make_broker, tmp_path) as broker:
        listing = {"method": "GET", "path": "/admin/v2/brokers/routes", "needs": "super user"}
        routes = [listing, *broker.do("GET", listing["path"])]
        assert len(routes) > 300
        for route in routes:
            path = re.sub(r"\{(\w+)\}", lambda name: names.get(name[1], "1"), route["path"])
            statuses = {role: broker.call(role, route["method"], path)[0] for role in UNKNOWN + KNOWN}
            let_in = [role for role, status in statuses.items() if status not in (401, 403)]
            # A scrape may leave out its credentials, but those that it has must be valid.
            assert let_in == (["nobody", *KNOWN] if path == "/metrics" else ALLOWED[route["needs"]]), (route, statuses)
            assert "stranger" not in let_in or OPEN.get(route["path"]) == route["needs"], route


def test_a_read_only_role_sees_everything_and_changes_nothing(make_broker, tmp_path):
    names = {"tenant": "sec", "namespace": "ns", "domain": "persistent"}
    with secured_broker(make_broker, tmp_path, "--read-only-roles=viewer", "--allow-auto-topic-creation-type=partitioned") as broker:
        def state():
            return [broker.do("GET", f"{TOPICS}{path}") for path in ("", "/partitioned", "/t/subscriptions")]

        before = state()
        for route, topic in product(broker.do("GET", "/admin/v2/brokers/routes"), ("t", "new")):
            path = route["path"].replace("{topic}", topic)
            path = re.sub(r"\{(\w+)\}", lambda name: names.get(name[1], "1"), path)
            looks = route["method"] == "GET" or route["path"].endswith(QUESTIONS)
            acts = re.search(r"^/ws/|/packages/|/position/|backlog-quota-check", path)
            is_let_in = broker.call("viewer", route["method"], path)[0] not in (401, 403)
            assert is_let_in == ((looks and not acts) or route["path"] in OPEN), route
        assert broker.call("viewer", "GET", f"{TOPICS}/new/partitions?%63heckAllowAutoCreation=TRUE")[0] == 401
        for command in ("PRODUCER", "SUBSCRIBE", "PARTITIONED_METADATA"):
            with broker.connect("viewer") as connection:
                assert not is_carried_out(connection, command, "viewer")
        assert state() == before


def test_a_read_only_role_cannot_read_the_settings_of_connectors(make_broker, tmp_path):
    with secured_broker(make_broker, tmp_path, "--read-only-roles=viewer") as broker:
        topic = "/admin/v2/persistent/public/functions/metadata"
        broker.do("PUT", f"{topic}/subscription/s")
        with broker.connect("super") as connection:
            connection.producer("persistent://public/functions/metadata")
            ledger, entry = connection.publish(b"password").position
        for method, route in (("GET", "examinemessage"), ("GET", f"ledger/{ledger}/entry/{entry}"), ("POST", "searchMessages"),
                              ("POST", "subscription/s/searchMessages")):
            for path in (topic, topic.replace("functions", "%66unctions")):
                body = {} if method == "POST" else None
                assert [broker.call(role, method, f"{path}/{route}", body)[0] for role in ("super", "viewer")] == [200, 401], route
        assert broker.call("viewer", "GET", f"{topic}/stats")[0] == 200


def test_why_answers_a_tenant_admin_about_that_tenant_only(make_broker, vela_binary, tmp_path):
    with secured_broker(make_broker, tmp_path) as broker:
        for role, flags, code in (("admin", [], 0), ("admin", ["--topic=sec/ns/t"], 0), ("admin", ["--tenant=other"], 1),
                                  ("neighbour", ["--topic=sec/ns/t"], 1), ("consumer", ["--tenant=sec"], 1)):
            command = [vela_binary, "why", "--admin-url", broker.process.admin, "--token", broker.token(role), *flags]
            assert subprocess.run(command, timeout=60).returncode == code, (role, flags)


def test_every_change_is_logged_once_with_role_and_address(make_broker, tmp_path):
    names = {"tenant": "sec", "namespace": "ns", "domain": "persistent"}
    with secured_broker(make_broker, tmp_path) as broker:
        changes = []
        for route in broker.do("GET", "/admin/v2/brokers/routes"):
            path = re.sub(r"\{(\w+)\}", lambda name: names.get(name[1], "1"), route["path"]) + "?mark=%0A"
            broker.call("super", route["method"], path)
            if route["method"] != "GET" and path.startswith("/admin/") and not route["path"].endswith(QUESTIONS):
                changes.append((route["method"], path))
        line = r'admin call by="super" peer=127\.0\.0\.1:\d+ method=(\w+) path="(.*mark=%0A)"'
        assert len(changes) > 200
        assert re.findall(line, broker.process.log(10_000)) == changes


def test_the_table_has_every_command_that_clients_send():
    proto = (ROOT / "proto/proto/pulsar.proto").read_text()
    types = re.findall(r"([A-Z_]+) *= \d+;", proto.split("message BaseCommand")[1].split("}")[0])
    of_brokers = r".*(RESPONSE|SUCCESS|UPDATE|ERROR|RECEIPT|CHANGE|CHALLENGE|MIGRATED)|CONNECTED|MESSAGE|REACHED_.*"
    assert {name for name in types if not re.fullmatch(of_brokers, name)} == {*COMMANDS, "CONNECT", "PING", "PONG"}


def frame(command, **others):
    fields = COMMANDS[command][1] | others
    return send_frame(entry_bytes(b"x"), **fields) if command == "SEND" else command_frame(command, **fields)


@pytest.mark.parametrize("command", COMMANDS)
def test_no_command_is_served_without_valid_credentials(secured, command):
    with secured.open() as connection:
        assert answer(connection, frame(command)) == "closed"
    for role in UNKNOWN:
        with secured.open() as connection:
            sent = command_frame("CONNECT", **secured.credentials(role)) + frame(command)
            assert [answer(connection, sent), answer(connection)] == ["ERROR AuthenticationError", "closed"], role


def is_carried_out(connection, command, role):
    needs = COMMANDS[command][0]
    ping = command_frame("PING")
    if command not in EFFECT:
        # Some commands have no answer; the PONG behind them shows that they were taken.
        answered = answer(connection, frame(command) + (ping if needs == "login" else b""))
        assert answered != "closed"
        return "AuthorizationError" not in answered
    subscribe = frame("SUBSCRIBE", subscription=f"{role}-{command}", initialPosition="Earliest")
    if answer(connection, frame("PRODUCER") if needs == "own producer" else subscribe) == "ERROR AuthorizationError":
        return answer(connection, frame(command) + ping) not in ("closed", "PONG", "ERROR MetadataError")
    behind = frame("FLOW") if command.startswith("REDELIVER") else b""
    return answer(connection, frame(command) + behind) == EFFECT[command]


@pytest.mark.parametrize("command", COMMANDS)
def test_every_command(secured, command):
    for role in KNOWN:
        with secured.connect(role) as connection:
            assert is_carried_out(connection, command, role) == (role in ALLOWED[COMMANDS[command][0]]), role
