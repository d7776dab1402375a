"""Every view names the one large backlog among thousands of unused topics."""

import json

import pytest

from harness.polling import eventually
from numbered import connected

pytestmark = [pytest.mark.vela_only, pytest.mark.restart]


def test_the_largest_backlog_is_in_every_view_after_a_restart(make_broker):
    broker = make_broker(arguments=["--memory-limit=256M", "--sync=never"]).start()
    with connected(broker) as link:
        for number, name in enumerate(["invoices", *(f"device-{n}" for n in range(4500))]):
            topic = f"persistent://public/default/{name}"
            link.subscribe(topic, "s", consumer_id=number)
            link.producer(topic, producer_id=number)
            for sequence in range(1 if number else 1000):
                link.publish(b"x", sequence, number)
    assert broker.stop() == 0
    broker.start()

    def page(query):
        return json.loads(broker.http(f"/admin/v2/broker-stats/overview?{query}"))

    eventually(lambda: page("search=invoices")["rows"], "the topic is loaded")
    assert page("")["idle"] > 0
    loaded, idle = page("search=Device-44"), page("group=idle&search=Device-44")["names"]
    assert len(idle) == min(100, 111 - loaded["matching"]) and not {row["name"] for row in loaded["rows"]} & set(idle)
    assert len(page("group=idle&search=device")["names"]) == 100
    for query in ("sort=backlogMessages", "group=subscription&sort=backlogMessages"):
        assert page(query)["rows"][0]["name"].endswith("invoices")
    assert json.loads(broker.http("/admin/v2/brokers/why"))["findings"][0]["entries"] == 1000
    assert "invoices" in broker.http("/metrics")
    eventually(lambda: 'vela_findings{reason="no-consumer",state="waiting"}' in broker.http("/metrics"), "the findings are counted")
