"""The page of a broker in a cluster."""

import base64
import os
import re
import signal
import time
from pathlib import Path

import pulsar
import pytest
from playwright.sync_api import expect

from controls import BOTH, act, button, column, confirm, link, region, sign_in
from harness.cluster import SUITE_FLAGS, cluster_with_minio, folder_for_a_server
from harness.polling import eventually
from harness.postgres import DECLARED_REPLICATED, PASSWORD, Postgres
from helpers.database_faults import QUICK_RETURN, restart_primary
from helpers.secured import Secured
from publishing import make_partitions
from tokens import SecretKey


@pytest.fixture
def cluster(tmp_path):
    with cluster_with_minio(Path(os.environ["VELA_BIN"]), tmp_path, SUITE_FLAGS) as made:
        yield made.start()


@pytest.fixture
def broker(cluster):
    return cluster.brokers[0]


def test_an_operator_sees_all_brokers_and_moves_a_shard(page, cluster, broker, client, look):
    topic = "persistent://public/default/orders"
    make_partitions(broker, topic, 12)
    broker.call("PUT", "/admin/v2/persistent/public/default/orders/subscription/billing")
    producer = client.create_producer(topic, batching_enabled=False)
    for _ in range(24):
        producer.send(b"x")
    page.goto("/")
    expect(column(region(page, "Largest backlogs"), "Backlog")).to_have_text("24")
    expect(region(page, "What is waiting")).to_contain_text("on 12 partitions")
    expect(column(region(page, "Brokers"), "Broker")).to_have_count(3)
    expect(link(page, "Disk")).to_have_count(0)
    look("cluster-overview")

    link(page, "Subscriptions").click()
    expect(column(page, "Subscription")).to_contain_text(["billing"])
    expect(column(page, "Backlog")).to_have_text("24")
    column(page, "Topic").get_by_role("link").click()
    partitions = [f"{topic}-partition-{index}" for index in range(12)]
    expect(column(page, "Shard")).to_have_text([str(cluster.shard(each)) for each in partitions])
    link(page, "Partition 3").click()
    cluster.move(partitions[3], cluster.brokers[1])
    expect(page.get_by_text(f"shard {cluster.shard(partitions[3])} on {cluster.brokers[1].name}")).to_be_visible()

    link(page, "Cluster").click()
    expect(column(page, "Version")).to_have_text([re.compile(r"^\d+\.\d+")] * 3)
    for store in ["Metadata store", "Bucket"]:
        expect(region(page, store)).to_contain_text("3 of 3 brokers")
    target = next(each for each in cluster.brokers if each.name != cluster.placement()["shards"][5]["broker"])
    button(page, "Move shard 5").click()
    page.get_by_role("dialog").get_by_label("To").select_option(target.name)
    confirm(page, "Move")
    expect(button(region(page, "Shards").get_by_role("row").filter(has_text=target.name), "Move shard 5")).to_be_visible()
    look("cluster", BOTH)

    cluster.brokers[2].signal(signal.SIGKILL)
    expect(column(region(page, "Brokers"), "Broker")).to_have_count(2)
    expect(region(page, "Shards").get_by_role("button")).to_have_count(64)
    expect(region(page, "Recent events").get_by_text("was lost")).to_contain_text(cluster.brokers[2].name)
    expect(page.get_by_text("has not returned")).to_be_visible()


@pytest.mark.long
def test_a_stop_is_no_loss_and_an_outage_of_etcd_is_red_while_it_lasts(page, cluster, look):
    page.goto("/#/cluster")
    events, red = region(page, "Recent events"), region(page, "Metadata store").locator(".stopped")
    cluster.brokers[2].stop()
    expect(events.get_by_text("stopped after handing over")).to_contain_text(cluster.brokers[2].name)
    expect(page.get_by_text("was lost")).to_have_count(0)
    cluster.etcd.members[0].kill()
    expect(red).to_have_text("failing")
    expect(events).to_contain_text("could not use the metadata store")
    look("cluster-outage")
    cluster.etcd.members[0].start(cluster.etcd.members)
    expect(events).to_contain_text("reached the metadata store again")
    expect(red).to_have_count(0)


@pytest.mark.long
def test_the_store_of_the_journals_is_shown_with_its_outage_and_its_missing_standby(page, cluster, look):
    with folder_for_a_server() as data, Postgres(data, standbys=0) as database:
        added = cluster.add(f"--journal-url={database.url}", QUICK_RETURN, DECLARED_REPLICATED).start()
        page.goto("/#/cluster")
        store, events = region(page, "Journal store"), region(page, "Recent events")
        expect(store).to_contain_text(re.compile("1 of 4 brokers.*Table.*only as safe as the primary's disk"))
        look("cluster-journal")
        with restart_primary(database):
            added.call("PUT", "/admin/v2/namespaces/public/written")
            expect(store).to_contain_text(re.compile(f"using the bucket.*{added.name}A write"))
            expect(events).to_contain_text("switched its journal to the bucket")
            assert PASSWORD not in page.content()
            look("cluster-journal-outage")
        expect(events).to_contain_text("switched its journal back")


def end_lease(cluster, broker):
    """Has etcd declare a broker lost."""
    etcd, everything = cluster.etcd.members[0], base64.b64encode(b"\0").decode()
    keys = etcd.call("kv/range", {"key": everything, "range_end": everything})["kvs"]
    [lease] = {it["lease"] for it in keys if "lease" in it and broker.name.encode() in base64.b64decode(it.get("value", ""))}
    etcd.call("lease/revoke", {"ID": lease})


@pytest.mark.long
class TestOutages:
    @pytest.fixture
    def cluster(self, tmp_path):
        flags = [*SUITE_FLAGS, "--backup-interval-seconds=1", "--metadata-store-session-timeout-millis=20000"]
        with cluster_with_minio(Path(os.environ["VELA_BIN"]), tmp_path, flags) as made:
            yield made.start()

    def test_an_outage_of_etcd_is_not_blamed_on_the_bucket(self, page, cluster, look):
        page.goto("/#/cluster")
        expect(region(page, "Bucket")).to_contain_text("3 of 3 brokers")
        # A change that the next restore point must store.
        cluster.brokers[0].call("PUT", "/admin/v2/namespaces/public/written")
        cluster.etcd.members[0].kill()
        waiting = region(page, "What is waiting")
        expect(waiting).to_contain_text("restore points")
        expect(region(page, "Metadata store").locator(".badge")).to_have_text("failing")
        expect(region(page, "Bucket").locator(".badge")).to_have_text("ok")
        expect(waiting).not_to_contain_text("check the bucket")
        look("cluster-etcd")

    def test_a_broker_that_is_lost_twice_has_the_time_of_the_second_loss(self, page, cluster):
        leader, witness, lost = cluster.by_age()
        own_id = cluster.ids()[lost]
        # While the leader begins no takeover, the broker rejoins as the same member.
        leader.signal(signal.SIGSTOP)
        end_lease(cluster, lost)
        eventually(lambda: witness.metric("vela_cluster_brokers") == 2)
        eventually(lambda: witness.metric("vela_cluster_brokers") == 3)
        leader.signal(signal.SIGCONT)
        assert cluster.ids()[lost] == own_id
        page.goto(f"{witness.admin}/#/cluster")
        losses = region(page, "Recent events").get_by_role("listitem").filter(has_text=f"{lost.name} was lost")
        expect(losses).to_have_count(1)
        lost.signal(signal.SIGSTOP)
        expect(page.get_by_text("1 broker does not answer")).to_be_visible()
        lost.kill()
        second = time.monotonic()
        end_lease(cluster, lost)
        page.reload()
        expect(losses).to_have_count(2)
        seconds = re.search(r"was lost (\d+) s ago", page.get_by_text("has not returned").inner_text())[1]
        assert int(seconds) <= time.monotonic() - second


@pytest.mark.long
class TestTokensAndPostgres:
    @pytest.fixture
    def key(self, tmp_path):
        return SecretKey(tmp_path)

    @pytest.fixture
    def cluster(self, tmp_path, key):
        flags = [*SUITE_FLAGS, *key.arguments, "--authorization-enabled", "--super-user-roles=super"]
        with (folder_for_a_server() as data, Postgres(data, standbys=0) as database,
              cluster_with_minio(Path(os.environ["VELA_BIN"]), tmp_path, flags, database=database) as made):
            for _ in range(2):
                made.add().start()
            yield made

    def test_each_role_sees_and_changes_the_topics_of_all_brokers(self, page, cluster, broker, key):
        secured = Secured(broker, key)

        def are_shared():
            shards = secured.do("GET", "/admin/v2/brokers/shards")["shards"]
            return sum(each["broker"] == broker.name for each in shards) == len(shards) / 2

        eventually(are_shared, pause=0.2)
        secured.do("PUT", "/admin/v2/tenants/shop", {"adminRoles": ["owner"], "allowedClusters": ["standalone"]})
        secured.do("PUT", "/admin/v2/namespaces/shop/eu")
        secured.do("PUT", "/admin/v2/persistent/shop/eu/orders/partitions", 8)
        secured.do("PUT", "/admin/v2/persistent/shop/eu/orders/subscription/billing")
        client = pulsar.Client(broker.url, authentication=pulsar.AuthenticationToken(key.token("owner")),
                               logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error))
        producer = client.create_producer("shop/eu/orders")
        for _ in range(24):
            producer.send(b"x")
        client.close()

        sign_in(page, key.token("super"), "/#/cluster")
        expect(region(page, "Metadata store")).to_contain_text("2 of 2 brokers")
        expect(region(page, "Journal store")).to_contain_text("2 of 2 brokers")
        assert PASSWORD not in page.content()
        button(page, "Sign out").click()
        expect(page.get_by_role("dialog")).to_be_visible()
        sign_in(page, key.token("owner"), "/#/topic?name=shop/eu/orders")
        expect(column(region(page, "Subscriptions"), "Backlog")).to_have_text("24")
        for each in cluster.brokers:
            expect(column(region(page, "Partitions"), "Broker").filter(has_text=each.name).first).to_be_visible()
        act(page, "Skip billing", "This discards 24 messages.", "Skipped 24 messages of billing", "The whole backlog")
        expect(link(page, "Cluster")).to_have_count(0)
