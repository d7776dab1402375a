"""The everyday commands of `vela`, beyond those that docs/tasks.md prints."""

import json
import re
import shlex
import subprocess

import pytest

pytestmark = [pytest.mark.vela_only, pytest.mark.restart]


@pytest.fixture
def vela(make_broker, vela_binary, request):
    broker = make_broker(arguments=getattr(request, "param", "").split()).start()

    def run(line, code=0):
        ended = subprocess.run([vela_binary, *shlex.split(line), "--admin-url", broker.admin], capture_output=True, text=True, timeout=90)
        assert ended.returncode == code, ended.stderr
        return ended.stderr if code else json.loads(ended.stdout) if "--json" in line else ended.stdout

    return run


def test_a_tenant_is_made_changed_and_deleted(vela):
    vela("tenants create shop --admin-roles a,b")
    vela("tenants change shop --clusters standalone")
    assert vela("tenants show shop") == "admin roles  a,b\nclusters     standalone\n"
    vela("namespaces create shop/n")
    vela("namespaces change shop/n --clusters standalone")
    vela("grants set shop/n 'a/b c' produce")
    assert vela("grants list shop/n") == "ROLE   ACTIONS\na/b c  produce\n"
    vela("grants delete shop/n 'a/b c'")
    assert re.search("grants +-", vela("namespaces show shop/n"))
    assert "namespaces" in vela("tenants delete shop", 1)
    vela("namespaces delete shop/n")
    assert "no settings" in vela("--web-port 1 tenants delete shop", 2)
    vela("tenants delete shop")
    assert "shop" not in vela("tenants --json list")


@pytest.mark.parametrize("partitions", ["", "--partitions 2"])
def test_names_stay_names(vela, partitions):
    topic, name = "'é?force=true#'", "a/../b \x1b+%"
    vela(f"topics create {topic} {partitions}")
    vela(f"subscriptions create {topic} '{name}'")
    vela(f"subscriptions change {topic} '{name}' a=1 b=x=y")
    vela(f"subscriptions change {topic} '{name}' a=")
    assert vela(f"subscriptions show {topic} '{name}' --json")["subscriptionProperties"] == {"b": "x=y"}
    assert "\x1b" not in vela(f"subscriptions list {topic}")
    vela(f"subscriptions delete {topic} ..", 2)
    assert re.search("subscriptions +1", vela(f"topics show {topic}"))
    assert re.search("topics +1,", vela("status"))
    assert vela("topics list") == "persistent://public/default/é?force=true#\n"
    vela(f"topics delete {topic}")
    assert "not found" in vela(f"topics show {topic}", 1)


@pytest.mark.parametrize("target", ["public/default", "t"])
def test_policies_are_set_by_members_and_mistakes_are_refused(vela, target):
    vela("topics create t")
    before = vela(f"policies list {target}")
    values = {"retention": "retentionSizeInMB=-1 retentionTimeInMinutes=5", "messageTTL": "60", "compactionThreshold": "9",
              "backlogQuota.message_age": "limitTime=7 policy=producer_exception"}
    for name, value in values.items():
        vela(f"policies set {target} {name} {value}")
        assert value in vela(f"policies show {target} {name}")
    vela(f"policies set {target} retention retentionTimeInMinutes=9")
    assert vela(f"policies show {target} retention --json") == {"retentionSizeInMB": -1, "retentionTimeInMinutes": 9}
    for mistake, hint in [("retension 1", "retention"), ("retention minutes=1", "retentionTimeInMinutes"), ("messageTTL -1", "TTL"),
                          ("schemaCompatibilityStrategy FUL", "no value")]:
        assert hint in vela(f"policies set {target} {mistake}", 1)
    for name in values:
        vela(f"policies delete {target} {name}")
    assert vela(f"policies list {target}") == before


DISPATCH_RATE = {"dispatchThrottlingRateInMsg": (70, 80), "dispatchThrottlingRateInByte": (7000, 8000),
                 "relativeToPublishRate": (True, False), "ratePeriodInSecond": (7, 8)}
QUOTA = {"limitSize": (7000, 8000), "limitTime": (70, 80), "policy": ("producer_exception", "consumer_backlog_eviction")}
#: Two values for each member of each policy that has members.
MEMBERS = {
    "retention": {"retentionTimeInMinutes": (70, 80), "retentionSizeInMB": (700, 800)},
    "backlogQuota.destination_storage": QUOTA,
    "backlogQuota.message_age": QUOTA,
    "inactiveTopicPolicies": {"inactiveTopicDeleteMode": ("delete_when_subscriptions_caught_up", "delete_when_no_subscriptions"),
                              "maxInactiveDurationSeconds": (7000, 8000), "deleteWhileInactive": (True, False)},
    "publishRate": {"publishThrottlingRateInMsg": (70, 80), "publishThrottlingRateInByte": (7000, 8000)},
    "dispatchRate": DISPATCH_RATE,
    "subscriptionDispatchRate": DISPATCH_RATE,
    "replicatorDispatchRate": DISPATCH_RATE,
    "subscribeRate": {"subscribeThrottlingRatePerConsumer": (70, 80), "ratePeriodInSecond": (7, 8)},
    "delayedDelivery": {"tickTime": (70, 80), "active": (True, False), "maxDeliveryDelayInMillis": (7000, 8000)},
    "autoSubscriptionCreation": {"allowAutoSubscriptionCreation": (True, False)},
    "autoTopicCreation": {"allowAutoTopicCreation": (True, False), "topicType": ("partitioned",) * 2, "defaultNumPartitions": (7, 8)},
}
DEFAULTS = ("--default-retention-time-in-minutes 60 --default-retention-size-in-mb 600 --backlog-quota-default-limit-bytes 6000 "
            "--allow-auto-topic-creation-type partitioned --default-num-partitions 6")


@pytest.mark.parametrize("vela", [DEFAULTS], indirect=True, ids=[""])
@pytest.mark.parametrize(("target", "source"), [("t", "namespace"), ("t", "broker"), ("public/default", "broker")])
def test_changing_one_member_of_an_inherited_policy_keeps_the_others(vela, target, source):
    vela("topics create t")
    levels = json.loads(vela("api GET namespaces/public/default/policyLevels"))
    checked = set()
    for name in vela(f"policies list {target} --json"):
        inherited = levels.get(name.split(".")[-1], {}).get("broker")
        if not isinstance(inherited, dict) or name == "offloadPolicies":
            continue
        assert MEMBERS[name].keys() == inherited.keys() - {"limit"}
        if source == "namespace":
            inherited = {member: first for member, (first, _) in MEMBERS[name].items()}
            vela(f"policies set public/default {name} '{json.dumps(inherited)}'")
        for member, (_, second) in MEMBERS[name].items():
            vela(f"policies set {target} {name} {member}={json.dumps(second)}")
            stored = vela(f"policies show {target} {name} --json")
            assert {it: stored[it] for it in MEMBERS[name]} == {it: inherited[it] for it in MEMBERS[name]} | {member: second}
            vela(f"policies delete {target} {name}")
        checked.add(name)
    assert MEMBERS.keys() - checked == ({"autoTopicCreation"} if target == "t" else set())


@pytest.mark.parametrize("vela", [DEFAULTS], indirect=True, ids=[""])
def test_members_that_must_not_be_copied_or_left_out(vela):
    vela("policies set public/default autoTopicCreation topicType=non-partitioned")
    assert vela("policies show public/default autoTopicCreation --json") == {"allowAutoTopicCreation": True, "topicType": "non-partitioned"}
    vela("topics create t")
    vela("policies set public/default offloadPolicies managedLedgerOffloadThresholdInBytes=7")
    vela("policies set t offloadPolicies managedLedgerOffloadThresholdInSeconds=8")
    assert vela("policies show t offloadPolicies --json").get("managedLedgerOffloadThresholdInBytes") is None
    assert "0 bytes" in vela("""policies set t backlogQuota.destination_storage '{"policy":"consumer_backlog_eviction"}'""", 1)
