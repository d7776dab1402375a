"""Authentication end to end: each provider, over the binary protocol and HTTP."""

import base64
import http.client
import json
import socket
import ssl
import subprocess
import time
import urllib.error
import urllib.parse
import urllib.request
from contextlib import closing

import pulsar
import pytest

from certificates import Authority
from harness.polling import eventually
from helpers.oidc_issuer import AUDIENCE, Issuer
from helpers.signing_in import accepts, connect, status
from rawpulsar import RawConnection
from tokens import TOKEN_PROVIDER, KeyPair, SecretKey, bearer, encode, openssl

pytestmark = pytest.mark.restart

OPENID = ("--authentication-enabled", "--authentication-providers", "openid")
PASSWORD = "open:sesame"


def basic(login):
    return {"Authorization": f"Basic {base64.b64encode(login.encode()).decode()}"}


def data_url(data):
    return f"data:;base64,{base64.b64encode(data).decode()}"


def oauth2(issuer):
    login = {"issuer_url": issuer.url, "client_id": "app", "client_secret": "secret", "audience": AUDIENCE}
    return pulsar.AuthenticationOauth2(json.dumps(login))


@pytest.fixture(scope="module")
def key(tmp_path_factory):
    return SecretKey(tmp_path_factory.mktemp("key"))


@pytest.fixture(scope="module")
def issuer():
    with Issuer() as running:
        yield running


@pytest.fixture(scope="module")
def secured(make_broker, key, issuer):
    """A broker with three providers, named as in Pulsar's broker.conf."""
    classes = ["AuthenticationProviderToken", "AuthenticationProviderBasic", "oidc.AuthenticationProviderOpenID"]
    providers = ",".join(f"org.apache.pulsar.broker.authentication.{name}" for name in classes)
    process = make_broker(arguments=[
        "--authentication-enabled", "--authentication-providers", providers, "--log-level", "trace",
        "--token-secret-key", data_url(key.secret), *issuer.arguments,
        "--basic-auth-conf", data_url(b"ann:" + openssl("passwd", "-apr1", PASSWORD)),
    ]).start()
    yield process
    assert process.stop() == 0


@pytest.fixture
def start(make_broker):
    """Starts brokers that end with the test."""
    started = []

    def start_one(*arguments):
        started.append(make_broker(arguments=arguments, cores=1))
        return started[-1].start()

    yield start_one
    for process in started:
        process.kill()


@pytest.fixture
def tool(vela_binary):
    def run(*arguments):
        return subprocess.run([vela_binary, "tokens", *arguments], capture_output=True, text=True, check=True).stdout

    return run


@pytest.mark.parametrize("lookup", ["url", "admin"])
def test_the_official_client_signs_in_with_each_provider(secured, key, issuer, make_client, topic, lookup):
    logins = [pulsar.AuthenticationToken(key.token("app")), pulsar.AuthenticationBasic("ann", PASSWORD), oauth2(issuer)]
    for number, login in enumerate(logins):
        client = make_client(getattr(secured, lookup), authentication=login)
        consumer = client.subscribe(topic, f"s{number}")
        client.create_producer(topic).send(b"hello")
        assert consumer.receive(60_000).data() == b"hello"


def test_invalid_tokens_are_refused(secured, key, issuer, tmp_path):
    assert connect(secured, key.token("app") + "\n") == "CONNECTED"
    assert accepts(secured, issuer.token("app", iat=int(time.time()) + 30)), "the issuer's clock is a little ahead"
    for why, token in {
        "another key": SecretKey(tmp_path).token("app"),
        "expired": key.token("app", expires_in=-1),
        "no role": key.token(None),
        "unsigned": encode({"alg": "none"}, {"sub": "app"}, lambda _: b""),
        "unknown extension": encode({"alg": "HS256", "crit": ["x"], "x": 1}, {"sub": "app"}, key.sign),
        "another audience": issuer.token("app", aud="other"),
        "another issuer": issuer.token("app", iss=f"{issuer.url}/other"),
        "expired at the issuer": issuer.token("app", exp=1),
        "no time of issue": issuer.token("app", iat=None),
        "a time of issue that is text": issuer.token("app", iat="1"),
        "issued in an hour": issuer.token("app", iat=int(time.time()) + 3600),
        "no expiry": issuer.token("app", exp=None),
        "another token's signature": issuer.token("admin")[:-342] + issuer.token("app")[-342:],
    }.items():
        assert not accepts(secured, token), why
    assert not [path for path in issuer.requests if "other" in path]


def test_wrong_passwords_and_methods_are_refused(secured, key):
    assert status(secured, basic(f"ann:{PASSWORD}")) == 200
    for login in ["ann:open", f"bob:{PASSWORD}", "ann", ""]:
        assert (connect(secured, login, "basic"), status(secured, basic(login))) == ("AuthenticationError", 401)
    for method in ["none", "TOKEN", "tls", "basic"]:
        assert connect(secured, key.token("app"), method) == "AuthenticationError"
        assert status(secured, bearer(key.token("app")) | {"X-Pulsar-Auth-Method-Name": method}) == 401


def test_only_probes_and_scrapes_need_no_credentials(secured):
    for path in ["/status.html", "/metrics", "/metrics/"]:
        assert status(secured, path=path) == 200
    for path in ["/admin/v2/brokers/ready", "/admin/unknown", "/lookup/v2/topic/persistent/public/default/t"]:
        assert status(secured, path=path) == 401
    assert status(secured, path="/admin/v2/tenants/t", method="PUT", data=b"{}") == 401


def test_the_body_of_a_request_without_credentials_is_not_kept(secured):
    with socket.create_connection((secured.host, urllib.parse.urlparse(secured.admin).port), 60) as stranger:
        stranger.sendall(b"GET /status.html HTTP/1.1\r\nHost: x\r\nContent-Length: 1000000\r\n\r\n" + bytes(32_769))
        assert stranger.recv(12) == b"HTTP/1.1 200"


def test_metrics_can_be_closed_and_the_method_required(start, key):
    broker = start(*key.arguments, "--authenticate-metrics-endpoint", "--strict-auth-method")
    token = bearer(key.token("app"))
    named = token | {"X-Pulsar-Auth-Method-Name": "token"}
    assert [status(broker, headers, "/metrics") for headers in ({}, token, named)] == [401, 200, 200]
    assert [status(broker, headers) for headers in (token, named)] == [401, 200]


def test_the_anonymous_role_is_not_for_wrong_credentials(start, key):
    broker = start(*key.arguments, "--anonymous-user-role", "guest")
    assert (connect(broker, "", "none"), status(broker)) == ("CONNECTED", 200)
    assert not accepts(broker, "wrong")


def test_a_certificate_proves_its_common_name(start, key, tmp_path, make_client, topic):
    authority = Authority(tmp_path)
    broker = start(*key.arguments, *authority.broker_arguments(), "--authentication-providers", "token,tls",
                   "--authorization-enabled", "--super-user-roles", "Doe Jane")
    admin, other = authority.issue("Doe Jane"), authority.issue("other")
    login = pulsar.AuthenticationTLS(*admin)
    client = make_client(broker.url_tls, authentication=login, tls_trust_certs_file_path=authority.pem)
    client.create_producer(topic).send(b"hello")
    assert connect(broker, "Doe Jane", "tls") == "AuthenticationError"
    assert [status(broker, tls=authority.context(shown)) for shown in (admin, other, None)] == [200, 401, 401]
    assert status(broker, bearer(key.token("other")), tls=authority.context(admin)) == 401, "the token is asked first"


def test_only_proxies_name_an_original_principal_over_http(start, key):
    broker = start(*key.arguments, "--authorization-enabled", "--super-user-roles=admin,proxy", "--proxy-roles=proxy")
    for role, original, expected in [
        ("proxy", "admin", 200), ("proxy", "app", 401), ("proxy", "", 401), ("proxy", "proxy", 401),
        ("admin", "admin", 200), ("admin", "app", 401), ("app", "admin", 401),
    ]:
        headers = bearer(key.token(role)) | {"X-Original-Principal": original}
        assert status(broker, headers) == expected, (role, original)


def test_bootstrap_asks_for_a_choice_on_an_open_directory_and_never_reopens_by_itself(start, tmp_path):
    broker = start("--data-dir", str(tmp_path))
    command, token = [*broker.command, "--authentication-bootstrap"], tmp_path / "auth/admin.token"

    def is_open_after_restart(*arguments):
        broker.kill()
        broker.command = [*command, *arguments]
        return status(broker.start()) == 200

    with pytest.raises(RuntimeError, match="has been used.*--authentication-enabled=false"):
        is_open_after_restart()
    assert is_open_after_restart("--authentication-enabled=false") and not token.parent.exists()
    assert not is_open_after_restart("--authentication-enabled")
    first = token.read_text()
    assert token.stat().st_mode & 0o777 == 0o600 and first not in broker.log(1000)
    assert is_open_after_restart("--authentication-enabled=false")
    assert not is_open_after_restart() and accepts(broker, first)
    (tmp_path / "auth/secret.key").unlink()
    assert not is_open_after_restart() and not accepts(broker, first) and accepts(broker, token.read_text())


def test_a_bootstrapped_directory_stays_protected_without_the_flag(start, tmp_path):
    data = ("--data-dir", str(tmp_path / "data"))
    start(*data, "--authentication-bootstrap").kill()
    broker = start(*data)
    assert status(broker) == 401 and accepts(broker, (tmp_path / "data/auth/admin.token").read_text())
    broker.kill()
    (tmp_path / "broker.conf").write_text("authenticationEnabled=false\n")
    broker = start(*data, "--conf", str(tmp_path / "broker.conf"))
    assert status(broker) == 200 and "the configuration file has authenticationEnabled=false" in broker.log(1000)


def test_another_provider_makes_nobody_a_super_user_of_a_bootstrapped_broker(start, tmp_path):
    bootstrap = ("--data-dir", str(tmp_path), "--authentication-bootstrap")
    start(*bootstrap).kill()
    with Issuer() as issuer:
        for providers, role, admin_token_gets in [("openid", "admin", 401), ("token,openid", "app", 200)]:
            broker = start(*bootstrap, *OPENID, *issuer.arguments, "--authentication-providers", providers)
            token = issuer.token(role)
            assert (connect(broker, token), status(broker, bearer(token))) == ("CONNECTED", 401)
            assert status(broker, bearer((tmp_path / "auth/admin.token").read_text())) == admin_token_gets
            broker.kill()


def test_expired_tokens_are_refreshed_or_end_the_connection(start, key, make_client, topic):
    with Issuer(lifetime=4) as issuer:
        broker = start(*key.arguments, *issuer.arguments, "--authentication-providers", "token,openid")
        logins = [pulsar.AuthenticationToken(lambda: key.token("app", expires_in=4)), oauth2(issuer)]
        producers = [make_client(broker.url, authentication=login).create_producer(topic) for login in logins]

        def addresses():
            url = f"{broker.admin}/admin/v2/{topic.replace(':/', '')}/stats"
            with urllib.request.urlopen(urllib.request.Request(url, headers=bearer(key.token("app")))) as answer:
                return {publisher["address"] for publisher in json.load(answer)["publishers"]}

        before, static = addresses(), {"auth_method_name": "token", "auth_data": key.token("app", 4).encode()}
        with RawConnection(broker.host, broker.port) as raw:
            raw.connect(feature_flags={"supports_auth_refresh": True}, **static)
            logins_before = broker.metric("pulsar_authentication_success_total")
            raw.expect("AUTH_CHALLENGE", challenge={"auth_method_name": "token", "auth_data": b"PulsarAuthRefresh"})
            raw.send("AUTH_RESPONSE", response=static)
            raw.expect("ERROR", error="AuthenticationError", message="Failed to authenticate")
            raw.expect_closed()
        eventually(lambda: broker.metric("pulsar_authentication_success_total") >= logins_before + 2, "refreshes")
        for producer in producers:
            producer.send(b"still here")
        assert len(before) == 2 and addresses() == before
        assert issuer.requests.count("/token") >= 2


@pytest.mark.parametrize("path, code", [("/status.html", b"200"), ("/ui/no", b"404"), ("/admin/v2/clusters", b"401")])
def test_a_strangers_first_answer_is_the_last(secured, path, code):
    with socket.create_connection((secured.host, urllib.parse.urlparse(secured.admin).port), timeout=20) as stream:
        stream.sendall(f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode() * 2)
        answers = stream.makefile("rb").read().split(b"HTTP/1.1 ")[1:]
    assert [answer[:3] for answer in answers] == [code]


def test_only_who_signs_in_keeps_an_http_connection_beyond_ten_seconds(start, key):
    broker = start(*key.arguments, "--http-server-idle-timeout", "600000")
    address = broker.host, urllib.parse.urlparse(broker.admin).port
    with closing(http.client.HTTPConnection(*address, timeout=60)) as member:
        member.request("GET", "/admin/v2/clusters", headers=bearer(key.token("app")))
        kept, first = member.sock, member.getresponse().read()
        with socket.create_connection(address, timeout=60) as stranger:
            stranger.sendall(b"GET /admin/v2/clus")
            assert stranger.recv(1) == b""
        member.request("GET", "/admin/v2/clusters", headers=bearer(key.token("app")))
        assert (member.sock, member.getresponse().read()) == (kept, first)


def test_an_issuers_keys_are_cached(secured, issuer, tmp_path):
    assert accepts(secured, issuer.token("app"))
    assert not accepts(secured, KeyPair(tmp_path, "ES256").token(iss=issuer.url))
    assert issuer.requests.count("/keys") == 1


def test_keys_rotate_and_outlast_an_outage_of_the_issuer(start):
    with Issuer() as issuer:
        broker = start(*OPENID, *issuer.arguments, "--open-id-cache-refresh-after-write-seconds", "0")
        old, issuer.available = issuer.token("app"), False
        assert (connect(broker, old), status(broker, bearer(old))) == ("ServiceNotReady", 503)
        issuer.available = True
        eventually(lambda: connect(broker, old) == "CONNECTED", "the issuer is back")
        issuer.rotate("ES512")
        new = issuer.token("app")
        eventually(lambda: connect(broker, new) == "CONNECTED", "the new key is fetched")
        assert not accepts(broker, old)
        issuer.available, failed = False, broker.log(1000).count("cannot fetch")
        eventually(lambda: accepts(broker, new) and broker.log(1000).count("cannot fetch") > failed, "a fetch fails")
        assert accepts(broker, new)


def test_keys_come_from_a_file_or_from_a_trusted_https_issuer(start, tmp_path):
    certificate, private, keys = tmp_path / "issuer.pem", tmp_path / "issuer.key", tmp_path / "keys.json"
    openssl(
        "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-subj", "/CN=issuer",
        "-addext", "subjectAltName=DNS:localhost", "-addext", "basicConstraints=CA:FALSE",
        "-out", certificate, "-keyout", private,
    )
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificate, private)
    with Issuer(tls=tls) as issuer:
        token, arguments = issuer.token("app"), (*OPENID, *issuer.arguments)
        keys.write_text(json.dumps(issuer.key_set()))
        assert connect(start(*arguments), token) == "ServiceNotReady"
        assert accepts(start(*arguments, "--open-id-key-set-url", f"file://{keys}"), token)
        assert issuer.requests == []
        assert accepts(start(*arguments, "--open-id-token-issuer-trust-certs-file-path", str(certificate)), token)


@pytest.mark.parametrize("algorithms", ["RS256 RS384 RS512 PS256 PS384 PS512", "ES256", "ES384", "ES512"])
def test_public_keys_verify_what_openssl_and_the_tool_sign(start, tool, tmp_path, algorithms):
    pair = KeyPair(tmp_path, algorithms[:5])
    broker = start(*TOKEN_PROVIDER, "--token-public-key", data_url(pair.public))
    pem = data_url(openssl("pkey", "-in", pair.path, "-pubout"))
    for algorithm in algorithms.split():
        pair.algorithm = algorithm
        assert accepts(broker, pair.token(sub="app")), algorithm
        forged = pair.token(sub="super").rpartition(".")[0] + "." + pair.token(sub="app").rpartition(".")[2]
        assert not accepts(broker, forged), algorithm
        made = tool("create", "-pk", pair.path, "-s", "app", "-a", algorithm)
        assert json.loads(tool("validate", "-pk", pem, made)) == {"sub": "app"}


def test_the_tool_names_the_form_of_a_key_file_that_does_not_fit(tool, key, tmp_path):
    encoded = base64.b64encode(key.secret)
    for content, hint in [
        (key.secret + b"\n", "remove the line end"),
        (key.secret + b"\r\n", "remove the line end"),
        (encoded, "decoded from base64"),
        (encoded + b"\n", "decoded from base64"),
        (bytes(32), "signed with another key"),
    ]:
        (tmp_path / "copy").write_bytes(content)
        with pytest.raises(subprocess.CalledProcessError) as refusal:
            tool("validate", "--secret-key", f"file://{tmp_path}/copy", key.token("app"))
        assert hint in refusal.value.stderr


def test_the_tool_makes_keys_and_tokens(tool, secured, key, tmp_path):
    token = tool("create", "--secret-key", f"file://{key.path}", "--subject", "app", "--expiry-time", "1y").strip()
    assert accepts(secured, token)
    assert json.loads(tool("show", token).split("---")[1]).keys() == {"sub", "exp"}
    for longer in SecretKey(tmp_path, 384), SecretKey(tmp_path, 512):
        tool("validate", "-sk", longer.path, longer.token("app"))

    secret, private, public = tmp_path / "secret", tmp_path / "private", tmp_path / "public"
    tool("create-secret-key", "--output", secret)
    assert (len(secret.read_bytes()), secret.stat().st_mode & 0o777) == (32, 0o600)
    tool("create-key-pair", "--output-private-key", private, "--output-public-key", public)
    assert openssl("pkey", "-inform", "DER", "-in", private, "-pubout", "-outform", "DER") == public.read_bytes()
    for refused in [("create-secret-key", "--output", secret), ("validate", "-sk", secret, token)]:
        with pytest.raises(subprocess.CalledProcessError):
            tool(*refused)


def test_secrets_are_in_no_log_metric_or_dump(secured, key):
    valid, expired = key.token("app"), key.token("app", expires_in=-1)
    assert accepts(secured, valid) and not accepts(secured, expired)
    connect(secured, f"{PASSWORD}:{PASSWORD}", "basic")
    request = urllib.request.Request(f"{secured.admin}/admin/v2/brokers/configuration/runtime", headers=bearer(valid))
    with urllib.request.urlopen(request) as answer:
        shown = answer.read().decode() + secured.http("/metrics") + secured.log(10**6)
    binary, _, *flags = secured.command
    shown += subprocess.check_output([binary, "config", *flags], text=True)
    assert 'reason="Expired"' in shown and "authentication failed: Expired" in shown
    for secret in [valid[-40:], expired[-40:], PASSWORD, *(flag[13:] for flag in flags if flag.startswith("data:"))]:
        assert secret not in shown


def test_an_open_broker_says_so(broker, secured):
    for process, is_open in [(broker, 1), (secured, 0)]:
        assert process.log(10**6).count("authentication is off") == is_open
        assert process.metric("vela_authentication_enabled") == 1 - is_open


@pytest.mark.parametrize(("providers", "arguments", "says"), [
    ("", (), "authenticationProviders is empty"),
    ("", ("--authentication-enabled=false", "--authorization-enabled"), "authenticationEnabled"),
    ("sasl", (), "which Vela does not have"),
    ("token", (), "needs tokenSecretKey or tokenPublicKey"),
    ("token", ("--token-secret-key", data_url(b"short")), "needs at least 32"),
    ("openid", ("--open-id-allowed-audiences=a", "--open-id-allowed-token-issuers=ftp:"), "must begin with https"),
])
def test_a_broker_that_cannot_authenticate_does_not_start(start, providers, arguments, says):
    with pytest.raises(RuntimeError, match=says):
        start("--authentication-enabled", "--authentication-providers", providers, *arguments)


def test_the_bootstrap_flag_wins_over_a_stock_configuration_file(start, tmp_path):
    stock = "authenticationEnabled=false\nauthenticationProviders=\nauthorizationEnabled=false\nsuperUserRoles=\n"
    (tmp_path / "broker.conf").write_text(stock)
    broker = start("--data-dir", str(tmp_path / "data"), "--conf", str(tmp_path / "broker.conf"), "--authentication-bootstrap")
    assert status(broker) == 401 and accepts(broker, (tmp_path / "data/auth/admin.token").read_text())
