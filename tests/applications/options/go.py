"""The fields of the Go client's options, as JSON. Constants are numbers, and durations are nanoseconds."""

from typing import Any

from .. import choices
from ..choices import ConsumerTable, Context, ProducerTable, excluded, when
from ..exclusions import gets
from ..model import PRIVATE_KEY, PUBLIC_KEY, Subscription

MS = 1_000_000


def waits_for_acks(c: Context[Subscription]) -> bool:
    """The client reads no response while its queue is full, or while it acknowledges a repeated chunk or a message that it has sent to
    the retry topic. So each of those would take a timeout of 30 s."""
    return not c.it.app.has("chunks") and c.it.failure != "later" and choices.has_ack_receipts(c)


def letter_options(c: Context[Subscription]) -> dict[str, bool]:
    """Without chunking, a large dead letter cannot be sent."""
    return {"EnableChunking": True, "DisableBatching": True} if gets(c.it, "chunks") else {}


ALL: choices.Table[Any] = {"Topic": lambda c: c.it.app.topic, "Schema": lambda c: c.it.app.has("schema")}

PRODUCER: ProducerTable = {
    **ALL,
    "Name": choices.producer_name,
    "Properties": [{"team": "shop"}],
    "SendTimeout": lambda c: choices.send_timeout_millis(c) * MS or -1,
    "DisableBlockIfQueueFull": lambda c: not c.it.is_patient,
    "MaxPendingMessages": choices.pending_messages,
    "HashingScheme": [1],
    "CompressionType": [1, 2, 3, 4],
    "CompressionLevel": [1, 2],
    "DisableBatching": lambda c: not c.it.batches,
    "BatchingMaxPublishDelay": [5 * MS, 50 * MS],
    "BatchingMaxMessages": [2, 5, 20],
    "BatchingMaxSize": [1000, 8000],
    "BatcherBuilderType": lambda c: when(c.it.packing == "key_batches", 1),
    "PartitionsAutoDiscoveryInterval": [2000 * MS],
    "DisableMultiSchema": [True],
    "Encryption": lambda c: when(c.it.app.has("encryption"), [PUBLIC_KEY, PRIVATE_KEY]),
    "EnableChunking": lambda c: c.it.packing == "chunks",
    "ChunkMaxMessageSize": choices.chunk_size,
    "ProducerAccessMode": lambda c: when(c.it.is_exclusive, c.one(1, 2)),
    **excluded(choices.CALLBACK, "MessageRouter Interceptors BackOffPolicyFunc"),
    **excluded(choices.GIVES_UP, "MaxReconnectToBroker"),
}

RECEIVER: ConsumerTable = {
    **ALL,
    "Name": choices.consumer_name,
    "Properties": choices.consumer_properties,
    "ReceiverQueueSize": choices.queue_size,
    "StartMessageIDInclusive": [True],
    "Decryption": lambda c: when(c.it.app.has("encryption"), [PUBLIC_KEY, PRIVATE_KEY]),
    "MaxPendingChunkedMessage": [2, 1000],
    "ExpireTimeOfIncompleteChunk": [600_000 * MS],
    "AutoAckIncompleteChunk": [True],
    **excluded(choices.LISTENER, "MessageChannel"),
    **excluded(choices.COMPACTED, "ReadCompacted"),
}

CONSUMER: ConsumerTable = {
    **RECEIVER,
    "Topic": lambda c: when(c.it.naming == "name", c.it.app.topic),
    "Topics": lambda c: when(c.it.naming == "list", [c.it.app.topic]),
    "TopicsPattern": lambda c: when(c.it.naming == "pattern", c.it.app.topic + ".*"),
    "AutoDiscoveryPeriod": lambda c: 2000 * MS,
    "SubscriptionName": lambda c: c.it.name,
    "SubscriptionProperties": choices.subscription_properties,
    "Type": lambda c: ["Exclusive", "Shared", "Failover", "Key_Shared"].index(c.it.type),
    "SubscriptionInitialPosition": lambda c: 1,
    "DLQ": lambda c: when(c.it.retries, {"MaxDeliveries": c.it.retries + 1, "DeadLetterTopic": c.it.dead_topic,
                                         "RetryLetterTopic": c.it.retry_topic, "ProducerOptions": letter_options(c)}),
    "RetryEnable": lambda c: c.it.failure == "later",
    "KeySharedPolicy": lambda c: when(c.it.type == "Key_Shared", {"Mode": 1, "HashRanges": choices.hash_range(c)}
                                      if c.it.key_mode == "sticky" else {"AllowOutOfOrderDelivery": c.it.key_mode == "unordered"}),
    "ReceiverQueueSize": lambda c: when(not waits_for_acks(c), choices.queue_size(c)),
    "EnableAutoScaledReceiverQueueSize": [True],
    "NackRedeliveryDelay": lambda c: c.one(100, 500) * MS,
    "NackPrecisionBit": [0, 4],
    "ReplicateSubscriptionState": lambda c: c.it.is_replicated,
    "AckWithResponse": waits_for_acks,
    "EnableBatchIndexAcknowledgment": lambda c: c.it.has_index_acks,
    "AckGroupingOptions": [{"MaxSize": 1}, {"MaxSize": 5, "MaxTime": 10 * MS}],
    **excluded("each `Receive` asks for a message, and the driver's calls time out while a topic is idle", "EnableZeroQueueConsumer"),
    **excluded("its delays grow to ten minutes, far beyond a run", "EnableDefaultNackBackoffPolicy"),
    **excluded(choices.NON_DURABLE, "SubscriptionMode"),
    **excluded(choices.CALLBACK, "EventListener Interceptors BackOffPolicyFunc NackBackoffPolicy"),
    **excluded(choices.GIVES_UP, "MaxReconnectToBroker"),
}

READER: ConsumerTable = {
    **RECEIVER,
    "StartMessageID": lambda c: "earliest",
    "SubscriptionRolePrefix": ["role"],
    "SubscriptionName": lambda c: c.maybe(c.it.name),
    **excluded(choices.CALLBACK, "BackoffPolicyFunc"),
}
