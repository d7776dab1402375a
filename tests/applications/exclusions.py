"""The combinations that are not drawn, each with its reason."""

from collections.abc import Callable
from typing import TypeVar

from .model import Application, Producer, Subscription

T = TypeVar("T")
Rules = dict[str, Callable[[T], object]]

#: After these a client sends again what was stored, because the receipts are lost.
LOSE_RECEIPTS = ("kill", "cut")
#: These make clients reconnect. A cluster may also move a shard by itself.
DISCONNECT = (*LOSE_RECEIPTS, "unload", "restart", "restore", "postgres")
#: These actions on a subscription make its workers close their consumers.
CLOSE = ("reopen", "recreate", "seek", "reselect")


def applies(rules: Rules[T], it: T) -> bool:
    return any(rule(it) for rule in rules.values())


def does(it: Subscription, *actions: str) -> bool:
    return not set(it.actions).isdisjoint(actions)


def gets(it: Subscription, *packings: str) -> bool:
    return any(producer.packing in packings for producer in it.app.producers)


def may_miss_epoch(it: Subscription) -> bool:
    """Java does not send a redelivery request while it resubscribes, but then drops all of the earlier epoch (docs/compatibility.md)."""
    return it.language == "java" and not it.is_shared and it.failure in ("nack", "timeout") and it.app.has(*DISCONNECT)


APPLICATIONS: Rules[Application] = {
    # What does not exist.
    "scalable topics are not replicated": lambda it: it.has("scalable") and it.has("regions"),
    "only scalable topics have segments": lambda it: it.has("split", "merge") and not it.has("scalable"),
    "only partitioned topics get more partitions": lambda it: it.has("grow") and not it.has("partitioned"),
    "a failover needs a second region with the subscriptions":
        lambda it: it.has("fail_over") and (not it.has("regions") or it.has("implicit", "grow")),
    "neither a transaction nor half a chunked message moves to another region":
        lambda it: it.has("fail_over") and it.has("transactions", "chunks"),
    "selectors cannot look into encrypted batches": lambda it: it.has("encryption") and it.has("selectors"),
    # Limits of the check.
    "only plain topics are left to their first client": lambda it: it.has("implicit") and not it.has("plain"),
}

PRODUCERS: Rules[Producer] = {
    # What does not exist.
    "only the V5 API and the Rust client know scalable topics": lambda it: it.app.has("scalable") and it.language not in ("v5", "rust"),
    "the Rust client has no encryption": lambda it: it.app.has("encryption") and it.language == "rust",
    "the Python client has no transactions": lambda it: it.language == "python" and it.is_transactional,
    "the Rust client has no transactions on scalable topics":
        lambda it: it.language == "rust" and it.app.has("scalable") and it.is_transactional,
    "the V5 API has no batches by key": lambda it: it.language == "v5" and it.packing == "key_batches",
    "sending again needs deduplication, a name, and sends that do not fail singly":
        lambda it: it.is_numbered and not (it.app.has("deduplication") and it.is_named and it.is_patient and not it.is_transactional),
    # Limits that the manual names.
    "the broker refuses a Go batch in a transaction (docs/transactions.md)":
        lambda it: it.language == "go" and it.is_transactional and it.batches,
    "a replay is not deduplicated if a batch's ids have gaps or are encrypted, nor in another region (docs/compatibility.md)":
        lambda it: it.is_numbered and (it.packing == "key_batches" or it.app.has("partitioned", "scalable", "encryption", "fail_over")),
    "a named Python producer that reconnects before its first receipt repeats its sequence ids (docs/compatibility.md)":
        lambda it: it.language == "python" and it.app.has("deduplication") and it.is_named and not it.is_numbered,
    "Python repeats the encryption key in each further chunk, and Java consumers then drop their connections (docs/compatibility.md)":
        lambda it: (it.language, it.packing) == ("python", "chunks") and it.app.has("encryption"),
    "Go sets the schema version only in batches, so its other messages bring no schema to another region (docs/compatibility.md)":
        lambda it: it.language == "go" and it.region == 1 and it.app.has("schema") and (not it.batches or it.app.has("delays")),
    # Limits of the check.
    "exclusive access holds in one region only, and splits limit its fence":
        lambda it: it.is_exclusive and it.app.has("regions", "scalable"),
}

#: `client_faults.py` shows that they still exist.
CLIENT_FAULTS: Rules[Subscription] = {
    "Go 0.19 parses the ciphertext of a batch without `uncompressed_size`, as Java sends it, and discards it as corrupt":
        lambda it: it.language == "go" and it.app.has("encryption")
        and any(each.batches and each.language in ("java", "v5") for each in it.app.producers),
    "without `uncompressed_size`, which Python sends only with compression, Go 0.19 returns the last chunk or the ciphertext":
        lambda it: it.language == "go" and any(each.language == "python" and "compression_type" not in each.options
                                               and (each.packing == "chunks" or it.app.has("encryption")) for each in it.app.producers),
    "Go 0.19 cannot acknowledge a chunked message on several topics, of which a retry topic is one: `consumer is nil`":
        lambda it: it.language == "go" and (it.naming != "name" or it.failure == "later") and gets(it, "chunks"),
    "a reader of Go 0.19 that reconnects skips the entry that its dispatcher holds":
        lambda it: (it.language, it.type) == ("go", "Reader") and it.app.has(*DISCONNECT),
    "after a seek on several partitions or topics, Java 4.2.4 was seen to hand over even the messages of one batch out of order":
        lambda it: it.language == "java" and does(it, "seek") and it.type != "Shared" and (it.naming != "name" or not it.app.has("plain")),
    "a consumer of Go 0.19 that has failed to open a new partition keeps nil for it, and panics in `Close`":
        lambda it: it.language == "go" and it.app.has("grow") and it.app.has(*DISCONNECT),
    "Python was seen to crash, and to alter a dead letter, when its consumer reconnected or closed meanwhile (docs/compatibility.md)":
        lambda it: it.language == "python" and it.retries and (it.app.has(*DISCONNECT) or does(it, *CLOSE, "reset", "clear")),
    "Python crashes when it sends a chunked message to the dead letter topic (docs/compatibility.md)":
        lambda it: it.language == "python" and it.retries and gets(it, "chunks"),
    "Python aborts its process if a seek fails on two partitions (docs/compatibility.md)":
        lambda it: it.language == "python" and does(it, "seek") and it.app.has("partitioned") and it.app.has(*DISCONNECT),
    "a stream consumer of 5.0.1 acknowledges the older messages that it has prefetched from a moved key bucket (docs/guarantees.md)":
        lambda it: it.builder == "stream" and it.size > 1 and it.app.has("scalable") and it.app.has("kill_driver"),
    "a queue consumer of 5.0.1 never tries again to create its producer of dead letters, and then keeps such messages":
        lambda it: it.language == "v5" and it.retries and it.app.has(*LOSE_RECEIPTS, "restart", "restore"),
    "a queue consumer of 5.0.1 sends dead letters without chunking, and keeps a message that is too large for that":
        lambda it: it.language == "v5" and it.retries and gets(it, "chunks"),
    "Java 4.2.4 was seen to leave a consumer on a partition that was added while it closed (docs/compatibility.md)":
        lambda it: it.language == "java" and it.app.has("grow") and does(it, *CLOSE),
    "after an acknowledgment timeout, Java drops the messages of partitions that are added later (docs/compatibility.md)":
        lambda it: it.language == "java" and it.failure == "timeout" and it.type in ("Exclusive", "Failover") and it.app.has("grow"),
    "Java 4.2.4 was seen to stay connected to a partition after it had unsubscribed or closed during an outage":
        lambda it: it.language == "java" and does(it, "recreate") and it.app.has(*LOSE_RECEIPTS, "restart", "restore")
        and (it.naming != "name" or not it.app.has("plain")),
    "a checkpoint consumer of 5.0.1 is sent encrypted messages and returns none, despite its encryptionPolicy":
        lambda it: it.builder == "checkpoint" and it.app.has("encryption"),
    "a cumulative acknowledgment takes the chunks of a message that the client has dropped":
        lambda it: it.success == "cumulative" and gets(it, "chunks") and it.drops_chunks,
}

SUBSCRIPTIONS: Rules[Subscription] = {
    # What does not exist.
    "only the V5 API and Shared consumers of the Rust client know scalable topics":
        lambda it: it.app.has("scalable") and it.language != "v5" and (it.language, it.type) != ("rust", "Shared"),
    "the V5 API has queues, streams and checkpoints on one topic, always with batch index acknowledgment, and no seek or retry topic":
        lambda it: it.language == "v5" and (it.type in ("Exclusive", "Key_Shared") or it.naming != "name" or not it.has_index_acks
                                            or does(it, "seek") or it.failure == "later"),
    "the Rust client has no encryption": lambda it: it.app.has("encryption") and it.language == "rust",
    "a stream is acknowledged cumulatively": lambda it: (it.language, it.type) == ("v5", "Failover") and it.success != "cumulative",
    "patterns and the routes that change a subscription are for ordinary topics":
        lambda it: it.app.has("scalable") and (it.naming == "pattern" or does(it, "reselect")
                                               or (it.selector == "subscription" and it.is_prepared)),
    "a reader needs a retention, and has no state in the broker":
        lambda it: it.type == "Reader" and (not it.app.has("retention") or it.is_prepared or it.is_replicated or it.selector or it.failure
                                            or it.success != "ack" or it.naming != "name" or does(it, "reset", "recreate", "clear")),
    "a cumulative acknowledgment needs a single active consumer, and would take failed messages":
        lambda it: it.success == "cumulative" and (it.is_shared or it.failure),
    "only Shared and Key_Shared count redeliveries": lambda it: it.retries and not it.is_shared,
    "a retry topic needs a dead letter policy and Shared, and the Python client has none":
        lambda it: it.failure == "later" and (not it.retries or it.type != "Shared" or it.language == "python"),
    "the Go client has no acknowledgment timeout, and Python's is too long":
        lambda it: it.failure == "timeout" and it.language in ("go", "python"),
    "the Go client cannot seek or acknowledge cumulatively on several topics":
        lambda it: it.language == "go" and it.naming != "name" and (does(it, "seek") or it.success == "cumulative"),
    "the Python client cannot acknowledge cumulatively on a list or a pattern":
        lambda it: it.language == "python" and it.naming != "name" and it.success == "cumulative",
    "selectors are a feature of the application": lambda it: it.selector and not it.app.has("selectors"),
    "Key_Shared takes a selector only on the subscription, and streams that share a segment are Key_Shared":
        lambda it: it.selector in ("keep", "drop") and (it.type == "Key_Shared" or (it.builder == "stream" and it.size > 1)),
    "the Python client cannot give a subscription properties":
        lambda it: it.language == "python" and it.selector == "subscription" and not it.is_prepared,
    "an operator changes only a selector that an operator has set":
        lambda it: does(it, "reselect") and not (it.selector == "subscription" and it.is_prepared),
    "an operator or a pattern needs a topic that exists":
        lambda it: it.app.has("implicit") and (it.is_prepared or it.naming == "pattern"),
    "only a retention keeps messages for a subscription that comes later or goes back":
        lambda it: not it.app.has("retention") and ((it.is_late and not it.is_prepared) or does(it, "seek", "recreate")),
    "after a failover the subscription must exist, and a step back stays in its region":
        lambda it: it.app.has("fail_over") and (not it.is_prepared or does(it, "seek", "recreate")),
    # Limits that the manual names.
    "acknowledging parts of a batch in several transactions needs batch index acknowledgment (client/README.md)":
        lambda it: not it.has_index_acks and it.success == "transaction",
    "only the loaded topic knows of a reader's seek by time, until the reader has reconnected (docs/compatibility.md)":
        lambda it: it.type == "Reader" and does(it, "seek") and it.app.has("unload", "restart", "kill", "restore", "move"),
    "a client skips the parts of a redelivered batch that it has acknowledged, even if the broker ignores that (docs/compatibility.md)":
        lambda it: it.has_index_acks and it.failure and gets(it, "batches", "key_batches")
        and it.app.installation.settings.get("acknowledgmentAtBatchIndexLevelEnabled") is False,
    **CLIENT_FAULTS,
    # Limits of the check.
    "only Shared consumers in Java and Rust acknowledge in transactions":
        lambda it: it.success == "transaction" and not (it.app.has("transactions") and it.type == "Shared"
                                                        and it.language in ("java", "v5", "rust")),
    "dead letters are read in one region, and unencrypted": lambda it: it.retries and it.app.has("encryption", "fail_over"),
    "the check neither rewinds a retry topic nor finds it by a pattern":
        lambda it: it.failure == "later" and (does(it, "seek", "recreate") or it.naming == "pattern"),
    "in Python, and for readers outside Java, no option makes the client look for new partitions soon":
        lambda it: it.app.has("grow") and (it.language == "python" or (it.type == "Reader" and it.language != "java")),
}
