//! The payloads of engine messages about transactions.

use super::AckedId;
use crate::admin::AdminResponse;
use crate::admin::transactions::TxnId;
use crate::name::TopicName;

/// The transaction that a SEND names.
#[derive(Debug)]
pub struct SendTransactionInfo {
    /// The id of the transaction that the SEND belongs to.
    pub txn: TxnId,
    /// The role that must own the transaction; `None` allows any role.
    pub role: Option<String>,
}

/// An ACK in a transaction.
#[derive(Debug)]
pub struct TransactionalAck {
    /// The id of the transaction that the ACK belongs to.
    pub txn: TxnId,
    /// The role that must own the transaction; `None` allows any role.
    pub role: Option<String>,
    /// The acknowledged ids, each with its batch size as stated by the client, or 0 if not stated.
    pub ids: Vec<(AckedId, u32)>,
    /// Whether this is a cumulative acknowledgment.
    pub cumulative: bool,
}

/// The response to a transaction request that a topic sent, with the fields of its
/// [`InternalAdminCaller::Topic`](crate::admin::InternalAdminCaller::Topic).
#[derive(Debug)]
pub struct TopicTransactionResponse {
    /// The topic that sent the transaction request.
    pub topic: TopicName,
    /// The id of the transaction that the request was about.
    pub txn: TxnId,
    /// The participating topic that responded; `None` if the coordinator responded.
    pub participant: Option<String>,
    /// The response to the transaction request.
    pub answer: Box<AdminResponse>,
}
