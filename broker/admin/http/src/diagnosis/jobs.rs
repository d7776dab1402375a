//! Texts of the diagnostic findings about subscriptions that are used as job queues.

use vela_engine::admin::diagnosis::JobCause;

pub(super) fn reason(cause: JobCause) -> &'static str {
    match cause {
        JobCause::LostDeliveries(..) => "lost-deliveries",
        JobCause::ExpiredEarly => "expired-early",
        JobCause::SelectorIgnored => "selector-ignored",
        JobCause::Unfiltered(_) => "unfiltered",
        JobCause::Unselected(_) => "unselected",
        JobCause::Trial => "suspect-job",
        JobCause::Oversized(_) => "oversized",
        JobCause::RepeatedIds(_) => "repeated-ids",
        JobCause::Discarded(..) => "discarded",
    }
}

pub(super) fn cause(cause: JobCause) -> String {
    match cause {
        JobCause::LostDeliveries(at, times) => format!(
            "{times} consumers in a row have lost their connections while entry {at} was their oldest"
        ),
        JobCause::ExpiredEarly => {
            "delayed messages were discarded because their delay counts toward their TTL".into()
        }
        JobCause::SelectorIgnored => "a selector is ignored, so consumers get any message".into(),
        JobCause::Unfiltered(count) => format!(
            "selectors could not be applied to {count} of its entries, which were delivered whole"
        ),
        JobCause::Discarded(reason, count) => {
            format!("{count} of its messages because {}", reason.text())
        }
        JobCause::RepeatedIds(count) => {
            format!("deduplication has dropped {count} of its messages without a reconnect")
        }
        JobCause::Oversized(at) => {
            format!("entry {at} exceeds `maxMessageSize`, so consumers may refuse it")
        }
        JobCause::Trial => {
            "it is processing a message from a consumer whose connection was lost".into()
        }
        JobCause::Unselected(count) => {
            format!("no connected consumer has a selector that matches {count} of its entries")
        }
    }
}

pub(super) fn remedy(cause: JobCause) -> &'static str {
    match cause {
        JobCause::LostDeliveries(..) => {
            "if a message crashes its consumer, `--count-lost-deliveries` lets a dead letter policy set it aside"
        }
        JobCause::ExpiredEarly => {
            "with `--ttl-from-delivery-time` their age counts from their delivery time"
        }
        JobCause::SelectorIgnored => {
            "it needs the setting `entryFilterNames=jms`, and the property `jms.filtering=true`"
        }
        JobCause::Unfiltered(_) => {
            "send encrypted messages without batching, and others in smaller batches"
        }
        JobCause::Discarded(..) => "see `discardedMessages` in its statistics",
        JobCause::RepeatedIds(_) => {
            "unless the application repeats them, its sequence ids are out of order and messages are lost"
        }
        JobCause::Oversized(_) => {
            "start the broker with the limit under which it was stored, or skip it"
        }
        JobCause::Trial => {
            "with `countLostDeliveries` it receives more when it has finished that message, or after 30 s"
        }
        JobCause::Unselected(_) => "start a consumer that selects them, or skip them",
    }
}
