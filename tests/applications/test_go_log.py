"""A refused Go producer is excused only if its predecessor was closed during a reconnect."""

import pytest

from .go_log import has_closed_a_reconnecting_producer

TOPIC = "persistent://app-1/main/t"
CREATED, LOST, BACK, CLOSING = "Created producer", "Connection was closed", "Reconnected producer to broker", "Closing producer"


def line(text, producer=1, topic=TOPIC):
    return f'time="2027-01-05T13:28:05Z" level=info msg="{text}" producerID={producer} producer_name=east-2-0-75 topic="{topic}"\n'


@pytest.mark.parametrize(("lines", "expected"), [
    ([line(CREATED), line(LOST), line(BACK), line(LOST), line(CLOSING)], True),
    ([line(text, topic=f"{TOPIC}-partition-2") for text in (CREATED, LOST, CLOSING)], True),
    ([line(CREATED), line(CLOSING)], False),
    ([line(CREATED), line(LOST), line(BACK), line(CLOSING)], False),
    ([line(LOST), line(CLOSING, producer=2)], False),
    # A driver that starts after a kill uses the same ids again.
    ([line(LOST), line(CREATED), line(CLOSING)], False),
    ([line(text, topic=f"{TOPIC}-s0-DLQ") for text in (LOST, CLOSING)], False),
])
def test_only_a_close_during_a_reconnect_counts(lines, expected):
    assert has_closed_a_reconnecting_producer(lines, TOPIC) is expected
