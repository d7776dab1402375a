"""docs/production.md as it is printed, with an application connected. The tests share one installation."""

import http.client
import json
import os
import re
import signal
import socket
import ssl
import time
from base64 import b64decode
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
import yaml

from application import Application
from certificates import Authority
from control_plane import ControlPlane
from harness.manual import commands, run_script
from harness.minio import ACCESS_KEY, REGION, SECRET_KEY, Bucket, Minio
from harness.polling import eventually
from harness.ports import HOST
from harness.postgres import Postgres
from harness.programs import ROOT
from node import API, Node

VELA = Path(os.environ["VELA_BIN"])
SECTIONS = dict(each.split("\n", 1) for each in re.split(r"(?m)^##+ ", (ROOT / "docs/production.md").read_text()))
ISSUE = re.search(r"openssl req(.*\\\n)*.*", SECTIONS["3. Create three Secrets"])[0]
#: Shorter waits than in production, and a lease that a busy machine can keep.
PACE = {"tlsCertRefreshCheckDurationSec": 1, "journalDatabaseRetrySeconds": 2, "metadataStoreSessionTimeoutMillis": 10_000}


def blocks(heading, language):
    return re.findall(rf"(?s)```{language}\n.*?```", SECTIONS[heading])


class Site:
    """The stores of step 1, a node, and the folder in which the reader works."""

    def __init__(self, plane, folder, stack):
        self.plane, self.folder, self.authority = plane, folder, Authority(folder)
        pem, key = self.authority.issue("stores", hosts="DNS:db.example")
        self.minio = stack.enter_context(Minio(folder / "minio"))
        Bucket(self.minio.port, "my-bucket")
        self.database = Postgres(folder / "postgres", 1, tls=(pem, key))
        self.database.primary.port = 5432
        stack.enter_context(self.database).primary.sql("drop database vela", "drop user vela", database="postgres")
        self.node = Node(plane, VELA, folder / "node", stack)
        Path(plane.variables["HOME"], "vela").symlink_to(ROOT)

    def shell(self, script):
        variables = self.plane.variables
        script = re.sub(r"kubectl -n vela exec (?:-it )?(\S+) --", lambda found: self.node.pods[found[1]].exec, script)
        return run_script(script, self.folder, variables | {"PATH": f"{VELA.parent}:{variables['PATH']}"})

    def follow(self, heading, block=None):
        examples = {"BUCKET-KEY": ACCESS_KEY, "BUCKET-SECRET": SECRET_KEY,
                    "eu-central-1": f"{REGION}\nAWS_ENDPOINT_URL=http://{HOST}:{self.minio.port}"}
        return self.shell(commands(SECTIONS[heading] if block is None else blocks(heading, "sh")[block], examples))

    def sql(self, heading, block=0):
        self.database.primary.sql(*blocks(heading, "sql")[block].splitlines()[1:-1], database="postgres")

    def edit(self, name, old, new):
        text = (self.folder / name).read_text()
        assert old in text
        (self.folder / name).write_text(text.replace(old, new))

    @property
    def pods(self):
        return [pod for _, pod in sorted(self.node.pods.items())]

    def call(self, pod, method, path, token=None):
        token = (self.folder / "admin.token").read_text() if token is None else token
        with closing(http.client.HTTPSConnection(pod.host, 8443, timeout=60, context=self.authority.context())) as connection:
            connection.request(method, path, headers={"Authorization": f"Bearer {token.strip()}"} if token else {})
            answer = connection.getresponse()
            return answer.status, answer.read().decode()

    def metric(self, name):
        """Of each pod that is ready."""
        pages = [self.call(pod, "GET", "/metrics", "")[1] for pod in self.pods if pod.is_ready]
        return [float(value) for page in pages for value in re.findall(rf"(?m)^{name} (\S+)", page)]

    def settle(self):
        eventually(lambda: self.metric("vela_journal_store_in_use") == [1, 1, 1], "all journals are in PostgreSQL", pause=0.5)
        eventually(lambda: min(self.metric("vela_cluster_shards_owned")) > 10, "all brokers have shards", 120, pause=0.5)

    def await_certificate(self):
        issued = (self.folder / "tls.crt").read_text()
        eventually(lambda: {ssl.get_server_certificate((pod.address, 8443)) for pod in self.pods} == {issued}, "all serve it", pause=0.5)
        return issued

    def replace_last_pod(self):
        old = self.pods[-1]
        self.shell(f"kubectl -n vela delete pod {old.name}")
        eventually(lambda: (new := self.node.pods.get(old.name, old)) is not old and new.passes("liveness"), "a successor runs", pause=0.5)

    def roll(self, heading, block):
        """Follows commands that must replace each pod once, after a clean stop."""
        self.node.exit_codes.clear()
        self.follow(heading, block)
        assert self.node.exit_codes == [0, 0, 0]


@pytest.fixture(scope="module")
def installation(tmp_path_factory):
    with ExitStack() as stack:
        site = Site(ControlPlane(tmp_path_factory.mktemp("plane"), stack), tmp_path_factory.mktemp("site"), stack)
        site.sql("1. Provide the stores")
        site.follow("3. Create three Secrets")
        values = yaml.safe_load((ROOT / "deploy/helm/vela/values-production.yaml").read_text())
        values["broker"]["configData"] |= PACE
        values["broker"]["cluster"]["minReadySeconds"] = 3
        (site.folder / "vela.yaml").write_text(yaml.safe_dump(values))
        assert "WARNING" not in site.follow("4. Install the chart")
        site.node.expose("vela-broker")
        site.follow("5. Check it")
        site.follow("6. Let an application in")
        site.application = Application("pulsar+ssl://vela-broker.vela:6651", site.folder / "ca.pem", site.folder / "checkout.token", stack)
        yield site


@pytest.fixture
def site(installation):
    installation.settle()
    yield installation
    installation.application.check()
    installation.settle()


def test_each_broker_serves_all_topics_and_only_with_tls_and_a_token(site):
    report = site.follow("5. Check it")
    assert all(f"The journal of {pod.host}:8443 is in postgres://" in report for pod in site.pods)
    made = {f"persistent://public/default/made-{number}": site.pods[number % 3] for number in range(16)}
    for topic, pod in made.items():
        assert site.call(pod, "PUT", f"/admin/v2/{topic.replace('://', '/')}") == (204, "")
    for pod in site.pods:
        assert made.keys() <= set(json.loads(site.call(pod, "GET", "/admin/v2/persistent/public/default")[1]))
        for token in ("", (site.folder / "checkout.token").read_text()):
            assert site.call(pod, "GET", "/admin/v2/tenants", token)[0] == 401
        for port in (6650, 8080):
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection((pod.address, port))


def test_the_monitor_leads_to_the_metrics_of_each_pod(site):
    [endpoint] = json.loads(site.shell("kubectl -n vela get servicemonitor vela-broker -o json"))["spec"]["endpoints"]
    name, source = endpoint["tlsConfig"]["serverName"], endpoint["tlsConfig"]["ca"]["secret"]
    authority = site.plane.call("GET", f"{API}/secrets/{source['name']}")["data"][source["key"]]
    (site.folder / "monitor.pem").write_bytes(b64decode(authority))
    secret = endpoint["authorization"]["credentials"]
    token = b64decode(site.plane.call("GET", f"{API}/secrets/{secret['name']}")["data"][secret["key"]]).decode()
    assert any('namespace="public/default"' in site.call(pod, "GET", "/metrics", token)[1] for pod in site.pods)
    for pod in site.pods:
        target = f"{name}:{pod.port(endpoint['port'])}"
        page = site.shell(f"curl -sSf --cacert monitor.pem --resolve {target}:{pod.address} https://{target}{endpoint['path']}")
        assert "\nvela_cluster_brokers 3\n" in page and "public/default" not in page


def test_a_new_certificate_is_served_without_a_restart(site):
    pods, old = site.pods, (site.folder / "tls.crt").read_text()
    site.shell(ISSUE)
    site.follow("The certificate")
    assert site.await_certificate() != old and site.pods == pods


def test_the_check_reports_a_wrong_password(site):
    def change(old, new):
        site.edit("credentials.env", old, new)
        site.follow("The password of the database")

    change("PASSWORD", "MISTYPED")
    eventually(lambda: "password authentication failed" in site.follow("5. Check it"), lambda: site.follow("5. Check it"), pause=1)
    change("MISTYPED", "PASSWORD")


def test_the_check_reports_a_certificate_without_the_names_of_the_pods(site):
    site.shell(ISSUE.replace("headless", "mistyped"))
    site.follow("The certificate")
    site.replace_last_pod()
    eventually(lambda: "certificate must be for that name" in site.follow("5. Check it"), lambda: site.follow("5. Check it"), pause=1)
    assert [pod.passes("readiness") for pod in site.pods] == [True, True, False]
    site.shell(ISSUE)
    site.follow("The certificate")
    site.await_certificate()


def test_a_lost_broker_is_taken_over_after_the_database_has_new_credentials(site):
    heading, pods = "The password of the database", site.pods
    site.sql(heading)
    eventually(lambda: site.metric("vela_journal_store_in_use") == [0, 0, 0], "all journals have left the database", pause=0.5)
    site.edit("credentials.env", "DATABASE-PASSWORD", "NEW-PASSWORD")
    site.follow(heading)
    site.settle()
    assert site.pods == pods
    site.roll("The keys of the bucket", 0)
    site.settle()
    site.application.check()
    lost = site.pods[1]
    lost.process.kill()
    eventually(lambda: not lost.is_ready and sum(site.metric("vela_cluster_shards_owned")) == 64, "the others have all shards", pause=0.5)
    site.application.check()
    site.shell(f"kubectl -n vela delete pod {lost.name}")


def test_a_new_token_key_replaces_the_old_one(site):
    def statuses(token):
        return [site.call(pod, "GET", "/admin/v2/tenants", token)[0] for pod in site.pods]

    old = (site.folder / "admin.token").read_text()
    site.roll("The token key", 0)
    for role in ("admin", "checkout"):
        site.shell(f"vela tokens create --secret-key secret-2.key --subject {role} > new.token; mv new.token {role}.token")
    new = (site.folder / "admin.token").read_text()
    assert statuses(old) == statuses(new) == [200] * 3
    site.roll("The token key", 1)
    assert (statuses(old), statuses(new)) == ([401] * 3, [200] * 3)


def test_an_upgrade_and_the_way_back(site):
    site.edit("vela.yaml", "TAG", "NEXT")
    for block, tag in enumerate(("NEXT", "TAG")):
        site.roll("Upgrading", block)
        assert [pod.container["image"] for pod in site.pods] == [f"registry.example/vela:{tag}"] * 3


def test_the_format_is_raised_from_a_pod(site):
    line = re.search(r"kubectl .*/vela upgrade.*", (ROOT / "docs/upgrading.md").read_text())[0]
    assert "format" in site.shell(f"TOKEN=$(cat admin.token); {line}")


def test_a_deleted_topic_comes_back(site):
    pod, topic = site.pods[0], "/admin/v2/persistent/public/default/greetings"
    assert site.call(pod, "PUT", f"{topic}/subscription/s")[0] == 204
    site.follow("6. Let an application in", 1)
    # Younger messages may be in no restore point.
    time.sleep(45)
    assert site.call(pod, "DELETE", f"{topic}?force=true")[0] == 204
    site.follow("Undeleting a topic")
    assert json.loads(site.call(pod, "GET", f"{topic}/stats")[1])["subscriptions"]["s"]["msgBacklog"] == 1


def test_the_brokers_stay_live_while_the_bucket_is_away(site):
    site.minio.process.send_signal(signal.SIGSTOP)
    try:
        # A write counts as hung after 30 s.
        end = time.monotonic() + 45
        while time.monotonic() < end:
            assert [pod.passes("liveness") for pod in site.pods] == [True] * 3
            time.sleep(1)
        assert [site.call(pod, "GET", "/status.html")[0] for pod in site.pods] == [500] * 3
    finally:
        site.minio.process.send_signal(signal.SIGCONT)
