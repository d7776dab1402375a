"""Every command and route is repeated by a row, or is named here with the reason why repeating it keeps nothing more."""

import re

from . import commands, routes, scalable

ROWS = {**commands.ROWS, **routes.ROWS, **scalable.ROWS}


def short(method: str, path: str) -> str:
    """A route as the rows name it. Persistent and non-persistent topics share their handlers."""
    path = path.removeprefix("/admin/v2/").replace("{tenant}/{namespace}/{topic}", "NAME")
    path = re.sub(r"(non-)?persistent/(?=NAME|\{)", "{domain}/", path).replace("{domain}/NAME", "TOPIC")
    return f"{method} {path.replace('namespaces/{tenant}/{namespace}', 'NAMESPACE')}"


def under(prefix: str, names: str) -> list[str]:
    return [prefix + name for name in names.split()]


def policies(method: str, parent: str, names: str) -> list[str]:
    """Setting and reading each."""
    return under(f"{method} {parent}/", names) + under(f"GET {parent}/", names)


#: Besides these, a DELETE only frees.
KEEP_NOTHING = {
    "only a broker sends it": """
        CONNECTED SEND_RECEIPT SEND_ERROR MESSAGE SUCCESS ERROR PRODUCER_SUCCESS PARTITIONED_METADATA_RESPONSE LOOKUP_RESPONSE
        CONSUMER_STATS_RESPONSE REACHED_END_OF_TOPIC GET_LAST_MESSAGE_ID_RESPONSE ACTIVE_CONSUMER_CHANGE GET_TOPICS_OF_NAMESPACE_RESPONSE
        GET_SCHEMA_RESPONSE AUTH_CHALLENGE ACK_RESPONSE GET_OR_CREATE_SCHEMA_RESPONSE NEW_TXN_RESPONSE ADD_PARTITION_TO_TXN_RESPONSE
        ADD_SUBSCRIPTION_TO_TXN_RESPONSE END_TXN_RESPONSE END_TXN_ON_PARTITION_RESPONSE END_TXN_ON_SUBSCRIPTION_RESPONSE
        TC_CLIENT_CONNECT_RESPONSE WATCH_TOPIC_LIST_SUCCESS WATCH_TOPIC_UPDATE TOPIC_MIGRATED SCALABLE_TOPIC_UPDATE
        SCALABLE_TOPIC_SUBSCRIBE_RESPONSE SCALABLE_TOPIC_ASSIGNMENT_UPDATE WATCH_SCALABLE_TOPICS_UPDATE WATCH_TC_ASSIGNMENTS_UPDATE
        """.split(),
    "it is refused, or changes nothing": [
        "END_TXN_ON_PARTITION", "END_TXN_ON_SUBSCRIPTION", "WATCH_TC_ASSIGNMENTS",
        "POST /admin/v3/transactions/transactionCoordinator/replicas",
        *policies("POST", "NAMESPACE", "entryFilters"), *policies("POST", "TOPIC", "entryFilters"),
    ],
    "it ends or frees something": [
        *"""UNSUBSCRIBE CLOSE_PRODUCER CLOSE_CONSUMER WATCH_TOPIC_LIST_CLOSE SCALABLE_TOPIC_CLOSE SCALABLE_TOPIC_UNSUBSCRIBE
            WATCH_SCALABLE_TOPICS_CLOSE WATCH_TC_ASSIGNMENTS_CLOSE""".split(),
        *under("PUT ", "TOPIC/unload TOPIC/offload NAMESPACE/unload NAMESPACE/{bundle}/unload"),
        *under("POST ", "brokers/giveUpUnreadable namespaces/revokePermissionsOnTopics"),
        *under("POST TOPIC/", "giveUpUnreadable trim terminate terminate/partitions"),
        *under("POST NAMESPACE/", "giveUpUnreadable unsubscribe/{subscription} {bundle}/unsubscribe/{subscription}"),
        *under("POST /admin/v3/transactions/", "abortTransaction/{mostSigBits}/{leastSigBits} abortTransactions"),
    ],
    "it moves cursors that exist": [
        "SEEK", "POST TOPIC/all_subscription/expireMessages/{seconds}",
        *under("POST TOPIC/subscription/{subscription}/",
               "skip_all skip/{count} resetcursor resetcursor/{timestamp} expireMessages expireMessages/{seconds}"),
        *under("POST scalable/NAME/subscriptions/{subscription}/", "seek skip-all"),
        *under("POST NAMESPACE/", "clearBacklog clearBacklog/{subscription} {bundle}/clearBacklog {bundle}/clearBacklog/{subscription}"),
    ],
    "it sets or reads a flag of a subscription that exists":
        policies("POST", "TOPIC/subscription/{subscription}", "replicatedSubscriptionStatus"),
    "it replaces one value of the broker or the connection": [
        "POST clusters/{cluster}/migrate",
        "AUTH_RESPONSE", *under("POST brokers/", "configuration/{name}/{value} shards/{shard}/core/{core} storage-format/upgrade"),
    ],
    "it replaces a few numbers or known names in a document that a row fills": [
        *(route for parent in ("NAMESPACE", "TOPIC") for route in policies("POST", parent, """
            retention messageTTL subscriptionExpirationTime publishRate dispatchRate subscriptionDispatchRate replicatorDispatchRate
            subscribeRate persistence deduplicationSnapshotInterval autoSubscriptionCreation delayedDelivery inactiveTopicPolicies
            maxConsumersPerSubscription maxSubscriptionsPerTopic schemaValidationEnforced subscriptionTypesEnabled
            dispatcherPauseOnAckStatePersistent""")),
        *policies("POST", "NAMESPACE", """
            deduplication autoTopicCreation maxProducersPerTopic maxConsumersPerTopic maxUnackedMessagesPerConsumer
            maxUnackedMessagesPerSubscription maxTopicsPerNamespace isAllowAutoUpdateSchema encryptionRequired subscriptionAuthMode"""),
        *policies("PUT", "NAMESPACE", """
            compactionThreshold offloadThreshold offloadThresholdInSeconds offloadDeletionLagMs schemaCompatibilityStrategy
            schemaAutoUpdateCompatibilityStrategy"""),
        *policies("POST", "TOPIC", """
            deduplicationEnabled maxProducers maxConsumers maxMessageSize maxUnackedMessagesOnConsumer maxUnackedMessagesOnSubscription
            compactionThreshold"""),
        *policies("POST", "NAMESPACE", "scalableTopicAutoScalePolicy"), *policies("POST", "scalable/NAME", "autoScalePolicy"),
        *policies("PUT", "TOPIC", "schemaCompatibilityStrategy"),
        *under("POST ", "NAMESPACE/backlogQuota TOPIC/backlogQuota NAMESPACE/resourcegroup/{group} NAMESPACE/migration"),
    ],
    "it only answers": [
        *"PING PONG CONSUMER_STATS GET_LAST_MESSAGE_ID GET_SCHEMA TC_CLIENT_CONNECT_REQUEST".split(),
        "PUT TOPIC/backlogSize", *under("POST schemas/NAME/", "compatibility version"),
        *under("POST TOPIC/", "searchMessages subscription/{subscription}/searchMessages subscription/{subscription}/analyzeBacklog"),
        *under("GET ", """
            / /ui/{file} /status.html /metrics /lookup/v2/topic/TOPIC /lookup/v2/topic/TOPIC/bundle brokers bookies/racks-info clusters
            clusters/{cluster} resourcegroups resourcegroups/{group} tenants tenants/{tenant} tenants/{tenant}/why tenants/{tenant}/overview
            namespaces/{tenant} NAMESPACE {domain}/{tenant}/{namespace} {domain}/{tenant}/{namespace}/partitioned"""),
        *under("GET brokers/", """
            health ready configuration configuration/values configuration/runtime {cluster} {cluster}/{broker}/ownedNamespaces
            internal-configuration backlog-quota-check leaderBroker version shards storage-format why why/own access"""),
        *under("GET broker-stats/", "topics overview metrics load-report"),
        *under("GET clusters/{cluster}/", """
            migrate peers failureDomains failureDomains/{domain} namespaceIsolationPolicies namespaceIsolationPolicies/{policy}
            namespaceIsolationPolicies/brokers namespaceIsolationPolicies/brokers/{broker}"""),
        *under("GET NAMESPACE/", """
            resourcegroup policyLevels bundles permissions permissions/subscription persistence/bookieAffinity offloadPolicies
            backlogQuotaMap properties property/{key} antiAffinity replication allowedClusters"""),
        *under("GET TOPIC/", """
            partitioned-overview subscriptions-overview policyLevels lastMessageId messageid/{timestamp} properties backlogQuotaMap
            {subscription}/dispatchRate offloadPolicies permissions compaction partitioned-stats internal-info backlog internalStats
            partitioned-internalStats subscriptions subscription/{subscription}/properties getMessageIdByIndex offload examinemessage
            subscription/{subscription}/position/{position} ledger/{ledger}/entry/{entry} replication
            subscription/{subscription}/scheduled countMessages subscription/{subscription}/countMessages"""),
        *under("GET scalable/NAME/", "countMessages subscriptions/{subscription}/countMessages"),
        *under("GET scalable/", "{tenant}/{namespace} NAME/permissions NAME/stats NAME/subscriptions-overview NAME/segments/{id}/stats"),
        *under("GET /admin/v3/packages/{type}/{tenant}/", "{namespace} {namespace}/{package} {namespace}/{package}/{version}/metadata"),
        *under("GET schemas/NAME/", "schema schema/{version} schemas metadata fields differences"),
        *under("GET /admin/v3/transactions/", """
            coordinators coordinatorStats coordinatorInternalStats/{coordinatorId} transactionMetadata/{mostSigBits}/{leastSigBits}
            slowTransactions/{timeout} transactionBufferStats/NAME transactionInBufferStats/NAME/{mostSigBits}/{leastSigBits}
            transactionBufferInternalStats/NAME pendingAckStats/NAME/{subscription} pendingAckInternalStats/NAME/{subscription}
            transactionInPendingAckStats/NAME/{subscription}/{mostSigBits}/{leastSigBits}
            positionStatsInPendingAck/NAME/{subscription}/{ledgerId}/{entryId}"""),
    ],
}
