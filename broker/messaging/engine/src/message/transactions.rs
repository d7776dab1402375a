//! What messages about transactions carry.

use super::AckedId;
use crate::admin::Answer;
use crate::admin::transactions::TxnId;
use crate::name::TopicName;

/// The transaction that a SEND names.
#[derive(Debug)]
pub struct NamedTransaction {
    /// The transaction.
    pub txn: TxnId,
    /// The role whose transaction it has to be; `None`: any.
    pub role: Option<String>,
}

/// An ACK in a transaction.
#[derive(Debug)]
pub struct TransactionalAck {
    /// The transaction.
    pub txn: TxnId,
    /// The role whose transaction it has to be; `None`: any.
    pub role: Option<String>,
    /// Each with the size of its batch as the client states it; 0 if it does not.
    pub ids: Vec<(AckedId, u32)>,
    /// It acknowledges everything up to its id.
    pub cumulative: bool,
}

/// The answer for a [`Caller::Topic`](crate::admin::Caller::Topic), with its fields.
#[derive(Debug)]
pub struct TopicAnswer {
    /// The topic that has asked.
    pub topic: TopicName,
    /// The transaction.
    pub txn: TxnId,
    /// The topic that answers, unless it is the coordinator.
    pub participant: Option<String>,
    /// The answer.
    pub answer: Box<Answer>,
}
