"""The rows of scalable topics. Their names are as long as they may be."""

from compare.pipeline import producer, subscribe
from rawpulsar.frames import command_frame

from .routes import RIGHTS, properties
from .rows import Rows, long_name
from .tenant import Tenant

ROWS = Rows()
SUBSCRIPTION = "PUT scalable/NAME/subscriptions/{subscription}"


def name(*numbers: int) -> str:
    return long_name(*numbers, size=1000)


def subscription(*numbers: int) -> str:
    return long_name(*numbers, size=2048)


def segments(tenant: Tenant, topic: str) -> list[str]:
    """The full names of all segments."""
    found = tenant.call("GET scalable/NAME", topic=topic)["segments"].values()
    return [tenant.topic(f"{topic}/{it['hashRange']['start']:04x}-{it['hashRange']['end']:04x}-{it['segmentId']}", "segment")
            for it in found]


@ROWS.add(300, "PUT scalable/NAME", "GET scalable/NAME", "POST scalable/NAME/permissions/{role}")
def scalable_topics(tenant: Tenant, step: int) -> None:
    """Each has the most segments, and its producers stay."""
    tenant.call("PUT scalable/NAME?numInitialSegments=256", properties(step, 40_000), topic=name(step))
    tenant.call("POST scalable/NAME/permissions/{role}", RIGHTS, topic=name(step), grantee=long_name(0, size=200))
    tenant.ask(tenant.connect(), [producer(segment, n) for n, segment in enumerate(segments(tenant, name(step)))])


@ROWS.add(100, "SCALABLE_TOPIC_LOOKUP")
def looked_up_scalable_topics(tenant: Tenant, step: int) -> None:
    names = [tenant.topic(name(step, n), "topic") for n in range(200)]
    tenant.ask(tenant.connect(), [command_frame("SCALABLE_TOPIC_LOOKUP", topic=topic, session_id=n) for n, topic in enumerate(names)])


@ROWS.add(200, "POST scalable/NAME/split/{id}", "POST scalable/NAME/merge/{id}/{other}", "POST scalable/NAME/rebucket/{id}")
def sealed_segments(tenant: Tenant, step: int) -> None:
    """Each new segment gets the cursors of 20 subscriptions, and has many buckets."""
    topic = name(step)
    tenant.call("PUT scalable/NAME", topic=topic)
    for n in range(20):
        tenant.call(SUBSCRIPTION, topic=topic, subscription=subscription(n))
    for active in range(0, 40, 4):
        tenant.call("POST scalable/NAME/rebucket/{id}?bucketCount=1024", topic=topic, id=active)
        tenant.call("POST scalable/NAME/split/{id}", topic=topic, id=active + 1)
        tenant.call("POST scalable/NAME/merge/{id}/{other}", topic=topic, id=active + 2, other=active + 3)


@ROWS.add(200, "POST scalable/NAME/migrate")
def migrations(tenant: Tenant, step: int) -> None:
    """Each of the 64 successors has all partitions as its parents."""
    tenant.call("PUT TOPIC/partitions", 200, topic=name(step))
    tenant.call("PUT TOPIC/subscription/{subscription}", topic=name(step), subscription=subscription(0))
    tenant.call("POST scalable/NAME/migrate", topic=name(step))


@ROWS.add(100, "SUBSCRIBE")
def segment_subscriptions(tenant: Tenant, step: int) -> None:
    """A subscription on one segment gives all 32 a cursor."""
    tenant.call("PUT scalable/NAME?numInitialSegments=32", topic=name(step))
    link, names = tenant.connect(), segments(tenant, name(step))
    link.ask([producer(segment, n) for n, segment in enumerate(names)])
    for n in range(50):
        tenant.ask(link, [subscribe(names[0], n, subscription=subscription(n))])


@ROWS.add(100, SUBSCRIPTION)
def registered_subscriptions(tenant: Tenant, step: int) -> None:
    """Their cursors come only when the segments are first used."""
    tenant.call("PUT scalable/NAME?numInitialSegments=64", topic=name(step))
    for n in range(50):
        tenant.call(SUBSCRIPTION, topic=name(step), subscription=subscription(n))
    tenant.ask(tenant.connect(), [producer(segment, n) for n, segment in enumerate(segments(tenant, name(step)))])


@ROWS.add(100, "WATCH_SCALABLE_TOPICS", is_stored=False)
def namespace_watches(tenant: Tenant, step: int) -> None:
    """Each knows 100 KB of names, or has a long filter."""
    for n in range(100 if step == 0 else 0):
        tenant.call("PUT scalable/NAME", topic=name(n))
    filters = [{"key": "k", "value": long_name(step, size=30_000)}]
    tenant.ask(tenant.connect(), [command_frame("WATCH_SCALABLE_TOPICS", watch_id=n, namespace=f"{tenant.name}/n",
                                                property_filters=filters * (n % 2)) for n in range(40)])


@ROWS.add(60, "SCALABLE_TOPIC_LOOKUP", "SCALABLE_TOPIC_SUBSCRIBE", is_stored=False)
def layout_followers(tenant: Tenant, step: int) -> None:
    """Each change sends a large layout or assignment to all earlier ones, who read nothing."""
    if step == 0:
        tenant.call("PUT scalable/NAME?numInitialSegments=128", topic=name(0))
    link, topic = tenant.connect(), tenant.topic(name(0), "topic")
    tenant.call("POST scalable/NAME/rebucket/{id}?bucketCount=16", topic=name(0), id=step)
    tenant.ask(link, [command_frame("SCALABLE_TOPIC_LOOKUP", topic=topic, session_id=n) for n in range(20)])
    tenant.ask(link, [command_frame("SCALABLE_TOPIC_SUBSCRIBE", request_id=n, consumer_id=n, topic=topic, consumer_type=n % 2,
                                    subscription=subscription(step, n), consumer_name="c") for n in range(20)])
