"""An admin call that discards a backlog disturbs no consumer."""

import pytest

from helpers.web_port import WebPort
from publishing import publish_raw

pytestmark = pytest.mark.vela_only


@pytest.mark.parametrize("kind", ["Exclusive", "Failover", "Shared", "Key_Shared"])
@pytest.mark.parametrize(("method", "route"), [
    ("POST", "subscription/s/skip_all"), ("POST", "subscription/s/skip/5"), ("POST", "subscription/s/expireMessages/0"),
    ("DELETE", "truncate"),
])
def test_consumers_stay_connected_when_their_backlog_is_discarded(broker, raw, make_raw, topic, kind, method, route):
    web, producer = WebPort(broker), make_raw()
    raw.subscribe(topic, "s", kind)
    if kind == "Failover":
        raw.expect("ACTIVE_CONSUMER_CHANGE")
    raw.flow(2)
    publish_raw(producer, topic, 5)
    assert [it.payload for it in raw.messages(2)] == [b"0", b"1"]
    web.admin(method, f"{topic}/{route}")
    subscription = web.subscription(topic)
    assert (subscription["msgBacklog"], subscription["unackedMessages"], len(subscription["consumers"])) == (0, 0, 1)
    publish_raw(producer, topic, 1, start=5)
    raw.flow(10)
    assert raw.expect("MESSAGE").payload == b"5"
