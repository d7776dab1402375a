"""The page of a broker in a cluster."""

import os
import re
import signal
from pathlib import Path

import pytest
from playwright.sync_api import expect

from controls import BOTH, button, column, confirm, link, region
from harness.cluster import SUITE_FLAGS, cluster_with_minio, folder_for_a_server
from harness.postgres import DECLARED_REPLICATED, PASSWORD, Postgres
from helpers.database_faults import QUICK_RETURN, restart_primary
from publishing import make_partitions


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
