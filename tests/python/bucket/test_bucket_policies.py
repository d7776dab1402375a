"""Pulsar's offload policies, and the routes of `pulsar-admin topics offload` and `offload-status`."""


import pytest

from helpers.bucket_rig import MIB, SEGMENT, TOPIC, await_backup, await_offload, publish, until
from helpers.web_port import WebPort, path_of
from numbered import waiting

pytest_plugins = ["helpers.bucket_fixtures"]
pytestmark = pytest.mark.restart

NAMESPACE = "namespaces/public/default"
AT_ONCE = {"managedLedgerOffloadThresholdInBytes": 0, "managedLedgerOffloadDeletionLagInMillis": 0}


def ledgers(broker):
    """The closed ledgers of the topic."""
    return WebPort(broker).admin("GET", f"{TOPIC}/internalStats")["ledgers"][:-1]


@pytest.mark.parametrize("policies", [
    [("PUT", f"{NAMESPACE}/offloadThresholdInSeconds", 1), ("PUT", f"{NAMESPACE}/offloadDeletionLagMs", 0)],
    [("POST", f"{NAMESPACE}/offloadPolicies", AT_ONCE)],
    [("PUT", f"{NAMESPACE}/offloadThreshold", 1 << 40), ("POST", f"{TOPIC}/offloadPolicies", AT_ONCE)],
], ids=["age", "namespace", "topic over namespace"])
def test_a_policy_offloads_closed_ledgers(rig, policies):
    broker = rig.start(managed_ledger_max_entries_per_ledger=50)
    numbers = publish(broker, 32 * MIB)
    for call in policies:
        WebPort(broker).admin(*call)
    await_offload(broker, 2 * SEGMENT)
    until(lambda: all(ledger["offloaded"] for ledger in ledgers(broker)[:5]), "the ledgers are shown as offloaded")
    assert waiting(broker, TOPIC) == numbers


@pytest.mark.long
def test_ledgers_stay_within_the_threshold_and_until_the_deletion_lag_has_passed(rig):
    broker = rig.start(managed_ledger_max_entries_per_ledger=50)
    web = WebPort(broker)
    web.admin("PUT", f"{NAMESPACE}/offloadThreshold", 24 * MIB)
    numbers = publish(broker, 48 * MIB)
    until(lambda: broker.figure("vela_tables") and not broker.figure("vela_merge_pending_bytes"), "messages are sorted")
    for _ in range(2):
        await_backup(broker)
    assert broker.figure("vela_offloaded_bytes") == 0
    web.admin("PUT", f"{NAMESPACE}/offloadDeletionLagMs", 0)
    await_offload(broker, SEGMENT)
    for _ in range(2):
        await_backup(broker)
    # A file leaves whole.
    assert broker.figure("vela_offloaded_bytes") <= 24 * MIB + 2 * SEGMENT
    assert ledgers(broker)[0]["offloaded"] and not ledgers(broker)[-1]["offloaded"]
    assert waiting(broker, TOPIC) == numbers


@pytest.mark.parametrize("size", [MIB // 2, 32 * MIB], ids=["within the open segment", "several segments"])
def test_the_offload_route_runs_until_the_bucket_has_the_ledgers(rig, size):
    broker = rig.start(managed_ledger_max_entries_per_ledger=4 if size < MIB else 50)
    web, route = WebPort(broker), f"/admin/v2/{path_of(TOPIC)}/offload"
    rig.proxy.hang()
    numbers = publish(broker, size)
    assert web.call("GET", route)[1]["status"] == "NOT_RUN"
    first_kept = {"ledgerId": ledgers(broker)[-1]["ledgerId"], "entryId": 0, "partitionIndex": -1}
    assert web.call("PUT", route.replace("/t/", "/missing/"), first_kept)[0] == 404
    assert web.call("PUT", route, b"no id")[0] == 400
    assert web.call("PUT", route, first_kept)[0] == 204
    assert web.call("GET", route)[1]["status"] == "RUNNING"
    assert web.call("PUT", route, first_kept)[0] == 409
    rig.proxy.come_back()
    until(lambda: web.call("GET", route)[1]["status"] != "RUNNING", "the offload ends")
    status = web.call("GET", route)[1]
    assert (status["status"], status["firstUnoffloadedMessage"]["ledgerId"]) == ("SUCCESS", first_kept["ledgerId"])
    assert {ledger["offloaded"] for ledger in ledgers(broker)[:-1]} == {True}
    assert waiting(broker, TOPIC) == numbers
