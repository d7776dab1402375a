//! Texts of the diagnostic findings about subscriptions that are used as job queues.

use vela_engine::admin::diagnosis::WorkQueueProblemKind;

pub(super) fn reason(cause: WorkQueueProblemKind) -> &'static str {
    match cause {
        WorkQueueProblemKind::LostDeliveries(..) => "lost-deliveries",
        WorkQueueProblemKind::ExpiredEarly => "expired-early",
        WorkQueueProblemKind::SelectorIgnored => "selector-ignored",
        WorkQueueProblemKind::Unfiltered(_) => "unfiltered",
        WorkQueueProblemKind::Unselected(_) => "unselected",
        WorkQueueProblemKind::Trial => "suspect-job",
        WorkQueueProblemKind::Oversized(_) => "oversized",
        WorkQueueProblemKind::RepeatedIds(_) => "repeated-ids",
        WorkQueueProblemKind::Discarded(..) => "discarded",
    }
}

pub(super) fn cause(cause: WorkQueueProblemKind) -> String {
    match cause {
        WorkQueueProblemKind::LostDeliveries(at, times) => format!(
            "{times} consumers in a row have lost their connections while entry {at} was their oldest"
        ),
        WorkQueueProblemKind::ExpiredEarly => {
            "delayed messages were discarded because their delay counts toward their TTL".into()
        }
        WorkQueueProblemKind::SelectorIgnored => {
            "a selector is ignored, so consumers get any message".into()
        }
        WorkQueueProblemKind::Unfiltered(count) => format!(
            "selectors could not be applied to {count} of its entries, which were delivered whole"
        ),
        WorkQueueProblemKind::Discarded(reason, count) => {
            format!("{count} of its messages because {}", reason.text())
        }
        WorkQueueProblemKind::RepeatedIds(count) => {
            format!("deduplication has dropped {count} of its messages without a reconnect")
        }
        WorkQueueProblemKind::Oversized(at) => {
            format!("entry {at} exceeds `maxMessageSize`, so consumers may refuse it")
        }
        WorkQueueProblemKind::Trial => {
            "it is processing a message from a consumer whose connection was lost".into()
        }
        WorkQueueProblemKind::Unselected(count) => {
            format!("no connected consumer has a selector that matches {count} of its entries")
        }
    }
}

pub(super) fn remedy(cause: WorkQueueProblemKind) -> &'static str {
    match cause {
        WorkQueueProblemKind::LostDeliveries(..) => {
            "if a message crashes its consumer, `--count-lost-deliveries` lets a dead letter policy set it aside"
        }
        WorkQueueProblemKind::ExpiredEarly => {
            "with `--ttl-from-delivery-time` their age counts from their delivery time"
        }
        WorkQueueProblemKind::SelectorIgnored => {
            "it needs the setting `entryFilterNames=jms`, and the property `jms.filtering=true`"
        }
        WorkQueueProblemKind::Unfiltered(_) => {
            "send encrypted messages without batching, and others in smaller batches"
        }
        WorkQueueProblemKind::Discarded(..) => "see `discardedMessages` in its statistics",
        WorkQueueProblemKind::RepeatedIds(_) => {
            "unless the application repeats them, its sequence ids are out of order and messages are lost"
        }
        WorkQueueProblemKind::Oversized(_) => {
            "start the broker with the limit under which it was stored, or skip it"
        }
        WorkQueueProblemKind::Trial => {
            "with `countLostDeliveries` it receives more when it has finished that message, or after 30 s"
        }
        WorkQueueProblemKind::Unselected(_) => "start a consumer that selects them, or skip them",
    }
}
