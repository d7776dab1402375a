"""Access fails closed: the address that a broker listens on, its host names, incomplete settings, and names in metrics."""

import ipaddress
import re
import subprocess
import sys
import urllib.request
from pathlib import Path
from urllib.parse import urlparse

import pytest

from certificates import Authority
from harness.children import run
from harness.polling import eventually
from helpers.metric_samples import Scrape
from helpers.secured import TOPIC, secured_broker
from helpers.signing_in import accepts, status
from tokens import KeyPair, SecretKey, bearer

pytestmark = pytest.mark.restart
BOOTSTRAP = "--authentication-bootstrap"
OWN_NETWORK = ["unshare", "--map-root-user", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
ASK = """import http.client, sys
connection = http.client.HTTPConnection("127.0.0.1", int(sys.argv[1]), timeout=60)
connection.request("GET", "/admin/v2/clusters", headers={"Host": "pulsar.example"})
print(connection.getresponse().status)"""


@pytest.fixture
def restart(make_broker):
    """Starts a broker on the same directory each time, with only these flags."""
    broker = make_broker(cores=1, arguments=["--segment-size-mb=8"])
    command = broker.command

    def start(*flags):
        broker.kill()
        broker.command = [*command, *flags]
        return broker.start()

    start.data = broker.data
    return start


def listening(pid):
    """The IPv4 address of each port that is open in the network namespace of a process."""
    rows = [line.split() for line in Path(f"/proc/{pid}/net/tcp").read_text().splitlines()[1:]]
    return [str(ipaddress.ip_address(bytes.fromhex(row[1][:8])[::-1])) for row in rows if row[3] == "0A"]


@pytest.mark.parametrize(("flags", "address", "foreign_host_gets", "says"), [
    ((), "127.0.0.1", "403", "To accept remote clients, start with --bind 0.0.0.0"),
    (("--advertised-address=localhost",), "127.0.0.1", "403", "only this machine"),
    (("--advertised-address=broker.example",), "0.0.0.0", "200", "anyone who can reach"),
    (("--conf={folder}/broker.conf",), "0.0.0.0", "200", "anyone who can reach"),
    ((BOOTSTRAP,), "0.0.0.0", "401", "authentication is on"),
    ((BOOTSTRAP, "--authorization-enabled=false", "--anonymous-user-role=guest"), "127.0.0.1", "403", "anonymousUserRole has full access"),
])
def test_all_ports_are_local_unless_an_address_is_named_or_clients_sign_in(make_broker, tmp_path, flags, address, foreign_host_gets, says):
    if subprocess.run([*OWN_NETWORK, "true"], check=False).returncode != 0:
        pytest.skip("needs a private network namespace")
    (tmp_path / "broker.conf").write_text("bindAddress=0.0.0.0\nauthenticationEnabled=false\n")
    more = [flag.format(folder=tmp_path) for flag in flags]
    broker = make_broker(cores=1, arguments=[*Authority(tmp_path).broker_arguments(), "--core-ports", "--segment-size-mb=8", *more])
    broker.command = [*OWN_NETWORK, *(word for word in broker.command if word not in ("--bind", "127.0.0.1"))]
    assert listening(broker.start().pid) == [address] * 5
    inside = ["nsenter", f"--target={broker.pid}", "--user", "--net", "--preserve-credentials"]
    assert run(*inside, sys.executable, "-c", ASK, str(urlparse(broker.admin).port)).strip() == foreign_host_gets
    assert says in broker.log()


def test_a_local_broker_without_authentication_serves_only_its_own_names(restart):
    broker = restart("--advertised-listeners=out:http://proxy.example:80", "--http-allowed-origins=https://console.example")
    for host in ("localhost:1", "127.0.0.1", "[::1]:8080", "proxy.example", "console.example"):
        assert status(broker, {"Host": host}) == 200, host
    rebound = {"Host": "rebound.example:8080", "X-Forwarded-Host": "localhost"}
    for headers in (rebound, rebound | {"Origin": "http://rebound.example:8080", "Sec-Fetch-Site": "same-origin"}):
        for path in ("/admin/v2/clusters", "/metrics", "/ui/", "/ws/v2/reader/persistent/public/default/t"):
            assert status(broker, headers, path) == 403, path
        assert status(broker, headers, "/admin/v2/namespaces/public/default", method="DELETE") == 403
    assert "public/default" in broker.http("/admin/v2/namespaces/public")


def test_incomplete_settings_stop_the_start_unless_their_feature_is_turned_off(restart, tmp_path):
    half = ("--authentication-providers=token", f"--token-secret-key={SecretKey(tmp_path).path}", "--super-user-roles=admin")
    stock = tmp_path / "broker.conf"
    stock.write_text("authenticationEnabled=false\nauthorizationEnabled=false\nauthenticateOriginalAuthData=false\n")
    for flags, says in [
        (half, "authenticationProviders, tokenSecretKey, superUserRoles would have no effect, because authenticationEnabled"),
        ((*half, f"--conf={stock}"), "because authenticationEnabled"),
        ((*half, "--authentication-enabled"), "superUserRoles would have no effect, because authorizationEnabled"),
        ((*half[:2], "--authentication-enabled", BOOTSTRAP), "every authenticated client would have full access"),
    ]:
        with pytest.raises(RuntimeError, match=says + r".*\n$"):
            restart(*flags)
    assert not restart.data.exists()
    broker = restart(*half, "--authentication-enabled=false")
    assert status(broker) == 200 and "turned their feature off: authenticationProviders" in broker.log()
    assert status(restart(f"--conf={stock}")) == 200


def test_the_bootstrap_of_a_package_does_not_yield_silently_to_a_stock_file(restart, tmp_path, monkeypatch):
    stock = tmp_path / "broker.conf"
    stock.write_text("authenticationEnabled=false\n")
    monkeypatch.setenv("VELA_AUTHENTICATION_BOOTSTRAP", "true")
    with pytest.raises(RuntimeError, match="the configuration file has authenticationEnabled=false"):
        restart(f"--conf={stock}")
    monkeypatch.setenv("VELA_AUTHENTICATION_ENABLED", "false")
    assert status(restart(f"--conf={stock}")) == 200


def test_the_bootstrap_of_a_package_does_not_leave_authorization_off_silently(restart, tmp_path, monkeypatch):
    monkeypatch.setenv("VELA_AUTHENTICATION_BOOTSTRAP", "true")
    own = ("--authentication-enabled", "--authentication-providers=token", f"--token-secret-key={SecretKey(tmp_path).path}")
    with pytest.raises(RuntimeError, match="every authenticated client would have full access"):
        restart(*own)
    assert status(restart(*own, "--authorization-enabled=false")) == 401


def test_a_refused_start_leaves_no_key(restart):
    refused = ("--authentication-enabled", BOOTSTRAP, "--tls-protocols=TLSv1.3")
    with pytest.raises(RuntimeError, match="no port has TLS"):
        restart(*refused)
    assert not restart.data.exists()
    restart()
    with pytest.raises(RuntimeError, match="no port has TLS"):
        restart(*refused)
    assert not (restart.data / "auth").exists() and status(restart()) == 200


@pytest.mark.parametrize("kind", ["secret", "public"])
def test_no_key_is_generated_in_place_of_a_forgotten_one(restart, tmp_path, kind):
    key, pair, spare = SecretKey(tmp_path), KeyPair(tmp_path, "ES256"), SecretKey(tmp_path)
    (tmp_path / "public").write_bytes(pair.public)
    path, token = (key.path, key.token("admin")) if kind == "secret" else (tmp_path / "public", pair.token(sub="admin"))
    own = f"--token-{kind}-key={path}"
    restart(BOOTSTRAP, own)
    for flags in ((BOOTSTRAP,), ()):
        with pytest.raises(RuntimeError, match=r"Key was set at the last start.*\n$"):
            restart(*flags)
    assert list((restart.data / "auth").iterdir()) == []
    # The record in the metadata store decides where its copy cannot.
    (restart.data / "settings-record").unlink()
    for flags in ((), (f"--token-alternate-secret-key={spare.path}",)):
        with pytest.raises(RuntimeError, match=r"tokenSecretKey was \".*\n$"):
            restart(*flags)
    assert accepts(restart(own), token)
    broker = restart(f"--token-alternate-{kind}-key={path}")
    assert accepts(broker, token) and accepts(broker, (restart.data / "auth/admin.token").read_text())


def test_a_scrape_without_credentials_gets_totals_but_no_names(make_broker, tmp_path):
    flags = ("--anonymous-user-role=guest", *(f"--expose-{kind}-level-metrics-in-prometheus" for kind in ("consumer", "producer")))
    with secured_broker(make_broker, tmp_path, *flags) as secured, secured.connect("super") as connection:
        def scrape(headers):
            with urllib.request.urlopen(urllib.request.Request(f"{secured.process.admin}/metrics", headers=headers), timeout=60) as answer:
                return answer.read().decode()

        connection.producer(TOPIC)
        connection.publish(b"waiting")
        # A cluster without an address, so that its replicator is disconnected.
        secured.do("PUT", "/admin/v2/clusters/faraway", {})
        secured.do("PUT", "/admin/v2/tenants/geo", {"allowedClusters": ["standalone", "faraway"]})
        secured.do("PUT", "/admin/v2/namespaces/geo/ns", {"replication_clusters": ["standalone", "faraway"]})
        secured.do("PUT", "/admin/v2/persistent/geo/ns/t")
        token = bearer(secured.token("prometheus"))
        eventually(lambda: Scrape(scrape({})).of("pulsar_replication_disconnected_count") == 1)
        eventually(lambda: Scrape(scrape(token)).of("pulsar_subscription_back_log", topic=TOPIC, subscription="sub") == 1)
        # No provider verifies the last two.
        for headers in ({}, {"Authorization": "Basic YTpi"}, token | {"X-Pulsar-Auth-Method-Name": "none"}):
            text = scrape(headers)
            assert not re.search(r'sec/ns|public/default|faraway|[{,](namespace|topic|subscription|producer_name|consumer_name)="', text)
            totals = Scrape(text)
            assert [totals.of(f"pulsar_{name}") for name in ("broker_msg_backlog", "producers_count", "in_messages_total")] == [1, 1, 1]
            assert totals.of("pulsar_msg_backlog", remote_cluster="local") == 1
            assert totals.of("pulsar_subscription_blocked_on_unacked_messages") == 0
            assert all(len(series) == len({str(labels) for labels, _ in series}) for series in totals.samples.values())
        assert secured.call("expired", "GET", "/metrics")[0] == 401


def test_the_anonymous_role_does_not_open_closed_metrics(restart, tmp_path):
    key = SecretKey(tmp_path)
    broker = restart(*key.arguments, "--authenticate-metrics-endpoint", "--anonymous-user-role=guest")
    assert [status(broker, headers, "/metrics") for headers in ({}, bearer(key.token("a")))] == [401, 200]
