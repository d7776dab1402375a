"""What scalable topics store, for the programs that make stored data: layouts, sealed and legacy segments, subscriptions and a mark."""

from harness.broker import Broker
from helpers.scalable_topic import ScalableTopic

NAMESPACE = "public/scaled"
#: The state, the hashes and the parents of each segment.
LAYOUT = {
    0: ("SEALED", 0x0000, 0xFFFF, []), 1: ("SEALED", 0x0000, 0x7FFF, [0]), 2: ("SEALED", 0x8000, 0xFFFF, [0]),
    3: ("ACTIVE", 0x0000, 0x3FFF, [1]), 4: ("SEALED", 0x4000, 0x7FFF, [1]), 5: ("ACTIVE", 0x4000, 0xFFFF, [2, 4]),
}
MESSAGES = {number: [b"%d-%d" % (number, index) for index in range(3)] for number in LAYOUT}


def topics(broker: Broker) -> tuple[ScalableTopic, ScalableTopic]:
    return ScalableTopic(broker, "orders", NAMESPACE), ScalableTopic(broker, "migrated", NAMESPACE)


def store_scalable(broker: Broker) -> None:
    """`s` has drained segment 0, and `behind` has read nothing."""
    orders, migrated = topics(broker)
    orders.admin("PUT", f"namespaces/{NAMESPACE}")
    orders.do("PUT", "", {"team": "shop"})
    orders.do("POST", "/autoScalePolicy", {"enabled": False})
    orders.do("PUT", "/subscriptions/behind?type=QUEUE")
    assert orders.read(0) == []
    for change, numbers in ("split/0", [0]), ("split/1", [1]), ("merge/2/4", [2, 4]), ("", [3, 5]):
        for number in numbers:
            orders.publish(number, *MESSAGES[number])
        if change:
            orders.do("POST", f"/{change}")
    assert orders.drain(0) == MESSAGES[0]
    migrated.admin("PUT", f"{migrated.ordinary}/partitions", 2)
    migrated.admin("PUT", f"{migrated.ordinary}/subscription/s")
    for index in range(2):
        with migrated.connect(partition := f"{migrated.ordinary}-partition-{index}") as connection:
            connection.producer(partition)
            connection.publish(b"legacy")
    migrated.do("POST", "/migrate?force=true")
    migrated.publish(2, b"successor")


def layout(topic: ScalableTopic) -> dict[int, tuple[str, int, int, list[int]]]:
    return {number: (it["state"], it["hashRange"]["start"], it["hashRange"]["end"], sorted(it["parentIds"]))
            for number, it in topic.segments().items()}


def assert_scalable(broker: Broker, is_rebuilt: bool = False) -> None:
    """It splits a segment, so it holds only once. `is_rebuilt`: what only the metadata had is lost."""
    orders, migrated = topics(broker)
    assert layout(orders) == LAYOUT
    # Only a registered subscription gets a message that precedes its first consumer on a new segment.
    orders.do("POST", "/split/3")
    # A restore skips the ids that the lost future may have used.
    child = orders.segments()[3]["childIds"][0]
    orders.publish(child, b"new")
    assert orders.assigned() == ([0] if is_rebuilt else [1, 2])
    assert orders.assigned("behind") == [0]
    assert orders.backlog("behind") == MESSAGES | {child: [b"new"]}
    assert orders.backlog() == {number: MESSAGES[number] for number in range(1, 6)} | {child: [b"new"]}
    if not is_rebuilt:
        assert orders.do("GET")["properties"] == {"team": "shop"}
        assert orders.do("GET", "/autoScalePolicy") == {"enabled": False}
    assert migrated.ids("SEALED") == [0, 1] and migrated.segment(1) == f"{migrated.ordinary}-partition-1"
    assert migrated.backlog() == {0: [b"legacy"], 1: [b"legacy"], 2: [b"successor"]}
