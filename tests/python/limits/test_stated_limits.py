"""The fixed limits of docs/limits.md that a request can reach: each works up to its value, and beyond it the client is told at once."""

import re
from collections.abc import Callable
from pathlib import Path

import pulsar
import pytest

from rawpulsar import RawConnection

pytestmark = pytest.mark.vela_only

PAGE = (Path(__file__).parents[3] / "docs/limits.md").read_text()
#: What each key-value pair counts beside its text.
PAIR = 48


def stated(constant: str) -> int:
    row = re.search(rf"\| ([\d,]+) ?(\w*)[^|]*\| fixed <!-- {constant} -->", PAGE)
    assert row, constant
    return int(row[1].replace(",", "")) * {"KiB": 1 << 10, "MiB": 1 << 20}.get(row[2], 1)


def padded(topic: str, size: int) -> str:
    path, name = topic.rsplit("/", 1)
    return f"{path}/{name.ljust(size, 'x')}"


def ranges(count: int) -> pulsar.ConsumerKeySharedPolicy:
    return pulsar.ConsumerKeySharedPolicy(pulsar.KeySharedMode.Sticky, sticky_ranges=[(2 * n, 2 * n + 1) for n in range(count)])


Attempt = Callable[[pulsar.Client, str, int], pulsar.Producer | pulsar.Consumer]
ATTEMPTS: dict[str, tuple[str, Attempt]] = {
    "topic name": ("topic-name/lib.rs MAX_LOCAL", lambda client, topic, n: client.create_producer(padded(topic, n))),
    "subscription name": ("engine/message/open.rs MAX_NAME", lambda client, topic, n: client.subscribe(topic, "s" * n)),
    "consumer name": ("engine/message/open.rs MAX_NAME", lambda client, topic, n: client.subscribe(topic, "s", consumer_name="c" * n)),
    "producer name": ("engine/message/open.rs MAX_NAME", lambda client, topic, n: client.create_producer(topic, "p" * n)),
    "producer metadata": ("engine/session/clients.rs MAX_PRODUCER_METADATA",
                          lambda client, topic, n: client.create_producer(topic, properties={"k": "v" * (n - PAIR - 1)})),
    "hash ranges": ("engine/subscription/sticky/fixed.rs MAX_RANGES",
                    lambda client, topic, n: client.subscribe(topic, "s", pulsar.ConsumerType.KeyShared, key_shared_policy=ranges(n))),
}


@pytest.mark.parametrize("what", ATTEMPTS)
def test_the_official_client_reaches_the_limit_and_reports_the_refusal(client: pulsar.Client, topic: str, what: str) -> None:
    constant, attempt = ATTEMPTS[what]
    attempt(client, topic, stated(constant)).close()
    # An error that the client retries would end as `Timeout`.
    with pytest.raises((pulsar.NotAllowedError, pulsar.ConsumerAssignError)):
        attempt(client, topic, stated(constant) + 1)


def test_the_properties_of_a_subscription(raw: RawConnection, topic: str) -> None:
    size = stated("engine/session/clients.rs MAX_PROPERTIES") - PAIR - 1
    raw.subscribe(topic, subscription_properties=[{"key": "k", "value": "v" * size}])
    refusal = raw.request("SUBSCRIBE", "ERROR", topic=topic, subscription="more", subType="Exclusive", consumer_id=2,
                          subscription_properties=[{"key": "k", "value": "v" * (size + 1)}])
    assert refusal["error"] == "NotAllowedError"


def test_producers_that_wait_for_exclusive_access(raw: RawConnection, topic: str) -> None:
    most = stated("engine/topic/produce/access.rs MAX_QUEUED")
    for number in range(1 + most):
        assert raw.producer(topic, number, producer_access_mode="WaitForExclusive")["producer_ready"] == (number == 0)
    refusal = raw.request("PRODUCER", "ERROR", topic=topic, producer_id=1 + most, producer_access_mode="WaitForExclusive")
    assert refusal["error"] == "ProducerBusy"
