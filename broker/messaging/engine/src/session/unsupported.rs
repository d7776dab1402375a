//! Commands of the protocol that this broker does not carry out: each gets the protocol's own error, never silence.

use vela_proto::{self as proto, BaseCommand, ServerError, base_command::Type};

use super::SessionConnection;
use crate::context::EngineContext;
use crate::wire::reply;

const NO_TXN: &str = "Transactions are not enabled on this broker: transactionCoordinatorEnabled";
const OF_BROKERS: &str = "Only the coordinator ends a transaction on a topic: send END_TXN";

/// Rejects an unsupported command. If the protocol has no error response for the command, the
/// connection is closed.
pub(super) fn refuse(
    conn: &mut SessionConnection,
    cx: &mut EngineContext,
    kind: Type,
    command: BaseCommand,
) {
    // WATCH_TC_ASSIGNMENTS_CLOSE has no response, so it is ignored.
    if kind == Type::WatchTcAssignmentsClose {
        return;
    }
    match refusal(kind, command) {
        Some(answer) => conn.send(cx, &answer),
        None => conn.protocol_error(cx),
    }
}

fn refusal(kind: Type, command: BaseCommand) -> Option<BaseCommand> {
    let no_txn = |request_id| reply::error(request_id, ServerError::NotAllowedError, NO_TXN);
    let of_brokers =
        |request_id| reply::error(request_id, ServerError::NotAllowedError, OF_BROKERS);
    Some(match kind {
        Type::NewTxn => no_txn(command.new_txn?.request_id),
        Type::AddPartitionToTxn => no_txn(command.add_partition_to_txn?.request_id),
        Type::AddSubscriptionToTxn => no_txn(command.add_subscription_to_txn?.request_id),
        Type::EndTxn => no_txn(command.end_txn?.request_id),
        Type::EndTxnOnPartition => of_brokers(command.end_txn_on_partition?.request_id),
        Type::EndTxnOnSubscription => of_brokers(command.end_txn_on_subscription?.request_id),
        Type::TcClientConnectRequest => no_txn(command.tc_client_connect_request?.request_id),
        Type::WatchTcAssignments => BaseCommand {
            watch_tc_assignments_update: Some(proto::CommandWatchTcAssignmentsUpdate {
                watch_id: command.watch_tc_assignments?.watch_id,
                error: Some(ServerError::ServiceNotReady as i32),
                message: Some(NO_TXN.into()),
                ..Default::default()
            }),
            ..reply::base(Type::WatchTcAssignmentsUpdate)
        },
        _ => return None,
    })
}
