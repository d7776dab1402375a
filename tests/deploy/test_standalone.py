"""The stand-in for apachepulsar/pulsar in a container, started as Testcontainers and compose files start it.

The machine's own programs take the place of the Debian base: only those in PROGRAMS, which the image has too.
Each container has a network of its own with loopback alone, so the broker uses its usual ports.
"""

import json
import os
import re
import shutil
import subprocess
import tempfile
import unittest
import uuid
from pathlib import Path
from typing import Any

from support import BENCH, DEPLOY, VELA, Broker, build, run, until

PROGRAMS = ["/bin/sh", "/bin/bash", "/usr/bin/env", "/usr/bin/dirname", "/usr/bin/sleep", "/usr/bin/curl", "/bin/mkdir", "/usr/bin/setsid"]
# The modules for Java and Go.
APPLY = "/pulsar/bin/apply-config-from-env.py /pulsar/conf/standalone.conf"
TESTCONTAINERS = ["/bin/bash", "-c", f"{APPLY} && bin/pulsar standalone --no-functions-worker -nss"]
AWAITED_LINES = {
    "Quarkus Dev Services": "Created namespace public/default",
    "Testcontainers for Rust": "(?s)HTTP Service started at.*messaging service is ready",
    "older Testcontainers for Go": "Successfully updated the policies on namespace public/default",
}
# The module for .NET copies its script in after the start.
DOTNET = ["/bin/sh", "-c", "while [ ! -f /testcontainers.sh ]; do sleep 0.1; done; /testcontainers.sh"]
DOTNET_WITH_TOKENS = """#!/bin/bash
bin/pulsar tokens create-secret-key --output secret.key
export CLIENT_PREFIX_authParams=token:$(bin/pulsar tokens create --secret-key $PULSAR_PREFIX_tokenSecretKey --subject $superUserRoles)
bin/apply-config-from-env.py conf/standalone.conf
bin/apply-config-from-env-with-prefix.py CLIENT_PREFIX_ conf/client.conf
bin/pulsar standalone --no-functions-worker --no-stream-storage"""


def image_settings() -> dict[str, Any]:
    """What the last stage of the Dockerfile says about the process."""
    last = (DEPLOY / "standalone/Dockerfile").read_text().split("\nFROM ")[-1]
    assert not re.search(r"^ENTRYPOINT", last, re.MULTILINE), "an entry point would get the command as arguments"
    [(user, group)] = re.findall(r"^USER (\d+):(\d+)$", last, re.MULTILINE)
    [command] = re.findall(r"^CMD (.*)$", last, re.MULTILINE)
    [directory] = re.findall(r"^WORKDIR (.*)$", last, re.MULTILINE)
    return {
        "user": {"uid": int(user), "gid": int(group)},
        "env": re.findall(r"^ENV (\S+)$", last, re.MULTILINE),
        "args": json.loads(command),
        "cwd": directory,
    }


@unittest.skipUnless(os.geteuid() == 0, "only root can start containers here")
class Standalone(unittest.TestCase):
    image: Path

    @classmethod
    def setUpClass(cls) -> None:
        holder = tempfile.TemporaryDirectory()
        cls.addClassCleanup(holder.cleanup)
        cls.image = Path(holder.name) / "image"
        build(DEPLOY / "standalone/build", cls.image, VELA)
        libraries = re.findall(r"(/\S+) \(0x", run("ldd", *PROGRAMS))
        for file in {*PROGRAMS, *libraries}:
            (cls.image / file[1:]).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(file, cls.image / file[1:])

    def setUp(self) -> None:
        holder = tempfile.TemporaryDirectory()
        self.addCleanup(holder.cleanup)
        self.place = Path(holder.name)
        self.root = self.place / "rootfs"
        run("cp", "--archive", self.image, self.root)
        run("chown", "--recursive", "{uid}:{gid}".format(**image_settings()["user"]), self.root / "pulsar")
        self.runc = ["runc", "--root", str(self.place / "state")]
        self.name = f"vela-{uuid.uuid4().hex}"
        self.addCleanup(subprocess.run, [*self.runc, "delete", "--force", self.name], capture_output=True)
        run("runc", "spec", cwd=self.place)

    def prepare(self, command: list[str] | None, **variables: str) -> list[str]:
        """The command that runs the container."""
        path = self.place / "config.json"
        spec = json.loads(path.read_text())
        process = spec["process"]
        process |= image_settings() | {"terminal": False, "capabilities": {}}
        process["args"] = command or process["args"]
        process["env"] += [f"{name}={value}" for name, value in variables.items()]
        spec["root"] = {"path": "rootfs", "readonly": False}
        spec["mounts"].append({"destination": "/vela-bench", "source": str(BENCH), "options": ["bind", "ro"]})
        path.write_text(json.dumps(spec))
        return [*self.runc, "run", self.name]

    def start(self, command: list[str] | None, **variables: str) -> Broker:
        broker = Broker(self.place, *self.prepare(command, **variables))
        self.addCleanup(broker.stop, lambda: run(*self.runc, "kill", self.name, "KILL"))
        return broker

    def stop(self, broker: Broker) -> None:
        """As `docker stop` does: the signal has to reach the broker."""
        self.assertEqual(broker.stop(lambda: run(*self.runc, "kill", self.name, "TERM")), 0, broker.log())

    def inside(self, *command: str) -> str:
        return run(*self.runc, "exec", self.name, *command)

    def output_of(self, script: str) -> str:
        """Standard output. Standard error has the reports of changes, and is shown only after a failure."""
        return self.inside("bash", "-c", 'bash -ec "$0" 2>data/errors || { cat data/errors; exit 1; }', script)

    def admin(self, path: str, *options: str) -> str:
        return self.inside("curl", "--silent", "--show-error", "--fail", *options, f"http://127.0.0.1:8080/admin/v2/{path}")

    def test_the_command_of_java_and_go_serves_without_a_token(self) -> None:
        broker = self.start(TESTCONTAINERS, PULSAR_PREFIX_brokerDeduplicationEnabled="true")
        self.assertEqual(self.admin("clusters"), '["standalone"]')
        self.assertEqual(json.loads(self.admin("brokers/configuration/runtime"))["brokerDeduplicationEnabled"], "true")
        # The load generator fails unless every message gets its receipt.
        self.inside("/vela-bench", "publish", "--connections", "1", "--rate", "100", "--warmup", "0", "--duration", "1")
        self.stop(broker)

    def test_mapped_ports_and_service_names_reach_it_unless_a_setting_names_an_address(self) -> None:
        for variables, address in (({}, "0.0.0.0"), ({"PULSAR_PREFIX_bindAddress": "127.0.0.1"}, "127.0.0.1")):
            broker = self.start(None, **variables)
            self.assertEqual(json.loads(self.admin("brokers/configuration/runtime"))["bindAddress"], address)
            if not variables:
                self.assertEqual(self.admin("clusters", "--header", "Host: pulsar:8080"), '["standalone"]')
            self.stop(broker)

    def test_standard_output_has_the_lines_that_set_ups_wait_for(self) -> None:
        self.start(TESTCONTAINERS)
        until(lambda: all(re.search(it, (self.place / "out").read_text()) for it in AWAITED_LINES.values()), f"{AWAITED_LINES} appear")

    def test_the_daemon_starts_once_restarts_and_stops(self) -> None:
        (self.root / "pulsar/conf/client.conf").write_bytes(b"webServiceUrl=http://127.0.0.1:8080\r\n")
        script = """pulsar-daemon start standalone --wipe-data || echo failed
            pulsar-daemon start standalone -nfw -nss && pulsar-admin topics create kept
            pulsar-daemon start standalone || echo refused
            pulsar-daemon restart standalone && pulsar-admin topics list public/default
            pulsar-daemon stop standalone && ! pulsar-admin brokers healthcheck && echo stopped"""
        lines = run(*self.prepare(["/bin/bash", "-c", f"exec 2>/dev/null; {script}"]), cwd=self.place).splitlines()
        self.assertEqual([it for it in lines if " " not in it], ["failed", "refused", "persistent://public/default/kept", "stopped"])

    def test_the_script_of_dotnet_turns_tokens_on(self) -> None:
        script = self.root / "testcontainers.sh"
        script.write_text(DOTNET_WITH_TOKENS)
        script.chmod(0o755)
        self.start(
            DOTNET,
            authenticationEnabled="true",
            authorizationEnabled="true",
            authenticationProviders="org.apache.pulsar.broker.authentication.AuthenticationProviderToken",
            superUserRoles="test-user",
            PULSAR_PREFIX_tokenSecretKey="file:///pulsar/secret.key",
        )
        create = ["bin/pulsar", "tokens", "create", "--secret-key", "/pulsar/secret.key", "--subject", "test-user"]
        token = self.inside(*create, "--expiry-time", "31536000s").strip()
        self.assertEqual(self.admin("clusters", "--header", f"Authorization: Bearer {token}"), '["standalone"]')
        with self.assertRaisesRegex(AssertionError, "error: 401"):
            self.admin("clusters")
        self.assertEqual(self.inside("bin/pulsar-admin", "brokers", "healthcheck"), "ok\n")
        # The body and curl's own message come in any order.
        with self.assertRaisesRegex(AssertionError, "ERROR 401 Authentication required"):
            self.inside("bin/pulsar-admin", "--auth-params", "token:wrong", "brokers", "healthcheck")
        self.assertNotIn("token:", (self.place / "out").read_text())

    def test_a_compose_service_is_healthy_and_keeps_its_topics_over_a_restart(self) -> None:
        broker = self.start(None, PULSAR_MEM="-Xms512m -Xmx512m")
        self.assertEqual(self.inside("bin/pulsar-admin", "brokers", "healthcheck"), "ok\n")
        self.admin("persistent/public/default/orders", "--request", "PUT")
        self.stop(broker)
        self.start(["bin/pulsar", "standalone", "-nfw", "--num-bookies", "1", "--advertised-address=pulsar"])
        self.assertEqual(json.loads(self.admin("persistent/public/default")), ["persistent://public/default/orders"])
        self.assertEqual(json.loads(self.admin("brokers/configuration/runtime"))["advertisedAddress"], "pulsar")

    def test_pulsar_admin_sets_a_broker_up_and_lists_what_it_has(self) -> None:
        self.start(None, PULSAR_PREFIX_brokerDeleteInactiveTopicsEnabled="false")
        script = """
            pulsar-admin topics list public/default
            pulsar-admin --admin-url=http://127.0.0.1:8080 clusters list
            pulsar-admin tenants create shop --admin-roles 'a,b"c'
            pulsar-admin tenants create -c standalone bank
            pulsar-admin namespaces create bank/loans --clusters standalone
            pulsar-admin namespaces create shop/orders
            pulsar-admin namespaces set-retention shop/orders --time 3h --size=-1
            pulsar-admin namespaces set-retention bank/loans -t -1 -s 2G
            pulsar-admin topics create-partitioned-topic persistent://shop/orders/paid -p 2
            pulsar-admin topics create-subscription -s a+b shop/orders/paid
            pulsar-admin topics create 'café, "to go"'
            pulsar-admin namespaces list shop
            pulsar-admin topics list-partitioned-topics shop/orders
            pulsar-admin topics list public/default"""
        lists = ["standalone", "shop/orders", "persistent://shop/orders/paid", 'persistent://public/default/café, "to go"']
        self.assertEqual(self.output_of(script).splitlines(), lists)
        self.assertEqual(self.inside("pulsar-admin", "tenants", "list").splitlines(), json.loads(self.admin("tenants")))
        for path, expected in {
            "tenants/shop": {"adminRoles": ["a", 'b"c'], "allowedClusters": ["standalone"]},
            "namespaces/shop/orders/retention": {"retentionTimeInMinutes": 180, "retentionSizeInMB": -1},
            "namespaces/bank/loans/retention": {"retentionTimeInMinutes": -1, "retentionSizeInMB": 2048},
            "persistent/shop/orders/paid-partition-1/subscriptions": ["a+b"],
        }.items():
            self.assertEqual(json.loads(self.admin(path)), expected)
        with self.assertRaisesRegex(AssertionError, "(?s)ended with 22.*error: 404"):
            self.inside("pulsar-admin", "topics", "list", "shop/missing")

    def test_policies_are_set_read_and_removed(self) -> None:
        self.start(None, PULSAR_PREFIX_brokerDeleteInactiveTopicsEnabled="false")
        self.inside("pulsar-admin", "topics", "create", "t")
        rate = {"dispatchThrottlingRateInMsg": 5, "dispatchThrottlingRateInByte": -1, "ratePeriodInSecond": 1,
                "relativeToPublishRate": False}
        for group, policy, options, expected in [
            ("namespaces", "deduplication", "--enable", True),
            ("topics", "deduplication", "-d", False),
            ("namespaces", "schema-validation-enforce", "-e", True),
            ("namespaces", "is-allow-auto-update-schema", "--disable", False),
            ("namespaces", "schema-compatibility-strategy", "-c FORWARD", "FORWARD"),
            ("topics", "retention", "-s 1G --time=2d", {"retentionTimeInMinutes": 2880, "retentionSizeInMB": 1024}),
            ("topicPolicies", "message-ttl", "-t 2h", 7200),
            ("namespaces", "compaction-threshold", "--threshold 1M", 1 << 20),
            ("namespaces", "subscription-expiration-time", "-t 90", 90),
            ("namespaces", "auto-topic-creation", "-e -t partitioned -n 3",
             {"allowAutoTopicCreation": True, "topicType": "partitioned", "defaultNumPartitions": 3}),
            ("namespaces", "auto-topic-creation", "--disable", {"allowAutoTopicCreation": False, "topicType": "non-partitioned"}),
            ("namespaces", "publish-rate", "-m 5", {"publishThrottlingRateInMsg": 5, "publishThrottlingRateInByte": -1}),
            ("topics", "dispatch-rate", "-md 5", rate),
            ("namespaces", "subscription-dispatch-rate", "-md 5", rate),
        ]:
            name = "public/default" if group == "namespaces" else "persistent://public/default/t"
            script = f"pulsar-admin {group} set-{policy} {options} {name}; pulsar-admin {group} get-{policy} {name}"
            self.assertEqual(json.loads(self.output_of(script)), expected, script)
        script = "pulsar-admin topics remove-retention t; pulsar-admin topics get-retention t"
        self.assertIsNone(json.loads(self.output_of(script)))

    def test_variables_arrive_as_they_are_and_a_second_run_adds_nothing(self) -> None:
        value = "a\\b $(c) 'd'=e\nclusterName=f"
        twice = ["/bin/bash", "-c", f"{APPLY} && {APPLY} && bin/pulsar standalone"]
        broker = self.start(twice, httpAllowedOrigins=value, functionsWorkerEnabled="true", unrelated="1")
        values = json.loads(self.admin("brokers/configuration/runtime"))
        self.assertEqual((values["httpAllowedOrigins"], values["clusterName"]), (value, "standalone"))
        conf = (self.root / "pulsar/conf/standalone.conf").read_text()
        self.assertEqual((conf.count("httpAllowedOrigins"), conf.count("unrelated")), (1, 0))
        until(lambda: re.search("without effect.*functionsWorkerEnabled=true", broker.log()), "a warning")

    def test_what_it_cannot_do_is_refused_with_the_reason(self) -> None:
        for command, reason in [
            (["bin/pulsar", "bookie"], "not 'bookie'"),
            (["bin/pulsar", "standalone", "--only-broker"], "no option --only-broker"),
            (["bin/pulsar", "standalone", "--config"], "--config needs a value"),
            (["pulsar-admin", "functions", "list"], "no 'functions list'"),
            (["pulsar-admin", "topics", "list", "public"], "takes TENANT/NAMESPACE"),
            (["pulsar-admin", "topics", "create", "orders", "-p", "2"], "does not take '-p'"),
            (["pulsar-admin", "namespaces", "set-retention", "a/b", "-t", "1x", "-s", "1G"], "'1x' is no valid time"),
            (["pulsar-admin", "namespaces", "set-deduplication", "a/b", "-e", "-d"], "takes only one of"),
            (["pulsar-admin", "topics", "set-retention", "a/b", "-t", "1h", "-s", "1G"], "takes a topic"),
            (["pulsar-admin", "topics", "set-retention", "t", "-t", "1h"], "needs one of -s,--size"),
            (["bin/apply-config-from-env.py", "conf/bookkeeper.conf"], "no file conf/bookkeeper.conf"),
        ]:
            with self.subTest(command=command), self.assertRaisesRegex(AssertionError, f"(?s)ended with 2.*{reason}"):
                run(*self.prepare(command), cwd=self.place)
