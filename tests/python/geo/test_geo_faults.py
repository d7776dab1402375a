"""Two regions under load both ways, while brokers are killed and links are cut. A pause only lets a fault last: no result depends on it."""

import os
import time

import pytest

from helpers.geo_load import Load
from helpers.geo_topics import namespace_of, new_topic
from numbered import seeded

pytest_plugins = ["helpers.geo_fixtures"]
pytestmark = pytest.mark.restart

ROUNDS = int(os.environ.get("VELA_FAULT_ROUNDS", "4"))


def kill(regions, seconds):
    for region in regions:
        assert region.broker.running, f"{region.name} has ended by itself"
        region.broker.kill()
    time.sleep(seconds)
    for region in regions:
        region.broker.start()


def links_from(regions):
    return [link for region in regions for link in region.links.values()]


def cut(regions, seconds):
    for link in links_from(regions):
        link.cut()
    time.sleep(seconds)
    for link in links_from(regions):
        link.mend()


@pytest.mark.timeout(400 + 5 * ROUNDS)
def test_random_kills_and_cuts_lose_nothing_repeat_nothing_and_keep_the_order(regions):
    random = seeded()
    both = a, b = regions.vela("a"), regions.vela("b", cores=2)
    regions.join(a, b)
    plain, deduplicated = new_topic(a, b), new_topic(a, b)
    for region in both:
        region.admin("POST", f"{namespace_of(deduplicated)}/deduplication", True)
    with Load(both, [plain, deduplicated]) as load:
        for number in range(ROUNDS):
            # The other faults hit the recovery from the one before.
            if number == 0 or random.random() < 0.75:
                load.await_progress()
            fault, hit = (kill, cut)[number % 2], random.choice([[a], [b], both])
            loses_receipts = random.random() < 0.5
            print(number, fault.__name__, *(region.name for region in hit), "after lost receipts" * loses_receipts)
            if loses_receipts:
                for link in links_from(both if fault is kill else hit):
                    link.lose_answers()
            time.sleep(random.uniform(0, 0.2))
            fault(hit, random.uniform(0, 0.2))
        print(f"{load.check():,} confirmed messages")
