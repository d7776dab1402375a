"""The policies of an application's namespace, and the settings of an installation.

Rates and limits on unacknowledged messages are low enough to act. Limits that refuse or discard lie beyond what an application needs,
so they must not act."""

import functools
import re
from typing import Any

from harness.programs import ROOT
from harness.regions import KEEP_ALL

from ..choices import Table, excluded, when
from ..model import Application, Installation


def post(route: str, *bodies: object, method: str = "POST") -> list[Any]:
    return [(method, route, body) for body in bodies]


def rate(route: str) -> list[Any]:
    return post(route, *({"dispatchThrottlingRateInMsg": messages, "dispatchThrottlingRateInByte": size, "ratePeriodInSecond": 1}
                         for messages, size in ((200, -1), (-1, 2_000_000))))


def quota(kind: str, **limit: int) -> list[Any]:
    return post(f"backlogQuota?backlogQuotaType={kind}",
                *({**limit, "policy": it} for it in ("producer_request_hold", "producer_exception", "consumer_backlog_eviction")))


#: By their names in broker/admin/metadata/src/policy/table.rs. A value is a call below the namespace.
POLICIES: Table[Application] = {
    "RETENTION": lambda c: when(c.it.has("retention"), ("POST", "retention", KEEP_ALL)),
    "DEDUPLICATION": lambda c: ("POST", "deduplication", c.it.has("deduplication")),
    # A producer of Go 0.19 never says that it encrypts, so it would be refused.
    "ENCRYPTION": lambda c: when(c.it.has("encryption") and all(it.language != "go" for it in c.it.producers),
                                 c.maybe(*post("encryptionRequired", True))),
    "TTL": post("messageTTL", 3600),
    "EXPIRATION": post("subscriptionExpirationTime", 60),
    "SIZE_QUOTA": quota("destination_storage", limitSize=1 << 30),
    "AGE_QUOTA": quota("message_age", limitTime=3600),
    "INACTIVE": post("inactiveTopicPolicies", {"inactiveTopicDeleteMode": "delete_when_subscriptions_caught_up",
                                               "maxInactiveDurationSeconds": 3600, "deleteWhileInactive": True}),
    "COMPACTION_THRESHOLD": post("compactionThreshold", 5000, method="PUT"),
    "OFFLOAD_BYTES": lambda c: when(c.it.has("restore"), c.maybe(*post("offloadThreshold", 0, method="PUT"))),
    "OFFLOAD_SECONDS": lambda c: when(c.it.has("restore"), c.maybe(*post("offloadThresholdInSeconds", 1, method="PUT"))),
    "OFFLOAD_LAG": lambda c: when(c.it.has("restore"), c.maybe(*post("offloadDeletionLagMs", 0, method="PUT"))),
    "PUBLISH_RATE": post("publishRate", {"publishThrottlingRateInMsg": 50, "publishThrottlingRateInByte": 500_000}),
    "DISPATCH_RATE": rate("dispatchRate"),
    "SUBSCRIPTION_RATE": rate("subscriptionDispatchRate"),
    "REPLICATOR_RATE": rate("replicatorDispatchRate"),
    "SUBSCRIBE_RATE": post("subscribeRate", {"subscribeThrottlingRatePerConsumer": 100, "ratePeriodInSecond": 1}),
    "MAX_PRODUCERS": post("maxProducersPerTopic", 10),
    "MAX_CONSUMERS": post("maxConsumersPerTopic", 30),
    "MAX_CONSUMERS_PER_SUBSCRIPTION": post("maxConsumersPerSubscription", 10),
    "MAX_SUBSCRIPTIONS": post("maxSubscriptionsPerTopic", 10),
    "MAX_UNACKED_PER_CONSUMER": post("maxUnackedMessagesPerConsumer", 10, 50),
    "MAX_UNACKED_PER_SUBSCRIPTION": post("maxUnackedMessagesPerSubscription", 30, 100),
    "MAX_TOPICS": post("maxTopicsPerNamespace", 100),
    "DELAYED": post("delayedDelivery", {"active": True, "tickTime": 50}, {"active": False, "tickTime": 1000}),
    "AUTO_CREATION": lambda c: c.maybe(*post("autoTopicCreation",
                                             {"allowAutoTopicCreation": c.it.has("implicit"), "topicType": "non-partitioned"})),
    "AUTO_SUBSCRIPTIONS": post("autoSubscriptionCreation", {"allowAutoSubscriptionCreation": True}),
    "SUBSCRIPTION_TYPES": post("subscriptionTypesEnabled", ["Exclusive", "Shared", "Failover", "Key_Shared"]),
    "SCHEMA_STRATEGY": post("schemaCompatibilityStrategy", "BACKWARD", "FULL_TRANSITIVE", "ALWAYS_COMPATIBLE", method="PUT"),
    "SCHEMA_ENFORCED": post("schemaValidationEnforced", True),
    "SCHEMA_UPDATES": lambda c: c.maybe(*post("isAllowAutoUpdateSchema", c.it.has("schema"))),
    "REPLICATION": lambda c: when(c.it.has("regions"), ("POST", "replication", ["east", "west"])),
    **excluded("another form of policies that are drawn", "OFFLOAD OLD_STRATEGY"),
    **excluded("only a topic has it, and the Python client resends a refused message for ever (docs/compatibility.md)", "MAX_MESSAGE_SIZE"),
    **excluded("it needs authorization, which the installations lack", "AUTH_MODE"),
    **excluded("it acts only where clients may not register their schema", "REPLICATOR_SCHEMAS"),
}

INTERCEPTORS = ",".join(f"org.apache.pulsar.common.intercept.Append{name}MetadataInterceptor" for name in ("BrokerTimestamp", "Index"))

SETTINGS: Table[Installation] = {
    "entryFilterNames": lambda c: "jms",
    # Small, because the Python client takes the size of its chunks from it.
    "maxMessageSize": lambda c: c.one(16_384, 32_768),
    "faultSyncDelayMillis": lambda c: when(c.it.site != "postgres", c.one(None, 5, 20)),
    "faultUnloadTopics": [True],
    "metadataStoreSessionTimeoutMillis": lambda c: when(c.it.site == "postgres", 6000),
    "journalIntervalMillis": lambda c: when(c.it.site == "postgres", c.one(25, 50)),
    "backupIntervalSeconds": lambda c: when("restore" in c.it.faults, c.maybe(2)),
    "tickUs": [0, 2000],
    "ioUring": ["off"],
    "managedLedgerCacheSizeMB": [1],
    "segmentCleaningIntervalSeconds": [2],
    "managedLedgerMaxEntriesPerLedger": [7, 50],
    "managedLedgerMaxSizePerLedgerMbytes": [1],
    "replicationStartAt": ["earliest"],
    "replicatedSubscriptionsSnapshotFrequencyMillis": [200],
    "scalableTopicAutoScaleIntervalSeconds": [2],
    "scalableTopicEntryBucketBudget": [1, 8],
    "scalableTopicAutoScaleEnabled": [False],
    "scalableTopicMaxSegments": [8],
    "scalableTopicSplitCooldownSeconds": [5],
    "scalableTopicRebucketCooldownSeconds": [2],
    "scalableTopicSplitVsRebucketMinMsgRateInThreshold": [1],
    "retentionCheckIntervalInSeconds": [0],
    "ttlFromDeliveryTime": [True],
    "messageExpiryCheckIntervalInMinutes": [0],
    "subscriptionExpiryCheckIntervalInMinutes": [0],
    "brokerCloseInactiveTopicsEnabled": [True],
    "backlogQuotaCheckEnabled": [False],
    "backlogQuotaCheckIntervalInSeconds": [0],
    "brokerServiceCompactionMonitorIntervalInSeconds": [3],
    "topicCompactionRetainNullKey": [True],
    "maxPendingPublishRequestsPerConnection": [4, 50],
    "brokerEntryMetadataInterceptors": [INTERCEPTORS],
    "exposingBrokerEntryMetadataToClientEnabled": [True],
    "maxUnackedMessagesPerBroker": [2000],
    "maxUnackedMessagesPerSubscriptionOnBrokerBlocked": [0.05],
    "dispatcherMaxRoundRobinBatchSize": [1, 3],
    "preciseDispatcherFlowControl": [True],
    "activeConsumerFailoverDelayTimeMillis": [0, 100],
    "activeConsumerFailoverConsistentHashing": [True],
    "subscriptionKeySharedUseConsistentHashing": [False],
    "subscriptionKeySharedConsistentHashingReplicaPoints": [1, 10],
    "keySharedLookAheadMsgInReplayThresholdPerConsumer": [20],
    "keySharedLookAheadMsgInReplayThresholdPerSubscription": [40],
    "isDelayedDeliveryDeliverAtTimeStrict": [True],
    "countLostDeliveries": [True, False],
    "acknowledgmentAtBatchIndexLevelEnabled": [True, False],
    "enableBrokerSideSubscriptionPatternEvaluation": [False],
    "enableBrokerTopicListWatcher": [False],
    "subscriptionPatternMaxLength": [5],
    "brokerPublisherThrottlingMaxMessageRate": [1000],
    "brokerPublisherThrottlingMaxByteRate": [5_000_000],
    "dispatchThrottlingRateInMsg": [3000],
    "dispatchThrottlingRateInByte": [10_000_000],
    "dispatchThrottlingOnBatchMessageEnabled": [True],
    "dispatchThrottlingOnNonBacklogConsumerEnabled": [False],
    "managedLedgerCursorBackloggedThreshold": [5],
    "connectionLivenessCheckTimeoutMillis": [0],
    "pulsarChannelPauseReceivingRequestsIfUnwritable": [True],
}


@functools.cache
def documented_settings() -> dict[str, tuple[str, str]]:
    """The section and the flag of each setting, from the page that is generated from the broker's table."""
    sections = (ROOT / "docs/settings.md").read_text().split("\n## ")
    return {name: (section.partition("\n")[0], flag) for section in sections
            for name, flag in re.findall(r"^\| `(\w+)`<br>`(--[\w-]+)`", section, re.MULTILINE)}


def flags(settings: dict[str, Any]) -> list[str]:
    return [f"{documented_settings()[name][1]}={str(value).lower() if isinstance(value, bool) else value}"
            for name, value in settings.items()]
