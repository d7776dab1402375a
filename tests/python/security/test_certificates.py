"""Which client certificates the broker accepts, and what it says about the validity of its own."""

import http.client
import http.server
import ssl
import subprocess
import threading
import time
from urllib.parse import urlparse

import pytest

from certificates import Authority
from harness.polling import LIMIT_SECONDS, eventually
from tokens import openssl

pytestmark = pytest.mark.vela_only
CURVES = ["P-256", "P-384", "P-521"]
EXPIRY = "vela_tls_certificate_expiry_timestamp_seconds"


def curve(name):
    return ["ec", "-pkeyopt", f"ec_paramgen_curve:{name}"]


def make(directory, name, kind, issuer=None, digest="sha256", server=None):
    """The files of a certificate and its key. Without an issuer it is self-signed, and an authority unless it names a server."""
    pem, key = (str(directory / f"{name}.{ending}") for ending in ("pem", "key"))
    signer = ["-CA", issuer[0], "-CAkey", issuer[1], f"-{digest}"] if issuer else []
    address = ["-addext", f"subjectAltName={server}"] if server else []
    openssl("req", "-x509", "-config", "/dev/null", "-noenc", "-subj", f"/CN={name}", "-newkey", *kind, *signer, *address,
            "-addext", f"basicConstraints=critical,CA:{str(not issuer and not server).lower()}", "-keyout", key, "-out", pem)
    return pem, key


def with_validity(identity, start, end):
    """Signs a certificate again with its own key, valid between two times of the form YYYYMMDDHHMMSSZ."""
    pem, key = identity
    for ending, text in {
        "index": "",
        "conf": f"[ca]\ndefault_ca=a\n[a]\ndatabase={pem}.index\nserial={pem}.serial\nrand_serial=yes\npolicy=p\n"
                "x509_extensions=x\n[p]\ncommonName=supplied\n[x]\nbasicConstraints=CA:true\n",
    }.items():
        with open(f"{pem}.{ending}", "w") as file:
            file.write(text)
    openssl("x509", "-x509toreq", "-in", pem, "-key", key, "-out", f"{pem}.csr")
    openssl("ca", "-batch", "-selfsign", "-notext", "-config", f"{pem}.conf", "-md", "sha256", "-keyfile", key,
            "-in", f"{pem}.csr", "-startdate", start, "-enddate", end, "-outdir", pem.rpartition("/")[0], "-out", pem)
    return identity


@pytest.fixture
def authority(tmp_path):
    return Authority(tmp_path)


@pytest.fixture
def trusting(make_broker, authority, tmp_path):
    """Starts a broker that signs clients in by certificate, with these certificates in its trust file."""
    started = []

    def start(*identities):
        trust = tmp_path / "trust.pem"
        trust.write_bytes(b"".join(openssl("x509", "-in", pem) for pem, _ in identities))
        arguments = [*authority.broker_arguments()[:-1], str(trust), "--authentication-enabled",
                     "--authentication-providers", "tls"]
        started.append(make_broker(cores=1, arguments=arguments).start())
        return started[-1]

    yield start
    for broker in started:
        broker.kill()


def signs_in(broker, authority, identity, version=ssl.TLSVersion.TLSv1_3):
    context = authority.context(identity)
    context.maximum_version = version
    web = http.client.HTTPSConnection("localhost", urlparse(broker.admin_tls).port, context=context, timeout=LIMIT_SECONDS)
    try:
        web.request("GET", "/admin/v2/clusters")
        return web.getresponse().status == 200
    except (ssl.SSLError, ConnectionError):
        return False
    finally:
        web.close()


@pytest.mark.parametrize("name", CURVES)
def test_an_authority_may_sign_with_any_curve_and_hash(trusting, authority, tmp_path, name):
    (tmp_path / "other").mkdir()
    issuer, namesake = (make(place, "issuer", curve(name)) for place in (tmp_path, tmp_path / "other"))
    broker = trusting(issuer)
    for digest in ("sha256", "sha384", "sha512"):
        assert signs_in(broker, authority, make(tmp_path, "app", curve("P-256"), issuer, digest)), digest
        assert not signs_in(broker, authority, make(tmp_path, "app", curve("P-256"), namesake, digest)), digest
    assert "are refused" not in broker.log()


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_a_client_key_may_be_on_any_curve(trusting, authority, tmp_path, version):
    issuer = (authority.pem, authority.key)
    broker = trusting(issuer)
    for name in CURVES:
        assert signs_in(broker, authority, make(tmp_path, "app", curve(name), issuer), version), name


def test_a_self_signed_certificate_counts_while_it_is_valid_and_in_the_trust_file(trusting, authority, tmp_path):
    (tmp_path / "other").mkdir()
    listed, namesake = (make(place, "app", curve("P-256")) for place in (tmp_path, tmp_path / "other"))
    expired = with_validity(make(tmp_path, "old", curve("P-256")), "20190101000000Z", "20200101000000Z")
    broker = trusting(listed, expired)
    assert [signs_in(broker, authority, each) for each in (listed, namesake, expired)] == [True, False, False]


@pytest.mark.parametrize("with_issuer", [False, True])
def test_a_trusted_certificate_that_is_no_authority_admits_only_its_holder(trusting, authority, tmp_path, with_issuer):
    issuer = make(tmp_path, "issuer", curve("P-256"))
    listed = make(tmp_path, "app", curve("P-256"), issuer)
    forged, sibling = (make(tmp_path, name, curve("P-256"), signer) for name, signer in [("admin", listed), ("other", issuer)])
    broker = trusting(listed, *[issuer] * with_issuer)
    assert [signs_in(broker, authority, each) for each in (listed, forged, sibling)] == [True, False, with_issuer]


def test_a_client_certificate_of_version_1_is_refused_with_the_remedy_in_the_log(trusting, authority, tmp_path):
    pem, key = make(tmp_path, "app", curve("P-256"))
    # OpenSSL writes version 1 for a certificate without extensions; from 3.2 on only if it is asked to.
    ask = [] if openssl("version").split()[1].startswith((b"3.0.", b"3.1.")) else ["-x509v1"]
    openssl("req", "-x509", *ask, "-config", "/dev/null", "-subj", "/CN=app", "-key", key,
            "-CA", authority.pem, "-CAkey", authority.key, "-out", pem)
    broker = trusting((authority.pem, authority.key))
    assert not signs_in(broker, authority, (pem, key))
    eventually(lambda: "must be issued again as version 3" in broker.log())


def test_an_authority_with_an_unsupported_key_is_named_at_the_start(trusting, tmp_path):
    kinds = [["rsa:2048"], ["rsa:1024"], ["ed25519"], ["ed448"], curve("secp256k1")]
    log = trusting(*(make(tmp_path, f"ca{number}", kind) for number, kind in enumerate(kinds))).log()
    assert [number for number in range(1, 6) if f"clients of certificate {number} are refused" in log] == [2, 4, 5]


def test_an_expired_certificate_is_reported_until_it_is_renewed(make_broker, authority, tmp_path):
    arguments = [*authority.broker_arguments(), "--tls-cert-refresh-check-duration-sec", "1"]
    with_validity((str(tmp_path / "broker.pem"), str(tmp_path / "broker.key")), "20190101000000Z", "20200101000000Z")
    broker = make_broker(cores=1, arguments=arguments).start()
    warning = "broker.pem expired at 2020-01-01T00:00:00Z"
    assert warning in broker.log()
    assert broker.metric(EXPIRY) == 1_577_836_800
    eventually(lambda: broker.log().count(warning) > 1)
    authority.issue("broker")
    eventually(lambda: broker.metric(EXPIRY) > time.time())
    broker.kill()


def test_the_certificate_of_the_chain_that_expires_first_counts(make_broker, authority, tmp_path):
    arguments = authority.broker_arguments()
    old, _ = with_validity(make(tmp_path, "old", curve("P-256")), "20190101000000Z", "20200101000000Z")
    with open(tmp_path / "broker.pem", "ab") as chain:
        chain.write(openssl("x509", "-in", old))
    broker = make_broker(cores=1, arguments=arguments).start()
    assert "certificate 2 of" in broker.log() and "certificate 1 of" not in broker.log()
    assert broker.metric(EXPIRY) == 1_577_836_800
    broker.kill()


class EmptyBucket(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        body = b"<ListBucketResult></ListBucketResult>"
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


def list_backups(vela_binary, tmp_path, certificate, **trust):
    """What `vela restore --list` says about an empty bucket whose server has this certificate and key."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*certificate)
    with http.server.HTTPServer(("127.0.0.1", 0), EmptyBucket) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        variables = {"AWS_ENDPOINT_URL": f"https://127.0.0.1:{server.server_port}", "AWS_ACCESS_KEY_ID": "test",
                     "AWS_SECRET_ACCESS_KEY": "test", **trust}
        ended = subprocess.run([vela_binary, "restore", "--list", "--storage-url", "s3://bucket/prefix"], env=variables,
                               cwd=tmp_path, capture_output=True, text=True, timeout=LIMIT_SECONDS, check=False)
        server.shutdown()
    return ended.stderr


@pytest.mark.parametrize(("bundle", "outcome"), [("ca.pem", "there is no backup"), ("damaged.pem", "UnknownIssuer")])
def test_aws_ca_bundle_is_trusted_and_a_damaged_one_is_ignored(vela_binary, authority, tmp_path, bundle, outcome):
    (tmp_path / "damaged.pem").write_text("-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n")
    assert outcome in list_backups(vela_binary, tmp_path, authority.issue("bucket"), AWS_CA_BUNDLE=str(tmp_path / bundle))


@pytest.mark.parametrize("variable", ["AWS_CA_BUNDLE", "SSL_CERT_FILE"])
def test_a_trusted_certificate_that_is_no_authority_admits_only_its_own_bucket(vela_binary, tmp_path, variable):
    own = make(tmp_path, "own", curve("P-256"), server="IP:127.0.0.1")
    other = make(tmp_path, "other", curve("P-256"), server="DNS:other.example")
    issued = make(tmp_path, "issued", curve("P-256"), other, server="IP:127.0.0.1")
    assert "there is no backup" in list_backups(vela_binary, tmp_path, own, **{variable: own[0]})
    assert "UnknownIssuer" in list_backups(vela_binary, tmp_path, issued, **{variable: other[0]})
