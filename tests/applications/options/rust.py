"""The builders of vela-client, in the form that client/examples/application_driver.rs reads. Durations are milliseconds."""

from .. import choices
from ..choices import ConsumerTable, ProducerTable, excluded, when

PRODUCER: ProducerTable = {
    "topic": lambda c: c.it.app.topic,
    "schema": lambda c: c.it.app.has("schema"),
    "name": choices.producer_name,
    "access_mode": lambda c: when(c.it.is_exclusive, c.one("Exclusive", "WaitForExclusive", "ExclusiveWithFencing")),
    "property": [{"team": "shop"}],
    "batching": lambda c: c.it.batches,
    "batching_max_messages": lambda c: when(c.it.batches, c.maybe(2, 5, 20)),
    "batching_max_bytes": lambda c: when(c.it.batches, c.maybe(1000, 8000)),
    "batching_max_publish_delay": lambda c: when(c.it.batches, c.maybe(10, 50)),
    "batching_by_key": lambda c: when(c.it.packing == "key_batches"),
    "compression": ["LZ4", "ZLIB", "ZSTD", "SNAPPY"],
    "chunking": lambda c: c.it.packing == "chunks",
    "chunk_max_message_size": choices.chunk_size,
    "send_timeout": choices.send_timeout_millis,
    "max_pending_messages": choices.pending_messages,
    "block_if_queue_full": lambda c: c.it.is_patient,
    "initial_sequence_id": choices.first_sequence_id,
    "initial_subscription_name": lambda c: when(c.it.app.has("plain"), c.maybe("unread")),
    "non_partitioned": lambda c: when(c.it.app.has("plain"), c.maybe(True)),
    "routing_mode": lambda c: when(not c.it.app.has("scalable"), c.maybe("SinglePartition")),
    "hashing_scheme": ["Murmur3_32Hash"],
    "lazy_start_partitioned_producers": [True],
    "auto_update_partitions": [2000],
}

RECEIVER: ConsumerTable = {
    "topic": lambda c: when(c.it.naming == "name", c.it.app.topic),
    "schema": lambda c: c.it.app.has("schema"),
    "receiver_queue_size": choices.queue_size,
    "property": choices.consumer_properties,
    "max_pending_chunked_messages": lambda c: c.one(100, 1000),
    **excluded(choices.COMPACTED, "read_compacted"),
    **excluded("this client cannot decrypt, so it gets no encrypted messages", "crypto_failure_action"),
}

CONSUMER: ConsumerTable = {
    **RECEIVER,
    "topics": lambda c: when(c.it.naming == "list", c.it.app.topic),
    "pattern": lambda c: when(c.it.naming == "pattern", c.it.app.topic + ".*"),
    "regex_subscription_mode": ["AllTopics"],
    "pattern_auto_discovery_period": lambda c: 2000,
    "auto_update_partitions": lambda c: when(c.it.app.has("grow"), 2000),
    "subscription": lambda c: c.it.name,
    "subscription_type": lambda c: c.it.type,
    "subscription_initial_position": lambda c: "Earliest",
    "subscription_property": choices.subscription_properties,
    "replicate_subscription_state": lambda c: when(c.it.is_replicated),
    "consumer_name": choices.consumer_name,
    "priority_level": [1, 2],
    "key_shared_policy": lambda c: when(c.it.type == "Key_Shared",
                                        [[choices.hash_range(c)] * (c.it.key_mode == "sticky"), c.it.key_mode == "unordered"]),
    "max_total_receiver_queue_size_across_partitions": [20],
    "start_paused": [True],
    "ack_group_time": [0, 10],
    "max_ack_group_size": [1, 5],
    "ack_receipt": [True],
    "enable_batch_index_ack": lambda c: c.it.has_index_acks,
    "ack_timeout": lambda c: when(c.it.failure == "timeout", 2000),
    "ack_timeout_backoff": lambda c: when(c.it.failure == "timeout", c.maybe([50, 500])),
    "negative_ack_redelivery_delay": lambda c: c.one(100, 500),
    "negative_ack_backoff": [[50, 500]],
    "dead_letter_policy": lambda c: when(c.it.retries, [c.it.retries, c.it.dead_topic, c.it.retry_topic]),
    "enable_retry": lambda c: c.it.failure == "later",
    "expire_time_of_incomplete_chunked_message": [600_000],
    "auto_ack_oldest_chunked_message_on_queue_full": [True],
    "max_uncompressed_size": [1 << 20],
    **excluded(choices.NON_DURABLE, "non_durable"),
}

READER: ConsumerTable = {
    **RECEIVER,
    "start": lambda c: "Earliest",
    "reader_name": choices.consumer_name,
    "subscription_name": lambda c: c.maybe(c.it.name),
    "subscription_role_prefix": ["role"],
    **excluded(choices.PART, "start_from_rollback_duration key_hash_ranges"),
}
