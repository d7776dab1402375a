"""`vela undelete`, with authorization on and applications connected."""

import time
from contextlib import closing

import pulsar
import pytest

from harness.polling import LIMIT_MS
from helpers.bucket_rig import SEGMENT, await_backup, await_offload, publish, until
from helpers.secured import NAMESPACE, TOPICS, Secured
from numbered import waiting
from tokens import SecretKey
from transacting import sending

pytest_plugins = ["helpers.bucket_fixtures"]
pytestmark = pytest.mark.restart

TOPIC, PATH = "persistent://sec/ns/paid", f"{TOPICS}/paid"
TEXT = pulsar.schema.StringSchema()


class Shop(Secured):
    def __init__(self, rig, folder):
        key = SecretKey(folder)
        flags = ("--authorization-enabled", "--super-user-roles=super", "--broker-deduplication-enabled", "--shards=2")
        super().__init__(rig.start("first", *key.arguments, *flags), key)
        self.rig, self.folder = rig, folder
        self.furnish()
        self.client = pulsar.Client(self.process.url, pulsar.AuthenticationToken(key.token("super")),
                                    logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error))

    def subscribe(self, name):
        return self.client.subscribe(TOPIC, name, schema=TEXT, initial_position=pulsar.InitialPosition.Earliest)

    def delete(self):
        await_backup(self.process)
        self.at = str(int(time.time() * 1000))
        self.do("DELETE", f"{PATH}{'/partitions' if self.do('GET', f'{TOPICS}/partitioned').count(TOPIC) else ''}?force=true")

    def fill(self, count, name="paid", size=1):
        """Publishes to the subscription `s`."""
        self.call("super", "PUT", f"{TOPICS}/{name}/subscription/s")
        with closing(self.client.create_producer(f"sec/ns/{name}")) as producer:
            for _ in range(count):
                producer.send(bytes(size))

    def backlog(self, name="paid"):
        """After a check of the quotas."""
        self.do("GET", "/admin/v2/brokers/backlog-quota-check")
        return self.do("GET", f"{TOPICS}/{name}/stats")["subscriptions"]["s"]["msgBacklog"]

    def undelete(self, *flags, name=TOPIC, role="super", url=None, status=0):
        at = ["--at", self.at] if self.at else []
        return self.rig.vela("undelete", name, *at, "--work-dir", self.folder / "undo", "--token", self.token(role),
                             "--storage-url", self.rig.url,
                             "--service-url", url or self.process.url, "--admin-url", self.process.admin, *flags, status=status)


@pytest.fixture
def shop(rig, tmp_path):
    made = Shop(rig, tmp_path)
    with closing(made.client):
        yield made


def until_end(consumer):
    return list(iter(lambda: consumer.receive(LIMIT_MS).value(), "end"))


@pytest.mark.parametrize(("flags", "first"), [((), 0), (("--backlog-only",), 10)])
def test_a_topic_in_use_gets_its_messages_behind_the_new_ones(shop, flags, first):
    connected, producer = shop.subscribe("connected"), shop.client.create_producer(TOPIC, "checkout", schema=TEXT)
    shop.subscribe("away").close()
    old = [str(number) for number in range(100)]
    for text in old:
        producer.send(text)
    assert [connected.receive(LIMIT_MS).value() for _ in old] == old
    for name, count in (("connected", 10), ("away", 60)):
        shop.do("POST", f"{PATH}/subscription/{name}/skip/{count}")
    shop.do("POST", f"{PATH}/maxConsumers", 7)
    shop.do("POST", f"{PATH}/permissions/audit", ["consume"])
    shop.delete()
    shop.do("DELETE", f"{NAMESPACE}/permissions/producer")
    producer.send("new")
    assert connected.receive(LIMIT_MS).value() == "new"

    flags = (*flags, "--with-permissions")
    assert "is back" in shop.undelete(*flags)
    assert "done already" in shop.undelete(*flags, status=2)
    producer.send("end")
    again = until_end(connected)
    assert again[-90:] == old[10:] and set(again) <= set(old[first:])
    assert until_end(shop.subscribe("away")) == ["new", *old[60:]]
    assert shop.do("GET", f"{PATH}/maxConsumers") == 7
    assert shop.do("GET", f"{PATH}/permissions").keys() == {"consumer", "audit"}


def test_partitions_come_back_without_the_messages_of_an_open_transaction(shop):
    shop.do("PUT", f"{PATH}/partitions", 3)
    shop.subscribe("s").close()
    producer = shop.client.create_producer(TOPIC, schema=TEXT)
    with shop.connect("super") as raw:
        raw.producer(f"{TOPIC}-partition-0")
        assert sending(raw, f"{TOPIC}-partition-0", b"committed").commit() is None
        sending(raw, f"{TOPIC}-partition-0", b"open", timeout_ms=4000)
        expiry = time.time() + 4
    for number in range(30):
        producer.send(str(number))
    shop.delete()
    until(lambda: time.time() > expiry)
    shop.undelete()
    consumer = shop.subscribe("s")
    assert {consumer.receive(LIMIT_MS).value() for _ in range(31)} == {"committed", *map(str, range(30))}
    assert shop.do("GET", f"{PATH}/partitioned-stats")["subscriptions"]["s"]["msgBacklog"] == 31


def test_old_policies_neither_hinder_it_nor_replace_newer_ones(shop):
    for name in ("paid", "kept"):
        shop.do("PUT", f"{TOPICS}/{name}/subscription/s")
        with closing(shop.client.create_producer(f"sec/ns/{name}")) as producer:
            for _ in range(5):
                producer.send(b"x")
        shop.do("POST", f"{TOPICS}/{name}/subscription/s/skip/2")
        shop.do("POST", f"{TOPICS}/{name}/messageTTL?messageTTL=3600")
        shop.do("POST", f"{TOPICS}/{name}/permissions/audit", ["consume"])
    shop.do("POST", f"{NAMESPACE}/subscriptionTypesEnabled", ["Shared"])
    shop.do("POST", f"{NAMESPACE}/maxSubscriptionsPerTopic", 1)
    shop.do("POST", f"{NAMESPACE}/dispatchRate", {"dispatchThrottlingRateInMsg": 1, "ratePeriodInSecond": 3600})
    shop.delete()
    shop.do("PUT", PATH)
    shop.do("POST", f"{PATH}/messageTTL?messageTTL=7200")
    shop.do("DELETE", f"{TOPICS}/kept/permissions/audit")

    def backlogs():
        return [shop.do("GET", f"{TOPICS}/{name}/stats")["subscriptions"]["s"]["msgBacklog"] for name in ("paid", "kept")]

    assert "kept: was not deleted" in shop.undelete(name="sec/ns")
    assert (backlogs(), shop.do("GET", f"{PATH}/messageTTL")) == ([3, 3], 7200)
    shop.do("POST", f"{TOPICS}/kept/subscription/s/skip_all")
    shop.folder /= "second"
    shop.undelete(name="sec/ns/kept")
    assert backlogs() == [3, 3] and "audit" not in shop.do("GET", f"{TOPICS}/kept/permissions")


def test_an_offloaded_topic_comes_back_into_another_namespace(rig, tmp_path):
    broker = rig.start(offload_disk_percent=0)
    numbers = publish(broker, 2 * SEGMENT)
    publish(broker, SEGMENT, topic="persistent://public/default/other")
    await_offload(broker, SEGMENT // 2)
    await_backup(broker)
    said = rig.vela("undelete", "t", "--at=0s", "--to-namespace=new/place", "--storage-url", rig.url, "--work-dir", tmp_path / "undo",
                    "--service-url", broker.url, "--admin-url", broker.admin)
    assert "persistent://new/place/t is back." in said
    assert waiting(broker, "persistent://new/place/t") == numbers


def test_mistakes_are_refused_and_a_failed_run_continues(shop):
    shop.subscribe("s").close()
    for topic, text in ((TOPIC, "wanted text"), (f"{TOPIC}-other", "other text")):
        with closing(shop.client.create_producer(topic, schema=TEXT)) as producer:
            producer.send(text)
    shop.delete()
    assert "super user" in shop.undelete(role="admin", status=2)
    assert "show no deletion of" in shop.undelete(name="sec/ns/payd", status=2)
    assert "--cluster-name" in shop.undelete("--cluster-name=other", status=2)
    assert "continues" in shop.undelete(url="no URL", status=2)
    fetched = b"".join(file.read_bytes() for file in (shop.folder / "undo").glob("*/lane-*/*"))
    assert b"wanted text" in fetched and b"other text" not in fetched
    assert "another request" in shop.undelete(name="sec/ns", status=2)
    shop.undelete()
    assert shop.subscribe("s").receive(LIMIT_MS).value() == "wanted text"


def test_the_deletion_is_found_and_newer_settings_stay(shop):
    shop.fill(20)
    for role in ("partner", "audit"):
        shop.do("POST", f"{PATH}/permissions/{role}", ["produce", "consume"])
    shop.do("PUT", f"{PATH}/properties", {"owner": "old", "team": "a"})
    shop.delete()
    shop.fill(3)
    shop.do("POST", f"{PATH}/permissions/partner", ["produce"])
    shop.do("PUT", f"{PATH}/properties", {"owner": "new"})
    await_backup(shop.process)
    shop.at = "0s"
    assert "had already been created again" in shop.undelete(status=2)
    shop.at = None
    assert "would get 20 messages" in shop.undelete("--dry-run")
    assert shop.backlog() == 3 and "audit" not in shop.do("GET", f"{PATH}/permissions")
    assert 'got 20 messages; backlog of "s": 3 -> 23' in shop.undelete("--with-permissions")
    grants = shop.do("GET", f"{PATH}/permissions")
    assert (grants["partner"], sorted(grants["audit"])) == (["produce"], ["consume", "produce"])
    assert shop.do("GET", f"{PATH}/properties") == {"owner": "new", "team": "a"}


@pytest.mark.parametrize("policy", ["consumer_backlog_eviction", pytest.param("producer_exception", marks=pytest.mark.long)])
def test_a_quota_keeps_history_out_and_refuses_a_backlog_that_does_not_fit(shop, policy):
    shop.do("POST", f"{NAMESPACE}/retention", {"retentionTimeInMinutes": -1, "retentionSizeInMB": -1})
    shop.fill(50, size=10_000)
    shop.do("POST", f"{PATH}/subscription/s/skip/45")
    shop.do("POST", f"{PATH}/backlogQuota", {"limitSize": 70_000, "policy": policy})
    shop.delete()
    shop.fill(3, size=10_000)
    shop.do("POST", f"{NAMESPACE}/backlogQuota", {"limitSize": 75_000, "policy": policy})
    assert "Raise the quota" in shop.undelete(status=2)
    assert shop.backlog() == 3
    shop.do("POST", f"{NAMESPACE}/backlogQuota", {"limitSize": 200_000, "policy": policy})
    report = shop.undelete(status=1)
    assert "are left out" in report and "already exceeds it" in report
    shop.fill(1)
    assert shop.backlog() == 9


@pytest.mark.long
def test_each_topic_of_a_namespace_returns_as_it_was_before_its_own_deletion(shop):
    shop.fill(5)
    shop.fill(2, "later")
    shop.do("POST", f"{TOPICS}/later/permissions/revoked", ["consume"])
    shop.delete()
    shop.fill(4, "later")
    shop.do("DELETE", f"{TOPICS}/later/permissions/revoked")
    await_backup(shop.process)
    shop.do("DELETE", f"{TOPICS}/later?force=true")
    await_backup(shop.process)
    shop.at = None
    shop.undelete("--with-permissions", name="sec/ns")
    assert (shop.backlog(), shop.backlog("later")) == (5, 6)
    assert "revoked" not in shop.do("GET", f"{TOPICS}/later/permissions")


@pytest.mark.long
def test_neither_an_empty_successor_nor_a_revoked_permission_comes_back(shop):
    for count in (5, 0):
        shop.fill(count)
        shop.delete()
    await_backup(shop.process)
    shop.do("DELETE", f"{NAMESPACE}/permissions/consumer")
    shop.do("POST", f"{NAMESPACE}/subscriptionAuthMode", "Prefix")
    await_backup(shop.process)
    for path in (f"{TOPICS}/s", *(f"/admin/v2/{domain}/sec/ns/{name}" for domain in ("persistent", "non-persistent")
                                  for name in ("t", "p/partitions"))):
        shop.do("DELETE", f"{path}?force=true")
    shop.do("DELETE", NAMESPACE)
    shop.at = None
    shop.undelete("--with-permissions")
    assert (shop.backlog(), shop.do("GET", f"{NAMESPACE}/permissions")) == (5, {"producer": ["produce"]})
    assert shop.do("GET", f"{NAMESPACE}/subscriptionAuthMode") == "Prefix"


def test_permissions_that_may_have_been_revoked_are_only_printed(shop):
    shop.do("PUT", "/admin/v2/tenants/gone", {"adminRoles": ["former"], "allowedClusters": ["standalone"]})
    namespace, topic = "/admin/v2/namespaces/gone/ns", "/admin/v2/persistent/gone/ns/t"
    shop.do("PUT", namespace, {"subscription_auth_mode": "Prefix"})
    shop.do("PUT", f"{topic}/subscription/s")
    shop.do("POST", f"{topic}/maxConsumers", 7)
    for path, role in ((namespace, "partner"), (topic, "audit")):
        shop.do("POST", f"{path}/permissions/{role}", ["consume"])
    await_backup(shop.process)
    shop.at = str(int(time.time() * 1000))
    for path in (f"{topic}/permissions/audit", f"{topic}?force=true", namespace, "/admin/v2/tenants/gone"):
        shop.do("DELETE", path)
    report = shop.undelete(name="gone/ns/t")
    assert all(f'"{role}"' in report for role in ("former", "partner", "audit")), report
    assert (shop.do("GET", "/admin/v2/tenants/gone")["adminRoles"], shop.do("GET", f"{topic}/permissions")) == ([], {})
    assert (shop.do("GET", f"{topic}/maxConsumers"), shop.do("GET", f"{namespace}/subscriptionAuthMode")) == (7, "Prefix")


def test_a_run_starts_again_if_its_target_was_deleted_meanwhile(shop):
    shop.fill(10)
    shop.fill(10, "large", size=10_000)
    await_backup(shop.process)
    shop.at = str(int(time.time() * 1000))
    for name in "paid", "large":
        shop.do("DELETE", f"{TOPICS}/{name}?force=true")
    shop.do("POST", f"{NAMESPACE}/backlogQuota", {"limitSize": 50_000, "policy": "producer_exception"})
    shop.undelete(name="sec/ns", status=2)
    assert shop.backlog() == 10
    shop.do("DELETE", f"{PATH}?force=true")
    shop.do("DELETE", f"{NAMESPACE}/backlogQuota")
    assert "from its start again" in shop.undelete(name="sec/ns")
    assert (shop.backlog(), shop.backlog("large")) == (10, 10)


@pytest.mark.long
def test_looser_limits_return_before_the_messages_and_a_stricter_retention_stays_out(shop):
    shop.fill(10, size=10_000)
    shop.do("POST", f"{PATH}/retention", {"retentionTimeInMinutes": 1, "retentionSizeInMB": 10})
    shop.do("POST", f"{PATH}/backlogQuota", {"limitSize": 1_000_000, "policy": "producer_exception"})
    shop.do("POST", f"{PATH}/messageTTL?messageTTL=3600")
    shop.do("POST", f"{NAMESPACE}/retention", {"retentionTimeInMinutes": -1, "retentionSizeInMB": -1})
    shop.do("POST", f"{NAMESPACE}/backlogQuota", {"limitSize": 50_000, "policy": "producer_exception"})
    shop.do("POST", f"{NAMESPACE}/messageTTL", 1)
    shop.delete()
    shop.fill(1)
    shop.do("POST", f"{PATH}/subscription/s/skip_all")
    for flags in (["--dry-run"], []):
        assert "already has messages" in shop.undelete(*flags)
    assert (shop.backlog(), shop.do("GET", f"{PATH}/retention")) == (10, None)


@pytest.mark.long
def test_history_that_the_retention_no_longer_keeps_is_reported(shop):
    shop.do("POST", f"{NAMESPACE}/retention", {"retentionTimeInMinutes": -1, "retentionSizeInMB": -1})
    shop.fill(5)
    shop.do("POST", f"{PATH}/subscription/s/skip/3")
    shop.delete()
    shop.do("DELETE", f"{NAMESPACE}/retention")
    assert "retention does not keep" in shop.undelete(status=1)


@pytest.mark.long
def test_a_later_deletion_without_a_backlog_does_not_hide_the_mistake(shop):
    shop.fill(5)
    shop.delete()
    # Deletions within a minute count as one.
    time.sleep(65)
    shop.do("DELETE", f"{TOPICS}/t?force=true")
    await_backup(shop.process)
    shop.at = None
    shop.undelete(name="sec/ns")
    assert shop.backlog() == 5


@pytest.mark.long
def test_a_subscription_that_was_deleted_just_before_its_topic_comes_back(shop):
    shop.fill(5)
    await_backup(shop.process)
    shop.do("DELETE", f"{PATH}/subscription/s")
    shop.delete()
    shop.at = None
    shop.undelete()
    assert shop.backlog() == 5
