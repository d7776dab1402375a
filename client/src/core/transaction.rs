//! Transaction ids and the requests to transaction coordinators.

use std::fmt;
use std::str::FromStr;

use vela_proto::base_command::Type;
use vela_proto::{self as proto, BaseCommand, TxnAction};

use super::connection::base;
use crate::error::Error;

/// The partitioned topic used to locate transaction coordinators. Coordinator k runs on the broker
/// that owns partition k.
pub const COORDINATOR_TOPIC: &str = "persistent://pulsar/system/transaction_coordinator_assign";

/// Identifies a transaction within its cluster. Its text form is `(3,17)`, as in Pulsar's logs and
/// Java client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct TransactionId {
    /// The id of the transaction's coordinator (the most significant bits).
    pub coordinator: u64,
    /// The transaction's sequence number at its coordinator (the least significant bits).
    pub number: u64,
}

impl fmt::Display for TransactionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "({},{})", self.coordinator, self.number)
    }
}

impl FromStr for TransactionId {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let parse = || {
            let inner = text.strip_prefix('(')?.strip_suffix(')')?;
            let (coordinator, number) = inner.split_once(',')?;
            Some(Self {
                coordinator: coordinator.parse().ok()?,
                number: number.parse().ok()?,
            })
        };
        parse().ok_or_else(|| Error::Config {
            setting: "transaction id",
            value: text.to_owned(),
            reason: "it is two numbers in parentheses, such as (3,17)".to_owned(),
        })
    }
}

/// A request to a transaction coordinator. Its result is an
/// [`Answer::Transaction`](super::Answer::Transaction).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum TransactionRequest {
    /// Opens a transaction.
    Begin {
        /// The id of the transaction coordinator that opens the transaction.
        coordinator: u64,
        /// Milliseconds after which the transaction is aborted.
        timeout_ms: u64,
    },
    /// Adds a topic or subscription to a transaction. It must succeed before the first send to that
    /// topic or the first acknowledgment on that subscription.
    Add {
        /// The transaction to add to.
        id: TransactionId,
        /// The full name of the topic or partition.
        topic: String,
        /// The subscription for acknowledgments, or `None` to add the topic for sends.
        subscription: Option<String>,
    },
    /// Commits a transaction.
    Commit(TransactionId),
    /// Aborts a transaction.
    Abort(TransactionId),
}

impl TransactionRequest {
    pub(crate) fn coordinator(&self) -> u64 {
        match self {
            Self::Begin { coordinator, .. } => *coordinator,
            Self::Add { id, .. } | Self::Commit(id) | Self::Abort(id) => id.coordinator,
        }
    }

    pub(crate) fn command(&self, request_id: u64) -> BaseCommand {
        match self.clone() {
            Self::Begin {
                coordinator,
                timeout_ms,
            } => BaseCommand {
                new_txn: Some(proto::CommandNewTxn {
                    request_id,
                    txn_ttl_millis: Some(timeout_ms),
                    tc_id: Some(coordinator),
                    ..Default::default()
                }),
                ..base(Type::NewTxn)
            },
            Self::Add {
                id,
                topic,
                subscription,
            } => add(request_id, id, topic, subscription),
            Self::Commit(id) => end(request_id, id, TxnAction::Commit),
            Self::Abort(id) => end(request_id, id, TxnAction::Abort),
        }
    }
}

fn add(
    request_id: u64,
    id: TransactionId,
    topic: String,
    subscription: Option<String>,
) -> BaseCommand {
    let (txnid_most_bits, txnid_least_bits) = (Some(id.coordinator), Some(id.number));
    match subscription {
        None => BaseCommand {
            add_partition_to_txn: Some(proto::CommandAddPartitionToTxn {
                request_id,
                txnid_most_bits,
                txnid_least_bits,
                partitions: vec![topic],
                ..Default::default()
            }),
            ..base(Type::AddPartitionToTxn)
        },
        Some(subscription) => BaseCommand {
            add_subscription_to_txn: Some(proto::CommandAddSubscriptionToTxn {
                request_id,
                txnid_most_bits,
                txnid_least_bits,
                subscription: vec![proto::Subscription {
                    topic,
                    subscription,
                }],
                ..Default::default()
            }),
            ..base(Type::AddSubscriptionToTxn)
        },
    }
}

fn end(request_id: u64, id: TransactionId, action: TxnAction) -> BaseCommand {
    BaseCommand {
        end_txn: Some(proto::CommandEndTxn {
            request_id,
            txnid_most_bits: Some(id.coordinator),
            txnid_least_bits: Some(id.number),
            txn_action: Some(action as i32),
            ..Default::default()
        }),
        ..base(Type::EndTxn)
    }
}

#[cfg(test)]
mod tests {
    use super::TransactionId;

    #[test]
    fn an_id_is_read_as_it_is_written() {
        let (coordinator, number) = (3, u64::MAX);
        let id = TransactionId {
            coordinator,
            number,
        };
        assert_eq!(id.to_string(), "(3,18446744073709551615)");
        assert_eq!(id.to_string().parse(), Ok(id));
        for bad in ["", "3,17", "(3)", "(3,17,1)", "(-1,0)", "(3,17) "] {
            assert!(bad.parse::<TransactionId>().is_err(), "{bad}");
        }
    }
}
