"""TLS and authentication together: the official client, vela-client, vela-bench, and the bounds before signing in."""

import contextlib
import http.client
import socket
import ssl
import struct
import subprocess
from urllib.parse import urlparse

import pulsar
import pytest

from certificates import Authority
from harness.polling import eventually
from helpers.oidc_issuer import Issuer
from rawpulsar import RawConnection, frames
from secure_broker import METHODS, secure_broker
from tokens import SecretKey, bearer

pytestmark = pytest.mark.vela_only
SMALL_LOAD = ["--topics", "1", "--connections", "1", "--warmup", "0", "--patience", "60", "--consume"]


@pytest.fixture(scope="module")
def secure(vela_binary):
    with secure_broker(vela_binary) as running:
        # Opened now, so that its time runs out during the other tests.
        with socket.create_connection(("127.0.0.1", urlparse(running.url_tls).port), 60) as running.silent:
            yield running


def flags(broker, method):
    facts = broker.facts
    return ["--url", facts["url"], "--tls-trust-cert-path", facts["ca"], *{
        "tls": ["--tls-certificate-file", facts["certificate"], "--tls-key-file", facts["key"]],
        "token": ["--token", facts["token"]],
        "basic": ["--basic-auth", f"{facts['user']}:{facts['password']}"],
        "oauth2": ["--oauth2-key-file", facts["keyFile"], "--oauth2-audience", facts["audience"]],
        "none": [],
    }[method]]


@pytest.fixture
def run(vela_binary):
    """Runs one of our programs, and returns what it printed."""

    def run_one(program, *arguments, code=0):
        done = subprocess.run([vela_binary.with_name(program), *arguments], capture_output=True, text=True, check=False)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    return run_one


@pytest.mark.parametrize("lookup", ["url", "admin"])
def test_the_role_of_a_certificate_is_its_common_name(secure, make_client, topic, lookup):
    def client(*identity):
        return contextlib.closing(make_client(secure.facts[lookup], tls_trust_certs_file_path=secure.facts["ca"],
                                              authentication=pulsar.AuthenticationTLS(*identity)))

    with client(secure.facts["certificate"], secure.facts["key"]) as app:
        app.create_producer(topic).send(b"hello")
    with client(*secure.authority.issue("other")) as other, pytest.raises(pulsar.PulsarException):
        other.create_producer(topic)


@pytest.mark.parametrize("method", METHODS)
def test_our_programs_sign_in(secure, run, topic, method):
    run("vela-client", "produce", topic, "-m", "hello", *flags(secure, method))
    before = secure.issuer.requests.count("/token")
    run("vela-bench", "publish", "--topic-prefix", topic, *SMALL_LOAD, "--duration", "0.3", "--size", "40000",
        "--window", "8", *flags(secure, method))
    assert secure.issuer.requests.count("/token") - before == (method == "oauth2"), "connections share a token"


def test_our_programs_say_why_they_are_refused(secure, run, topic, tmp_path):
    key_file = tmp_path / "key.json"
    key_file.write_text('{"client_id": "app", "client_secret": "mistyped"}')
    authority, tls = Authority(tmp_path), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(*authority.issue("issuer"))
    with Issuer(tls=tls) as issuer:
        oauth2 = ["--oauth2-key-file", key_file, "--oauth2-issuer-url", issuer.url]
        for more, why in [([], "Failed to authenticate"), (oauth2, "UnknownIssuer"),
                          ([*oauth2, "--oauth2-trust-cert-path", authority.pem], "invalid_client")]:
            for command in (["vela-client", "produce", topic, "-m", "hello"], ["vela-bench", "idle"]):
                said = run(*command, *flags(secure, "none"), *more, code=1)
                assert why in said and "mistyped" not in said


def test_our_programs_name_a_wrong_scheme_and_an_empty_token_file(secure, run, topic, tmp_path):
    (tmp_path / "token").write_text("\n")
    plain = ["--url", secure.url_tls.replace("pulsar+ssl", "pulsar")]
    empty = [*flags(secure, "none"), "--token", f"file://{tmp_path}/token"]
    for command in (["vela-client", "produce", topic, "-m", "hello", "--operation-timeout", "1h"], ["vela-bench", "idle"]):
        assert "write the URL with pulsar+ssl://" in run(*command, *plain, code=1)
        assert "token is empty" in run(*command, *empty, code=1)


def test_our_programs_refresh_their_tokens(vela_binary, topic):
    with contextlib.ExitStack() as stack:
        started = []
        for program, *arguments in [
            ["vela-client", "consume", topic, "-s", "sub"],
            ["vela-bench", "publish", *SMALL_LOAD, "--rate", "10", "--duration", "120"],
            ["vela-bench", "idle", "--connections", "2", "--hold", "120"],
        ]:
            broker = stack.enter_context(secure_broker(vela_binary, expiring=True))
            command = [vela_binary.with_name(program), *arguments, *flags(broker, "oauth2")]
            process = stack.enter_context(subprocess.Popen(command))
            stack.callback(process.kill)
            started.append((broker, process))
        for broker, process in started:
            broker.await_refresh()
            assert process.poll() is None


def test_a_silent_handshake_runs_out_of_time(secure):
    assert secure.silent.recv(1) == b""
    assert secure.metric("vela_unauthenticated_timeouts_total") == 1


def test_large_frames_are_for_those_who_have_signed_in(secure, topic):
    with RawConnection(secure.host, secure.port) as raw:
        raw.write(struct.pack(">II", 40 * 1024, 100))
        # Sooner than its time would be over.
        raw.expect_closed(8)
    with RawConnection(secure.host, secure.port) as raw:
        raw.write(frames.command_frame("CONNECT", client_version="x" * 30_000, protocol_version=21,
                                       auth_method_name="token", auth_data=secure.facts["token"].encode())
                  + frames.command_frame("PRODUCER", topic=topic, producer_id=1, request_id=1)
                  + frames.send_frame(frames.entry_bytes(bytes(1 << 20), "none"), producer_id=1, sequence_id=0))
        raw.expect("SEND_RECEIPT", skip=("CONNECTED", "PRODUCER_SUCCESS"))


def test_only_connections_that_have_not_signed_in_make_room(make_broker, tmp_path):
    key = SecretKey(tmp_path)
    broker = make_broker(arguments=[*key.arguments, "--max-unauthenticated-connections", "4"]).start()
    web_port = urlparse(broker.admin).port

    def sign_in():
        raw, web = RawConnection(broker.host, broker.port), http.client.HTTPConnection(broker.host, web_port)
        raw.connect(auth_method_name="token", auth_data=key.token("app").encode())
        use(raw, web)
        return raw, web

    def use(raw, web):
        raw.expect_alive()
        web.request("GET", "/admin/v2/clusters", headers=bearer(key.token("app")))
        assert web.getresponse().read() == b'["standalone"]'

    earlier = sign_in()
    silent = [socket.create_connection((broker.host, port), 8) for port in (broker.port, web_port) * 10]
    later = sign_in()
    assert all(each.recv(1) == b"" for each in silent[:14])
    use(*earlier)
    for each in [*silent, *earlier, *later]:
        each.close()
    eventually(lambda: broker.metric("vela_unauthenticated_connections") == 0)
    assert broker.stop() == 0
