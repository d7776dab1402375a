"""Permissions from end to end: granting and revoking them, proxies, browsers, and the data directory."""

import uuid

import pulsar
import pytest

from harness.polling import eventually
from helpers.secured import COMMANDS, NAMESPACE, TOPIC, TOPICS, answer, secured_broker
from rawpulsar.frames import command_frame

pytestmark = pytest.mark.vela_only


@pytest.fixture(scope="module")
def secured(make_broker, tmp_path_factory):
    with secured_broker(
        make_broker, tmp_path_factory.mktemp("key"), "--proxy-roles", "proxy,weak-proxy",
        "--authenticate-original-auth-data", "false", "--http-allowed-origins", "https://console.example",
        "--authorization-allow-wildcards-matching", "true",
    ) as broker:
        yield broker


@pytest.fixture
def role():
    return uuid.uuid4().hex


def looks_up(secured, role, topic="sec/ns/t", original=None):
    """Whether a role may look a topic up. Both protocols must agree."""
    headers = {"X-Original-Principal": original} if original else {}
    status, _ = secured.call(role, "GET", f"/lookup/v2/topic/persistent/{topic}", headers=headers)
    with secured.connect(role, original_principal=original) as connection:
        answered = answer(connection, command_frame("LOOKUP", topic=topic, request_id=1))
    assert (status == 401) == (answered == "LOOKUP_RESPONSE AuthorizationError"), (status, answered)
    return status != 401


def test_a_non_persistent_topic_takes_its_permissions_along_after_a_restart(make_broker, tmp_path, role):
    path = "/admin/v2/non-persistent/sec/ns/fleeting"
    with secured_broker(make_broker, tmp_path) as secured:
        secured.do("PUT", path)
        secured.do("POST", f"{path}/permissions/{role}", ["consume"])
        secured.process.kill()
        secured.process.start()
        secured.do("DELETE", path)
        secured.do("PUT", path)
        assert role not in secured.do("GET", f"{path}/permissions")


def test_a_permission_may_precede_its_topic_and_goes_with_its_namespace(make_broker, tmp_path, role):
    with secured_broker(make_broker, tmp_path, "--allow-acl-changes-on-non-existent-topics", "true") as secured:
        secured.do("POST", f"{TOPICS}/later/permissions/{role}", ["produce"])
        assert secured.do("GET", f"{TOPICS}/later/permissions")[role] == ["produce"]
        with secured.connect(role) as connection:
            connection.producer("persistent://sec/ns/later")
            connection.publish(b"x")
        grant = ("POST", "/admin/v2/namespaces/grantPermissionsOnTopics", [{"topic": "other/ns/t", "role": role, "actions": ["consume"]}])
        secured.do(*grant)
        assert looks_up(secured, role, "other/ns/t")
        secured.do("DELETE", "/admin/v2/namespaces/other/ns")
        assert secured.call("super", *grant)[0] == 404
        secured.do("PUT", "/admin/v2/namespaces/other/ns", {})
        assert not looks_up(secured, role, "other/ns/t")


def test_the_official_client_is_refused_is_closed_and_comes_back(secured, role):
    quiet = pulsar.ConsoleLogger(pulsar.LoggerLevel.Error)
    client = pulsar.Client(secured.process.url, pulsar.AuthenticationToken(secured.token(role)), logger=quiet)
    try:
        with pytest.raises(pulsar.AuthorizationError):
            client.create_producer(TOPIC)
        secured.do("POST", f"{TOPICS}/t/permissions/{role}", ["produce", "consume"])
        consumer, producer = client.subscribe(TOPIC, role), client.create_producer(TOPIC)
        secured.do("DELETE", f"{TOPICS}/t/permissions/{role}")
        eventually(lambda: not producer.is_connected() and not consumer.is_connected())
        secured.do("POST", f"{NAMESPACE}/permissions/{role}", ["produce", "consume"])
        producer.send(b"back")
        assert consumer.receive(60_000).data() == b"back"
    finally:
        client.close()
    eventually(lambda: secured.process.metric("vela_unauthorized_total") >= 3)


@pytest.mark.parametrize(("suffix", "partitions"), [("", None), ("/partitions", 1)])
def test_permissions_of_a_topic_last_as_long_as_the_topic(secured, role, suffix, partitions):
    path, topic = f"{TOPICS}/{role}", f"sec/ns/{role}"
    assert secured.call("admin", "POST", f"{path}/permissions/{role}", ["consume"])[0] == 404
    secured.do("PUT", path + suffix, partitions)
    secured.do("POST", f"{path}/permissions/{role}", ["consume"])
    secured.do("DELETE", f"{path}/policies")
    shown = secured.do("GET", NAMESPACE)["auth_policies"]["destination_auth"]
    assert shown[f"persistent://{topic}"] == {role: ["consume"]}
    assert looks_up(secured, role, topic)
    assert not looks_up(secured, role)
    assert secured.call(role, "GET", TOPICS)[0] == 403
    if partitions:
        secured.do("POST", path + suffix, 3)
        assert looks_up(secured, role, f"{topic}-partition-2")
    secured.do("DELETE", path + suffix)
    secured.do("PUT", path + suffix, partitions)
    assert not looks_up(secured, role, topic)


@pytest.mark.parametrize("in_a_batch", [False, True])
def test_revoking_on_a_partitioned_topic_covers_its_partitions(secured, role, in_a_batch):
    path, topic = f"{TOPICS}/{role}", f"sec/ns/{role}"
    secured.do("PUT", f"{path}/partitions", 2)
    for suffix in "", "-partition-0", "-partition-1":
        secured.do("POST", f"{path}{suffix}/permissions/{role}", ["consume"])
    secured.do("POST", f"{path}-partition-0/permissions/{role}-other", ["consume"])
    secured.do("DELETE", f"{path}-partition-1/permissions/{role}")
    assert looks_up(secured, role, topic)
    if in_a_batch:
        secured.do("POST", "/admin/v2/namespaces/revokePermissionsOnTopics", [{"topic": topic, "role": role, "actions": ["consume"]}])
    else:
        secured.do("DELETE", f"{path}/permissions/{role}")
    assert not any(looks_up(secured, role, topic + suffix) for suffix in ("", "-partition-0", "-partition-1"))
    assert looks_up(secured, f"{role}-other", f"{topic}-partition-0")


def test_the_subscription_of_compaction_needs_a_tenant_admin(secured, role):
    cursor = f"{TOPICS}/{role}/subscription/__compaction"
    secured.do("PUT", f"{TOPICS}/{role}")
    secured.do("PUT", cursor)
    for method, path in ("DELETE", cursor), ("POST", f"{cursor}/skip_all"), ("POST", f"{NAMESPACE}/unsubscribe/__compaction"):
        assert secured.call("consumer", method, path)[0] in (401, 403), path
    with secured.connect("consumer") as connection:
        subscribe = COMMANDS["SUBSCRIBE"][1] | {"topic": f"sec/ns/{role}", "subscription": "__compaction"}
        assert answer(connection, command_frame("SUBSCRIBE", **subscribe)) == "ERROR AuthorizationError"
    assert secured.call("admin", "DELETE", cursor)[0] == 204


def test_a_namespace_is_created_with_the_permissions_of_its_own_topics_only(secured, role):
    grants = {topic: {role: ["produce"]} for topic in (f"persistent://other/{role}/t", TOPIC)}
    document = {"auth_policies": {"destination_auth": grants}}
    assert secured.call("neighbour", "PUT", f"/admin/v2/namespaces/other/{role}", document)[0] == 204
    assert looks_up(secured, role, f"other/{role}/t")
    assert not looks_up(secured, role)


def test_a_batch_changes_nothing_unless_all_of_it_is_allowed(secured, role):
    own, foreign = ({"topic": topic, "role": role, "actions": ["consume"]} for topic in (TOPIC, "public/default/t"))
    for verb, entries, status, allowed in [
        ("grant", [own, foreign], 401, False), ("grant", [own, own | {"topic": "sec/ns/unknown"}], 404, False),
        ("grant", [own] * 1001, 413, False), ("grant", [own, 1], 400, False),
        ("grant", [own], 204, True), ("revoke", [own, foreign], 401, True), ("revoke", [own], 204, False),
    ]:
        assert secured.call("admin", "POST", f"/admin/v2/namespaces/{verb}PermissionsOnTopics", entries)[0] == status
        assert looks_up(secured, role) == allowed


@pytest.mark.parametrize(("restrict", "lift"), [
    (("POST", "permissions/subscription/a:b", ["somebody"]), ("DELETE", "permissions/a:b/somebody", None)),
    (("POST", "subscriptionAuthMode", "Prefix"), ("POST", "subscriptionAuthMode", "None")),
])
def test_rules_for_subscriptions_close_consumers_and_hold_over_http(secured, restrict, lift):
    with secured.connect("consumer") as connection:
        connection.subscribe(TOPIC, "consumer-own", "Shared", consumer_id=1)
        connection.subscribe(TOPIC, "a:b", "Shared", consumer_id=2)
        secured.do(restrict[0], f"{NAMESPACE}/{restrict[1]}", restrict[2])
        connection.expect("CLOSE_CONSUMER", consumer_id=2)
        connection.stats(consumer_id=1)
        for name, status in [("a:b", 401), ("a%3Ab", 401), ("a%253Ab", 401), ("consumer-own", 200)]:
            assert secured.call("consumer", "GET", f"{TOPICS}/t/subscription/{name}/properties")[0] == status
        assert secured.call("consumer", "POST", f"{TOPICS}/t/all_subscription/expireMessages/1")[0] == 401
        secured.do(lift[0], f"{NAMESPACE}/{lift[1]}", lift[2])
        connection.subscribe(TOPIC, "a:b", "Shared", consumer_id=2)


@pytest.mark.parametrize("command", ["WATCH_TOPIC_LIST", "SCALABLE_TOPIC_LOOKUP", "SCALABLE_TOPIC_SUBSCRIBE", "WATCH_SCALABLE_TOPICS"])
def test_a_watch_ends_with_its_permission(secured, role, command):
    secured.do("POST", f"{NAMESPACE}/permissions/{role}", ["produce", "consume"])
    with secured.connect(role) as connection:
        assert "Error" not in answer(connection, command_frame(command, **COMMANDS[command][1]))
        secured.do("POST", f"{NAMESPACE}/permissions/{role}", ["consume"])
        assert answer(connection, command_frame("PING")) == "PONG"
        secured.do("DELETE", f"{NAMESPACE}/permissions/{role}")
        assert answer(connection) == "closed"


def test_a_permission_on_a_scalable_topic_covers_its_segments_until_it_is_revoked(secured, role):
    path, segment = f"/admin/v2/scalable/sec/ns/{role}", f"segment://sec/ns/{role}/8000-ffff-2"

    def outcome(command, topic):
        with secured.connect(role) as connection:
            return answer(connection, command_frame(command, **COMMANDS[command][1] | {"topic": topic}))

    for each in path, f"{path}-other":
        secured.do("PUT", each)
        secured.do("POST", f"{each}/split/0")
    assert outcome("PRODUCER", segment) == "ERROR AuthorizationError"
    secured.do("POST", f"{path}/permissions/{role}", ["produce"])
    assert secured.do("GET", f"{path}/permissions")[role] == ["produce"]
    assert outcome("LOOKUP", f"topic://sec/ns/{role}") == outcome("LOOKUP", segment) == "LOOKUP_RESPONSE"
    assert outcome("SUBSCRIBE", segment) == "ERROR AuthorizationError"
    assert outcome("SCALABLE_TOPIC_SUBSCRIBE", f"topic://sec/ns/{role}").endswith("AuthorizationError")
    assert outcome("PRODUCER", segment.replace(role, f"{role}-other")) == "ERROR AuthorizationError"
    assert outcome("SCALABLE_TOPIC_LOOKUP", f"topic://sec/ns/{role}-new").endswith("AuthorizationError")
    assert secured.call("super", "GET", f"{path}-new")[0] == 404
    secured.do("POST", f"{path}/permissions/{role}", ["produce", "consume"])
    with secured.connect(role) as producer, secured.connect(role) as consumer, secured.connect(role) as follower:
        producer.producer(segment)
        consumer.subscribe(segment)
        follower.send("SCALABLE_TOPIC_LOOKUP", session_id=1, topic=f"topic://sec/ns/{role}")
        follower.expect("SCALABLE_TOPIC_UPDATE", error=None)
        secured.do("DELETE", f"{path}/permissions/{role}")
        producer.expect("CLOSE_PRODUCER")
        consumer.expect("CLOSE_CONSUMER")
        assert answer(follower) == "closed"
    assert outcome("PRODUCER", segment) == "ERROR AuthorizationError"


def test_super_users_change_while_the_broker_runs(secured, role):
    setting = "/admin/v2/brokers/configuration/superUserRoles"
    assert secured.call("super", "POST", f"{setting}/%2C")[0] == 412
    secured.do("POST", f"{setting}/super%2C{role}")
    with secured.connect(role) as connection:
        connection.producer(TOPIC)
        secured.do("DELETE", setting)
        connection.expect("CLOSE_PRODUCER")
    assert not looks_up(secured, role)


def test_behind_a_proxy_both_roles_need_the_permission(secured):
    assert looks_up(secured, "proxy", original="consumer")
    assert not looks_up(secured, "proxy", original="stranger")
    assert not looks_up(secured, "weak-proxy", original="super")


def test_permissions_survive_a_kill(secured, role):
    secured.do("POST", f"{TOPICS}/t/permissions/spiffe%3A%2F%2F{role}%2F*", ["produce"])
    secured.process.kill()
    secured.process.start()
    assert all(looks_up(secured, each) for each in ("admin", "consumer", f"spiffe://{role}/app"))
    assert not looks_up(secured, role)


@pytest.mark.parametrize(("method", "headers", "refused"), [
    ("POST", {"Origin": "http://site.example"}, True),
    ("POST", {"Origin": "null"}, True),
    ("POST", {"Origin": "http://broker.example:81", "Host": "broker.example:80"}, True),
    ("POST", {"Sec-Fetch-Site": "same-site"}, True),
    ("POST", {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Dest": "document"}, True),
    ("GET", {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Dest": "iframe"}, True),
    ("OPTIONS", {"Origin": "http://site.example"}, True),
    ("GET", {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Dest": "document"}, False),
    ("POST", {"Origin": "http://broker.example:80", "Host": "broker.example:80"}, False),
    ("POST", {"Origin": "http://ingress.example", "X-Forwarded-Host": "ingress.example"}, False),
    ("POST", {"Origin": "https://ingress.example", "Sec-Fetch-Site": "same-origin"}, False),
    ("POST", {"Origin": "https://console.example", "Sec-Fetch-Site": "cross-site"}, False),
])
def test_cross_site_requests(secured, method, headers, refused):
    status, _ = secured.call("super", method, f"{NAMESPACE}/messageTTL", headers=headers)
    assert status in ((403,) if refused else (200, 204))


def test_a_new_data_directory_is_private_and_an_open_one_is_named(secured):
    directory = secured.process.log_path.parent / "data"
    assert directory.stat().st_mode & 0o777 == 0o700
    secured.process.kill()
    directory.chmod(0o755)
    assert "has mode 755" in secured.process.start().log()
    assert directory.stat().st_mode & 0o777 == 0o755
    assert "chmod o-rwx" in secured.process.log()
    # A volume under Kubernetes' fsGroup, after that advice.
    secured.process.kill()
    directory.chmod(0o2770)
    assert "has mode 770" not in secured.process.start().log()
    assert directory.stat().st_mode & 0o7777 == 0o2770


def test_authorization_that_cannot_be_enforced_does_not_start(secured, make_broker):
    provider = "org.apache.pulsar.broker.authorization.MultiRolesTokenAuthorizationProvider"
    with pytest.raises(RuntimeError, match="authorizationProvider"):
        arguments = (*secured.key.arguments, "--authorization-enabled", "--authorization-provider", provider)
        make_broker(arguments=arguments).start()


def test_a_revocation_is_logged_with_its_author_and_explains_the_missing_consumer(secured, role):
    secured.do("POST", f"{NAMESPACE}/permissions/{role}", ["consume"])
    with secured.connect(role) as connection:
        connection.subscribe(TOPIC, role)
        assert secured.call("admin", "DELETE", f"{NAMESPACE}/permissions/{role}")[0] == 204
        connection.expect("CLOSE_CONSUMER")
    findings = secured.do("GET", f"/admin/v2/brokers/why?subscription={role}")["findings"]
    first = next(each for each in findings if each["subscription"] == role)
    assert (first["reason"], first["state"]) == ("unauthorized", "stopped")
    assert f"Role '{role}' is not authorized" in first["sentence"]

    def logged(*parts):
        return any(all(part in line for part in (role, *parts)) for line in secured.process.log(1000).splitlines())

    eventually(lambda: logged("permissions set", "consume") and logged("permission revoked"))
    assert logged("permissions removed", 'by="admin"', 'on="sec/ns"')
