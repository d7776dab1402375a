"""The Helm chart: its manifests against Kubernetes' schemas, its values against the broker's settings."""

import re
import tempfile
import unittest
from pathlib import Path
from typing import Any

import kubernetes_validate

from chart import CHART, VERSIONS, container, render, variables
from support import LOOPBACK, ROOT, VELA, Broker, get, run, settings, tokens

# Values that show every branch of the templates.
FULL: dict[str, Any] = {
    "images": {"broker": {"repository": "registry.example/vela", "tag": "7"}, "imagePullSecrets": ["pull"]},
    "broker": {
        "configData": {"brokerServicePortTls": 6651, "webServicePortTls": "8443"},
        "volumes": {"data": {"storageClassName": "fast"}},
        "service": {"type": "LoadBalancer", "annotations": {"a": "b"}},
        "serviceMonitor": {
            "enabled": True,
            "jobLabel": "app.kubernetes.io/component",
            "labels": {"release": "prometheus"},
            "metricRelabelings": [{"action": "labeldrop", "regex": "core"}],
        },
        "annotations": {"a": "b"},
        "serviceAccountName": "vela",
        "podLabels": {"azure.workload.identity/use": "true"},
        "initContainers": [{"name": "restore", "image": "vela", "args": ["restore"]}],
        "nodeSelector": {"disk": "nvme"},
        "tolerations": [{"key": "broker", "operator": "Exists"}],
        "extraEnvs": [{"name": "RUST_BACKTRACE", "value": "1"}],
        "extraVolumes": [{"name": "more", "emptyDir": {}}],
        "extraVolumeMounts": [{"name": "more", "mountPath": "/more"}],
    },
}


def tls_only(**more: Any) -> dict[str, Any]:
    """Values that turn the plain ports off, in both ways that YAML can say it."""
    return {
        "broker": {
            "ports": {"pulsar": "off", "http": False},
            "configData": {"brokerServicePortTls": 6651, "webServicePortTls": "8443", **more},
            "serviceMonitor": {"enabled": True, "tlsConfig": {"serverName": "vela"}},
        }
    }


class Chart(unittest.TestCase):
    def test_the_manifests_are_what_kubernetes_takes(self) -> None:
        run("helm", "lint", "--strict", CHART)
        for values in ({}, FULL, tls_only(), {"broker": {"volumes": {"persistence": False}}}):
            for kind, manifest in render(values).items():
                if kind != "ServiceMonitor":  # the Prometheus operator's
                    for version in VERSIONS:
                        with self.subTest(kind=kind, version=version):
                            kubernetes_validate.validate(manifest, version, strict=True)

    def test_the_monitor_finds_the_service(self) -> None:
        manifests = render(FULL)
        monitor, service = manifests["ServiceMonitor"]["spec"], manifests["Service"]
        self.assertLessEqual(monitor["selector"]["matchLabels"].items(), service["metadata"]["labels"].items())
        self.assertIn(monitor["endpoints"][0]["port"], [port["name"] for port in service["spec"]["ports"]])
        self.assertNotIn("ServiceMonitor", render({}))
        self.assertEqual(service["metadata"]["labels"][monitor["jobLabel"]], "broker")
        self.assertIs(monitor["endpoints"][0]["honorLabels"], True)

    def test_the_service_has_the_ports_with_tls_that_are_set(self) -> None:
        for values, ports in (({}, {6650, 8080}), (FULL, {6650, 8080, 6651, 8443})):
            self.assertEqual({each["port"] for each in render(values)["Service"]["spec"]["ports"]}, ports)

    def test_with_tls_alone_probes_and_monitor_use_https(self) -> None:
        manifests = render(tls_only())
        ports = {each["name"]: each["containerPort"] for each in container(manifests)["ports"]}
        self.assertEqual(ports, {"pulsarssl": 6651, "https": 8443})
        self.assertEqual({each["targetPort"]: each["port"] for each in manifests["Service"]["spec"]["ports"]}, ports)
        env = variables(manifests)
        self.assertEqual((env["VELA_BROKER_SERVICE_PORT"], env["VELA_WEB_SERVICE_PORT"]), ("off", "off"))
        run(VELA, "config", env=env)
        endpoint = manifests["ServiceMonitor"]["spec"]["endpoints"][0]
        self.assertEqual([endpoint[key] for key in ("port", "scheme", "tlsConfig")], ["https", "https", {"serverName": "vela"}])
        mutual = container(render(tls_only(tlsRequireTrustedClientCertOnConnect=True)))
        for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
            asked = container(manifests)[probe]["httpGet"]
            self.assertEqual((asked["port"], asked["scheme"]), ("https", "HTTPS"))
            self.assertEqual(asked["path"], f"/status.html?probe={probe.removesuffix('Probe')}")
            self.assertEqual((mutual[probe]["tcpSocket"], mutual[probe].get("httpGet")), ({"port": "https"}, None))

    def test_a_protocol_needs_a_port(self) -> None:
        for name in ("pulsar", "http"):
            with self.subTest(name=name), self.assertRaisesRegex(AssertionError, f"broker.ports.{name} is off"):
                render({"broker": {"ports": {name: "off"}}})

    def test_the_stateful_set_names_a_headless_service_that_is_not_scraped(self) -> None:
        manifests = render(FULL)
        headless = manifests["Headless"]
        self.assertEqual(manifests["StatefulSet"]["spec"]["serviceName"], headless["metadata"]["name"])
        self.assertEqual(headless["spec"]["selector"], manifests["Service"]["spec"]["selector"])
        scraped = manifests["ServiceMonitor"]["spec"]["selector"]["matchLabels"]
        self.assertFalse(scraped.items() <= headless["metadata"]["labels"].items())

    def test_the_service_finds_the_pod(self) -> None:
        manifests = render({})
        labels = manifests["StatefulSet"]["spec"]["template"]["metadata"]["labels"]
        self.assertLessEqual(manifests["Service"]["spec"]["selector"].items(), labels.items())

    def test_a_single_broker_has_what_a_backup_needs(self) -> None:
        pod = render(FULL)["StatefulSet"]["spec"]["template"]
        self.assertEqual(pod["metadata"]["labels"]["azure.workload.identity/use"], "true")
        for name in ("serviceAccountName", "initContainers"):
            self.assertEqual(pod["spec"][name], FULL["broker"][name])
        for mounts in ([], [{"name": "own", "mountPath": "/tmp"}]):
            mounted = container(render({"broker": {"extraVolumeMounts": mounts}}))["volumeMounts"]
            self.assertEqual([each["mountPath"] for each in mounted], ["/data", "/tmp"])

    def test_the_broker_listens_on_ipv6_too(self) -> None:
        self.assertEqual(variables(render({}))["VELA_BIND_ADDRESS"], "::")

    def test_no_service_sets_a_setting_of_the_broker(self) -> None:
        pod = render({})["StatefulSet"]["spec"]["template"]["spec"]
        self.assertIs(pod["enableServiceLinks"], False)

    def test_every_setting_of_the_broker_can_be_given(self) -> None:
        known = settings()
        given = {name: "x" for name in known if name not in ("brokerServicePort", "webServicePort", "dataDir")}
        expected = {"PULSAR_URL", "PULSAR_WEB_URL", *(s["variable"] for s in known.values())}
        self.assertEqual(variables(render({"broker": {"configData": given}})).keys(), expected)

    def test_on_and_off_need_no_quotes(self) -> None:
        """YAML reads them as true and false."""
        rows = re.findall(r"(?m)^\| `(\w+)`.*Values: [^.]*\b(?:, |or )off\b", (ROOT / "docs/settings.md").read_text())
        names = set(rows) - {"brokerServicePort", "webServicePort"}
        self.assertIn("ioUring", names)
        run(VELA, "config", env=variables(render({"broker": {"configData": dict.fromkeys(names, False)}})))
        for value, word in ((True, "on"), (False, "off")):
            self.assertEqual(variables(render({"broker": {"configData": {"ioUring": value}}}))["VELA_IO_URING"], word)

    def test_numbers_and_switches_reach_the_broker_as_they_were_written(self) -> None:
        given = {"maxMessageSize": 10485760, "brokerDeduplicationEnabled": True, "syncIntervalMillis": "50ms"}
        env = variables(render({"broker": {"configData": given}}))
        self.assertEqual(env["VELA_MAX_MESSAGE_SIZE"], "10485760")
        self.assertEqual(env["VELA_BROKER_DEDUPLICATION_ENABLED"], "true")
        run(VELA, "config", env=env)

    def test_values_that_mean_nothing_are_refused(self) -> None:
        for wrong in ({"replicaCount": 3}, {"configData": {"dataDir": "/x"}}, {"volumes": {"data": {"size": "20"}}}):
            with self.subTest(wrong=wrong), self.assertRaises(AssertionError):
                render({"broker": wrong})

    def test_the_broker_is_protected_and_answers_what_the_probes_ask(self) -> None:
        container_ = container(render({}))
        env = [f"{entry['name']}={entry['value']}" for entry in container_["env"]]
        with tempfile.TemporaryDirectory() as place:
            broker = Broker(Path(place), "env", *env, VELA, *LOOPBACK, "--shards", "1", "--data-dir", "data")
            try:
                broker.check_protected(*tokens(Path(place) / "data"))
                for kind in ("startup", "liveness", "readiness"):
                    get(broker.web + container_[f"{kind}Probe"]["httpGet"]["path"])
            finally:
                broker.stop()
