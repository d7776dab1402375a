"""A refused admin call changes nothing, and a call acts only on what it names.

`VELA_REFUSAL_SEED` is the first seed of the random check, and `VELA_REFUSAL_ROUNDS` the number of seeds."""

import os
import random
import re
import time

import pytest

from checks.growth.coverage import short, under
from harness.polling import eventually
from helpers.refusing_states import STRING, RefusingStates
from helpers.web_port import WebPort
from publishing import make_partitions, message_ids, publish_raw
from rawpulsar import RawConnection

pytestmark = pytest.mark.vela_only

FIRST_SEED = int(os.environ.get("VELA_REFUSAL_SEED", 1))
ROUNDS = int(os.environ.get("VELA_REFUSAL_ROUNDS", 2))
#: The state is compared after this many calls.
CALLS_AT_ONCE = 40
WHOLE = "0x00000000_0xffffffff"
SUBSCRIPTION = "TOPIC/subscription/{subscription}"
MALFORMED = b"{"
USUAL = {"tenant": "t", "namespace": "n", "topic": "plain", "subscription": "s", "role": "r", "bundle": WHOLE, "cluster": "other",
         "type": "function", "group": "g"}
ONLY_READ = {
    "PUT TOPIC/backlogSize", "POST TOPIC/searchMessages", *under("POST schemas/NAME/", "compatibility version"),
    *under(f"POST {SUBSCRIPTION}/", "searchMessages analyzeBacklog replayPlan"),
}
CHANGING_GETS = {f"GET {SUBSCRIPTION}/position/{{position}}"}


def case(body=None, query="", **parameters):
    return USUAL | parameters, query, body


def refused_calls(states, rng):
    """For each route, calls that must be refused. Where a route changes several topics, only one of them objects."""
    def last(topic, ahead=0, **fields):
        ledger, entry = states.last[topic]
        return {"ledgerId": ledger, "entryId": entry + ahead, **fields}

    newest = max(ledger for ledger, _ in states.last.values())
    foreign = [last("plain", rng.randint(2, 99)), {"ledgerId": newest + rng.randint(1, 10**9), "entryId": rng.randint(-1, 3)}]
    skipped = [last(f"busy-partition-{n}", n == states.odd["busy"], partitionIndex=n) for n in range(states.counts["busy"])]
    lacking, nowhere, scalable = case(topic="lacking"), case(namespace="none"), {"namespace": "m", "topic": rng.choice("ab")}
    grants = [{"topic": f"t/n/{name}", "role": "r", "actions": ["produce"]} for name in rng.sample(["plain", "busy", "none"], 3)]
    partition = f"full-partition-{rng.randrange(2)}"
    table = {
        "PUT TOPIC": [case({"a": "b"}), case(topic="busy"), case(topic="busy-partition-9")],
        "DELETE TOPIC": [case(), case(topic="full")],
        "PUT TOPIC/partitions": [case(5), case(5, topic="busy")],
        "POST TOPIC/partitions": [case(1, topic="holed"), case(5)],
        "DELETE TOPIC/partitions": [case(topic="busy"), case(topic=partition)],
        "POST TOPIC/createMissedPartitions": [case()],
        "POST TOPIC/terminate": [case(topic="busy")],
        "POST TOPIC/terminate/partitions": [case(topic="holed")],
        "DELETE TOPIC/truncate": [case(topic="pending")],
        "PUT TOPIC/compaction": [case(topic="transient")],
        "PUT TOPIC/offload": [case(last("plain"))],
        "PUT TOPIC/properties": [case(MALFORMED), case({"a": "b"}, topic="none")],
        "DELETE TOPIC/properties PUT TOPIC/unload POST TOPIC/trim POST TOPIC/all_subscription/expireMessages/{seconds}":
            [case(topic="none")],
        "POST TOPIC/giveUpUnreadable POST NAMESPACE/giveUpUnreadable POST brokers/giveUpUnreadable": [case(query="dryrun=true")],
        "POST TOPIC/permissions/{role} DELETE TOPIC/permissions/{role}": [case(["produce"], topic="none")],
        f"PUT {SUBSCRIPTION}": [
            case(topic="full", subscription="new"), case(query="replicated=true", topic="busy"),
            *(case(it, subscription="new") for it in foreign),
            case(last("busy-partition-1"), topic="busy", subscription="new"),
        ],
        f"DELETE {SUBSCRIPTION}": [case(), case(topic="busy"), case(topic="transient")],
        f"POST {SUBSCRIPTION}/skip_all POST {SUBSCRIPTION}/expireMessages/{{seconds}}": [case(topic="lacking", seconds=0)],
        f"POST {SUBSCRIPTION}/resetcursor/{{timestamp}}": [case(topic="lacking", timestamp=4 * 10**12)],
        f"POST {SUBSCRIPTION}/skip/{{count}}": [lacking],
        f"POST {SUBSCRIPTION}/resetcursor POST {SUBSCRIPTION}/expireMessages": [case(it) for it in (*foreign, {}, {"entryId": 1})],
        f"POST {SUBSCRIPTION}/skipByMessageIds": [case(skipped, topic="busy"), case([last("plain"), last("plain", 1)])],
        f"POST {SUBSCRIPTION}/replicatedSubscriptionStatus": [case(True, topic=it) for it in ("lacking", "transient")],
        f"PUT {SUBSCRIPTION}/properties": [
            case({"jms.filtering": "true", "jms.selector": "a = 1"}, topic=it) for it in ("lacking", "transient", "busy")
        ],
        f"GET {SUBSCRIPTION}/position/{{position}}": [case(subscription="new", position=99)],
        f"POST {SUBSCRIPTION}/replay": [case(MALFORMED)],
        "POST /topics/TOPIC POST /topics/TOPIC/partitions/{partition}": [case({"messages": [{"payload": "m"}, 1]}, topic="busy")],
        "POST schemas/NAME/schema": [case({"type": "INT32", "schema": ""}, topic="full"), case(STRING, topic="busy-partition-0")],
        "DELETE schemas/NAME/schema": [case(topic=partition), case(query="force=true", topic=partition)],
        "PUT NAMESPACE DELETE NAMESPACE": [case({"message_ttl_in_seconds": 1}), case(query="force=true")],
        "POST NAMESPACE/unsubscribe/{subscription} POST NAMESPACE/{bundle}/unsubscribe/{subscription}": [case(), case(namespace="m")],
        "PUT NAMESPACE/unload POST NAMESPACE/clearBacklog POST NAMESPACE/clearBacklog/{subscription}": [nowhere],
        "PUT NAMESPACE/{bundle}/unload POST NAMESPACE/{bundle}/clearBacklog POST NAMESPACE/{bundle}/clearBacklog/{subscription}":
            [case(bundle="0x00000000_0x00000001")],
        "PUT NAMESPACE/{bundle}/split": [case([5, 0], "unload=true&splitAlgorithmName=specified_positions_divide")],
        "POST NAMESPACE/permissions/{role} POST NAMESPACE/permissions/subscription/{subscription} POST NAMESPACE/backlogQuota "
        "POST NAMESPACE/migration": [case(MALFORMED)],
        "DELETE NAMESPACE/permissions/{role} DELETE NAMESPACE/permissions/{subscription}/{role} DELETE NAMESPACE/backlogQuota "
        "DELETE NAMESPACE/removeOffloadPolicies PUT NAMESPACE/property/{key}/{value}": [nowhere],
        "POST NAMESPACE/replication POST NAMESPACE/allowedClusters": [case(["standalone", "none"])],
        "POST NAMESPACE/resourcegroup/{group}": [case(group="none")],
        "POST namespaces/grantPermissionsOnTopics POST namespaces/revokePermissionsOnTopics": [case(grants)],
        "PUT scalable/NAME": [case(**scalable), case()],
        "DELETE scalable/NAME": [case(topic="busy")],
        "POST scalable/NAME/migrate": [case(topic="busy")],
        "POST scalable/NAME/split/{id} POST scalable/NAME/rebucket/{id}": [case(query="bucketCount=2", id=9, **scalable)],
        "POST scalable/NAME/merge/{id}/{other}": [case(id=0, other=9, **scalable)],
        "PUT scalable/NAME/subscriptions/{subscription}": [case(query="type=NONE", subscription="new", **scalable)],
        "DELETE scalable/NAME/subscriptions/{subscription} DELETE scalable/NAME/autoScalePolicy": [case()],
        "POST scalable/NAME/subscriptions/{subscription}/seek POST scalable/NAME/subscriptions/{subscription}/skip-all":
            [case(query="timestamp=0", subscription="none", **scalable), case(query="timestamp=0")],
        "POST scalable/NAME/autoScalePolicy": [case(MALFORMED, **scalable)],
        "POST scalable/NAME/permissions/{role} DELETE scalable/NAME/permissions/{role}": [case(["produce"], topic="none")],
        "PUT tenants/{tenant} DELETE tenants/{tenant}": [case({"allowedClusters": ["other"]})],
        "POST tenants/{tenant}": [case({"adminRoles": ["r"], "allowedClusters": ["standalone", "none"]})],
        "PUT clusters/{cluster}": [case({"serviceUrl": states.broker.admin + "/"})],
        "POST clusters/{cluster} POST clusters/{cluster}/failureDomains/{domain}": [case(MALFORMED, domain="d")],
        "DELETE clusters/{cluster}": [case(cluster="none")],
        "DELETE clusters/{cluster}/failureDomains/{domain}": [case(domain="d")],
        "POST clusters/{cluster}/peers": [case(["standalone", "none"])],
        "POST clusters/{cluster}/migrate": [case({"brokerServiceUrl": states.broker.url}, "migrated=true")],
        "PUT resourcegroups/{group}": [case(MALFORMED)],
        "DELETE resourcegroups/{group}": [case()],
        "POST brokers/configuration/{name}/{value}": [case(name="maxSubscriptionsPerTopic", value="x")],
        "DELETE brokers/configuration/{name}": [case(name="none")],
        "POST brokers/shards/{shard}/core/{core}": [case(shard=0, core=99)],
        "POST /admin/v3/transactions/abortTransaction/{mostSigBits}/{leastSigBits}":
            [case(mostSigBits=0, leastSigBits=states.transaction.least + 1)],
        "POST /admin/v3/transactions/abortTransactions POST /admin/v3/transactions/transactionCoordinator/replicas": [case(3)],
        " ".join(f"{method} /admin/v3/packages/{{type}}/{{tenant}}/{{namespace}}/{{package}}/{{version}}{rest}"
                 for method, rest in (("POST", ""), ("DELETE", ""), ("PUT", "/metadata"))): [case({})],
        # Only a cluster with a member of an earlier version refuses it: see test_cluster_upgrade.py.
        "POST brokers/storage-format/upgrade": [],
    }
    return {route: cases for routes, cases in table.items() for route in re.findall(r"[A-Z]+ \S+", routes)}


def policy_calls(route, readable, levels, rng):
    """The routes of policies follow from a table in the broker, and so do their refusals."""
    method, path = route.split()
    name = path.rsplit("/", 1)[-1]
    if path.startswith("NAMESPACE/") and f"GET {path}" in readable:
        return [case(namespace="none")]
    if path.startswith("TOPIC/") and (name in levels or name in ("policies", "backlogQuota")):
        bodies = [None] if method == "DELETE" else [7, True, levels.get(name), {"limitSize": 1, "policy": "consumer_backlog_eviction"}]
        return [case(body, f"{name}=7", topic=f"full-partition-{rng.randrange(2)}") for body in bodies]
    return None


def all_calls(states, rng):
    routes = states.do("GET", "brokers/routes")
    readable = {short(it["method"], it["path"]) for it in routes}
    levels = {name: it["broker"] for name, it in states.do("GET", "persistent/t/n/full/policyLevels").items()}
    table, calls, uncovered = refused_calls(states, rng), [], set()
    for method, path in ((it["method"], it["path"]) for it in routes):
        route = short(method, path)
        if route in ONLY_READ or method == "GET" and route not in CHANGING_GETS:
            continue
        cases = table.get(route, policy_calls(route, readable, levels, rng))
        if cases is None:
            uncovered.add(route)
        elif "/non-persistent/" in path:
            cases = [case(namespace="none")]
        for parameters, query, body in cases or ():
            filled = re.sub(r"\{(\w+)\}", lambda it, known=parameters: str(known.get(it[1], 1)), path)
            calls.append((method, f"{filled}?{query}", body))
    assert not uncovered, "add calls that these routes refuse"
    assert not (table.keys() | ONLY_READ) - readable, "the broker has no such routes"
    return rng.sample(calls, len(calls))


@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + ROUNDS))
def test_every_changing_route_leaves_everything_alone_when_it_refuses(make_broker, seed):
    broker, rng = make_broker(arguments=["--entry-filter-names", "jms"]).start(), random.Random(seed)
    with RawConnection(broker.host, broker.port) as raw:
        raw.connect()
        states = RefusingStates(broker, raw, rng)
        calls, before = all_calls(states, rng), states.snapshot()
        for start in range(0, len(calls), CALLS_AT_ONCE):
            answers = [(call, *states.call(*call)) for call in calls[start:start + CALLS_AT_ONCE]]
            assert not [it for it in answers if it[1] < 400 or "The call is incomplete" in it[2]]
            after = states.snapshot()
            changes = {path: (before[path], after[path]) for path in before if before[path] != after[path]}
            assert not changes, "after " + "\n".join(map(str, answers))
        states.web.close()


def test_an_empty_subscription_name_clears_no_backlog(make_broker):
    broker = make_broker().start()
    web, topic = WebPort(broker), "persistent://public/default/t"
    with RawConnection(broker.host, broker.port) as raw:
        raw.connect()
        web.admin("PUT", f"{topic}/subscription/s")
        publish_raw(raw, topic, 5)
    for route, status, backlog in [("clearBacklog/", 400, 5), ("clearBacklog", 204, 0)]:
        assert web.call("POST", f"/admin/v2/namespaces/public/default/{route}")[0] == status
        assert web.subscription(topic)["msgBacklog"] == backlog


def test_a_cursor_follows_only_the_ids_of_its_topic(make_broker):
    broker = make_broker(arguments=["--shards=1", "--managed-ledger-max-entries-per-ledger", "10"]).start()
    web, topic = WebPort(broker), "persistent://public/default/t"
    with RawConnection(broker.host, broker.port) as raw:
        raw.connect()
        older = message_ids(publish_raw(raw, f"{topic}-older", 5, producer_id=1))
        web.admin("PUT", f"{topic}/subscription/s")
        web.admin("PUT", f"{topic}/subscription/keeper")
        own = message_ids(publish_raw(raw, topic, 10))
        between = message_ids(publish_raw(raw, f"{topic}-between", 5, producer_id=2))
        own += message_ids(publish_raw(raw, topic, 10, start=10))
        newer = message_ids(publish_raw(raw, f"{topic}-newer", 5, producer_id=3))
    assert older[0]["ledgerId"] < own[0]["ledgerId"] < between[0]["ledgerId"] < own[-1]["ledgerId"] < newer[0]["ledgerId"]

    def move(route, to):
        web.admin("POST", f"{topic}/subscription/s/resetcursor", own[5])
        status, _ = web.call("POST", f"/admin/v2/persistent/public/default/t/subscription/s/{route}", to)
        return status, web.subscription(topic)["msgBacklog"]

    for to in older[2], between[2], newer[2], newer[0] | {"entryId": -1}, own[0] | {"entryId": 11}, own[-1] | {"entryId": 11}:
        assert [move(route, to) for route in ("resetcursor", "expireMessages")] == [(409, 15)] * 2, to
    for to, backlog in [
        ("latest", 0), ({"ledgerId": 2**63 - 1, "entryId": 2**63 - 1}, 0), ("earliest", 20), (own[12], 8),
        (own[9] | {"entryId": 10}, 10), (own[10] | {"entryId": -1}, 10), (own[-1] | {"entryId": 10}, 0),
    ]:
        assert move("resetcursor", to) == (204, backlog), to
    assert move("expireMessages", own[12]) == (204, 7)
    web.admin("DELETE", f"{topic}/truncate")
    web.admin("POST", f"{topic}/subscription/s/resetcursor", own[2])


def test_a_cursor_follows_only_the_ids_of_its_topic_through_a_compacted_view(make_broker):
    broker = make_broker(arguments=["--shards=1", "--managed-ledger-max-entries-per-ledger", "10"]).start()
    web, topic, own = WebPort(broker), "persistent://public/default/t", []
    with RawConnection(broker.host, broker.port) as raw:
        raw.connect()
        older = message_ids(publish_raw(raw, f"{topic}-older", 1, producer_id=1))
        web.admin("PUT", f"{topic}/subscription/s")
        for number in range(35):
            own += message_ids(publish_raw(raw, topic, 1, start=number, partition_key=f"k{number}"))
            if number == 19:
                between = message_ids(publish_raw(raw, f"{topic}-between", 1, producer_id=2))
    web.admin("PUT", f"{topic}/compaction")
    eventually(lambda: web.admin("GET", f"{topic}/compaction")["status"] == "SUCCESS")
    web.admin("POST", f"{topic}/subscription/s/skip_all")
    web.admin("POST", f"{topic}/trim")
    assert web.admin("GET", f"{topic}/internalStats")["ledgers"][0]["ledgerId"] > between[0]["ledgerId"]

    def first_key(name):
        with RawConnection(broker.host, broker.port) as raw:
            raw.connect()
            raw.subscribe(topic, name, read_compacted=True)
            raw.flow(1)
            return int(raw.expect("MESSAGE").payload)

    # The second round reads the view from disk.
    for state in "warm", "cold":
        for number, (to, first) in enumerate([(between[0], 0), (own[25], 25), (older[0], 0)]):
            created, reset, expired = (f"{state}-{number}-{name}" for name in ("created", "reset", "expired"))
            web.admin("PUT", f"{topic}/subscription/{created}", to)
            for name, route in (reset, "resetcursor"), (expired, "expireMessages"):
                web.admin("PUT", f"{topic}/subscription/{name}", "earliest")
                web.admin("POST", f"{topic}/subscription/{name}/{route}", to)
            assert [first_key(name) for name in (created, reset, expired)] == [first, first, first + bool(first)], to
        broker.stop()
        web = WebPort(broker.start())


@pytest.mark.parametrize("kind", ["partitioned", "non-partitioned"])
def test_a_refused_subscription_creates_no_topic(make_broker, kind):
    web = WebPort(make_broker(arguments=[f"--allow-auto-topic-creation-type={kind}"]).start())
    reserved = {"properties": {"vela.replicates_to": "x"}}
    for domain, name, body, status in ("persistent", "pulsar.repl.x", reserved, 405), ("non-persistent", "s", {}, 400):
        assert web.call("PUT", f"/admin/v2/{domain}/public/default/t/subscription/{name}", body)[0] == status
        assert [web.admin("GET", f"{domain}/public/default{route}") for route in ("", "/partitioned")] == [[], []], domain


@pytest.mark.parametrize(("kind", "suffix"), [("partitioned", "-partition-0"), ("non-partitioned", "")])
def test_a_subscription_that_creates_its_topic_accepts_any_id_and_gets_all_messages(make_broker, kind, suffix):
    broker = make_broker(arguments=[f"--allow-auto-topic-creation-type={kind}"]).start()
    web, topic = WebPort(broker), "persistent://public/default/t"
    with RawConnection(broker.host, broker.port) as raw:
        raw.connect()
        web.admin("PUT", f"{topic}/subscription/s")
        foreign = message_ids(publish_raw(raw, topic + suffix, 5))[2]
        ids = [foreign, foreign | {"batchIndex": 1}, {"ledgerId": 7, "entryId": 5}, {"ledgerId": 2**62, "entryId": 5}]
        for number, at in enumerate(ids):
            web.admin("PUT", f"{topic}{number}/subscription/s", at)
            publish_raw(raw, f"{topic}{number}{suffix}", 10, producer_id=number)
            assert web.subscription(f"{topic}{number}{suffix}")["msgBacklog"] == 10, at


def test_an_expiry_succeeds_where_there_is_nothing_to_expire(broker, raw, topic):
    web = WebPort(broker)
    make_partitions(broker, topic, 3)
    web.admin("PUT", f"{topic}/subscription/s")
    for route in "subscription/s", "all_subscription":
        for index in 0, 2:
            publish_raw(raw, f"{topic}-partition-{index}", 2, publish_time=int(time.time() * 1000) - 60_000)
            raw.request("CLOSE_PRODUCER", producer_id=50)
        for seconds, backlog in (3600, 4), (0, 0), (0, 0):
            web.admin("POST", f"{topic}/{route}/expireMessages/{seconds}")
            assert web.subscription(topic, "partitioned-stats")["msgBacklog"] == backlog
