"""The everyday commands of `vela`, beyond those that docs/tasks.md prints."""

import json
import re
import time
from datetime import UTC, datetime

import pytest

from helpers.commands import Commands

pytestmark = [pytest.mark.vela_only, pytest.mark.restart]


@pytest.fixture
def vela(make_broker, vela_binary, request):
    arguments = ["--broker-delete-inactive-topics-enabled=false", *getattr(request, "param", "").split()]
    return Commands(vela_binary, make_broker(arguments=arguments).start())


def now():
    """A time between the messages before and after the call."""
    time.sleep(0.002)
    moment = datetime.now(UTC).isoformat()
    time.sleep(0.002)
    return moment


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
    topic, name = "'é?force=true#'", "a/../b \x1b\u202e+%*"
    vela(f"topics create {topic} {partitions}")
    vela(f"subscriptions create {topic} '{name}'")
    assert not re.search("[\x1b\u202e]", vela.report)
    vela(f"subscriptions change {topic} '{name}' a=1 b=x=y")
    vela(f"subscriptions change {topic} '{name}' a=")
    assert vela(f"subscriptions show {topic} '{name}' --json")["subscriptionProperties"] == {"b": "x=y"}
    assert not re.search("[\x1b\u202e]", vela(f"subscriptions list {topic}"))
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
                          ("schemaCompatibilityStrategy FUL", "not a valid value")]:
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


#: The policies that are another form of a member of `offloadPolicies`.
ALIASES = {"offloadThreshold": "managedLedgerOffloadThresholdInBytes", "offloadDeletionLagMs": "managedLedgerOffloadDeletionLagInMillis",
           "offloadThresholdInSeconds": "managedLedgerOffloadThresholdInSeconds"}
#: The values for a namespace and for a topic, of the policies that are a single value but no number.
WORDS = {
    **dict.fromkeys(("deduplication", "deduplicationEnabled", "encryptionRequired", "schemaValidationEnforced"), (True, False)),
    "isAllowAutoUpdateSchema": (False,), "subscriptionAuthMode": ("Prefix",), "subscriptionTypesEnabled": (["Shared"], ["Failover"]),
    "schemaCompatibilityStrategy": ("FORWARD", "BACKWARD"), "schemaAutoUpdateCompatibilityStrategy": ("Full",),
    "replication": (None, ["standalone"]),
}


def effective_values(vela, path, own_names):
    """By policy and member. `own_names` are the policies of a namespace that `policyLevels` lacks."""
    values = {(name, ""): vela.get(f"{path}/{name}") for name in own_names}
    for name, by_level in vela.get(f"{path}/policyLevels").items():
        levels = [by_level[it] for it in ("broker", "namespace", "topic") if by_level[it] is not None]
        for value in levels if name in ("offloadPolicies", "delayedDelivery") else levels[-1:]:
            members = value if isinstance(value, dict) else {"": value}
            values |= {(name, member): it for member, it in members.items() if member != "limit" and it is not None}
    return values


@pytest.mark.long
@pytest.mark.parametrize("vela", [DEFAULTS], indirect=True, ids=[""])
@pytest.mark.parametrize("targets", [("public/default", "t"), ("t",)], ids=" then ".join)
def test_each_field_of_the_policy_table_changes_no_other_effective_value(vela, targets):
    on_topics = {"maxProducersPerTopic": "maxProducers", "maxConsumersPerTopic": "maxConsumers", "deduplication": "deduplicationEnabled",
                 **{f"maxUnackedMessagesPer{it}": f"maxUnackedMessagesOn{it}" for it in ("Consumer", "Subscription")}}
    members = MEMBERS | {"offloadPolicies": dict.fromkeys(ALIASES.values(), (5000, 6000))}

    def field(name, member=""):
        return ("offloadPolicies", ALIASES[name]) if name in ALIASES else (on_topics.get(name, name.split(".")[-1]), member)

    def state():
        return {"public/default": effective_values(vela, "namespaces/public/default", own_names),
                **{it: effective_values(vela, f"persistent/public/default/{it}", []) for it in ("t", "other")}}

    for topic in ("t", "other"):
        vela(f"topics create {topic}")
    with_levels = vela.get("namespaces/public/default/policyLevels")
    own_names = [it for it in vela("policies list public/default --json") if field(it)[0] not in with_levels]
    expected = state()
    for target in targets:
        # The older form of the schema strategy comes last, where the newer form overrides it.
        for name in sorted(vela(f"policies list {target} --json"), reverse=True):
            for member, values in members.get(name, {"": WORDS.get(name, (70_000, 80_000))}).items():
                value = values[target == "t"]
                vela(f"policies set {target} {name} '{member}{'=' * bool(member)}{json.dumps(value)}'")
                for owner in [target] if target == "t" or name in own_names else expected:
                    expected[owner][field(name, member)] = value
                assert state() == expected, (target, name, member)


@pytest.mark.parametrize("vela", [DEFAULTS], indirect=True, ids=[""])
def test_members_that_must_not_be_copied_or_left_out(vela):
    vela("policies set public/default autoTopicCreation topicType=non-partitioned")
    assert vela("policies show public/default autoTopicCreation --json") == {"allowAutoTopicCreation": True, "topicType": "non-partitioned"}
    vela("topics create t")
    vela("policies set public/default offloadPolicies managedLedgerOffloadThresholdInBytes=7")
    vela("policies set t offloadPolicies managedLedgerOffloadThresholdInSeconds=8")
    assert vela("policies show t offloadPolicies --json").get("managedLedgerOffloadThresholdInBytes") is None
    assert "0 bytes" in vela("""policies set t backlogQuota.destination_storage '{"policy":"consumer_backlog_eviction"}'""", 1)


OFFLOAD = {"managedLedgerOffloadThresholdInBytes": (7000, 8000), "managedLedgerOffloadThresholdInSeconds": (70, 80),
           "managedLedgerOffloadDeletionLagInMillis": (7000, 8000)}
ONLY_OF_NAMESPACES = ("maxTopicsPerNamespace", "encryptionRequired", "subscriptionAuthMode", "isAllowAutoUpdateSchema",
                      "schemaAutoUpdateCompatibilityStrategy")


def effective(vela, topic):
    """The value in force on a topic of public/default, for each plain policy and each member."""
    fields = {name: vela.get(f"namespaces/public/default/{name}") for name in ONLY_OF_NAMESPACES}
    for name, levels in vela.get(f"persistent/public/default/{topic}/policyLevels").items():
        values = [levels[it] for it in ("broker", "namespace", "topic") if levels[it] is not None]
        if not values or not isinstance(values[-1], dict):
            fields[name] = values[-1] if values else None
            continue
        for value in values if name == "offloadPolicies" else values[-1:]:
            fields |= {f"{name}.{member}": it for member, it in value.items() if member != "limit"}
    return fields


@pytest.mark.parametrize("target", ["public/default", "t"])
def test_values_are_read_and_shown_with_units(vela, target):
    vela("topics create t")
    for name, typed, stored, shown in [
        ("messageTTL", "7d", 604800, "604800 (7d)"), ("messageTTL", "1.5h", 5400, "5400 (1h30min)"), ("messageTTL", "060", 60, "60 (1min)"),
        ("subscriptionExpirationTime", "2h", 120, "120 (2h)"), ("compactionThreshold", "10G", 10 << 30, "10737418240 (10GiB)"),
        ("subscriptionTypesEnabled", "Shared, Failover", ["Failover", "Shared"], "Failover,Shared"), ("deduplication", "1", True, "true"),
        ("retention", """'{"retentionTimeInMinutes": "1d", "retentionSizeInMB": 2048.0}'""",
         {"retentionTimeInMinutes": 1440, "retentionSizeInMB": 2048}, "retentionSizeInMB=2048 (2GiB) retentionTimeInMinutes=1440 (1d)"),
        ("publishRate", "publishThrottlingRateInByte=1M/s publishThrottlingRateInMsg=-1",
         {"publishThrottlingRateInByte": 1 << 20, "publishThrottlingRateInMsg": -1}, "InByte=1048576 (1MiB)"),
    ]:
        assert vela(f"policies set {target} {name} {typed}") == ""
        assert shown in vela.report.partition(" -> ")[2]
        assert vela(f"policies show {target} {name} --json") == stored
        assert shown in vela.on_terminal(f"policies show {target} {name}")
    assert vela(f"policies show {target} messageTTL") == "60\n"
    assert "60 (1min)" in vela.on_terminal(f"policies list {target}") and "(" not in vela(f"policies list {target}")


def test_ambiguous_values_and_unknown_fields_are_refused_with_the_cause(vela):
    assert "thousands" in vela("subscriptions reset t s 1.000h", code=2)
    vela("topics create t")
    vela("subscriptions create t s")
    before = vela("policies list t")
    for mistake, cause in [
        ("messageTTL 86.400", "thousands"), ("messageTTL 86.000", "thousands"), ("compactionThreshold 1,500G", "thousands"),
        ("messageTTL 1.5", "whole number"), ("messageTTL 500ms", "whole number of seconds"), ("messageTTL 1M", "minutes or months"),
        ("messageTTL 10G", "a time such as"), ("messageTTL 86 400", "one value"), ("compactionThreshold 7d", "a size such as"),
        ("maxProducers 2K", "whole number"), ("deduplicationEnabled 5", "true or false"),
        ("retention retentionSizeInMB=100K", "whole number of MiB"),
        ("""retention '{"retentionTime":1440,"retentionSize":1024}'""", "no member `retentionSize`"),
        ("""retention '{"retentionTimeInMinutes":1.5,"retentionSizeInMB":1}'""", "whole number"), ("retention '{a}'", "not valid JSON"),
        ("offloadPolicies managedLedgerOffloadThresholdInByte=1", "no member"),
        ("inactiveTopicPolicies inactiveTopicDeleteMode=never", "delete_when_no_subscriptions"),
        ("inactiveTopicPolicies maxInactiveDurationSeconds=null", "stored as 0"),
        ("backlogQuota.destination_storage policy=evict", "consumer_backlog_eviction"),
        ("backlogQuota.destination_storage limit=1G limitSize=2G", "twice"), ("backlogQuota.destination_storage limit=1G/s", "per second"),
        ("publishRate publishThrottlingRateInMsg=", "needs a value"),
        ("subscriptionTypesEnabled shared", "Key_Shared"), ("subscriptionTypesEnabled ''", "at least one"),
    ]:
        assert cause in vela(f"policies set t {mistake}", 1), mistake
    assert vela("policies list t") == before
    for line in "topics create 'u\r'", "subscriptions create t ' s'", "grants set t 'app ' consume", "subscriptions change t s 'a =1'":
        assert "white space" in vela(line, 1)
    assert "twice" in vela("subscriptions change t s a=1 a=2", 1)
    assert "minutes or months" in vela("subscriptions reset t s 1M", 2)
    assert "earliest" in vela("subscriptions reset t s 0", 2)
    vela("tenants create shop --admin-roles 'a, b'")
    assert vela("tenants show shop --json")["adminRoles"] == ["a", "b"]


def test_each_change_has_a_dry_run_and_a_report(vela):
    # A dry run that made its change would spoil the state before the real one.
    for line, before, after in [
        ("tenants create shop", "absent", "admin roles -; clusters standalone"),
        ("tenants change shop --admin-roles b,a", "admin roles -; clusters standalone", "admin roles a,b; clusters standalone"),
        ("namespaces create shop/n", "absent", "present"),
        ("namespaces change shop/n --clusters standalone", "clusters standalone", "clusters standalone"),
        ("topics create non-persistent://shop/n/u", "absent", "not partitioned"),
        ("topics delete non-persistent://shop/n/u", "0B stored, 0 subscriptions", "absent"),
        ("topics create shop/n/t --partitions 1", "absent", "1 partition"),
        ("topics change shop/n/t --partitions 2", "1 partition", "2 partitions"),
        ("subscriptions create shop/n/t s", "absent", "a backlog of 0 messages"),
        ("subscriptions change shop/n/t s a=1", "properties {}", 'properties {"a":"1"}'),
        ("grants set shop/n app produce", "absent", "produce"),
        ("grants set shop/n/t app consume", "absent", "consume"),
        ("grants delete shop/n/t app", "consume", "absent"),
        ("policies set shop/n maxProducersPerTopic 5", "0 from the broker", "5"),
        ("policies set shop/n/t maxProducers 3", "5 from the namespace", "3"),
        ("policies delete shop/n/t maxProducers", "3", "5 from the namespace"),
        ("policies set shop/n maxTopicsPerNamespace 9", "not set", "9"),
        ("policies delete shop/n maxTopicsPerNamespace", "9", "not set"),
        ("subscriptions delete shop/n/t s", "a backlog of 0 messages", "absent"),
        ("topics delete shop/n/t", "0B stored, 0 subscriptions", "absent"),
        ("namespaces delete shop/n", "present", "absent"),
        ("tenants delete shop", "admin roles a,b; clusters standalone", "absent"),
    ]:
        for flag in "--dry-run", "--no-discard":
            assert vela(f"{line} {flag}") == ""
            assert vela.report.splitlines()[0].endswith(f": {before} -> {after}"), line
            assert ("nothing was changed" in vela.report) == (flag == "--dry-run")
    assert "does not exist" in vela("tenants delete shop --dry-run", 1)
    assert "not empty" in vela("tenants delete public --dry-run", 1)
    vela("namespaces create public/full")
    vela("topics create public/full/t")
    assert "not empty: it has persistent://public/full/t" in vela("namespaces delete public/full --dry-run", 1)
    for line, note in [("grants set public/full a,b consume", "is one role"), ("grants delete public/full a", "had no grant")]:
        assert vela(line) == "" and note in vela.report
    assert "already exists" in vela("tenants create public --dry-run", 1)
    vela("api PUT persistent/public/default/t --dry-run")
    assert "--no-discard" in vela("api PUT persistent/public/default/t --no-discard", 1)
    assert vela("topics list") == ""
    vela("topics create t")
    vela("topics unload t")
    assert "0 producers and 0 consumers" in vela.report


def test_a_policy_is_not_changed_through_one_partition(vela):
    vela("topics create t --partitions 2")
    vela("policies set t messageTTL 1d")
    for change in "set t-partition-0 messageTTL 1", "delete t-partition-0 messageTTL":
        for flag in "--dry-run", "":
            assert "name the topic persistent://public/default/t" in vela(f"policies {change} {flag}", code=1)
    assert vela("policies show t-partition-0 messageTTL --json") == 86400


def test_a_lower_retention_counts_as_discarding(vela):
    vela("policies set public/default retention retentionTimeInMinutes=-1 retentionSizeInMB=1G --no-discard")
    for line in ("set public/default retention retentionSizeInMB=1", "set public/default retention retentionTimeInMinutes=7d",
                 "delete public/default retention"):
        assert "retained messages" in vela(f"policies {line} --no-discard", code=1)


@pytest.mark.parametrize("vela", ["--is-schema-validation-enforced true --encryption-require-on-producer true"], indirect=True, ids=[""])
def test_what_stays_in_force_is_reported(vela):
    vela("topics create t")
    for policy in "t schemaValidationEnforced", "public/default encryptionRequired":
        assert "has no effect" in vela(f"policies set {policy} false", 1)
    vela("grants set public/default app produce")
    vela("grants set t app consume")
    vela("grants delete t app")
    assert "the role may produce" in vela.report
    before = effective(vela, "t")
    vela("policies set public/default offloadPolicies " + " ".join(f"{member}=7" for member in OFFLOAD))
    vela("policies delete public/default offloadPolicies")
    assert effective(vela, "t") == before


DISCARDING = {
    "subscriptions skip t s 2": "2 unacknowledged messages",
    "subscriptions skip t s all": "3 unacknowledged messages",
    "subscriptions reset t s 2999-01-01T00:00:00Z": "3 unacknowledged messages",
    "subscriptions delete t s": "3 unacknowledged messages",
    "subscriptions change t s jms.filtering=true 'jms.selector=a > 1'": "do not match the selector",
    "topics delete t": "with 3 unacknowledged messages",
    "policies set t messageTTL 1h": "older than 1h",
    "policies delete t messageTTL": "older than 1d",
    "policies set public/default subscriptionExpirationTime 1h": "no consumer for 1h",
    "policies set t backlogQuota.destination_storage limit=0 policy=consumer_backlog_eviction": "exceeds 0B",
    "policies set t backlogQuota.message_age limitTime=1min policy=consumer_backlog_eviction": "older than 1min",
    "namespaces change public/default --clusters standalone": "replication to east",
    "policies set t replication standalone": "replication to east",
}


def test_a_terminal_is_asked_before_messages_are_discarded(vela, make_broker):
    vela("subscriptions create t s")
    vela.publish("t", "a", "b", "c")
    vela("policies set t messageTTL 7d")
    vela("policies set public/default messageTTL 1d")
    east = make_broker(arguments=["--cluster-name=east"]).start()
    vela(f"api PUT clusters/east -d '{json.dumps({'serviceUrl': east.admin, 'brokerServiceUrl': east.url})}'")
    vela("tenants change public --clusters standalone,east")
    vela("namespaces change public/default --clusters standalone,east")
    before = effective(vela, "t")
    for line, loss in DISCARDING.items():
        shown = vela.on_terminal(line, "n", code=1)
        assert loss in shown and "[y/N]" in shown, shown
        assert loss in vela(f"{line} --no-discard --yes", 1)
        assert loss in vela.on_terminal(f"{line} --dry-run", "y")
    assert (vela.backlog(), effective(vela, "t")) == (3, before)
    for line in ["policies set t messageTTL 8d", "policies set t messageTTL 0", "subscriptions reset t s 1h",
                 "subscriptions change t s a=1", "policies set t backlogQuota.destination_storage limit=1G policy=producer_exception"]:
        assert "discard" not in vela.on_terminal(line, "n")
    assert "3 messages -> a backlog of 2 messages" in vela.on_terminal("subscriptions skip t s 1", "y")
    assert "[y/N]" not in vela.on_terminal("subscriptions skip t s 1 --yes", "n")
    vela("subscriptions skip t s 1")
    assert "This discards 1 unacknowledged message." in vela.report and vela.backlog() == 0


@pytest.mark.parametrize("partitions", [0, 3])
def test_peek_skip_and_reset_follow_the_order_of_publishing(vela, partitions):
    vela("topics create t" + (f" --partitions {partitions}" if partitions else ""))
    vela("policies set t retention retentionTimeInMinutes=-1 retentionSizeInMB=-1")
    vela("subscriptions create t s")
    assert "no backlog" in vela("subscriptions peek t s", 1)
    times = []
    for number, partition in enumerate([2, 2, 0, 1, 0, 2]):
        times.append(now())
        vela.publish(f"t/partitions/{partition}" if partitions else "t", f"m{number}")
        if number == 2:
            vela("topics unload t")  # The rest is in another ledger.
    assert "does not exist" in vela("subscriptions peek t other", 1)
    assert "does not exist" in vela("subscriptions skip t other 1 --dry-run", 1)
    assert list(vela("subscriptions list t --json")) == ["s"]
    assert vela("subscriptions peek t s") == "m0"
    vela("subscriptions skip t s 3")
    assert (vela("subscriptions peek t s"), vela.backlog()) == ("m3", 3)
    for start in [1, 4, 2, 2, 5]:
        lost, line = vela.backlog() - (6 - start), f"subscriptions reset t s {times[start]}"
        vela(f"{line} --dry-run")
        assert f"-> a backlog of {6 - start} " in vela.report
        if lost > 0:
            assert f"discard {lost} unacknowledged" in vela(f"{line} --no-discard", 1)
        vela(line if lost > 0 else f"{line} --no-discard")
        assert (vela("subscriptions peek t s"), vela.backlog()) == (f"m{start}", 6 - start)
    vela("subscriptions reset t s earliest --no-discard")
    assert "1 message -> a backlog of 6 messages" in vela.report
    vela("subscriptions skip t s 100")
    assert vela.backlog() == 0
