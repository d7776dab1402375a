"""Selectors, as the official client sends them."""

import urllib.error
import urllib.request

import pytest

from harness.polling import eventually
from harness.ports import free_port
from helpers.selector_consumers import FLAG, call, divide_across, fill, selecting, stats, subscribe, take, why

pytestmark = [pytest.mark.vela_only, pytest.mark.restart]


@pytest.mark.parametrize("by_index", [False, True])
def test_workers_divide_batches_across_a_kill(make_broker, make_client, by_index):
    broker = make_broker(arguments=[FLAG], port=free_port()).start()
    divide_across(lambda: (broker.kill(), broker.start()), make_client(broker.url), lambda: broker, by_index)


def test_a_subscription_drops_what_its_selector_rejects(make_broker, make_client):
    broker = make_broker(arguments=[FLAG]).start()
    client = make_client(broker.url)
    subscribe(client).close()
    with pytest.raises(urllib.error.HTTPError) as refusal:
        call(broker, "PUT", "subscription/s/properties", selecting("n = = 1"))
    assert refusal.value.code == 400 and b"character 5" in refusal.value.read()
    call(broker, "PUT", "subscription/s/properties", selecting("n % 10 = 3"))
    fill(client)
    found = call(broker, "POST", "subscription/s/analyzeBacklog")
    assert [found[f"filter{name}"] for name in ("AcceptedMessages", "RejectedMessages", "RejectedEntries")] == [10, 90, 10]
    consumer = subscribe(client)
    assert take(consumer, 10) == list(range(3, 100, 10))
    eventually(lambda: stats(broker)["msgBacklog"] == 0, "all is acknowledged")
    seen = stats(broker)
    assert (seen["filterAcceptedMsgCount"], seen["filterRejectedMsgCount"], seen["consumers"][0]["availablePermits"]) == (10, 90, 990)


def test_without_the_setting_a_selector_is_ignored_and_named(make_broker, make_client):
    broker = make_broker().start()
    client = make_client(broker.url)
    consumer = subscribe(client, "n = = 1")
    fill(client)
    assert take(consumer, 100) == list(range(100))
    assert "entryFilterNames=jms" in why(broker)
    assert broker.log(1000).count("a selector is ignored") == 1
