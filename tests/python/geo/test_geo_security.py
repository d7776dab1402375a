"""Replication between two brokers that both authenticate and authorize: TLS, credentials, and what is shown of them."""

import base64
import json
import socket
import uuid
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pulsar
import pytest

from certificates import Authority
from harness.polling import LIMIT_MS, LIMIT_SECONDS, eventually
from harness.ports import HOST
from harness.regions import KEEP_ALL, Region, Regions
from helpers.geo_topics import await_finding, namespace_of, new_topic, publish, read_until
from helpers.oidc_issuer import AUDIENCE, Issuer
from helpers.secured import Secured, answer
from rawpulsar import RawConnection
from tokens import SecretKey, openssl

pytest_plugins = ["helpers.geo_fixtures"]
pytestmark = pytest.mark.restart

ROLE, PASSWORD = "replicator", "open sesame"


class SecureRegion(Region):
    """A broker with a key of its own, which the tests use as its super-user."""

    def __init__(self, regions: Regions, name: str, *flags: str, providers: str = "token", key: SecretKey | None = None) -> None:
        self.key = key or SecretKey(regions.folder)
        super().__init__(name, regions.vela(name, *self.key.arguments, f"--authentication-providers={providers}",
                                            "--authorization-enabled=true", "--super-user-roles=super", *flags).brokers)
        self.roles = Secured(self.broker, self.key)

    def call(self, method: str, path: str, body: object = None) -> tuple[int, Any]:
        status, text = self.roles.call("super", method, f"/admin/v2/{path.replace('://', '/')}", body)
        return status, json.loads(text) if text else None

    def connect(self, topic: str) -> RawConnection:
        return self.roles.connect("super")


def why(region: Region, topic: str) -> str:
    return json.dumps(region.admin("GET", f"brokers/why?topic={quote(topic)}"))


class Pair:
    """A source that logs all it can and has `token` in its settings, and a target with TLS and every provider."""

    def __init__(self, regions: Regions, issuer: Issuer) -> None:
        self.issuer, self.authority, passwords = issuer, Authority(regions.folder), regions.folder / "passwords"
        passwords.write_bytes(f"{ROLE}:".encode() + openssl("passwd", "-apr1", PASSWORD))
        self.target = SecureRegion(regions, "b", *self.authority.broker_arguments(), *issuer.arguments, f"--basic-auth-conf={passwords}",
                                   providers="token,tls,basic,openid")
        self.token, self.identity = self.target.key.token(ROLE), self.authority.issue(ROLE)
        self.source = SecureRegion(
            regions, "a", "--log-level=trace", f"--broker-client-trust-certs-file-path={self.authority.pem}",
            "--broker-client-authentication-plugin=token", f"--broker-client-authentication-parameters=token:{self.token}")
        self.source.admin("PUT", "clusters/b", {})

    def set_record(self, **fields: object) -> None:
        target = self.target.broker
        self.source.admin("POST", "clusters/b", {
            "serviceUrl": target.admin, "serviceUrlTls": target.admin_tls, "brokerServiceUrl": target.url,
            "brokerServiceUrlTls": target.url_tls, "brokerClientTlsEnabled": True, **fields})

    def await_reason(self, topic: str, reason: str) -> None:
        eventually(lambda: reason in why(self.source, topic), lambda: f"{reason} in {why(self.source, topic)}", pause=0.05)

    def await_arrival(self, topic: str, *payloads: bytes) -> None:
        self.source.await_sent(topic, self.target)
        assert read_until(self.target, topic, payloads[-1]) == list(payloads)

    def assert_hidden(self, topic: str, *secrets: str) -> None:
        paths = ["clusters/b", "brokers/why", "brokers/configuration/runtime", f"{topic}/stats", f"{topic}/internalStats"]
        shown = {path: json.dumps(self.source.admin("GET", path)) for path in paths}
        shown |= {f"the log of {it.name}": it.broker.log_path.read_text() for it in (self.source, self.target)}
        basic = base64.b64encode(f"{ROLE}:{PASSWORD}".encode()).decode()
        for secret in (self.token, PASSWORD, basic, *secrets):
            assert [place for place, text in shown.items() if secret in text] == []


@pytest.fixture(scope="module")
def pair(shared_regions: Regions) -> Iterator[Pair]:
    with Issuer() as issuer:
        yield Pair(shared_regions, issuer)


@pytest.fixture
def topic(pair: Pair) -> Iterator[str]:
    """A topic whose replicator waits for a usable record. On the target, `ROLE` administers its tenant."""
    tenant = uuid.uuid4().hex
    name = f"persistent://{tenant}/ns/t"
    # Without a URL, no late call of the route makes the topic on the target.
    pair.source.admin("POST", "clusters/b", {})
    pair.source.admin("PUT", f"tenants/{tenant}", {"allowedClusters": ["a", "b"]})
    pair.source.admin("PUT", f"namespaces/{tenant}/ns", {"replication_clusters": ["a", "b"]})
    pair.source.admin("PUT", name)
    pair.source.admin("POST", "clusters/b", {"serviceUrl": pair.target.broker.admin})
    pair.await_reason(name, "has no brokerServiceUrl")
    pair.target.admin("PUT", f"tenants/{tenant}", {"allowedClusters": ["b"], "adminRoles": [ROLE]})
    pair.target.admin("PUT", f"namespaces/{tenant}/ns", {"retention_policies": KEEP_ALL})
    yield name
    pair.source.admin("POST", f"namespaces/{tenant}/ns/replication", ["a"])


def plugin(name: str, parameters: object) -> dict[str, str]:
    text = parameters if isinstance(parameters, str) else json.dumps(parameters)
    return {"authenticationPlugin": f"org.apache.pulsar.client.impl.auth.{name}", "authenticationParameters": text}


@pytest.mark.parametrize("kind", ["settings", "token", "basic", "certificate", "oauth2"])
def test_each_kind_of_credentials_works_over_tls_and_stays_hidden(pair: Pair, topic: str, kind: str) -> None:
    token = pair.target.key.token(ROLE, jti=kind)
    key = base64.b64encode(json.dumps({"client_id": ROLE, "client_secret": "secret"}).encode()).decode()
    grant = {"issuerUrl": pair.issuer.url, "audience": AUDIENCE, "privateKey": f"data:application/json;base64,{key}"}
    logins = {
        "token": plugin("AuthenticationToken", f"token:{token}"),
        "basic": plugin("AuthenticationBasic", {"userId": ROLE, "password": PASSWORD}),
        "certificate": plugin("AuthenticationTls", "tlsCertFile:{},tlsKeyFile:{}".format(*pair.identity)),
        "oauth2": plugin("oauth2.AuthenticationOAuth2", grant),
    }
    pair.set_record(**logins.get(kind, {}))
    large = bytes(range(256)) * 2048
    publish(pair.source, topic, large, b"small")
    pair.await_arrival(topic, large, b"small")
    assert eventually(lambda: pair.source.replicator(topic, pair.target).get("outboundConnection")) == pair.target.broker.url_tls
    pair.assert_hidden(topic, token, key)


def test_a_bad_record_stops_replication_with_a_reason_until_it_is_corrected(pair: Pair, topic: str, tmp_path: Path) -> None:
    pair.set_record()
    publish(pair.source, topic, b"before")
    pair.await_arrival(topic, b"before")
    foreign = pair.source.key.token("super", jti="foreign")
    faults: list[tuple[dict[str, Any], str]] = [
        (plugin("AuthenticationAthenz", PASSWORD), "plugin is not supported"),
        ({"brokerClientTlsEnabledWithKeyStore": True, "brokerClientTlsKeyStorePassword": PASSWORD}, "key stores are not supported"),
        ({"brokerServiceUrlTls": ""}, "has no brokerServiceUrlTls"),
        ({"brokerClientTrustCertsFilePath": Authority(tmp_path).pem}, "invalid peer certificate"),
        (plugin("AuthenticationToken", foreign), "AuthenticationError"),
    ]
    for fields, reason in faults:
        pair.set_record(**fields)
        pair.await_reason(topic, reason)
        publish(pair.source, topic, reason.encode())
        pair.assert_hidden(topic, foreign)
    assert pair.source.replicator(topic, pair.target)["replicationBacklog"] == len(faults)
    pair.set_record()
    pair.await_arrival(topic, b"before", *(reason.encode() for _, reason in faults))


def test_a_certificate_for_another_host_is_refused_on_both_ports(pair: Pair, topic: str, regions: Regions) -> None:
    certificate, key = pair.authority.issue("elsewhere", hosts="DNS:elsewhere.invalid")
    other = regions.vela("b", "--port-tls=0", "--web-port-tls=0", f"--tls-certificate-file-path={certificate}",
                         f"--tls-key-file-path={key}").broker
    for field, url in (("serviceUrlTls", other.admin_tls), ("brokerServiceUrlTls", other.url_tls)):
        pair.set_record(**{field: url})
        publish(pair.source, topic, b"secret")
        pair.await_reason(topic, str(url))
        pair.await_reason(topic, "not valid for name")


def test_a_challenge_is_answered_with_the_renewed_token_file(pair: Pair, topic: str, tmp_path: Path) -> None:
    (tmp_path / "token").write_text("first\n")
    with socket.create_server((HOST, 0)) as listener:
        listener.settimeout(LIMIT_SECONDS)
        pair.set_record(brokerClientTlsEnabled=False, brokerServiceUrl=f"pulsar://{HOST}:{listener.getsockname()[1]}",
                        **plugin("AuthenticationToken", f"file://{tmp_path}/token"))
        publish(pair.source, topic, b"1")
        with pair.target.roles.open() as replicator:
            # The raw client plays the target's end of the replicator's connection.
            replicator.close()
            replicator.socket = listener.accept()[0]
            assert replicator.expect("CONNECT")["auth_data"] == b"first"
            (tmp_path / "token").write_text("second\n")
            replicator.send("CONNECTED", server_version="test", protocol_version=21)
            replicator.send("AUTH_CHALLENGE", challenge={"auth_data": b"PulsarAuthRefresh"})
            assert replicator.expect("AUTH_RESPONSE", skip=("LOOKUP",))["response"]["auth_data"] == b"second"


def test_a_role_that_may_only_produce_is_refused_until_it_administers_the_tenant(pair: Pair, topic: str) -> None:
    pair.set_record(**plugin("AuthenticationToken", pair.target.key.token("writer")))
    publish(pair.source, topic, b"1")
    pair.await_reason(topic, "did not tell the topic's partitions")
    pair.target.admin("POST", f"{namespace_of(topic)}/permissions/writer", ["produce"])
    pair.await_reason(topic, "did not create the topic")
    pair.target.admin("PUT", topic)
    pair.await_reason(topic, "AuthorizationError")
    pair.target.admin("POST", f"tenants/{topic.split('/')[2]}", {"allowedClusters": ["b"], "adminRoles": ["writer"]})
    pair.await_arrival(topic, b"1")


def test_only_a_super_user_of_the_source_has_records_and_no_client_has_the_cursor(pair: Pair, topic: str) -> None:
    publish(pair.source, topic, b"1")
    for method, body in (("GET", None), ("POST", {})):
        assert pair.source.roles.call("app", method, "/admin/v2/clusters/b", body)[0] in (401, 403)
    with pair.source.connect(topic) as connection:
        connection.send("SUBSCRIBE", topic=topic, subscription="pulsar.repl.b", subType="Exclusive", consumer_id=1, request_id=1)
        assert answer(connection) == "ERROR ProducerBusy"


def test_only_a_broker_that_sends_starts_the_thread_and_it_stops_cleanly(regions: Regions) -> None:
    def has_thread(region: Region) -> bool:
        names = []
        for name in Path(f"/proc/{region.broker.child.pid}/task").glob("*/comm"):
            with suppress(OSError):
                names.append(name.read_text())
        return "vela-replicate\n" in names

    a, b = regions.vela("a"), regions.vela("b")
    regions.join(a, b)
    topic = new_topic(a, b, sources=[a])
    assert not has_thread(a)
    publish(a, topic, b"1")
    assert read_until(b, topic, b"1") == [b"1"]
    assert (has_thread(a), has_thread(b)) == (True, False)
    assert a.broker.stop() == 0


@pytest.mark.long
def test_a_changed_record_takes_effect_on_every_broker_of_a_cluster(regions: Regions) -> None:
    a, b = regions.cluster("a"), regions.vela("b")
    regions.join(a, b)
    record, base = a.admin("GET", "clusters/b"), new_topic(a, b, sources=[a])
    by_port: dict[int, str] = {}

    def has_a_topic_on_each_broker() -> bool:
        with a.connect(name := f"{base}-{uuid.uuid4().hex}") as connection:
            by_port[connection.port] = name
        return len(by_port) == len(a.brokers)

    eventually(has_a_topic_on_each_broker)
    for topic in by_port.values():
        publish(a, topic, b"1")
        a.await_sent(topic, b)
    a.admin("POST", "clusters/b", record | plugin("AuthenticationAthenz", ""))
    eventually(lambda: all("plugin is not supported" in why(a, topic) for topic in by_port.values()), pause=0.1)
    a.admin("POST", "clusters/b", record)
    for topic in by_port.values():
        publish(a, topic, b"2")
        assert read_until(b, topic, b"2") == [b"1", b"2"]


def test_a_migration_waits_for_the_grants_of_a_namespace_that_the_destination_has(regions: Regions) -> None:
    green = SecureRegion(regions, "b")
    blue = SecureRegion(regions, "a", "--broker-client-authentication-plugin=token",
                        f"--broker-client-authentication-parameters=token:{green.key.token('super')}")
    grant = "namespaces/public/default/permissions/app"
    blue.admin("POST", grant, ["consume"])
    blue.admin("POST", "clusters/a/migrate?migrated=true", {"serviceUrl": green.broker.admin, "brokerServiceUrl": green.url})
    assert 'lacks "consume" for the role "app"' in await_finding(blue, "migration-fails")["cause"]
    tenant = green.admin("GET", "tenants/public")
    green.admin("POST", grant, ["consume", "produce"])
    eventually(lambda: 'grants "produce" for the role "app"' in await_finding(blue, "migration-fails")["cause"], pause=0.1)
    green.admin("POST", "tenants/public", tenant | {"adminRoles": ["former"]})
    green.admin("POST", grant, ["consume"])
    eventually(lambda: 'admin role "former"' in await_finding(blue, "migration-fails")["cause"], pause=0.1)
    green.admin("POST", "tenants/public", tenant)
    eventually(lambda: not blue.admin("GET", "clusters/a/migrate")["pendingNamespaces"], "the migration goes on", pause=0.1)


@pytest.mark.long
def test_a_migration_needs_a_super_users_token_and_takes_the_permissions_along(regions: Regions, tmp_path: Path) -> None:
    green, token = SecureRegion(regions, "b"), tmp_path / "token"
    token.write_text(green.key.token("app"))
    blue = SecureRegion(regions, "a", "--broker-client-authentication-plugin=token",
                        f"--broker-client-authentication-parameters=file://{token}", key=green.key)
    topic = new_topic(blue)
    blue.admin("PUT", topic)
    blue.admin("POST", f"{namespace_of(topic)}/permissions/app", ["consume"])
    blue.admin("POST", f"{topic}/permissions/app", ["produce"])
    path, urls = "clusters/a/migrate?migrated=true", {"serviceUrl": green.broker.admin, "brokerServiceUrl": green.url}
    assert blue.roles.call("app", "POST", f"/admin/v2/{path}", urls)[0] in (401, 403)
    with closing(pulsar.Client(blue.url, pulsar.AuthenticationToken(blue.key.token("app")), LIMIT_SECONDS)) as client:
        consumer, producer = client.subscribe(topic, "s"), client.create_producer(topic)
        blue.admin("POST", path, urls)
        assert "the new cluster refused" in await_finding(blue, "migration-fails")["cause"]
        producer.send(b"blue")
        token.write_text(green.key.token("super"))
        eventually(lambda: not blue.admin("GET", f"{topic}/stats")["publishers"], "the producer has left", pause=0.1)
        producer.send(b"green")
        for payload in (b"blue", b"green"):
            consumer.acknowledge(message := consumer.receive(LIMIT_MS))
            assert message.data() == payload
    assert read_until(green, topic, b"green") == [b"green"]
    assert token.read_text() not in blue.broker.log_path.read_text()
