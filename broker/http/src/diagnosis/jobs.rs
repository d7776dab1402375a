//! Findings about job queues.

use vela_engine::admin::diagnosis::JobCause;

pub(super) fn reason(cause: JobCause) -> &'static str {
    match cause {
        JobCause::LostDeliveries(..) => "lost-deliveries",
        JobCause::ExpiredEarly => "expired-early",
    }
}

pub(super) fn cause(cause: JobCause) -> String {
    match cause {
        JobCause::LostDeliveries(at, times) => format!(
            "{times} consumers in a row have lost their connections while entry {at} was their oldest"
        ),
        JobCause::ExpiredEarly => {
            "delayed messages were discarded because their wait counts as their age".into()
        }
    }
}

pub(super) fn remedy(cause: JobCause) -> &'static str {
    match cause {
        JobCause::LostDeliveries(..) => {
            "if a message ends its worker, `--count-lost-deliveries` lets a dead letter policy set it aside"
        }
        JobCause::ExpiredEarly => {
            "with `--ttl-from-delivery-time` their age counts from their delivery time"
        }
    }
}
