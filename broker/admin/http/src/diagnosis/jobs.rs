//! Texts of the diagnostic findings about subscriptions that are used as job queues.

use vela_engine::admin::diagnosis::WorkQueueProblem;

pub(super) fn reason(cause: WorkQueueProblem) -> &'static str {
    match cause {
        WorkQueueProblem::LostDeliveries(..) => "lost-deliveries",
        WorkQueueProblem::ExpiredEarly => "expired-early",
        WorkQueueProblem::SelectorIgnored => "selector-ignored",
        WorkQueueProblem::Unfiltered(_) => "unfiltered",
        WorkQueueProblem::Unselected(_) => "unselected",
        WorkQueueProblem::Trial => "suspect-job",
        WorkQueueProblem::Oversized(_) => "oversized",
        WorkQueueProblem::RepeatedIds(_) => "repeated-ids",
        WorkQueueProblem::Discarded(..) => "discarded",
    }
}

pub(super) fn cause(cause: WorkQueueProblem) -> String {
    match cause {
        WorkQueueProblem::LostDeliveries(at, times) => format!(
            "{times} consumers in a row have lost their connections while entry {at} was their oldest"
        ),
        WorkQueueProblem::ExpiredEarly => {
            "delayed messages were discarded because their delay counts toward their TTL".into()
        }
        WorkQueueProblem::SelectorIgnored => {
            "a selector is ignored, so consumers get any message".into()
        }
        WorkQueueProblem::Unfiltered(count) => format!(
            "selectors could not be applied to {count} of its entries, which were delivered whole"
        ),
        WorkQueueProblem::Discarded(reason, count) => {
            format!("{count} of its messages because {}", reason.text())
        }
        WorkQueueProblem::RepeatedIds(count) => {
            format!("deduplication has dropped {count} of its messages without a reconnect")
        }
        WorkQueueProblem::Oversized(at) => {
            format!("entry {at} exceeds `maxMessageSize`, so consumers may refuse it")
        }
        WorkQueueProblem::Trial => {
            "it is processing a message from a consumer whose connection was lost".into()
        }
        WorkQueueProblem::Unselected(count) => {
            format!("no connected consumer has a selector that matches {count} of its entries")
        }
    }
}

pub(super) fn remedy(cause: WorkQueueProblem) -> &'static str {
    match cause {
        WorkQueueProblem::LostDeliveries(..) => {
            "if a message crashes its consumer, `--count-lost-deliveries` lets a dead letter policy set it aside"
        }
        WorkQueueProblem::ExpiredEarly => {
            "with `--ttl-from-delivery-time` their age counts from their delivery time"
        }
        WorkQueueProblem::SelectorIgnored => {
            "it needs the setting `entryFilterNames=jms`, and the property `jms.filtering=true`"
        }
        WorkQueueProblem::Unfiltered(_) => {
            "send encrypted messages without batching, and others in smaller batches"
        }
        WorkQueueProblem::Discarded(..) => "see `discardedMessages` in its statistics",
        WorkQueueProblem::RepeatedIds(_) => {
            "unless the application repeats them, its sequence ids are out of order and messages are lost"
        }
        WorkQueueProblem::Oversized(_) => {
            "start the broker with the limit under which it was stored, or skip it"
        }
        WorkQueueProblem::Trial => {
            "with `countLostDeliveries` it receives more when it has finished that message, or after 30 s"
        }
        WorkQueueProblem::Unselected(_) => "start a consumer that selects them, or skip them",
    }
}
