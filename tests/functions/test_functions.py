"""Pulsar's worker, as deploy/functions/start runs it, and pulsar-admin on a cluster with tokens. `run` prepares them."""

import json
import os
import socket
import subprocess
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pulsar
import pytest

from harness.children import run, spawn
from harness.cluster import SUITE_FLAGS, cluster_with_minio
from harness.polling import eventually
from harness.ports import free_port
from tokens import SecretKey, bearer

ROOT = Path(__file__).resolve().parents[2]
DEPLOYED = ROOT / "deploy/functions"
GRANT = "namespaces grant-permission public/default --role team --actions functions,sources,sinks,packages"
PATIENCE = 180
pytestmark = pytest.mark.timeout(1200)


def jdk(program: str) -> Path:
    return Path(os.environ["JAVA_HOME"]) / "bin" / program


class Installation:
    """Three brokers, of which the first forwards to the first worker, and the others to the second."""

    def __init__(self, stack: ExitStack, folder: Path) -> None:
        self.stack, self.folder, self.key, self.ports = stack, folder, SecretKey(folder), [free_port(), free_port()]
        flags = [*SUITE_FLAGS, "--shards=6", "--cluster-name=east"]
        self.cluster = stack.enter_context(cluster_with_minio(Path(os.environ["VELA_BIN"]), folder, flags))
        guarded = [*self.key.arguments, "--authorization-enabled", "--super-user-roles=admin"]
        self.brokers = [self.cluster.add(*guarded, f"--function-worker-web-service-url=http://127.0.0.1:{self.ports[each]}").start()
                        for each in (0, 1, 1)]
        self.called = self.brokers[0]
        self.url = "pulsar://" + ",".join(f"127.0.0.1:{each.port}" for each in self.brokers)
        (folder / "hosts").write_text(f"127.0.0.1 localhost {socket.gethostname()}\n")
        self.options = ["-Xmx768m", "-XX:TieredStopAtLevel=1", f"-Djdk.net.hosts.file={folder}/hosts", f"-Djava.io.tmpdir={folder}"]
        tools = [jdk("java"), *self.options, "-cp", ROOT / "tests/tools/target/lib/*", ROOT / "tests/tools/Tools.java"]
        self.tool = self.child([*tools, self.url, self.called.admin], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def child(self, command: list[str | Path], **options: object) -> subprocess.Popen:
        process = self.stack.enter_context(spawn(command, cwd=self.folder, **options))
        self.stack.callback(process.kill)
        return process

    def archive(self) -> Path:
        """Pipeline.java, which is also the built-in connector `example`."""
        classes, archive = self.folder / "classes", self.folder / "connectors/example.nar"
        for folder in classes / "META-INF/services", classes / "META-INF/bundled-dependencies", archive.parent:
            folder.mkdir(parents=True)
        definition = {"name": "example", "sourceClass": "example.Pipeline$Numbers", "sinkClass": "example.Pipeline$Touch"}
        (classes / "META-INF/services/pulsar-io.yaml").write_text(json.dumps(definition))
        source = Path(__file__).with_name("Pipeline.java")
        run(jdk("javac"), "--release", "21", "-proc:none", "-cp", DEPLOYED / "target/lib/*", "-d", classes, source)
        run(jdk("jar"), "cf", archive, "-C", classes, ".")
        return archive

    def launch(self, number: int, *settings: str) -> subprocess.Popen:
        (self.folder / "admin.token").write_text(self.key.token("admin") + "\n")
        (self.folder / "secret.key").write_bytes(self.key.secret)
        (self.folder / "worker.yml").write_text(json.dumps({
            "pulsarServiceUrl": self.url, "pulsarWebServiceUrl": "http://" + ",".join(f"127.0.0.1:{it.web_port}" for it in self.brokers),
            "authenticationEnabled": True, "authorizationEnabled": True,
            "brokerClientAuthenticationParameters": f"file://{self.folder}/admin.token",
            "failureCheckFreqMs": 2000, "rescheduleTimeoutMs": 10_000, "instanceLivenessCheckFreqMs": 3000,
            "topicCompactionFrequencySec": 10, "stateStorageServiceUrl": "memory:state",
            "stateStorageProviderImplementation": "org.apache.pulsar.functions.instance.state.PulsarMetadataStateStoreProviderImpl",
        }))
        # As the chart passes them.
        own = {"workerPort": self.ports[number], "downloadDirectory": f"download-{number}",
               "properties": {"tokenSecretKey": f"file://{self.folder}/secret.key"}}
        command = [DEPLOYED / "start", "worker.yml", *(f"{name}={json.dumps(value)}" for name, value in own.items()), *settings]
        with open(self.folder / f"worker-{number}.log", "w") as log:
            return self.child(command, stdout=log, stderr=log, env=os.environ | {"JAVA_OPTS": " ".join(self.options)})

    def log(self, number: int) -> str:
        return (self.folder / f"worker-{number}.log").read_text()

    def start_worker(self, number: int) -> subprocess.Popen:
        worker = self.launch(number)
        eventually(lambda: worker.poll() is not None or "Started worker server" in self.log(number), "the worker starts", PATIENCE, 0.2)
        assert worker.poll() is None, self.log(number)[-4000:]
        return worker

    def admin(self, command: str, role: str = "admin", code: int = 0) -> str:
        login = ["--auth-plugin", "org.apache.pulsar.client.impl.auth.AuthenticationToken", "--auth-params", self.key.token(role)]
        print(json.dumps(["pulsar-admin", "--admin-url", self.called.admin, *login, *command.split()]), file=self.tool.stdin, flush=True)
        answer = json.loads(self.tool.stdout.readline())
        assert answer["code"] == code, (command, answer["out"])
        return answer["out"]

    def get(self, path: str) -> dict:
        request = urllib.request.Request(self.called.admin + path, headers=bearer(self.key.token("admin")))
        with urllib.request.urlopen(request, timeout=60) as answer:
            return json.load(answer)

    def publish(self, prefix: str) -> None:
        login, logger = pulsar.AuthenticationToken(self.key.token("admin")), pulsar.ConsoleLogger(pulsar.LoggerLevel.Error)
        with closing(pulsar.Client(self.cluster.running()[0].url, login, operation_timeout_seconds=PATIENCE, logger=logger)) as client:
            producer = client.create_producer("in", schema=pulsar.schema.StringSchema())
            for number in range(100):
                producer.send(f"{prefix}-{number}")

    def await_sunk(self, pattern: str) -> None:
        eventually(lambda: len(list(self.folder.glob(pattern))) == 100, f"the sink has 100 of {pattern}", PATIENCE, 0.2)


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Installation]:
    with ExitStack() as stack:
        yield Installation(stack, tmp_path)


def deploy(site: Installation, archive: Path, create: str) -> None:
    site.admin(GRANT)
    site.admin(f'sinks create --name touch -a {archive} -i out --subs-position Earliest --sink-config {{"folder":"{site.folder}"}}', "team")
    site.admin(f"{create} {archive}", "team")
    site.admin("sources create --name numbers --source-type example --destination-topic-name in", "team")
    site.await_sunk("source-*.first")
    assert '"numRunning" : 1' in site.admin("functions status --name suffix")
    assert "x.first" in site.admin("functions trigger --name suffix --trigger-value x")
    assert '"stringValue": "1"' in site.admin("functions querystate --name suffix --key x")
    site.admin("sources delete --name numbers")


def check_permissions(site: Installation) -> None:
    """Each change holds for the next call."""
    assert "suffix" in site.admin("functions list", "team")
    site.admin("namespaces revoke-permission public/default --role team")
    for role in "team", "owner":
        assert "not authorized" in site.admin("functions list", role, code=1)
    site.admin("tenants update public --admin-roles owner")
    assert "suffix" in site.admin("functions list", "owner")


def test_a_pipeline_outlasts_kills_of_a_broker_and_of_all_workers(site: Installation) -> None:
    archive = site.archive()
    first = site.start_worker(0)
    assert site.get("/admin/v2/namespaces/public/functions/retention") == {"retentionTimeInMinutes": -1, "retentionSizeInMB": -1}
    create = "functions create --name suffix --classname example.Pipeline$Suffix -i in -o out --subs-position Earliest --jar"
    deploy(site, archive, create)
    check_permissions(site)

    site.admin("functions delete --name suffix")
    site.admin(f"{create} {archive}")
    package, copy = "function://public/default/own@v1", site.folder / "copy.nar"
    site.admin(f"packages upload {package} --path {archive} --description mine")
    site.admin(f"packages download {package} --path {copy}")
    assert copy.read_bytes() == archive.read_bytes() and "mine" in site.admin(f"packages get-metadata {package}")
    site.admin(f'functions update --name suffix --parallelism 2 --user-config {{"suffix":".second"}} --jar {package}')
    eventually(lambda: '"numRunning" : 2' in site.admin("functions status --name suffix"), "both instances run", PATIENCE, 0.5)
    site.publish("updated")
    site.await_sunk("updated-*.second")

    coordinator = site.get("/lookup/v2/topic/persistent/public/functions/coordinate")["brokerUrl"]
    victim = next(broker for broker in site.brokers if coordinator.endswith(f":{broker.port}"))
    victim.kill()
    site.publish("without-broker")
    site.await_sunk("without-broker-*.second")
    victim.start()
    assert first.poll() is None, site.log(0)[-4000:]

    second, site.called = site.start_worker(1), site.brokers[1]
    # The first worker has the instance, so the second one redirects.
    site.admin("functions restart --name suffix --instance-id 0")
    first.kill()
    site.publish("taken-over")
    site.await_sunk("taken-over-*.second")

    second.kill()
    site.publish("restarted")
    site.start_worker(1)
    site.await_sunk("restarted-*.second")


def test_a_worker_that_would_let_everybody_in_does_not_start(site: Installation) -> None:
    for setting, reason in ("authorizationEnabled", "so it must be true in the worker"), ("authenticationEnabled", "as a super user"):
        assert site.launch(0, f"{setting}=false").wait(PATIENCE) != 0
        assert reason in site.log(0)
