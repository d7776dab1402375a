"""A broker with authorization on, a tenant with a role of each kind, and a sample of every command."""

import http.client
import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from rawpulsar.connection import ConnectionClosed, RawConnection
from tokens import SecretKey, bearer

NAMESPACE = "/admin/v2/namespaces/sec/ns"
TOPICS = "/admin/v2/persistent/sec/ns"
TOPIC, WITH_SCHEMA = "persistent://sec/ns/t", "persistent://sec/ns/s"
REQUEST, CONSUMER, WATCH = {"request_id": 1}, {"consumer_id": 1}, {"watch_id": 1}
SUBSCRIPTION = {**REQUEST, **CONSUMER, "topic": TOPIC, "subscription": "binary"}
IN_TRANSACTION = {**REQUEST, "txnid_most_bits": 0, "txnid_least_bits": 1}
EITHER = "produce or consume"
# What a client may send behind CONNECT: what it needs, and its fields.
COMMANDS: dict[str, tuple[str, dict[str, Any]]] = {
    "LOOKUP": (EITHER, {**REQUEST, "topic": TOPIC}),
    "PARTITIONED_METADATA": (EITHER, {**REQUEST, "topic": TOPIC}),
    "GET_TOPICS_OF_NAMESPACE": (EITHER, {**REQUEST, "namespace": "sec/ns"}),
    "WATCH_TOPIC_LIST": (EITHER, {**REQUEST, "watcher_id": 1, "namespace": "sec/ns", "topics_pattern": f"{TOPIC}.*"}),
    "GET_SCHEMA": (EITHER, {**REQUEST, "topic": WITH_SCHEMA}),
    "SCALABLE_TOPIC_LOOKUP": (EITHER, {"session_id": 1, "topic": TOPIC}),
    "WATCH_SCALABLE_TOPICS": (EITHER, {**WATCH, "namespace": "sec/ns"}),
    "GET_OR_CREATE_SCHEMA": (
        "produce", {**REQUEST, "topic": WITH_SCHEMA, "schema": {"name": "s", "schema_data": b"", "type": "String"}},
    ),
    "PRODUCER": ("produce", {**REQUEST, "topic": TOPIC, "producer_id": 1}),
    "SUBSCRIBE": ("consume", {**SUBSCRIPTION, "subType": "Shared"}),
    "SCALABLE_TOPIC_SUBSCRIBE": ("consume", {**SUBSCRIPTION, "consumer_name": "c", "consumer_type": 0}),
    "SEND": ("own producer", {"producer_id": 1, "sequence_id": 0}),
    "FLOW": ("own consumer", {**CONSUMER, "messagePermits": 1}),
    "ACK": ("own consumer", {**REQUEST, **CONSUMER, "ack_type": "Individual"}),
    "SEEK": ("own consumer", {**REQUEST, **CONSUMER, "message_publish_time": 0}),
    "REDELIVER_UNACKNOWLEDGED_MESSAGES": ("own consumer", CONSUMER),
    **dict.fromkeys(("UNSUBSCRIBE", "CONSUMER_STATS", "GET_LAST_MESSAGE_ID"), ("own consumer", REQUEST | CONSUMER)),
    **dict.fromkeys(("CLOSE_CONSUMER", "SCALABLE_TOPIC_UNSUBSCRIBE"), ("login", REQUEST | CONSUMER)),
    "CLOSE_PRODUCER": ("login", {**REQUEST, "producer_id": 1}),
    "WATCH_TOPIC_LIST_CLOSE": ("login", {**REQUEST, "watcher_id": 1}),
    "SCALABLE_TOPIC_CLOSE": ("login", {"session_id": 1}),
    "WATCH_SCALABLE_TOPICS_CLOSE": ("login", WATCH),
    **dict.fromkeys(("WATCH_TC_ASSIGNMENTS", "WATCH_TC_ASSIGNMENTS_CLOSE"), ("login", WATCH)),
    "TC_CLIENT_CONNECT_REQUEST": ("login", {**REQUEST, "tc_id": 0}),
    "NEW_TXN": ("login", {**REQUEST, "txn_ttl_millis": 600_000}),
    "ADD_PARTITION_TO_TXN": ("produce", {**IN_TRANSACTION, "partitions": [TOPIC]}),
    "ADD_SUBSCRIPTION_TO_TXN": ("consume", {**IN_TRANSACTION, "subscription": [{"topic": TOPIC, "subscription": "sub"}]}),
    "END_TXN": ("login", {**IN_TRANSACTION, "txn_action": "ABORT"}),
    **dict.fromkeys(("END_TXN_ON_PARTITION", "END_TXN_ON_SUBSCRIPTION"), ("login", REQUEST)),
}
UNASKED = {"CLOSE_CONSUMER", "ACTIVE_CONSUMER_CHANGE", "WATCH_TOPIC_UPDATE", "SCALABLE_TOPIC_ASSIGNMENT_UPDATE"}


def answer(connection: RawConnection, sent: bytes = b"") -> str:
    """Sends bytes. Returns the type of the next answer with its error, or `closed`."""
    try:
        connection.write(sent)
        while (frame := connection.next()).type in UNASKED:
            pass
    except ConnectionClosed:
        return "closed"
    return f"{frame.type} {frame.get('error', frame.get('error_code', ''))}".strip()


class Secured:
    """Any text is a role. `nobody` has no token; `wrong` and `expired` have bad tokens of the super user."""

    def __init__(self, process: Any, key: SecretKey) -> None:
        self.process, self.key = process, key

    def token(self, role: str) -> str:
        if role == "wrong":
            return self.key.token("super").rpartition(".")[0] + "." + self.key.token("stranger").rpartition(".")[2]
        return self.key.token("super", expires_in=-60) if role == "expired" else self.key.token(role)

    def call(self, role: str, method: str, path: str, body: Any = None, headers: Any = ()) -> tuple[int, bytes]:
        sent = {"Content-Type": "application/json", **dict(headers)}
        if role != "nobody":
            sent |= bearer(self.token(role))
        connection = http.client.HTTPConnection(self.process.admin.removeprefix("http://"), timeout=60)
        try:
            connection.request(method, path, None if body is None else json.dumps(body), sent)
            response = connection.getresponse()
            return response.status, response.read()
        finally:
            connection.close()

    def do(self, method: str, path: str, body: Any = None) -> Any:
        """A call of the super user that must succeed, and the JSON of its answer."""
        status, text = self.call("super", method, path, body)
        assert status < 300, (method, path, status, text)
        return json.loads(text) if text else None

    def open(self) -> RawConnection:
        return RawConnection(self.process.host, self.process.port)

    def credentials(self, role: str) -> dict[str, Any]:
        """The fields of CONNECT."""
        token = {} if role == "nobody" else {"auth_method_name": "token", "auth_data": self.token(role).encode()}
        return {"client_version": "rawpulsar", "protocol_version": 21, **token}

    def connect(self, role: str, **fields: Any) -> RawConnection:
        connection = self.open()
        connection.connect(**self.credentials(role), **fields)
        return connection

    def furnish(self) -> None:
        for tenant, admin in (("sec", "admin"), ("other", "neighbour")):
            self.do("PUT", f"/admin/v2/tenants/{tenant}", {"adminRoles": [admin], "allowedClusters": ["standalone"]})
            self.do("PUT", f"/admin/v2/namespaces/{tenant}/ns", {"bundles": {"numBundles": 1}})
        self.do("POST", "/admin/v2/namespaces/other/ns/permissions/neighbour", ["produce", "consume"])
        self.do("POST", f"{NAMESPACE}/permissions/producer", ["produce"])
        self.do("POST", f"{NAMESPACE}/permissions/consumer", ["consume"])
        self.do("PUT", "/admin/v2/resourcegroups/keep", {"publishRateInMsgs": 1_000_000})
        for domain in ("persistent", "non-persistent"):
            self.do("PUT", f"/admin/v2/{domain}/sec/ns/t")
            self.do("PUT", f"/admin/v2/{domain}/sec/ns/p/partitions", 1)
        self.do("PUT", f"{TOPICS}/s")
        self.do("PUT", f"{TOPICS}/t/subscription/sub")
        self.do("POST", "/admin/v2/schemas/sec/ns/s/schema", {"type": "STRING", "schema": "", "properties": {}})


@contextmanager
def secured_broker(make_broker: Callable[..., Any], directory: Path, *arguments: str) -> Iterator[Secured]:
    key = SecretKey(directory)
    process = make_broker(arguments=(
        *key.arguments, "--authorization-enabled", "true", "--super-user-roles", "super,proxy",
        "--broker-delete-inactive-topics-enabled", "false", *arguments,
    )).start()
    try:
        broker = Secured(process, key)
        broker.furnish()
        yield broker
    finally:
        process.kill()
