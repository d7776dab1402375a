"""The lag of replication, in the lists and on a topic."""

import os
import time
from pathlib import Path

from playwright.sync_api import expect

from controls import BOTH, column, region
from harness.regions import Region, Regions
from helpers.geo_topics import new_topic, publish


def test_an_outage_of_the_target_shows_as_lag_until_it_ends(page, broker, look, tmp_path):
    with Regions(Path(os.environ["VELA_BIN"]), tmp_path) as regions:
        here, west = Region("standalone", [broker]), regions.vela("west")
        regions.join(here, west)
        topic = new_topic(here, west, sources=[here])
        here.links["west"].cut()
        publish(here, topic, b"1", b"2", publish_time=int(time.time() - 3 * 3600) * 1000)
        page.goto("/")
        expect(column(page, "Replication lag")).to_have_text(["3 h"])
        expect(column(page, "Topic")).to_contain_text("replication behind")
        expect(region(page, "What is waiting")).to_contain_text("Replication to west")
        look("replication-overview")
        column(page, "Topic").get_by_role("link").click()
        cells = [column(region(page, "Replication"), label) for label in ("Cluster", "Backlog", "Lag")]
        for cell, text in zip(cells, ("west disconnected", "2 entries", "3 h"), strict=True):
            expect(cell).to_have_text(text)
        look("replication", BOTH)
        here.links["west"].mend()
        for cell, text in zip(cells, ("west", "0 entries", "0 s"), strict=True):
            expect(cell).to_have_text(text)
