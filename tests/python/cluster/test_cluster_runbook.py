"""Runs the commands of the runbook in docs/recovering.md as they are printed, each after the accident that it is for."""

import os
import re
from contextlib import closing
from pathlib import Path

import pytest

from harness.bucket_broker import environment
from harness.bucket_proxy import Proxy
from harness.cluster import SUITE_FLAGS, Cluster, cluster_with_minio, folder_for_a_server
from harness.manual import commands, run_script
from harness.minio import Bucket
from harness.postgres import PASSWORD, Postgres
from harness.programs import ROOT
from helpers.bucket_rig import MIB, SEGMENT, Rig, await_offload, publish, until
from numbered import body, waiting

pytestmark = pytest.mark.restart

MANUAL = (ROOT / "docs/recovering.md").read_text()
SECTIONS = dict(part.split("\n", 1) for part in MANUAL.split("\n## Runbook\n")[1].split("\n## ")[0].split("\n### ")[1:])
FLAGS = [*SUITE_FLAGS, "--shards=2", "--backup-interval-seconds=1", "--metadata-store-session-timeout-millis=60s"]
TOPIC, NAMESPACE = "persistent://shop/orders/paid", "/admin/v2/namespaces/shop/orders"
SIZE = 1024


def follow(title, cluster, at="", **variables):
    """Answers each question with yes. Only the example's time is replaced."""
    examples = {"2026-12-26T14:30:07Z": at}
    variables = {
        **environment(cluster.bucket.port), "PATH": f"{cluster.binary.parent}:{os.environ['PATH']}",
        "BUCKET": cluster.url, "STORE": cluster.etcd.url, **variables,
    }
    for broker in cluster.running():
        variables |= {"BROKER": broker.url, "WEB": broker.admin}
    return run_script(commands(SECTIONS[title], examples), cluster.folder, variables, b"yes\n")


@pytest.fixture
def cluster(vela_binary, tmp_path):
    with cluster_with_minio(vela_binary, tmp_path, FLAGS) as made:
        yield made
        print(*(broker.log(20) for broker in made.brokers), sep="\n")


def open_shop(cluster):
    """A broker with a namespace, and the numbers of the messages in its topic."""
    broker = cluster.start(1).brokers[0]
    broker.call("PUT", "/admin/v2/tenants/shop", {"allowedClusters": broker.call("GET", "/admin/v2/clusters")})
    broker.call("PUT", NAMESPACE, {"message_ttl_in_seconds": 86400})
    broker.call("POST", f"{NAMESPACE}/permissions/billing", ["consume"])
    return broker, publish(broker, 20 * SIZE, 1000, TOPIC, [SIZE])


def test_each_section_of_the_runbook_is_followed_by_a_test():
    assert set(re.findall(r'follow\("([^"]+)"', Path(__file__).read_text())) == set(SECTIONS)


@pytest.mark.long
def test_the_runbook_replaces_a_lost_and_an_outdated_etcd(cluster):
    broker, numbers = open_shop(cluster)
    cluster.destroy(keeps_addresses=True)
    with pytest.raises(RuntimeError, match="a cluster that the metadata store does not know"):
        broker.start()
    follow("The metadata store is lost", cluster)
    broker.start()
    everything = {"key": "AA==", "range_end": "AA=="}
    snapshot = cluster.etcd.members[0].call("kv/range", everything)["kvs"]
    numbers += publish(broker, SIZE, 2000, TOPIC, [SIZE])
    assert broker.stop() == 0
    cluster.etcd.wipe()
    for pair in snapshot:
        assert "lease" in pair or cluster.etcd.members[0].call("kv/put", {"key": pair["key"], "value": pair.get("value", "")})
    with pytest.raises(RuntimeError, match="the metadata store is older than the bucket"):
        broker.start()
    follow("The metadata store is out of date", cluster)
    assert waiting(broker.start(), TOPIC) == numbers


@pytest.mark.long
def test_the_runbook_loses_messages_only_with_the_database_and_only_when_told(cluster):
    def publish_to_rows(first):
        def last_switch():
            return re.findall(r"the journal is written to (\w+)", broker.log_path.read_text()[log_length:])[-1:]
        until(lambda: last_switch() == ["journalUrl"], "the journal is in the database")
        return publish(broker, 20 * SIZE, first, TOPIC, [SIZE])

    with folder_for_a_server() as folder, Postgres(folder, standbys=1) as database:
        cluster.flags = ["--shards=2", f"--journal-url={database.url}", "--journal-database-retry-seconds=1"]
        (broker, numbers), log_length = open_shop(cluster), 0
        numbers += publish_to_rows(2000)
        cluster.destroy(keeps_addresses=True)
        follow("The metadata store is lost", cluster, VELA_JOURNAL_URL=database.url)
        log_length = len(broker.log_path.read_text())
        assert waiting(broker.start(), TOPIC) == numbers

        publish_to_rows(3000)
        broker.kill()
        assert int(re.findall(r"intact entries: (\d+)", cluster.run("check"))[0]) >= len(numbers) + 20
        flags = cluster.flags
        for wrong in ([], [f"--journal-url={database.url.replace(PASSWORD, 'wrong')}"]):
            cluster.flags = wrong
            assert "it refuses the login" in cluster.run("repair", "--yes", "--journal-is-lost", status=2)
        cluster.flags = flags
        database.sql("truncate vela_journal")
        refusal = cluster.run("repair", "--yes", status=2)
        assert "--journal-is-lost" in refusal and PASSWORD not in refusal
        assert "lost entries: unknown" in follow("The journal's database is lost", cluster, VELA_JOURNAL_URL=database.url)
        log_length = len(broker.log_path.read_text())
        assert waiting(broker.start(), TOPIC)[:len(numbers)] == numbers

        publish_to_rows(4000)
        cluster.destroy(keeps_addresses=True)
    refusal = cluster.run("restore", status=2)
    assert "--salvage" in refusal and PASSWORD not in refusal
    follow("Metadata and journals are lost", cluster)
    assert waiting(broker.start(), TOPIC)[:len(numbers)] == numbers


@pytest.mark.long
def test_the_runbook_gives_up_only_the_damaged_entry(cluster):
    broker, numbers = open_shop(cluster)
    assert broker.stop() == 0
    victim = body(numbers.pop(10), SIZE)
    for key in cluster.objects("shards"):
        cluster.bucket.request("PUT", key, body=cluster.bucket.request("GET", key).replace(victim, victim[:500] + b"x" + victim[501:]))
    broker.start()
    cluster.settle()
    follow("A subscription waits for a damaged entry", cluster)
    assert waiting(broker, TOPIC) == numbers
    assert f"lost: {TOPIC}, entry" in follow("A cluster has lost an object", cluster)


@pytest.mark.long
def test_the_runbook_brings_a_deleted_namespace_back(cluster, tmp_path):
    broker, numbers = open_shop(cluster)
    until(lambda: f"intact entries: {len(numbers)}," in cluster.run("check", etcd=False), "a restore point has the messages", pause=0.5)
    broker.call("DELETE", f"/admin/v2/{TOPIC.replace('://', '/')}?force=true")
    broker.call("DELETE", NAMESPACE)
    at = until(lambda: [line.split()[0] for line in broker.log(1000).splitlines() if "method=DELETE" in line])[0]
    follow("Undoing a deletion", cluster)
    (tmp_path / "new").mkdir()
    with Cluster(cluster.binary, tmp_path / "new", Bucket(cluster.bucket.port), FLAGS) as new:
        follow("Taking a cluster back in time", cluster, at, NEW_BUCKET=new.url, NEW_STORE=new.etcd.url)
        # `vela undelete` restores permissions only on request.
        for each, permissions in (broker, {}), (new.start(1).brokers[0], {"billing": ["consume"]}):
            assert waiting(each, TOPIC) == numbers
            assert each.call("GET", f"{NAMESPACE}/messageTTL") == 86400
            assert each.call("GET", f"{NAMESPACE}/permissions") == permissions


@pytest.mark.long
def test_an_undeletion_finds_the_metadata_that_restore_points_lose_before_the_messages(cluster):
    broker, numbers = open_shop(cluster)
    topic, schema = "/admin/v2/persistent/shop/orders/parts", "/admin/v2/schemas/shop/orders/parts/schema"
    broker.call("PUT", f"{topic}/partitions", 4)
    broker.call("PUT", f"{topic}/subscription/s")
    broker.call("POST", "/topics/persistent/shop/orders/parts", {"messages": [{"payload": str(number)} for number in range(8)]})
    broker.call("POST", schema, {"type": "STRING", "schema": "", "properties": {}})
    broker.call("POST", f"{topic}/maxConsumers", 7)
    entries = len(numbers) + broker.call("GET", f"{topic}/partitioned-stats")["subscriptions"]["s"]["msgBacklog"]
    until(lambda: f"intact entries: {entries}," in cluster.run("check", etcd=False), "a restore point has the messages", pause=2)
    broker.call("DELETE", f"{topic}/partitions?force=true")
    until(lambda: f"intact entries: {len(numbers)}," in cluster.run("check", etcd=False), "a restore point has the deletion", pause=2)
    follow("Undoing a deletion", cluster)
    assert broker.call("GET", f"{topic}/partitioned-stats")["msgInCounter"] == 8
    assert (broker.call("GET", schema)["type"], broker.call("GET", f"{topic}/maxConsumers")) == ("STRING", 7)
    assert waiting(broker, TOPIC) == numbers


@pytest.mark.long
def test_the_runbook_takes_a_single_broker_through_each_loss(cluster, tmp_path):
    old, new = "persistent://public/default/old", "persistent://public/default/new"
    with Proxy(cluster.bucket.port) as proxy, closing(Rig(cluster.binary, tmp_path, cluster.bucket, proxy)) as rig:
        broker = rig.start(offload_disk_percent=0)
        names = {"BUCKET": rig.url, "NEW_BUCKET": f"{rig.url}-new", "DIR": str(broker.data)}
        numbers = publish(broker, 3 * SEGMENT, topic=old)
        await_offload(broker, MIB)
        assert broker.stop() == 0
        broker.data.rename(tmp_path / "lost")
        follow("A data directory is lost", cluster, **names)
        (broker.data / "meta.redb").unlink()
        assert "is repaired" in follow("A data directory is damaged", cluster, **names)
        follow("A directory needs a new prefix", cluster, **names)
        broker = rig.start(storage_url=names["NEW_BUCKET"])
        assert waiting(broker, old) == numbers
        local = publish(broker, MIB, topic=new)
        assert broker.stop() == 0
        for key in cluster.bucket.objects():
            cluster.bucket.request("DELETE", key)
        assert f"lost: {old}" in follow("The bucket of a directory is lost", cluster, **names)
        assert waiting(rig.start(storage_url=None), new) == local
