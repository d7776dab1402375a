//! The event loop of the minimal baseline broker, which batches socket receives and sends and
//! sleeps between periodic polls of its connections.

use std::net::{TcpListener, TcpStream};
use std::rc::Rc;
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use rustix::io::Errno;

use crate::error::{BenchError, BenchErrorContext as _, Result, fail};
use crate::floor::log::BaselineBrokerWal;
use crate::floor::ring::{BaselineBrokerIoUring, UringRequest};
use crate::floor::topics::{BaselineBrokerFrameAction, BaselineBrokerTopicRegistry};
use crate::measure::monotonic_ns;
use crate::wire::{FrameInputBuffer, READ_SIZE};

/// Number of consecutive periodic polls without data after which a connection is no longer polled,
/// and the kernel signals its next data instead.
const QUIET: u32 = 8;
/// Bytes read per polling interval at which the event loop stops polling periodically and wakes on
/// every event.
const BUSY: usize = 64 * 1024;
/// Maximum time that the event loop sleeps.
const LONG: Duration = Duration::from_secs(3600);
/// The id of io_uring requests that belong to no connection (accepts and log writes).
const OURS: usize = usize::MAX;

struct BaselineBrokerConnectionState {
    socket: Rc<TcpStream>,
    /// The bytes to send. Empty while an in-flight send request owns the buffer.
    output: BytesMut,
    sending: bool,
    quiet: u32,
}

pub(super) struct BaselineBrokerEventLoop {
    ring: BaselineBrokerIoUring,
    topics: BaselineBrokerTopicRegistry,
    log: Option<BaselineBrokerWal>,
    links: Vec<Option<BaselineBrokerConnectionState>>,
    /// Connections without an in-flight receive request, with their input buffers.
    resting: Vec<(usize, FrameInputBuffer)>,
    /// The interval at which connections are polled; zero means that every event wakes the loop.
    tick: Duration,
    /// Number of queued socket sends. They complete immediately, so the next
    /// [`BaselineBrokerIoUring::enter`] must wait for one more completion than this in order to sleep.
    sends: usize,
    /// Bytes read from all sockets in the current polling interval.
    read: usize,
}

impl BaselineBrokerEventLoop {
    pub(super) fn new(
        listener: TcpListener,
        url: &str,
        log: Option<BaselineBrokerWal>,
        tick: Duration,
    ) -> Result<Self> {
        let mut ring = BaselineBrokerIoUring::new().context(|| {
            "cannot make an io_uring (this machine or container may forbid it)".into()
        })?;
        ring.push(OURS, UringRequest::Accept(Rc::new(listener)))
            .context(|| "cannot accept connections".into())?;
        Ok(Self {
            ring,
            topics: BaselineBrokerTopicRegistry::new(url),
            log,
            links: Vec::new(),
            resting: Vec::new(),
            tick,
            sends: 0,
            read: 0,
        })
    }

    /// Runs the event loop forever.
    ///
    /// # Errors
    /// If a connection sends an unsupported command, or the log cannot be written.
    pub(super) fn serve(&mut self) -> Result<()> {
        // `empty` counts consecutive polling intervals (ticks) without data. The loop starts in the
        // idle state.
        let (mut empty, mut busy, mut next_tick) = (QUIET, false, 0_u64);
        let tick = self.tick.as_nanos() as u64;
        loop {
            let ticking = tick > 0 && !busy && empty < QUIET;
            self.receive(|quiet| !ticking || quiet >= QUIET, true)?;
            if ticking {
                let left = next_tick.saturating_sub(monotonic_ns());
                if left > 0 {
                    self.enter(1, Duration::from_nanos(left))?;
                }
            } else if self.sends > 0 {
                // A send on a full socket stays in flight, so wait only briefly.
                self.enter(1, Duration::from_millis(1))?;
            } else {
                self.enter(1, LONG)?;
            }
            self.complete()?;
            let now = monotonic_ns();
            if now >= next_tick {
                if ticking {
                    self.receive(|_| true, false)?;
                    self.enter(0, Duration::ZERO)?;
                    self.complete()?;
                }
                let read = std::mem::take(&mut self.read);
                busy = read >= BUSY;
                empty = if read > 0 { 0 } else { empty + 1 };
                next_tick = now.max(if ticking { next_tick } else { now } + tick);
            }
            self.log()?;
            self.send()?;
        }
    }

    fn enter(&mut self, more: usize, longest: Duration) -> Result<()> {
        let completions = if more > 0 { self.sends + more } else { 0 };
        self.sends = 0;
        self.ring
            .enter(completions, longest)
            .context(|| "the io_uring has failed".into())
    }

    fn push(&mut self, id: usize, request: UringRequest) -> Result<()> {
        self.ring
            .push(id, request)
            .context(|| "the io_uring has failed".into())
    }

    /// Queues a receive request for each connection that has none and whose number of consecutive
    /// polls without data satisfies `which`.
    fn receive(&mut self, which: impl Fn(u32) -> bool, wait: bool) -> Result<()> {
        if self.log.as_ref().is_some_and(BaselineBrokerWal::is_crowded) {
            return Ok(());
        }
        let resting = std::mem::take(&mut self.resting);
        for (id, input) in resting {
            let Some(Some(link)) = self.links.get(id) else {
                continue;
            };
            if which(link.quiet) {
                let socket = Rc::clone(&link.socket);
                let request = UringRequest::Receive {
                    socket,
                    input,
                    wait,
                };
                self.push(id, request)?;
            } else {
                self.resting.push((id, input));
            }
        }
        Ok(())
    }

    /// Handles all completed io_uring requests.
    fn complete(&mut self) -> Result<()> {
        while let Some(done) = self.ring.next() {
            let (id, result) = (done.id, done.result);
            match done.request {
                UringRequest::Accept(listener) => {
                    if let Some(socket) = done.accepted {
                        self.open(socket)?;
                    }
                    self.push(OURS, UringRequest::Accept(listener))?;
                }
                UringRequest::Receive { input, .. } => self.received(id, input, result)?,
                UringRequest::Send { output, .. } => self.sent(id, output, result)?,
                UringRequest::Write { block, .. } => {
                    let wanted = block.padded().len();
                    match result {
                        Ok(n) if n == wanted => {}
                        Ok(n) => {
                            return fail(format!(
                                "the log took {n} of {wanted} bytes: is the disk full?"
                            ));
                        }
                        Err(error) => return fail(format!("cannot write the log: {error}")),
                    }
                    if let Some(log) = &mut self.log {
                        log.written(block);
                    }
                }
            }
        }
        Ok(())
    }

    fn open(&mut self, socket: TcpStream) -> Result<()> {
        socket
            .set_nodelay(true)
            .context(|| "cannot set up a connection".into())?;
        let id = self.topics.outputs.open();
        self.links.push(Some(BaselineBrokerConnectionState {
            socket: Rc::new(socket),
            output: BytesMut::new(),
            sending: false,
            quiet: QUIET,
        }));
        self.resting.push((id, FrameInputBuffer::new(READ_SIZE)));
        Ok(())
    }

    fn received(
        &mut self,
        id: usize,
        mut input: FrameInputBuffer,
        result: std::result::Result<usize, Errno>,
    ) -> Result<()> {
        let Some(Some(link)) = self.links.get_mut(id) else {
            return Ok(());
        };
        match result {
            Ok(0) => return self.close(id),
            Ok(n) => {
                link.quiet = 0;
                self.read += n;
                input.filled(n);
                self.frames(id, &mut input)
                    .map_err(|BenchError(why)| BenchError(format!("connection {id}: {why}")))?;
            }
            Err(Errno::AGAIN | Errno::INTR) => link.quiet += 1,
            Err(_) => return self.close(id),
        }
        self.resting.push((id, input));
        Ok(())
    }

    fn frames(&mut self, id: usize, input: &mut FrameInputBuffer) -> Result<()> {
        while let Some(frame) = input.next()? {
            match (self.topics.frame(id, frame)?, &mut self.log) {
                (BaselineBrokerFrameAction::Publish(record, entry), Some(log)) => {
                    log.publish(record, entry)
                }
                (BaselineBrokerFrameAction::Publish(record, entry), None) => {
                    self.topics.publish(&record, entry)?
                }
                (BaselineBrokerFrameAction::Acknowledge(command), Some(log)) => {
                    log.acknowledge(id, command)
                }
                (BaselineBrokerFrameAction::Acknowledge(_), None)
                | (BaselineBrokerFrameAction::Done, _) => {}
            }
        }
        Ok(())
    }

    /// Sends the receipts and deliveries for the entries that are now on disk, and submits the next
    /// log blocks for writing.
    fn log(&mut self) -> Result<()> {
        let Some(log) = &mut self.log else {
            return Ok(());
        };
        while let Some(block) = log.durable() {
            for (record, entry) in block.entries() {
                self.topics.publish(record, entry)?;
            }
            log.reuse(block);
        }
        while let Some(block) = log.next() {
            let file = Rc::clone(&log.file);
            self.ring
                .push(OURS, UringRequest::Write { file, block })
                .context(|| "the io_uring has failed".into())?;
        }
        Ok(())
    }

    /// Queues one send for each connection with pending output.
    fn send(&mut self) -> Result<()> {
        let mut dirty = std::mem::take(&mut self.topics.outputs.dirty);
        for id in dirty.drain(..) {
            self.send_to(id)?;
        }
        // No connection got new output in the meantime, so put the vector back to keep its
        // capacity.
        self.topics.outputs.dirty = dirty;
        Ok(())
    }

    fn send_to(&mut self, id: usize) -> Result<()> {
        let Some(Some(link)) = self.links.get_mut(id) else {
            return Ok(());
        };
        if link.sending {
            return Ok(());
        }
        if link.output.is_empty() {
            self.topics.outputs.take(id, &mut link.output);
        }
        if link.output.is_empty() {
            return Ok(());
        }
        link.sending = true;
        let request = UringRequest::Send {
            socket: Rc::clone(&link.socket),
            output: std::mem::take(&mut link.output),
        };
        self.sends += 1;
        self.push(id, request)
    }

    fn sent(
        &mut self,
        id: usize,
        mut output: BytesMut,
        result: std::result::Result<usize, Errno>,
    ) -> Result<()> {
        let Some(Some(link)) = self.links.get_mut(id) else {
            return Ok(());
        };
        link.sending = false;
        match result {
            // Everything was sent, so the buffer can be reused.
            Ok(n) if n == output.len() => output.clear(),
            Ok(n) => output.advance(n),
            Err(Errno::AGAIN | Errno::INTR) => {}
            Err(_) => return self.close(id),
        }
        link.output = output;
        self.send_to(id)
    }

    fn close(&mut self, id: usize) -> Result<()> {
        if let Some(link) = self.links.get_mut(id) {
            *link = None;
        }
        self.topics.close(id);
        Ok(())
    }
}
