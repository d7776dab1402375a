"""A broker in which each topic refuses some admin calls because of one of its parts, which a seed chooses."""

import http.client
import json
import random
from typing import Any

from harness.broker import Broker
from helpers.scalable_topic import ScalableTopic
from publishing import publish_raw
from rawpulsar import RawConnection
from transacting import sending

STRING = {"type": "STRING", "schema": ""}
# What a refused call must leave alone. Rates, times and other statistics change by themselves.
FIELDS = {
    "ledgers", "ledgerId", "entries", "numberOfEntries", "lastConfirmedEntry", "state", "markDeletePosition", "individuallyDeletedMessages",
    "msgBacklog", "msgInCounter", "subscriptionProperties", "isReplicated", "consumerName", "producerName", "connectedSince",
}


def lasting(stats: Any) -> Any:
    if isinstance(stats, list):
        return [lasting(it) for it in stats]
    if isinstance(stats, dict):
        return {key: lasting(it) for key, it in stats.items() if key in FIELDS or isinstance(it, (dict, list))}
    return stats


class RefusingStates:
    """The partitioned topics of `t/n` have the subscription `s` with a backlog, and one odd partition each:

    | topic | its odd partition |
    |---|---|
    | busy | has a consumer, which reads the compacted view |
    | lacking | lacks the subscription |
    | transient | has a reader in place of the subscription, and another one named `__compaction` |
    | holed | is deleted |
    | full | has reached maxSubscriptionsPerTopic |
    | pending | has a message of an open transaction |

    `plain` is not partitioned, and has a consumer. In `t/m` only one segment of one scalable topic has a consumer.
    """

    def __init__(self, broker: Broker, raw: RawConnection, rng: random.Random) -> None:
        self.broker, self.raw, self.rng = broker, raw, rng
        self.web = http.client.HTTPConnection(broker.admin.removeprefix("http://"), timeout=60)
        #: The last position of each topic and partition, by its name in `t/n`.
        self.last: dict[str, tuple[int, int]] = {}
        self.odd: dict[str, int] = {}
        self.counts = {name: rng.randint(2, 4) for name in ("busy", "lacking", "transient", "holed", "full", "pending")}
        self.make_metadata()
        self.make_topics()
        self.make_scalable_topics()

    def call(self, method: str, path: str, body: Any = None) -> tuple[int, str]:
        """`path` is absolute, or below /admin/v2. A body of bytes is sent as it is."""
        data = body if body is None or isinstance(body, bytes) else json.dumps(body)
        self.web.request(method, path if path.startswith("/") else f"/admin/v2/{path}", data, {"Content-Type": "application/json"})
        answer = self.web.getresponse()
        return answer.status, answer.read().decode()

    def do(self, method: str, path: str, body: Any = None) -> Any:
        status, text = self.call(method, path, body)
        assert status < 300, (method, path, status, text)
        return json.loads(text) if text else None

    def make_metadata(self) -> None:
        self.do("PUT", "clusters/other", {"serviceUrl": self.broker.admin})
        self.do("PUT", "tenants/t", {"allowedClusters": ["standalone"]})
        self.do("PUT", "resourcegroups/g", {"publishRateInMsgs": 10**6})
        for namespace in "t/n", "t/m":
            self.do("PUT", f"namespaces/{namespace}", {"bundles": {"numBundles": 1}})
        self.do("POST", "namespaces/t/n/resourcegroup/g")
        self.do("POST", "namespaces/t/n/permissions/r", ["consume"])
        self.do("POST", "namespaces/t/n/messageTTL", 10**6)

    def fill(self, name: str, namespace: str = "t/n") -> None:
        self.do("PUT", f"persistent/{namespace}/{name}/subscription/s")
        self.last[name] = publish_raw(self.raw, f"persistent://{namespace}/{name}", self.rng.randint(2, 5))[-1]
        self.raw.request("CLOSE_PRODUCER", producer_id=50)

    def make_topics(self) -> None:
        odd = {}
        for name, count in self.counts.items():
            self.do("PUT", f"persistent/t/n/{name}/partitions", count)
            for index in range(count):
                self.fill(f"{name}-partition-{index}")
            self.odd[name] = self.rng.randrange(count)
            odd[name] = f"t/n/{name}-partition-{self.odd[name]}"
        self.fill("plain")
        self.fill("unused", "t/m")
        self.raw.subscribe("t/n/plain", "s", consumer_id=1)
        self.raw.subscribe(odd["busy"], "s", consumer_id=2, read_compacted=True)
        for name in "lacking", "transient":
            self.do("PUT", f"persistent/t/n/{name}/subscription/keeper", "earliest")
            self.do("DELETE", f"persistent/{odd[name]}/subscription/s")
        self.raw.subscribe(odd["transient"], "s", consumer_id=3, durable=False)
        self.raw.subscribe(odd["transient"], "__compaction", consumer_id=4, durable=False)
        self.do("DELETE", f"persistent/{odd['holed']}")
        self.do("PUT", f"persistent/{odd['full']}/subscription/second")
        self.do("POST", "persistent/t/n/full/maxSubscriptionsPerTopic", 2)
        self.do("POST", "schemas/t/n/full/schema", STRING)
        self.raw.producer(odd["pending"])
        self.transaction = sending(self.raw, f"persistent://{odd['pending']}", b"m")

    def make_scalable_topics(self) -> None:
        topics = [ScalableTopic(self.broker, name, "t/m").create(2, ["s"]) for name in ("a", "b")]
        for topic in topics:
            for number in 0, 1:
                topic.publish(number, b"m")
        self.raw.subscribe(self.rng.choice(topics).segment(self.rng.randrange(2)), "s", consumer_id=5)

    def snapshot(self) -> dict[str, Any]:
        """Everything that an admin call can change, by the route that shows it."""
        documents = ["clusters", "clusters/other", "clusters/other/peers", "clusters/other/failureDomains", "clusters/standalone/migrate",
                     "tenants", "tenants/t", "namespaces/t", "resourcegroups", "resourcegroups/g", "brokers/configuration/values",
                     "brokers/shards", "brokers/storage-format", "/admin/v3/packages/function/t/n"]
        for namespace in "t/n", "t/m":
            documents += [f"namespaces/{namespace}", f"namespaces/{namespace}/topics?mode=ALL", f"scalable/{namespace}",
                          f"persistent/{namespace}/partitioned", f"non-persistent/{namespace}/partitioned"]
        stats = ["persistent/t/m/unused/stats", "persistent/t/n/plain/stats", "persistent/t/n/plain/internalStats"]
        for name in [*self.counts, "plain"]:
            documents += [f"persistent/t/n/{name}/{it}" for it in ("partitions", "policyLevels", "properties", "compaction")]
            documents.append(f"schemas/t/n/{name}/schemas")
        for name in self.counts:
            stats += [f"persistent/t/n/{name}/partitioned-{it}" for it in ("stats", "internalStats")]
        for name in "a", "b":
            documents += [f"scalable/t/m/{name}", f"scalable/t/m/{name}/autoScalePolicy"]
            stats += [f"scalable/t/m/{name}/segments/{number}/stats" for number in (0, 1)]
        found: dict[str, Any] = {path: self.call("GET", path) for path in documents}
        return found | {path: lasting(self.do("GET", path)) for path in stats}
