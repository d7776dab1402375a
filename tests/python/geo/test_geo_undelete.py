"""`vela undelete` in one of two regions."""

import subprocess
import time

import pytest

from harness.bucket_broker import environment
from harness.polling import LIMIT_SECONDS
from harness.regions import new_namespace
from helpers.bucket_rig import await_backup, until

pytest_plugins = ["helpers.geo_fixtures"]
pytestmark = pytest.mark.restart


class Shop:
    """Both regions have published a message, which waits in the replicated subscription `s`."""

    def __init__(self, regions):
        self.regions, self.url = regions, f"s3://{regions.minio.bucket().name}/east"
        self.east, self.west = regions.vela("east", "--backup-interval-seconds=1", storage_url=self.url), regions.vela("west")
        regions.join(self.east, self.west)
        self.topic = f"persistent://{new_namespace(self.east, self.west)}/t"
        self.subscription = f"{self.topic}/subscription/s"
        for region in (self.east, self.west):
            region.call("PUT", f"{self.subscription}?replicated=true")
        for region, other in ((self.east, self.west), (self.west, self.east)):
            self.publish(region, region.name)
            region.await_sent(self.topic, other)

    def publish(self, region, text):
        with region.connect(self.topic) as connection:
            connection.producer(self.topic)
            connection.publish(text.encode())

    def undelete(self, *flags):
        broker = self.east.broker
        subprocess.run([self.regions.binary, "undelete", self.topic, "--cluster-name=east", "--storage-url", self.url,
                        "--work-dir", self.regions.folder / "undo", "--service-url", broker.url, "--admin-url", broker.admin, *flags],
                       env=environment(self.regions.minio.port), check=True, timeout=2 * LIMIT_SECONDS)

    def backlogs(self):
        self.publish(self.east, "end")
        return [self.backlog(self.east), self.backlog(self.west)]

    def backlog(self, region):
        with region.connect(self.topic) as connection:
            connection.subscribe(self.topic, "s")
            connection.flow(100)
            return list(iter(lambda: connection.expect("MESSAGE").payload.decode(), "end"))


def test_the_other_region_gets_only_what_it_lacks(regions):
    shop = Shop(regions)
    shop.east.links["west"].cut()
    shop.publish(shop.east, "unsent")
    await_backup(shop.east.broker)
    shop.east.admin("DELETE", f"{shop.topic}?force=true")
    shop.east.links["west"].mend()
    shop.undelete()
    assert shop.east.admin("GET", f"{shop.subscription}/replicatedSubscriptionStatus") == {shop.topic: True}
    assert shop.backlogs() == [["east", "west", "unsent"]] * 2


@pytest.mark.long
def test_a_backlog_that_was_cleared_in_both_regions_returns_to_both(regions):
    shop = Shop(regions)
    await_backup(shop.east.broker)
    at = str(int(time.time() * 1000))
    shop.east.admin("POST", f"{shop.subscription}/skip_all")
    until(lambda: shop.west.admin("GET", f"{shop.topic}/stats")["subscriptions"]["s"]["msgBacklog"] == 0)
    shop.undelete("--at", at, "--republish")
    assert shop.backlogs() == [["east", "west"]] * 2


@pytest.mark.long
def test_a_topic_that_was_confined_to_its_region_stays_there(regions):
    shop = Shop(regions)
    shop.east.admin("POST", f"{shop.topic}/replication", ["east"])
    shop.publish(shop.east, "confined")
    await_backup(shop.east.broker)
    shop.east.admin("DELETE", f"{shop.topic}?force=true")
    shop.undelete()
    assert shop.east.admin("GET", f"{shop.topic}/replication") == ["east"]
    shop.publish(shop.west, "end")
    assert (shop.backlog(shop.east), shop.backlog(shop.west)) == (["east", "west", "confined"], ["east", "west"])
