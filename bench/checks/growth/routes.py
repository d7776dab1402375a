"""The rows of the web port."""

import json
import time

from compare.pipeline import Refused, flow, producer, send, subscribe
from helpers import raw_websocket
from rawpulsar import wire
from rawpulsar.connection import Frame
from stored_data.stored_packages import form

from .commands import avro, backlog_consumer
from .rows import Rows, long_name
from .tenant import SUPER_USER, Tenant

ROWS = Rows()
#: Below the largest body and the largest document of metadata.
LARGE = 500_000
RIGHTS = ["produce", "consume"]
PACKAGE = "/admin/v3/packages/{type}/{tenant}/{namespace}/{package}/{version}"


def properties(step: int, size: int = LARGE) -> dict[str, str]:
    """One long property, or many short ones."""
    return dict.fromkeys(map(str, range(size // 100)), "x") if step % 2 else {"key": "x" * size}


def roles(count: int = 125) -> list[str]:
    return [long_name(each) for each in range(count)]


@ROWS.add(400, "PUT TOPIC", "PUT TOPIC/properties")
def topic_properties(tenant: Tenant, step: int) -> None:
    tenant.call("PUT TOPIC", properties(0, LARGE // 2), topic=step)
    tenant.call("PUT TOPIC/properties", properties(1, LARGE // 2), topic=step)
    tenant.connect().ask([producer(tenant.topic(step))])


@ROWS.add(100, "PUT TOPIC/partitions", "POST TOPIC/partitions", "POST TOPIC/createMissedPartitions")
def partitions(tenant: Tenant, step: int) -> None:
    """The second step asks for as many as one call may."""
    topic = long_name(step)
    tenant.call("PUT TOPIC/partitions", 200, topic=topic)
    tenant.call("POST TOPIC/partitions", 10_000 if step == 1 else 400, topic=topic)
    tenant.call("POST TOPIC/createMissedPartitions", topic=topic)


@ROWS.add(200, "PUT TOPIC/subscription/{subscription}", "PUT TOPIC/subscription/{subscription}/properties")
def partition_subscriptions(tenant: Tenant, step: int) -> None:
    """Each partition keeps a copy."""
    tenant.call("PUT TOPIC/partitions", 20, topic=step)
    tenant.call("PUT TOPIC/subscription/{subscription}", topic=step, subscription=long_name(0))
    tenant.call("PUT TOPIC/subscription/{subscription}/properties", properties(step, 60_000), topic=step, subscription=long_name(0))


@ROWS.add(400, "POST TOPIC/offloadPolicies", "POST TOPIC/{subscription}/dispatchRate", "POST TOPIC/permissions/{role}")
def topic_policies(tenant: Tenant, step: int) -> None:
    tenant.call("PUT TOPIC/subscription/{subscription}", topic=step, subscription=long_name(0))
    tenant.call("POST TOPIC/permissions/{role}", RIGHTS, topic=step, grantee=long_name(0, size=200))
    tenant.call("POST TOPIC/{subscription}/dispatchRate", {"ratePeriodInSecond": 1}, topic=step, subscription=long_name(0))
    tenant.call("POST TOPIC/offloadPolicies", properties(step), topic=step)


@ROWS.add(400, "PUT NAMESPACE")
def namespaces(tenant: Tenant, step: int) -> None:
    tenant.call("PUT NAMESPACE", {"properties": properties(step)}, namespace=long_name(step, size=200))


@ROWS.add(400, "PUT NAMESPACE/properties", "PUT NAMESPACE/property/{key}/{value}", "POST NAMESPACE/offloadPolicies",
          "POST NAMESPACE/antiAffinity", "POST NAMESPACE/persistence/bookieAffinity")
def namespace_policies(tenant: Tenant, step: int) -> None:
    tenant.call("PUT NAMESPACE", namespace=step)
    tenant.call("PUT NAMESPACE/property/{key}/{value}", namespace=step, key="k", value=long_name(0))
    tenant.call("POST NAMESPACE/antiAffinity", long_name(0), namespace=step)
    tenant.call("POST NAMESPACE/persistence/bookieAffinity", properties(0, LARGE // 4), role=SUPER_USER, namespace=step)
    tenant.call("POST NAMESPACE/offloadPolicies", properties(0, LARGE // 4), namespace=step)
    tenant.call("PUT NAMESPACE/properties", properties(step, LARGE // 4), namespace=step)


@ROWS.add(400, "POST NAMESPACE/permissions/{role}", "POST NAMESPACE/permissions/subscription/{subscription}",
          "POST namespaces/grantPermissionsOnTopics")
def permissions(tenant: Tenant, step: int) -> None:
    tenant.call("PUT NAMESPACE", namespace=step)
    tenant.call("PUT TOPIC", namespace=step)
    tenant.call("POST NAMESPACE/permissions/{role}", RIGHTS, namespace=step, grantee=long_name(0))
    tenant.call("POST namespaces/grantPermissionsOnTopics",
                [{"topic": f"persistent://{tenant.name}/{step}/t", "role": role, "actions": RIGHTS} for role in roles(10)])
    tenant.call("POST NAMESPACE/permissions/subscription/{subscription}", roles(), namespace=step, subscription="s")


@ROWS.add(300, "POST NAMESPACE/replication", "POST NAMESPACE/allowedClusters", "POST TOPIC/replication", "PUT NAMESPACE/{bundle}/split")
def policy_lists(tenant: Tenant, step: int) -> None:
    tenant.call("PUT NAMESPACE", {"bundles": {"numBundles": 1}}, namespace=step)
    tenant.call("PUT TOPIC", namespace=step)
    tenant.call("PUT NAMESPACE/{bundle}/split?splitAlgorithmName=specified_positions_divide", list(range(1, 100)), role=SUPER_USER,
                namespace=step, bundle="0x00000000_0xffffffff")
    for route in ("POST TOPIC/replication", "POST NAMESPACE/allowedClusters", "POST NAMESPACE/replication"):
        tenant.call(route, ["standalone"] * 4000, namespace=step)


@ROWS.add(20, "GET TOPIC/stats", "GET NAMESPACE/topics", is_stored=False)
def unread_answers(tenant: Tenant, step: int) -> None:
    """Each is larger than the buffers of a socket."""
    if step == 0:
        tenant.call("PUT TOPIC/partitions", 1500, topic=long_name(0))
        with tenant.connect() as link:
            link.ask([subscribe(tenant.topic(), n, subscription=long_name(n)) for n in range(1200)])
    tenant.leave_unread("GET TOPIC/stats")
    tenant.leave_unread("GET NAMESPACE/topics")


@ROWS.add(400, "POST schemas/NAME/schema")
def uploaded_schemas(tenant: Tenant, step: int) -> None:
    tenant.call("POST schemas/NAME/schema", {"type": "AVRO", "schema": avro(step, LARGE), "properties": {}}, topic=step)


@ROWS.add(1000, f"POST {PACKAGE}", f"PUT {PACKAGE}/metadata")
def packages(tenant: Tenant, step: int) -> None:
    name = long_name(step, size=255)
    tenant.call(f"POST {PACKAGE}", form(file=bytes(200_000)), type="sink", package=name, version=name)
    tenant.call(f"PUT {PACKAGE}/metadata", {"properties": properties(0, 8000)}, type="sink", package=name, version=name)


@ROWS.add(20, f"GET {PACKAGE}", is_stored=False)
def unread_packages(tenant: Tenant, step: int) -> None:
    if step == 0:
        tenant.call(f"POST {PACKAGE}", form(file=bytes(20_000_000)), type="sink", package="p", version=1)
    tenant.leave_unread(f"GET {PACKAGE}", type="sink", package="p", version=1)


@ROWS.add(400, "PUT tenants/{tenant}", "POST tenants/{tenant}")
def tenants(tenant: Tenant, step: int) -> None:
    tenant.undo_by("DELETE tenants/{tenant}", tenant=step)
    for method, admins in (("PUT", roles(1)), ("POST", roles())):
        tenant.call(method + " tenants/{tenant}", {"adminRoles": admins, "allowedClusters": ["standalone"]}, role=SUPER_USER, tenant=step)


@ROWS.add(400, "PUT clusters/{cluster}", "POST clusters/{cluster}", "POST clusters/{cluster}/failureDomains/{domain}",
          "POST clusters/{cluster}/peers", "PUT resourcegroups/{group}")
def clusters(tenant: Tenant, step: int) -> None:
    group = long_name(step, size=200)
    tenant.undo_by("DELETE clusters/{cluster}", cluster=step)
    tenant.undo_by("DELETE resourcegroups/{group}", group=group)
    tenant.call("PUT resourcegroups/{group}", {"publishRateInMsgs": 1}, role=SUPER_USER, group=group)
    for method in ("PUT", "POST"):
        tenant.call(method + " clusters/{cluster}", {"listenerName": "x" * (LARGE // 2)}, role=SUPER_USER, cluster=step)
    tenant.call("POST clusters/{cluster}/peers", ["standalone"] * 1000, role=SUPER_USER, cluster=step)
    tenant.call("POST clusters/{cluster}/failureDomains/{domain}", {"brokers": roles(60)}, role=SUPER_USER, cluster=step, domain="d")


@ROWS.add(8, "PUT TOPIC/compaction")
def compactions(tenant: Tenant, step: int) -> None:
    """The second step has more keys than a pass may hold."""
    tenant.call("PUT TOPIC/subscription/{subscription}", topic=step, subscription="s")
    with tenant.connect() as link:
        link.ask([producer(tenant.topic(step))])
        link.ask([send(b"x", partition_key=long_name(n, size=20_000)) for n in range(2500 if step == 1 else 200)])
    tenant.call("PUT TOPIC/compaction", topic=step)


@ROWS.add(200, "POST TOPIC/subscription/{subscription}/skipByMessageIds")
def partly_skipped(tenant: Tenant, step: int) -> None:
    """Each id leaves an ack set of 1 KiB."""
    with backlog_consumer(tenant, step, send(bytes(8192), num_messages_in_batch=8192), 1000) as link:
        (first,) = link.ask([flow(1)])
    ledger = Frame(first).position[0]
    ids = [{"ledgerId": ledger, "entryId": entry, "batchIndex": entry} for entry in range(1000)]
    tenant.call("POST TOPIC/subscription/{subscription}/skipByMessageIds", ids, subscription=f"s{step}")


def avro_record(name: str, **fields: object) -> dict[str, object]:
    return {"type": "record", "name": name, "fields": [{"name": field, "type": kind} for field, kind in fields.items()]}


def avro_texts(*texts: str) -> bytes:
    return b"".join(wire.varint(2 * len(text)) + text.encode() for text in texts)


@ROWS.add(20, "SEND")
def policy_events(tenant: Tenant, step: int) -> None:
    """Another cluster sets large global policies of topics that do not exist."""
    if step == 0:
        tenant.call("PUT clusters/{cluster}", {}, role=SUPER_USER, cluster="far")
        tenant.call("POST tenants/{tenant}", {"adminRoles": [tenant.name], "allowedClusters": ["standalone", "far"]}, role=SUPER_USER)
        tenant.call("POST NAMESPACE/replication", ["standalone"])
    rate = avro_record("Subscription", dispatchRate=avro_record("Rate", dispatchThrottlingRateInMsg="int"))
    policies = avro_record("Policies", isGlobal="boolean", subscriptionPolicies={"type": "map", "values": rate})
    change = avro_record("Change", domain="string", tenant="string", namespace="string", topic="string", policies=policies)
    definition = json.dumps(avro_record("Event", actionType="string", topicPoliciesEvent=change)).encode()
    rates = b"\1" + b"".join(b"\2" + avro_texts(name) + b"\2" for name in roles()) + b"\0"
    with tenant.connect() as link:
        schema, name = {"name": "e", "type": "Avro", "schema_data": definition}, "pulsar.repl.far-->standalone"
        version = Frame(link.ask([producer(tenant.topic("__change_events"), producer_name=name, schema=schema)])[0])["schema_version"]
        for n in range(20):
            event = avro_texts("UPDATE", "persistent", tenant.name, "n", f"{step}-{n}") + rates
            tenant.ask(link, [send(event, replicated_from="far", schema_version=version)])
    deadline = time.monotonic() + tenant.patience
    while [it["msgBacklog"] for it in tenant.call("GET TOPIC/stats", topic="__change_events")["subscriptions"].values()] != [0]:
        if time.monotonic() > deadline:
            raise TimeoutError("the events are not applied")
        time.sleep(0.1)


@ROWS.add(40, "POST TOPIC/subscription/{subscription}/replayPlan", "POST TOPIC/subscription/{subscription}/replay")
def replays(tenant: Tenant, step: int) -> None:
    """Each letter is large, and goes to a topic of its own."""
    targets = [tenant.topic(long_name(step, n)) for n in range(10)]
    with tenant.connect() as link:
        link.ask([producer(topic, n, initial_subscription_name="s") for n, topic in enumerate([tenant.topic(step), *targets])])
        link.ask([send(bytes(LARGE), 0, properties=[{"key": "REAL_TOPIC", "value": topic}]) for topic in targets])
    for route in ("replayPlan", "replay"):
        tenant.call("POST TOPIC/subscription/{subscription}/" + route, {"topics": targets}, topic=step, subscription="s")


@ROWS.add(400, "POST /topics/TOPIC", "POST /topics/TOPIC/partitions/{partition}")
def rest_producers(tenant: Tenant, step: int) -> None:
    tenant.call("POST NAMESPACE/deduplication", True)
    tenant.call("PUT TOPIC/partitions", 50, topic=step)
    for n, route in enumerate(("POST /topics/TOPIC", "POST /topics/TOPIC/partitions/{partition}")):
        tenant.call(route, {"producerName": long_name(step, n), "messages": [{"payload": "x"}] * 50}, topic=step, partition=0)


@ROWS.add(2000, "GET /ws/v2/producer/TOPIC", is_stored=False)
def websocket_producers(tenant: Tenant, step: int) -> None:
    """Each has published, and then leaves a large frame unfinished."""
    peer = tenant.websocket("GET /ws/v2/producer/TOPIC")
    if (answer := peer.ask({"payload": "eA=="}))["result"] != "ok":
        raise Refused(str(answer))
    peer.socket.sendall(raw_websocket.header(raw_websocket.TEXT, LARGE) + bytes(60_000))


@ROWS.add(600, "GET /ws/v2/consumer/TOPIC/{subscription}", "GET /ws/v2/reader/TOPIC", "GET /ws/v3/consumer/{subscription}", is_stored=False)
def websocket_consumers(tenant: Tenant, step: int) -> None:
    """Each is sent a message, and reads nothing."""
    with tenant.connect() as link:
        link.ask([producer(tenant.topic(step))])
        tenant.websocket("GET /ws/v2/consumer/TOPIC/{subscription}", topic=step, subscription="a")
        tenant.websocket("GET /ws/v2/reader/TOPIC", topic=step)
        tenant.websocket("GET /ws/v3/consumer/{subscription}?topics={name}", name=tenant.topic(step), subscription="b")
        link.ask([send(bytes(50_000))])
