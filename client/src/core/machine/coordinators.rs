//! Requests to transaction coordinators.
//!
//! The first request looks up the coordinator and sends TC_CLIENT_CONNECT_REQUEST, which makes
//! Pulsar load it. Later requests use that connection directly, until it is lost or the broker
//! reports that the coordinator has moved.

use vela_proto::base_command::Type;
use vela_proto::{BaseCommand, CommandTcClientConnectRequest, ServerError};

use super::super::connection::base;
use super::super::event::Answer;
use super::super::lookup::ConnectionRequester;
use super::super::requests::PendingRequestKind;
use super::super::transaction::{COORDINATOR_TOPIC, TransactionId, TransactionRequest};
use super::super::{CallKey, ConnKey, Nanos, Ticket};
use super::Machine;
use super::calls::OneOffBrokerRequest;
use crate::error::Error;

/// The fields common to all responses of a transaction coordinator.
pub(super) struct TxnCoordinatorResponse {
    request_id: u64,
    /// The transaction id. `None` in the response to TC_CLIENT_CONNECT_REQUEST.
    id: Option<TransactionId>,
    error: Option<(ServerError, String)>,
}

impl TxnCoordinatorResponse {
    /// Extracts the common fields, or returns `None` if the command is not a coordinator's
    /// response.
    pub(super) fn of(kind: Type, command: &BaseCommand) -> Option<Self> {
        macro_rules! read {
            ($body:expr, $id:expr) => {
                Some(Self {
                    request_id: $body.request_id,
                    id: $id,
                    error: $body
                        .error
                        .map(|_| ($body.error(), $body.message().to_owned())),
                })
            };
            ($field:ident) => {{
                let body = command.$field.as_ref()?;
                let (coordinator, number) = (body.txnid_most_bits(), body.txnid_least_bits());
                read!(
                    body,
                    Some(TransactionId {
                        coordinator,
                        number
                    })
                )
            }};
        }
        match kind {
            Type::NewTxnResponse => read!(new_txn_response),
            Type::AddPartitionToTxnResponse => read!(add_partition_to_txn_response),
            Type::AddSubscriptionToTxnResponse => read!(add_subscription_to_txn_response),
            Type::EndTxnResponse => read!(end_txn_response),
            Type::TcClientConnectResponse => {
                let body = command.tc_client_connect_response.as_ref()?;
                read!(body, None)
            }
            _ => None,
        }
    }
}

impl<S: Ticket> Machine<S> {
    /// Sends a request to a transaction coordinator. The result is reported as
    /// [`Answer::Transaction`]. The request is retried after a lost connection or a move of the
    /// coordinator, until the operation timeout.
    pub fn ask_coordinator(&mut self, now: Nanos, request: TransactionRequest) -> CallKey {
        let topic = format!("{COORDINATOR_TOPIC}-partition-{}", request.coordinator());
        self.call(now, OneOffBrokerRequest::Coordinator { topic, request })
    }

    /// Returns the coordinator id, if `owner` is a request to a transaction coordinator.
    pub(super) fn coordinator_of(&self, owner: ConnectionRequester) -> Option<u64> {
        match owner {
            ConnectionRequester::Call(key) => self.calls.get(&key)?.coordinator(),
            _ => None,
        }
    }

    /// Returns a transaction request's command if its coordinator is known to be reachable on this
    /// connection, and otherwise the TC_CLIENT_CONNECT_REQUEST that must precede it.
    pub(super) fn coordinator_command(
        &self,
        conn: ConnKey,
        request: &TransactionRequest,
        request_id: u64,
    ) -> BaseCommand {
        let tc_id = request.coordinator();
        if self.coordinators.get(&tc_id) == Some(&conn) {
            return request.command(request_id);
        }
        BaseCommand {
            tc_client_connect_request: Some(CommandTcClientConnectRequest {
                request_id,
                tc_id,
                ..Default::default()
            }),
            ..base(Type::TcClientConnectRequest)
        }
    }

    pub(super) fn coordinator_answered(
        &mut self,
        now: Nanos,
        conn: ConnKey,
        response: TxnCoordinatorResponse,
    ) {
        let Some(PendingRequestKind::Open(owner @ ConnectionRequester::Call(key))) =
            self.requests.take(conn, response.request_id)
        else {
            return;
        };
        let Some(coordinator) = self.coordinator_of(owner) else {
            let error = Error::Protocol("a coordinator's response to another request".into());
            return self.answer(key, Err(error));
        };
        match (response.error, response.id) {
            (None, Some(id)) => self.answer(key, Ok(Answer::Transaction(id))),
            (None, None) => {
                self.coordinators.insert(coordinator, conn);
                self.ask(now, conn, key);
                self.notify_output(conn);
            }
            (Some((code, message)), id) => {
                let error = Error::Broker { code, message };
                let is_elsewhere = matches!(
                    code,
                    ServerError::TransactionCoordinatorNotFound | ServerError::ServiceNotReady
                );
                if is_elsewhere || id.is_none() {
                    self.coordinators.remove(&coordinator);
                    self.attach_failed(now, owner, error);
                } else {
                    self.answer(key, Err(error));
                }
            }
        }
    }
}
