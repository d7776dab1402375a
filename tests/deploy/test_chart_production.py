"""What the chart renders for production. tests/kubernetes runs it."""

import json
import re
import shutil
import tarfile

import kubernetes_validate
import pytest
import yaml

from chart import CHART, VERSIONS, container, render
from cluster_chart import SECRETS, URLS, cluster, pod, variables
from support import DEPLOY, LOOPBACK, ROOT, VELA, Broker, run, tokens

ALERTS = yaml.safe_load((DEPLOY / "monitoring/alerts.yaml").read_text())["groups"][0]["rules"]


def production(*flags, **broker):
    return render({"broker": broker}, "--namespace=vela", f"--values={CHART}/values-production.yaml", *flags)


def rules(manifests):
    return manifests["PrometheusRule"]["spec"]["groups"][0]["rules"]


def test_the_guide_has_six_steps_and_creates_the_three_secrets_of_the_values():
    guide = (ROOT / "docs/production.md").read_text().partition("## Rotating")[0]
    assert re.findall(r"(?m)^## (\d+)\.", guide) == list("123456")
    manifests = production()
    named = {volume["secret"]["secretName"] for volume in pod(manifests)["volumes"] if "secret" in volume}
    named |= {each["secretRef"]["name"] for each in container(manifests)["envFrom"]}
    assert manifests["ServiceMonitor"]["spec"]["endpoints"][0]["authorization"]["credentials"]["name"] in named
    assert named == set(re.findall(r"create secret generic (\S+)", guide)) and len(named) == 3
    assert f"DNS:{manifests['ServiceMonitor']['spec']['endpoints'][0]['tlsConfig']['serverName']}," in guide


@pytest.mark.parametrize("version", VERSIONS)
def test_the_manifests_are_what_kubernetes_takes(version):
    for manifest in production(f"--kube-version={version}.0").values():
        if "coreos" not in manifest["apiVersion"]:
            kubernetes_validate.validate(manifest, version, strict=True)


def test_only_a_cluster_needs_the_authority_in_the_secret_for_tls():
    own = cluster({"brokerClientTrustCertsFilePath": "/own.pem"}, tlsSecret="tls")
    for manifests, trusted, required in ((cluster(tlsSecret="tls"), "/secrets/vela-tls/ca.crt", ["ca.crt", "tls.crt", "tls.key"]),
                                         (own, "/own.pem", []), (render({"broker": {"tlsSecret": "tls"}}), None, [])):
        [volume] = [each["secret"] for each in pod(manifests)["volumes"] if each["name"] == "vela-tls"]
        assert [item["key"] for item in volume.get("items", [])] == required
        assert variables(manifests).get("VELA_BROKER_CLIENT_TRUST_CERTS_FILE_PATH") == trusted
        assert {port["port"] for port in manifests["Service"]["spec"]["ports"]} == {6650, 6651, 8080, 8443}


def test_the_password_of_etcd_is_a_file():
    manifests = cluster(cluster=SECRETS | {"etcdPasswordSecret": "login"})
    assert variables(manifests)["VELA_ETCD_PASSWORD"] == "file:///secrets/etcd-password/password"
    assert {"name": "etcd-password", "secret": {"secretName": "login"}} in pod(manifests)["volumes"]


@pytest.mark.parametrize(("version", "delay"), [("1.31.4", 40), ("1.33.5-eks-113cf36", 40), ("1.34.0-gke.1", 0)])
def test_readiness_waits_where_kubernetes_ignores_min_ready_seconds(version, delay):
    assert container(production(f"--kube-version={version}"))["readinessProbe"]["initialDelaySeconds"] == delay


def test_the_brokers_spread_over_zones_or_as_they_are_told():
    manifests = cluster()
    brokers = {"labelSelector": manifests["StatefulSet"]["spec"]["selector"]}
    zones = {"topologyKey": "topology.kubernetes.io/zone", "maxSkew": 1, "whenUnsatisfiable": "ScheduleAnyway"}
    assert pod(manifests)["topologySpreadConstraints"] == [zones | brokers]
    strict = zones | {"whenUnsatisfiable": "DoNotSchedule"}
    assert pod(cluster(topologySpreadConstraints=[strict]))["topologySpreadConstraints"] == [strict | brokers]


def test_any_field_of_pod_and_container_can_be_added_or_replaced():
    of_pod = {"hostUsers": False, "topologySpreadConstraints": [], "securityContext": {"runAsUser": 1000680000}}
    of_broker, sidecar = {"livenessProbe": {"tcpSocket": {"port": "http"}}, "workingDir": "/"}, {"name": "proxy", "image": "proxy"}
    plain, changed = cluster(), cluster(podSpec=of_pod, containerSpec=of_broker, extraContainers=[sidecar], priorityClassName="high")
    assert pod(changed) == pod(plain) | of_pod | {"priorityClassName": "high", "containers": [container(plain) | of_broker, sidecar]}


def test_stopped_brokers_keep_their_load_balancers_which_can_be_restricted():
    ranges = ["192.0.2.0/24"]
    for kind, expected in (("ClusterIP", None), ("LoadBalancer", ranges)):
        manifests = production(stopped=True, cluster={"externalDomain": "example.com"}, serviceMonitor={"tokenSecret": "scraper"},
                               service={"type": kind, "loadBalancerSourceRanges": ranges})
        assert manifests["StatefulSet"]["spec"]["replicas"] == 0
        assert [manifests[name]["spec"].get("loadBalancerSourceRanges") for name in ("vela-broker-2", "Service")] == [ranges, expected]
        assert manifests["ServiceMonitor"]["spec"]["endpoints"][0]["authorization"] == {"credentials": {"name": "scraper", "key": "token"}}


@pytest.mark.parametrize(("wrong", "text"), [
    ({"podSpec": {"containers": []}}, "containers"), ({"containerSpec": {"env": []}}, "env"),
    ({"restore": {"enabled": True}}, "for a single broker"), ({"serviceMonitor": {"enabled": False}}, "needs broker.serviceMonitor"),
    ({"prometheusRule": {"disabledAlerts": ["VelaDown", "VelaUp"]}}, "there is no alert VelaUp"),
])
def test_values_that_cannot_work_are_refused(wrong, text):
    with pytest.raises(AssertionError, match=text):
        production(**wrong)


def test_the_chart_has_the_board_and_the_alerts():
    manifests = production(prometheusRule={"disabledAlerts": [ALERTS[0]["alert"]]})
    assert [rule["annotations"] for rule in rules(manifests)] == [rule["annotations"] for rule in ALERTS[1:]]
    assert all('vela_release="vela/vela"' in rule["expr"] for rule in rules(manifests))
    assert manifests["PrometheusRule"]["metadata"]["labels"]["release"] == "prometheus"
    assert json.loads(manifests["ConfigMap"]["data"]["vela.json"]) == json.loads((DEPLOY / "monitoring/grafana.json").read_text())
    assert manifests["ConfigMap"]["metadata"]["labels"]["grafana_dashboard"] == "1"


def test_the_alerts_see_only_their_release(tmp_path):
    def case(series, *alerts):
        firing = [{"labels": f'{{alertname="{alert}", {own}}}', "value": 1} for alert in alerts]
        query = 'count by (alertname, vela_release) (ALERTS{alertstate="firing"})'
        return {"interval": "1m", "input_series": [{"series": name, "values": values} for name, values in (series | others).items()],
                "promql_expr_test": [{"expr": query, "eval_time": "15m", "exp_samples": firing}]}

    manifests = production()
    own = '{targetLabel}="{replacement}"'.format(**manifests["ServiceMonitor"]["spec"]["endpoints"][0]["relabelings"][0])
    others = {f'{name}{{job="vela-broker", vela_release="staging/vela"}}': "1x20" for name in ("up", "vela_core_stalled")}
    up, brokers, stalled = (f'{name}{{job="any", {own}}}' for name in ("up", "vela_cluster_brokers", "vela_core_stalled"))
    cases = [case({up: "1x20", brokers: "3x20"}), case({up: "1x5 stale"}, "VelaAbsent"),
             case({up: "0x20", brokers: "2x20", stalled: "1x20"}, "VelaDown", "VelaClusterBrokersMissing", "VelaCoreStalled")]
    (tmp_path / "rules.yaml").write_text(json.dumps(manifests["PrometheusRule"]["spec"]))
    (tmp_path / "test.yaml").write_text(json.dumps({"rule_files": ["rules.yaml"], "tests": cases}))
    assert "SUCCESS" in run("promtool", "test", "rules", tmp_path / "test.yaml")


@pytest.mark.parametrize("earlier", sorted(ROOT.glob("tests/data/charts/*.tgz")), ids=lambda path: path.stem)
def test_reused_values_change_only_the_pods(tmp_path, earlier):
    """`helm upgrade --reuse-values` renders the new templates with the defaults of the old chart."""
    reusing = shutil.copytree(CHART, tmp_path / "vela")
    with tarfile.open(earlier) as archive:
        (reusing / "values.yaml").write_bytes(archive.extractfile("vela/values.yaml").read())
    for broker in ({"serviceMonitor": {"enabled": True}}, {"configData": URLS, "cluster": SECRETS}):
        old, new = (render({"broker": broker}, chart=chart) for chart in (earlier, reusing))
        assert variables(new) == variables(old) | {"PULSAR_URL": "pulsar://127.0.0.1:6650", "PULSAR_WEB_URL": "http://127.0.0.1:8080"}
        del old["StatefulSet"]["spec"]["template"], new["StatefulSet"]["spec"]["template"]
        assert {kind: each["spec"] for kind, each in new.items()} == {kind: each["spec"] for kind, each in old.items()}


def test_the_init_container_restores_a_backup(tmp_path):
    settings = {"storageUrl": f"file://{tmp_path}/backup", "authenticationEnabled": True, "shards": 1,
                "defaultRetentionTimeInMinutes": 60, "defaultRetentionSizeInMB": 10}
    manifests = render({"broker": {"configData": settings, "restore": {"enabled": True}, "extraEnvs": [{"name": "KEY", "value": "1"}]}})
    [restore] = pod(manifests)["initContainers"]
    assert all(restore[field] == container(manifests)[field] for field in ("image", "env", "securityContext", "volumeMounts"))
    vela = ["env", *(f"{name}={value}" for name, value in variables(manifests).items()), f"VELA_DATA_DIR={tmp_path}/data", VELA]

    def serve(*arguments):
        broker = Broker(tmp_path, *vela, *LOOPBACK)
        try:
            return run(VELA.with_name("vela-client"), "--url", broker.url, "--token", tokens(tmp_path / "data")[0], *arguments)
        finally:
            broker.stop()

    serve("produce", "kept", "-m", "before the loss")
    shutil.rmtree(tmp_path / "data")
    run(*vela, *restore["args"])
    assert "before the loss" in serve("consume", "kept", "-s", "new", "-p", "earliest", "-n", "1")


def test_the_password_of_the_database_is_a_private_file_and_never_in_a_url():
    manifests = production()
    assert variables(manifests)["PGPASSFILE"] == "/secrets/database-password/pgpass"
    assert [each["secret"]["defaultMode"] for each in pod(manifests)["volumes"] if each["name"] == "database-password"] == [0o440]
    with pytest.raises(AssertionError, match="metadataStoreUrl has a password"):
        production(configData={"metadataStoreUrl": "postgres://vela:secret@db/vela"})
