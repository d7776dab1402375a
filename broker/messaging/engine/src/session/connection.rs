//! The connection of a session: its peer, the stage of its handshake, and its output.

use std::net::SocketAddr;

use vela_base::sparse::{ConstEmptyCollection, LazyBoxedCollection};
use vela_codec::{Frame, encode};
use vela_proto::{BaseCommand, ServerError};

use super::peer::ConnectedClientInfo;
use super::rechecks::{self, StaleMetadataRetries};
use super::refusals::{self, UnansweredRequests};
use crate::admin::replication;
use crate::base::error_code;
use crate::context::{ConnId, EngineContext};
use crate::message::ClientSessionRef;
use crate::wire::output::OutboundFrameQueue;
use crate::wire::reply;

/// The stage of a connection's lifecycle, from the handshake to closing.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub(super) enum ConnectionStage {
    /// Accepted, waiting for CONNECT.
    Start,
    /// CONNECTED was sent.
    Connected,
    /// The credentials of CONNECT are being verified, and frames wait.
    Authenticating,
    /// The broker is shutting down. Frames are not read, and the connection is closed once its
    /// SENDs are answered.
    Draining,
    /// The connection is being closed, and its frames are ignored.
    Closing,
}

impl ConnectionStage {
    #[inline]
    pub(super) fn takes_frames(self) -> bool {
        matches!(self, ConnectionStage::Start | ConnectionStage::Connected)
    }
}

pub(super) struct SessionConnection {
    pub(super) me: ClientSessionRef,
    /// The connection's id on the core that currently serves it.
    pub(super) id: ConnId,
    pub(super) peer: ConnectedClientInfo,
    pub(super) local: SocketAddr,
    pub(super) stage: ConnectionStage,
    /// A deferred frame, which waits for the close of the producer or consumer id that it names, or
    /// for the next event loop iteration.
    pub(super) held_frame: Option<Box<Frame>>,
    /// The progress of a large ACK, if `held_frame` is an ACK that has been partly handled.
    pub(super) long_ack: Option<Box<super::long_ack::LargeAckProgress>>,
    /// LOOKUPs that wait on this core until their shard has an owner.
    pub(super) owner_lookups: u32,
    pub(super) rechecks: LazyBoxedCollection<StaleMetadataRetries>,
    pub(super) unanswered: LazyBoxedCollection<UnansweredRequests>,
    /// Whether the current command is being handled a second time, with fresher metadata, after a
    /// rejection that has already been counted in metrics.
    pub(super) is_repeating: bool,
    pub(super) out: OutboundFrameQueue,
    /// Whether the runtime has already been notified that the connection has output to send.
    pub(super) dirty: bool,
}

impl SessionConnection {
    pub(super) fn new(me: ClientSessionRef, peer: SocketAddr, local: SocketAddr) -> Self {
        SessionConnection {
            me,
            id: me.into(),
            peer: ConnectedClientInfo::new(peer),
            local,
            stage: ConnectionStage::Start,
            held_frame: None,
            long_ack: None,
            owner_lookups: 0,
            rechecks: LazyBoxedCollection::default(),
            unanswered: LazyBoxedCollection::default(),
            is_repeating: false,
            out: OutboundFrameQueue::default(),
            dirty: false,
        }
    }

    /// Returns whether this is the in-process connection of the replication sender (pump), which
    /// reads topics for other clusters.
    pub(super) fn is_replication_sender(&self) -> bool {
        self.local == replication::LOCAL_ADDRESS
    }

    /// Notifies the runtime that output is pending, at most once until the output is sent.
    pub(super) fn mark_output_pending(&mut self, cx: &mut EngineContext) {
        if !self.dirty && !self.out.is_empty() {
            self.dirty = true;
            cx.effects.dirty.push(self.id);
        }
    }

    pub(super) fn send(&mut self, cx: &mut EngineContext, command: &BaseCommand) {
        if !self.rechecks.is_empty() && rechecks::withholds(self, cx, command) {
            return;
        }
        if !self.unanswered.is_empty() {
            refusals::observe(self, cx, command);
        }
        let adapted = error_code::for_client(self.peer.library, command);
        let command = adapted.as_ref().unwrap_or(command);
        self.out.encode(|buf| encode::command(command, buf));
        self.mark_output_pending(cx);
    }

    pub(super) fn send_error(
        &mut self,
        cx: &mut EngineContext,
        request_id: u64,
        error: ServerError,
        message: impl Into<String>,
    ) {
        self.send(cx, &reply::error(request_id, error, message));
    }

    /// Enters the `Closing` stage, and counts a failed connection if the handshake did not finish.
    pub(super) fn begin_closing(&mut self, cx: &mut EngineContext) {
        let before = std::mem::replace(&mut self.stage, ConnectionStage::Closing);
        let failed = matches!(
            before,
            ConnectionStage::Start | ConnectionStage::Authenticating
        );
        cx.counters.connections_failed += u64::from(failed);
    }

    /// Asks the runtime to flush the output if it can, and to close the socket. The session ends when the runtime
    /// reports that.
    pub(super) fn close(&mut self, cx: &mut EngineContext) {
        if self.stage != ConnectionStage::Closing {
            self.begin_closing(cx);
            (self.held_frame, self.long_ack) = (None, None);
            cx.effects.close.push(self.id);
        }
    }

    /// Stops handling frames for a graceful shutdown. See [`ConnectionStage::Draining`].
    pub(super) fn drain(&mut self) {
        (self.stage, self.held_frame, self.long_ack) = (ConnectionStage::Draining, None, None);
    }

    pub(super) fn protocol_error(&mut self, cx: &mut EngineContext) {
        cx.counters.protocol_errors += 1;
        self.close(cx);
    }
}
