//! A connection between a client and a core.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::io::IoSlice;
use std::rc::Rc;
use std::task::{Poll, Waker};

use bytes::{Bytes, BytesMut};
use vela_cluster::BrokerId;
use vela_codec::{Frame, FrameDecoder, decode_command};
use vela_engine::ConnectionOutput;
use vela_proto::BaseCommand;

use super::SimulatedBucketAndEtcd;
use crate::IncomingFrame;
use crate::client::say;
use crate::error_rules::ErrorRules;

struct SimulatedSocket {
    to_broker: RefCell<VecDeque<Frame>>,
    to_client: RefCell<VecDeque<IncomingFrame>>,
    rules: RefCell<ErrorRules>,
    is_closed: Cell<bool>,
    core: RefCell<Waker>,
    client: RefCell<Waker>,
}

impl SimulatedSocket {
    fn close(&self) {
        self.is_closed.set(true);
        self.core.borrow().wake_by_ref();
        self.client.borrow().wake_by_ref();
    }
}

fn frames(bytes: BytesMut) -> impl Iterator<Item = Frame> {
    let mut decoder = FrameDecoder::new(64 << 20);
    decoder.push(bytes.freeze());
    std::iter::from_fn(move || decoder.next_frame().unwrap())
}

/// The reason why a client received no frame.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum FrameReceiveFailure {
    Silent,
    Closed,
}

/// The client's end of a simulated connection. Dropping it closes the connection.
pub struct ClientSocketEnd {
    pub broker: BrokerId,
    socket: Rc<SimulatedSocket>,
    servers: Rc<SimulatedBucketAndEtcd>,
}

/// The broker's end of a simulated connection. Dropping it closes the connection.
pub(super) struct BrokerSocketEnd(Rc<SimulatedSocket>);

impl ClientSocketEnd {
    pub(super) fn new(
        servers: &Rc<SimulatedBucketAndEtcd>,
        broker: BrokerId,
        core: Waker,
    ) -> (Self, BrokerSocketEnd) {
        let socket = Rc::new(SimulatedSocket {
            to_broker: RefCell::default(),
            to_client: RefCell::default(),
            rules: RefCell::default(),
            is_closed: Cell::new(false),
            core: RefCell::new(core),
            client: RefCell::new(Waker::noop().clone()),
        });
        let (accepted, servers) = (BrokerSocketEnd(Rc::clone(&socket)), Rc::clone(servers));
        (
            Self {
                broker,
                socket,
                servers,
            },
            accepted,
        )
    }

    /// Sends whole frames.
    pub fn send(&self, bytes: BytesMut) {
        self.socket.to_broker.borrow_mut().extend(frames(bytes));
        self.socket.core.borrow().wake_by_ref();
    }

    pub fn say(&self, command: &BaseCommand) {
        self.send(say::bytes(command));
    }

    /// Removes and returns the frames that have arrived.
    pub fn take(&self) -> Vec<IncomingFrame> {
        self.socket.to_client.take().into()
    }

    pub fn is_closed(&self) -> bool {
        self.socket.is_closed.get()
    }

    /// Returns the next frame, or an error if none arrives by the time `until`.
    pub async fn next(&self, until: u64) -> Result<IncomingFrame, FrameReceiveFailure> {
        let (socket, mut is_set) = (&self.socket, false);
        let next = poll_fn(|cx| match socket.to_client.borrow_mut().pop_front() {
            Some(incoming) => Poll::Ready(Ok(incoming)),
            None if socket.is_closed.get() => Poll::Ready(Err(FrameReceiveFailure::Closed)),
            None if self.servers.now() >= until => Poll::Ready(Err(FrameReceiveFailure::Silent)),
            None => {
                if !std::mem::replace(&mut is_set, true) {
                    self.servers.store.wake_at(until, cx.waker());
                }
                socket.client.replace(cx.waker().clone());
                Poll::Pending
            }
        });
        next.await
    }
}

impl Drop for ClientSocketEnd {
    fn drop(&mut self) {
        self.socket.close();
    }
}

impl BrokerSocketEnd {
    pub(super) fn is_closed(&self) -> bool {
        self.0.is_closed.get()
    }

    /// Sets the core that the socket wakes, after the connection has moved there.
    pub(super) fn set_core(&self, core: Waker) {
        self.0.core.replace(core);
    }

    pub(super) fn read(&self) -> Option<Frame> {
        let frame = self.0.to_broker.borrow_mut().pop_front();
        frame.inspect(|it| self.0.rules.borrow_mut().sent(it))
    }

    /// Passes all of the output to the client.
    pub(super) fn write(&self, output: &mut impl ConnectionOutput) {
        let mut bytes = BytesMut::new();
        while output.queued() > 0 {
            let (mut slices, before) = ([IoSlice::new(&[]); 8], bytes.len());
            let used = output.io_slices(&mut slices);
            slices[..used]
                .iter()
                .for_each(|it| bytes.extend_from_slice(it));
            output.consume(bytes.len() - before);
        }
        let incoming = |frame: Frame| IncomingFrame {
            command: decode_command(frame.command()).unwrap(),
            rest: Bytes::copy_from_slice(frame.rest()),
        };
        let rules = self.0.rules.borrow();
        let checked = frames(bytes)
            .map(incoming)
            .inspect(|it| rules.received(&it.command));
        self.0.to_client.borrow_mut().extend(checked);
        self.0.client.borrow().wake_by_ref();
    }
}

impl Drop for BrokerSocketEnd {
    fn drop(&mut self) {
        self.0.close();
    }
}
