"""The limit on a consumer's metadata leaves room for the longest selector."""

import pytest

from rawpulsar import RawConnection

pytestmark = pytest.mark.vela_only


def test_a_selector_does_not_count_as_consumer_metadata(make_broker):
    broker = make_broker(arguments=["--entry-filter-names=jms"]).start()
    with RawConnection(broker.host, broker.port) as raw:
        raw.connect()

        def subscribe(number, length, other=""):
            pairs = {"jms.filtering": "true", "jms.selector": f"a = '{'x' * (length - 6)}'", "other": other}
            raw.send("SUBSCRIBE", topic="t", subscription="s", subType="Shared", consumer_id=number, request_id=number,
                     metadata=[{"key": key, "value": value} for key, value in pairs.items()])

        subscribe(1, 8192)
        raw.expect("SUCCESS")
        for number, arguments in enumerate([(8193,), (10, "x" * 1024)], 2):
            subscribe(number, *arguments)
            assert raw.expect("ERROR")["error"] == "NotAllowedError"
