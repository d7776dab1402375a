"""The keyword arguments of the Python client, in the form that drivers/python_driver.py reads."""

from random import Random
from typing import Any

from .. import choices
from ..choices import ConsumerTable, Context, ProducerTable, excluded, when
from ..model import PRIVATE_KEY, PUBLIC_KEY, Producer, Subscription


def member(name: str) -> dict[str, Any]:
    return {"$": name}


def new(name: str, *arguments: object) -> dict[str, Any]:
    return {"$": name, "arguments": arguments}


def key_policy(c: Context[Subscription]) -> Any:
    is_sticky = c.it.key_mode == "sticky"
    return when(c.it.type == "Key_Shared", new("ConsumerKeySharedPolicy", member(f"KeySharedMode.{'Sticky' if is_sticky else 'AutoSplit'}"),
                                               c.it.key_mode == "unordered", when(is_sticky, [choices.hash_range(c)])))


def is_lazy(c: Context[Producer]) -> bool:
    """The same for all rows, because the size of the queue depends on it."""
    return Random(f"{c.it.app.seed}/{c.it.name}/0/lazy_start_partitioned_producers").random() < 0.4


def pending_messages(c: Context[Producer]) -> Any:
    """A lazy producer that blocks can deadlock if a burst does not fit into its queue (docs/compatibility.md)."""
    return c.maybe(200) if is_lazy(c) and c.it.is_patient and c.it.app.has("partitioned") else choices.pending_messages(c)


ALL: choices.Table[Any] = {
    "topic": lambda c: c.it.app.topic,
    "schema": lambda c: when(c.it.app.has("schema"), new("schema.StringSchema")),
    "crypto_key_reader": lambda c: when(c.it.app.has("encryption"), new("CryptoKeyReader", PUBLIC_KEY, PRIVATE_KEY)),
}

PRODUCER: ProducerTable = {
    **ALL,
    "producer_name": choices.producer_name,
    # As docs/compatibility.md advises for deduplication.
    "initial_sequence_id": lambda c: choices.first_sequence_id(c) or when(not c.it.is_named and c.it.app.has("deduplication"), 1),
    "send_timeout_millis": choices.send_timeout_millis,
    "compression_type": [member(f"CompressionType.{name}") for name in ("LZ4", "ZLib", "ZSTD", "SNAPPY")],
    "max_pending_messages": pending_messages,
    "max_pending_messages_across_partitions": [1000],
    "block_if_queue_full": lambda c: c.it.is_patient,
    "batching_enabled": lambda c: c.it.batches,
    "batching_max_messages": [2, 5, 20],
    "batching_max_allowed_size_in_bytes": [1000, 8000],
    "batching_max_publish_delay_ms": [1, 50],
    "batching_type": lambda c: when(c.it.packing == "key_batches", member("BatchingType.KeyBased")),
    "chunking_enabled": lambda c: c.it.packing == "chunks",
    "message_routing_mode": [member("PartitionsRoutingMode.UseSinglePartition")],
    "lazy_start_partitioned_producers": lambda c: when(is_lazy(c)),
    "properties": [{"team": "shop"}],
    "encryption_key": lambda c: when(c.it.app.has("encryption"), "key"),
    "access_mode": lambda c: when(c.it.is_exclusive,
                                  member("ProducerAccessMode." + c.one("Exclusive", "WaitForExclusive", "ExclusiveWithFencing"))),
    **excluded(choices.CALLBACK, "message_router"),
}

RECEIVER: ConsumerTable = {
    **ALL,
    "receiver_queue_size": choices.queue_size,
    "start_message_id_inclusive": [True],
    **excluded(choices.COMPACTED, "is_read_compacted"),
    **excluded(choices.HAS_KEYS, "crypto_failure_action"),
}

CONSUMER: ConsumerTable = {
    **RECEIVER,
    "topic": lambda c: {"name": c.it.app.topic, "list": [c.it.app.topic], "pattern": {"pattern": c.it.app.topic + ".*"}}[c.it.naming],
    "subscription_name": lambda c: c.it.name,
    "consumer_type": lambda c: member("ConsumerType." + c.it.type.replace("_", "")),
    "max_total_receiver_queue_size_across_partitions": [20],
    "consumer_name": choices.consumer_name,
    "broker_consumer_stats_cache_time_ms": [1000],
    "negative_ack_redelivery_delay_ms": lambda c: c.one(100, 500),
    "properties": choices.consumer_properties,
    "pattern_auto_discovery_period": [2],
    "initial_position": lambda c: member("InitialPosition.Earliest"),
    "replicate_subscription_state_enabled": lambda c: c.it.is_replicated,
    "max_pending_chunked_message": lambda c: c.one(100, 1000),
    "auto_ack_oldest_chunked_message_on_queue_full": [True],
    "key_shared_policy": key_policy,
    "batch_index_ack_enabled": lambda c: c.it.has_index_acks,
    "regex_subscription_mode": [member("RegexSubscriptionMode.AllTopics")],
    "dead_letter_policy": lambda c: when(c.it.retries, new("ConsumerDeadLetterPolicy", c.it.retries, c.it.dead_topic)),
    **excluded("its least value is 10 s, so a few redeliveries take several times as long as a run", "unacked_messages_timeout_ms"),
    **excluded(choices.LISTENER, "message_listener batch_receive_policy"),
}

READER: ConsumerTable = {
    **RECEIVER,
    "start_message_id": lambda c: member("MessageId.earliest"),
    "reader_name": choices.consumer_name,
    "subscription_role_prefix": ["role"],
    **excluded(choices.LISTENER, "reader_listener"),
}
