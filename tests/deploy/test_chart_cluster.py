"""The Helm chart with the settings of a cluster."""

import tempfile
import unittest
from pathlib import Path
from typing import Any

import kubernetes_validate

from chart import VERSIONS, container
from cluster_chart import SECRETS, cluster, pod, variables
from harness.cluster import cluster_with_minio
from harness.minio import credentials
from harness.ports import HOST
from support import LOOPBACK, VELA, Broker, get, run


class ClusterChart(unittest.TestCase):
    def test_the_manifests_are_what_kubernetes_takes(self) -> None:
        more = {"extraVolumes": [{"name": "more", "emptyDir": {}}], "extraVolumeMounts": [{"name": "more", "mountPath": "/more"}]}
        bare = cluster({"authenticationEnabled": False}, cluster={"serviceAccountName": "vela", "affinity": {"nodeAffinity": {}}})
        for manifests in (cluster(**more), bare):
            for kind, manifest in manifests.items():
                for version in VERSIONS:
                    with self.subTest(kind=kind, version=version):
                        kubernetes_validate.validate(manifest, version, strict=True)

    def test_the_brokers_have_no_volume_and_a_disruption_budget(self) -> None:
        manifests = cluster()
        brokers, budget = manifests["StatefulSet"]["spec"], manifests["PodDisruptionBudget"]["spec"]
        self.assertEqual((brokers["replicas"], cluster(replicaCount=5)["StatefulSet"]["spec"]["replicas"]), (3, 5))
        self.assertNotIn("volumeClaimTemplates", brokers)
        self.assertEqual([each for each in pod(manifests)["volumes"] if "secret" not in each], [{"name": "vela-tmp", "emptyDir": {}}])
        self.assertEqual((budget["maxUnavailable"], budget["selector"]), (1, brokers["selector"]))
        self.assertNotIn("PodDisruptionBudget", cluster(pdb={"usePolicy": False}))

    def test_commands_in_a_pod_get_the_address_of_an_open_port(self) -> None:
        def of_commands(**broker: Any) -> dict[str, str]:
            return {name: value for name, value in variables(cluster(**broker)).items() if name.startswith("PULSAR_")}

        host = variables(cluster())["VELA_ADVERTISED_ADDRESS"]
        self.assertEqual(of_commands(), {"PULSAR_URL": "pulsar://127.0.0.1:6650", "PULSAR_WEB_URL": "http://127.0.0.1:8080"})
        self.assertEqual(of_commands(tlsSecret="tls", ports={"pulsar": "off", "http": "off"}), {
            "PULSAR_URL": f"pulsar+ssl://{host}:6651", "PULSAR_WEB_URL": f"https://{host}:8443",
            "PULSAR_TLS_TRUST_CERT_PATH": "/secrets/vela-tls/ca.crt"})

    def test_a_bucket_alone_makes_no_cluster(self) -> None:
        manifests = cluster({"metadataStoreUrl": "zk:zookeeper:2181"})
        self.assertEqual(manifests.keys(), {"StatefulSet", "Service", "Headless"})
        self.assertIn("volumeClaimTemplates", manifests["StatefulSet"]["spec"])

    def test_a_broker_advertises_its_name_in_the_headless_service(self) -> None:
        manifests = cluster()
        headless = manifests["Headless"]
        name = f"vela-broker-1.{headless['metadata']['name']}.{headless['metadata']['namespace']}.svc.cluster.local"
        self.assertEqual(variables(manifests)["VELA_ADVERTISED_ADDRESS"], name)
        self.assertIs(headless["spec"]["publishNotReadyAddresses"], True)

    def test_with_an_external_domain_each_broker_has_a_service_and_advertises_it(self) -> None:
        manifests = cluster({"brokerServicePortTls": 6651}, cluster=SECRETS | {"externalDomain": "example.com"})
        self.assertLess({f"vela-broker-{number}" for number in range(3)}, manifests.keys())
        kubernetes_validate.validate(manifests["vela-broker-1"], VERSIONS[-1], strict=True)
        [host] = manifests["vela-broker-1"]["metadata"]["annotations"].values()
        self.assertEqual(variables(manifests)["VELA_ADVERTISED_LISTENERS"].split(","),
                         [f"external:http://{host}:8080", f"external:pulsar://{host}:6650", f"external:pulsar+ssl://{host}:6651"])
        run(VELA, "config", env=variables(manifests))

    def test_each_file_that_a_setting_names_is_in_its_secret(self) -> None:
        manifests = cluster()
        secrets = {volume["name"]: volume.get("secret", {}).get("secretName") for volume in pod(manifests)["volumes"]}
        folders = {mount["mountPath"]: secrets[mount["name"]] for mount in container(manifests)["volumeMounts"]}
        files = {name: Path(value.removeprefix("file://")) for name, value in variables(manifests).items() if "/secrets/" in value}
        self.assertEqual({name: (folders[str(file.parent)], file.name) for name, file in files.items()}, {
            "VELA_TOKEN_SECRET_KEY": ("tokens", "secret.key"), "VELA_ETCD_TRUST_CERTS_FILE_PATH": ("ca", "ca.crt"),
            "VELA_ETCD_CERTIFICATE_FILE_PATH": ("identity", "tls.crt"), "VELA_ETCD_KEY_FILE_PATH": ("identity", "tls.key"),
        })
        self.assertEqual(container(manifests)["envFrom"], [{"secretRef": {"name": "keys"}}])

    def test_the_url_and_the_authority_of_a_database_come_from_secrets(self) -> None:
        manifests = cluster(cluster=SECRETS | {"journalUrlSecret": "database", "journalAuthoritySecret": "database-ca"})
        kubernetes_validate.validate(manifests["StatefulSet"], VERSIONS[-1], strict=True)
        env = {entry["name"]: entry.get("value") or entry["valueFrom"] for entry in container(manifests)["env"]}
        self.assertEqual(env["VELA_JOURNAL_URL"], {"secretKeyRef": {"name": "database", "key": "uri"}})
        [mount] = [each for each in container(manifests)["volumeMounts"] if f"{each['mountPath']}/ca.crt" == env["PGSSLROOTCERT"]]
        self.assertIn({"name": mount["name"], "secret": {"secretName": "database-ca"}}, pod(manifests)["volumes"])
        self.assertEqual(env["PGSSLMODE"], "verify-full")

    def test_a_password_in_the_values_and_a_secret_without_effect_are_refused(self) -> None:
        secret = {"journalUrlSecret": "database"}
        for settings, more, text in (({"journalUrl": "postgres://vela:secret@db/vela"}, {}, "has a password"),
                                     ({"journalUrl": "postgresql://db/vela?password=secret"}, {}, "has a password"),
                                     ({"journalUrl": "s3://fast/vela"}, secret, "only one of"),
                                     ({"metadataStoreUrl": ""}, secret, "needs a cluster")):
            with self.subTest(settings=settings), self.assertRaisesRegex(AssertionError, text):
                cluster(settings, cluster=SECRETS | more)
        for url in ("postgres://vela@db:5432/vela", "postgres://vela:$(PASSWORD)@db/vela"):
            self.assertEqual(variables(cluster({"journalUrl": url}))["VELA_JOURNAL_URL"], url)

    def test_a_cluster_needs_a_choice_of_authentication_and_time_to_stop(self) -> None:
        for wrong, remedy in (({"cluster": {}}, "tokenKeySecret"), ({"gracePeriod": 10}, "gracePeriod")):
            with self.subTest(wrong=wrong), self.assertRaisesRegex(AssertionError, remedy):
                cluster(**wrong)

    def test_the_broker_is_protected_and_answers_what_the_probes_ask(self) -> None:
        with tempfile.TemporaryDirectory() as name, cluster_with_minio(VELA, Path(name), []) as servers:
            place, key = Path(name), Path(name) / "secret.key"
            run(VELA, "tokens", "create-secret-key", "--output", key)
            manifests = cluster({
                "storageUrl": f"s3://{servers.bucket.name}/vela",
                "metadataStoreUrl": f"etcd:http://{HOST}:{servers.etcd.members[0].port}",
                "advertisedAddress": "$(POD_IP)", "shards": 2, "maxMessageSize": 10485760,
            }, cluster={"tokenKeySecret": "tokens"})
            env = [f"{name}={value.replace('/secrets/token-key', str(place))}"
                   for name, value in (variables(manifests) | credentials(servers.bucket.port)).items()]
            broker = Broker(place, "env", *env, VELA, *LOOPBACK)
            try:
                broker.check_protected(*(run(VELA, "tokens", "create", "--secret-key", key, "--subject", role).strip()
                                         for role in ("admin", "stranger")))
                for kind in ("startup", "liveness", "readiness"):
                    get(broker.web + container(manifests)[f"{kind}Probe"]["httpGet"]["path"])
            finally:
                self.assertEqual(broker.stop(), 0, broker.log())
            self.assertFalse((place / "data").exists())
