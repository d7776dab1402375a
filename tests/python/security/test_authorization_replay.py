"""What Apache Pulsar 5.0.1 answered each role (tests/data/authorization), replayed: the same status or error.

Two differences hold throughout, and the others are listed below:
- Texts are not compared. Vela's name the role and what it lacks, Pulsar's a Java method.
- A route that Vela does not serve answers 501 to every role that has logged in.
"""

import json
import re

import pytest

from harness.programs import ROOT
from helpers.secured import COMMANDS, answer, secured_broker
from rawpulsar.frames import command_frame
from transacting import begin

pytestmark = pytest.mark.vela_only

DATA = ROOT / "tests/data/authorization"
ROLES = ["nobody", "stranger", "consumer", "producer", "admin", "super"]
NAMES = {"CLUSTER": "standalone", "BROKER": "broker:8080", "BUNDLE": "0x00000000_0xffffffff"}

# Calls below /admin/v2, Vela's statuses for the roles from `stranger` to `super`, and why they are not Pulsar's.
CALLS_DIFFER = {
    "POST clusters/gone/migrate?migrated=false": ([401, 401, 401, 401, 412], "another cluster's migration would have no effect here"),
    "POST persistent/sec/ns/p/createMissedPartitions": ([403, 403, 403, 204, 204], "Pulsar looks the topic up first"),
    "GET persistent/sec/ns/t/getMessageIdByIndex?index=0": (
        [401, 412, 412, 412, 412], "Pulsar says 412 before it looks at rights",
    ),
    "POST brokers/configuration/dispatcherMaxReadBatchSize/100": ([401, 401, 401, 401, 412], "no dynamic setting here"),
    "DELETE brokers/configuration/dispatcherMaxReadBatchSize": ([401, 401, 401, 401, 412], "no dynamic setting here"),
    "POST namespaces/sec/ns/offloadPolicies": ([403, 403, 403, 204, 204], "only stored, so no driver is asked for"),
    "POST persistent/sec/ns/t/offloadPolicies": ([403, 403, 403, 204, 204], "only stored, so no driver is asked for"),
    "PUT persistent/sec/ns/t/offload": ([401, 401, 401, 501, 501], "no bucket: Pulsar says 204, and fails afterwards"),
    **dict.fromkeys(
        (f"POST namespaces/sec/ns/{bundle}clearBacklog/sub" for bundle in ("", f"{NAMES['BUNDLE']}/")),
        ([403, 204, 403, 204, 204], "topics without the subscription are passed over: Pulsar says 500"),
    ),
    **dict.fromkeys(
        (f"POST persistent/sec/ns/t/{which}/expireMessages/9999" for which in ("subscription/sub", "all_subscription")),
        ([401, 204, 401, 204, 204], "an expiry with nothing to do succeeds: Pulsar says 409"),
    ),
    "DELETE non-persistent/sec/ns/t/truncate": ([401, 401, 401, 412, 412], "Pulsar says 412 before it looks at rights"),
    **dict.fromkeys(
        (f"POST scalable/sec/ns/x/{change}" for change in ("split/99", "merge/98/99")),
        ([403, 403, 403, 404, 404], "no such segment: Pulsar says 500"),
    ),
    **dict.fromkeys(
        ("DELETE namespaces/sec/ns/resourcegroup", "POST namespaces/sec/ns/resourcegroup/keep"),
        ([403, 403, 403, 403, 204], "a group's rates are shared between tenants, so a tenant admin may not, unlike in Pulsar"),
    ),
    "POST scalable/sec/ns/nosuch/migrate": ([401, 401, 401, 404, 404], "it terminates the topic, so a producer may not, unlike in Pulsar"),
    "GET persistent/sec/ns/t/examinemessage": ([401, 404, 401, 404, 404], "an empty topic: Pulsar says 412"),
    **dict.fromkeys(
        (f"GET /admin/v3/transactions/{path}" for path in ("coordinatorStats", "slowTransactions/1000", "coordinatorInternalStats/0")),
        ([401, 401, 401, 401, 200], "Pulsar fails until a client has used the coordinators"),
    ),
    "GET /admin/v3/transactions/pendingAckInternalStats/sec/ns/t/sub": (
        [401, 200, 200, 200, 200], "Pulsar says 503 until a transaction has used the subscription",
    ),
    "POST /admin/v3/transactions/abortTransaction/0/999999": ([401, 401, 401, 401, 404], "no such id: Pulsar says 500"),
}
# Commands, Vela's answer to the roles that it lets in, and why it is not Pulsar's.
COMMANDS_DIFFER = [
    ("END_TXN_ON_.*", "ERROR NotAllowedError", "only Pulsar's brokers send these, to each other"),
]
# Roles that lack the right to the topic as well. Vela says that first, and Pulsar that the transaction is not theirs.
NOT_EVEN_THE_TOPIC = {("ADD_PARTITION_TO_TXN of another role", role) for role in ("stranger", "consumer")}
# Fields in which a recorded command departs from the sample of its type.
VARIANTS = {
    "PARTITIONED_METADATA no auto-creation": {"metadata_auto_creation_enabled": False},
    "PRODUCER initial_subscription_name": {"producer_id": 2, "initial_subscription_name": "first"},
    "PRODUCER new topic": {"producer_id": 3, "topic": "sec/ns/new"},
    "SUBSCRIBE new topic": {"consumer_id": 2, "topic": "sec/ns/new"},
    "SUBSCRIBE reader": {"consumer_id": 3, "subType": "Exclusive", "durable": False},
    "SUBSCRIBE again": {"consumer_id": 4},
    "UNSUBSCRIBE": {"consumer_id": 4},
}


@pytest.fixture
def secured(make_broker, tmp_path):
    # The recorded Pulsar had packages off.
    with secured_broker(make_broker, tmp_path, "--enable-packages-management=false") as broker:
        yield broker


def test_rest_calls(secured):
    secured.do("PUT", "/admin/v2/scalable/sec/ns/x")
    differences, served = {}, 0
    for line in (DATA / "rest.jsonl").read_text().splitlines():
        recorded = json.loads(re.sub("|".join(NAMES), lambda name: NAMES[name[0]], line))
        statuses = []
        for role in ROLES[: len(recorded["status"])]:
            if not statuses or statuses[-1] < 300:
                for call in recorded.get("before", ()):
                    secured.call("super", *call)
            statuses.append(secured.call(role, *recorded["call"])[0])
        assert statuses[0] == recorded["status"][0], recorded
        if set(statuses[1:]) == {501}:
            continue
        served += 1
        if statuses != recorded["status"]:
            differences[" ".join(recorded["call"][:2]).replace("/admin/v2/", "")] = statuses[1:]
            print(recorded["call"], recorded["status"][1:], statuses[1:])
    assert differences == {call: statuses for call, (statuses, _) in CALLS_DIFFER.items()}
    assert served >= 250


def test_commands(secured):
    connection = secured.open()
    for line in (DATA / "commands.tsv").read_text().splitlines():
        name, role, expected = line.split("\t")
        command = name.split()[0]
        needs, fields = COMMANDS.get(command, ("login", {}))
        if command == "CONNECT":
            connection.close()
            connection, fields = secured.open(), secured.credentials(role)
        if name == "SUBSCRIBE reader":
            fields = fields | {"subscription": f"reader-{role}"}
        if command in ("ADD_PARTITION_TO_TXN", "ADD_SUBSCRIPTION_TO_TXN", "END_TXN"):
            with secured.connect("neighbour" if name.endswith("of another role") else role) as owner:
                fields = fields | begin(owner).id
        if (name, role) in NOT_EVEN_THE_TOPIC:
            expected = f"{command}_RESPONSE AuthorizationError"
        if needs == "login" or "AuthorizationError" not in expected:
            expected = next((ours for which, ours, _ in COMMANDS_DIFFER if re.fullmatch(which, command)), expected)
        assert answer(connection, command_frame(command, **fields | VARIANTS.get(name, {}))) == expected, line
        if expected == "closed" and role != "nobody":
            connection.close()
            connection = secured.connect(role)
    connection.close()
