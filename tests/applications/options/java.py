"""The builders of the Java client's classic API, in the form that drivers/Arguments.java reads."""

from typing import Any

from .. import choices
from ..choices import ConsumerTable, Context, ProducerTable, excluded, when
from ..model import PRIVATE_KEY, PUBLIC_KEY, Subscription


def calls(*steps: list[Any]) -> dict[str, Any]:
    return {"$": steps}


def built(**options: object) -> dict[str, Any]:
    return calls(["builder"], *([name, value] for name, value in options.items() if value is not None), ["build"])


def millis(count: int) -> list[Any]:
    return [count, "MILLISECONDS"]


def key_policy(c: Context[Subscription]) -> Any:
    sticky = calls(["stickyHashRange"], ["ranges", calls(["of", *choices.hash_range(c)])])
    automatic = calls(["autoSplitHashRange"], ["setAllowOutOfOrderDelivery", c.it.key_mode == "unordered"])
    return when(c.it.type == "Key_Shared", sticky if c.it.key_mode == "sticky" else automatic)


def pools_messages(c: Context[Subscription]) -> Any:
    """A pooled message that was compressed can return its payload only once, so it would be empty in a retry or dead letter topic."""
    return when(not c.it.retries, c.maybe(True))


BACKOFF = {"class": "org.apache.pulsar.client.impl.MultiplierRedeliveryBackoff", **built(minDelayMs=50, maxDelayMs=500)}

ALL: choices.Table[Any] = {
    "topic": lambda c: c.it.app.topic,
    "autoUpdatePartitions": lambda c: when(not c.it.app.has("grow"), c.maybe(False)),
    "autoUpdatePartitionsInterval": lambda c: when(c.it.app.has("grow"), [2, "SECONDS"]),
    **excluded("it copies or sets the other options", "clone loadConf"),
    **excluded(choices.CALLBACK, "intercept cryptoKeyReader messageCrypto"),
    **excluded(choices.HAS_KEYS, "cryptoFailureAction"),
}

PRODUCER: ProducerTable = {
    **ALL,
    "producerName": choices.producer_name,
    "accessMode": lambda c: when(c.it.is_exclusive, c.one("Exclusive", "WaitForExclusive", "ExclusiveWithFencing")),
    "sendTimeout": lambda c: millis(choices.send_timeout_millis(c)),
    "maxPendingMessages": choices.pending_messages,
    "maxPendingMessagesAcrossPartitions": [1000],
    "blockIfQueueFull": lambda c: c.it.is_patient,
    "messageRoutingMode": ["SinglePartition"],
    "hashingScheme": ["Murmur3_32Hash"],
    "compressionType": ["LZ4", "ZLIB", "ZSTD", "SNAPPY"],
    "compressionMinMsgBodySize": [0, 100],
    "enableBatching": lambda c: c.it.batches,
    "enableChunking": lambda c: c.it.packing == "chunks",
    "chunkMaxMessageSize": choices.chunk_size,
    "defaultCryptoKeyReader": lambda c: when(c.it.app.has("encryption"), f"file://{PUBLIC_KEY}"),
    "addEncryptionKey": lambda c: when(c.it.app.has("encryption"), "key"),
    "batchingMaxPublishDelay": [millis(10), millis(50)],
    "roundRobinRouterBatchingPartitionSwitchFrequency": [1],
    "batchingMaxMessages": [2, 5, 20],
    "batchingMaxBytes": [1000, 8000],
    "batcherBuilder": lambda c: when(c.it.packing == "key_batches", "KEY_BASED"),
    "initialSequenceId": choices.first_sequence_id,
    "property": [["host", "one"]],
    "properties": [{"team": "shop"}],
    "enableMultiSchema": [False],
    "enableLazyStartPartitionedProducers": [True],
    **excluded(choices.CALLBACK, "messageRouter"),
}

RECEIVER: ConsumerTable = {
    **ALL,
    "defaultCryptoKeyReader": lambda c: when(c.it.app.has("encryption"), f"file://{PRIVATE_KEY}"),
    "receiverQueueSize": choices.queue_size,
    "startMessageIdInclusive": [[]],
    "maxPendingChunkedMessage": [1, 100],
    "autoAckOldestChunkedMessageOnQueueFull": [True],
    "expireTimeOfIncompleteChunkedMessage": [millis(600_000)],
    "poolMessages": pools_messages,
    **excluded(choices.COMPACTED, "readCompacted"),
}

CONSUMER: ConsumerTable = {
    **RECEIVER,
    "topic": lambda c: when(c.it.naming == "name", c.it.app.topic),
    "topics": lambda c: when(c.it.naming == "list", [[c.it.app.topic]]),
    "topicsPattern": lambda c: when(c.it.naming == "pattern", c.it.app.topic + ".*"),
    "subscriptionName": lambda c: c.it.name,
    "subscriptionProperties": choices.subscription_properties,
    "subscriptionType": lambda c: c.it.type,
    "subscriptionInitialPosition": lambda c: "Earliest",
    "subscriptionTopicsMode": ["AllTopics"],
    "ackTimeout": lambda c: when(c.it.failure == "timeout", millis(2000)),
    "ackTimeoutTickTime": [millis(200)],
    "ackTimeoutRedeliveryBackoff": lambda c: when(c.it.failure == "timeout", c.maybe(BACKOFF)),
    "isAckReceiptEnabled": choices.has_ack_receipts,
    "acknowledgmentGroupTime": [millis(0), millis(10)],
    # With receipts, 4.2.4 was seen to hang in an acknowledgment that filled its group.
    "maxAcknowledgmentGroupSize": lambda c: when(not choices.has_ack_receipts(c), c.maybe(1, 5)),
    "negativeAckRedeliveryDelay": lambda c: millis(c.one(100, 500)),
    "negativeAckRedeliveryDelayPrecision": [0, 4],
    "negativeAckRedeliveryBackoff": [BACKOFF],
    "replicateSubscriptionState": lambda c: when(c.it.is_replicated),
    "maxTotalReceiverQueueSizeAcrossPartitions": [1000],
    "consumerName": choices.consumer_name,
    "patternAutoDiscoveryPeriod": lambda c: [2, "SECONDS"],
    "priorityLevel": [1, 2],
    "property": [["host", "one"]],
    "properties": choices.consumer_properties,
    "deadLetterPolicy": lambda c: when(c.it.retries, built(maxRedeliverCount=c.it.retries, deadLetterTopic=c.it.dead_topic,
                                                           retryLetterTopic=when(c.it.failure == "later", c.it.retry_topic))),
    "enableRetry": lambda c: c.it.failure == "later",
    "keySharedPolicy": key_policy,
    "enableBatchIndexAcknowledgment": lambda c: c.it.has_index_acks,
    "startPaused": [True],
    "autoScaledReceiverQueueSizeEnabled": [True],
    **excluded(choices.NON_DURABLE, "subscriptionMode"),
    **excluded("the misspelled former name of maxPendingChunkedMessage", "maxPendingChuckedMessage"),
    **excluded(choices.LISTENER, "messageListener messageListenerExecutor batchReceivePolicy"),
    **excluded(choices.CALLBACK, "decryptFailListener consumerEventListener messagePayloadProcessor topicConfiguration"),
}

READER: ConsumerTable = {
    **RECEIVER,
    "topics": lambda c: c.maybe([[c.it.app.topic]]),
    "startMessageId": lambda c: "earliest",
    "readerName": choices.consumer_name,
    "subscriptionRolePrefix": ["role"],
    "subscriptionName": lambda c: c.maybe(c.it.name),
    **excluded(choices.PART, "startMessageFromRollbackDuration keyHashRange"),
    **excluded(choices.LISTENER, "readerListener"),
    **excluded(choices.CALLBACK, "readerDecryptFailListener"),
}
