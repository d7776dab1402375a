//! The producers of one executor thread. They send at a fixed rate or as fast as the limit on
//! outstanding sends allows, and verify every receipt.

use std::sync::Arc;

use bytes::BytesMut;
use vela_codec::hot::ReceiptView;
use vela_codec::{decode_command, encode};
use vela_proto::base_command::Type;
use vela_system::wall_ms;

use crate::connection::describe;
use crate::credentials;
use crate::error::{BenchErrorContext as _, Result, fail};
use crate::links::LoadGenConnectionSet;
use crate::measure::{RunLatencyRecorder, monotonic_ns};
use crate::message::{FIRST_SEQUENCE, LAST_SEQUENCE, SendFrameTemplate};
use crate::pending::{OutstandingSend, OutstandingSendQueue};
use crate::schedule::FixedRateSchedule;
use crate::setup::{LoadGenProducerSpec, SimulatedDeviceSpec};
use crate::verify::{DeliveryViolation, DeliveryViolationKind, VerificationResults};
use crate::wire::RawFrame;

/// Bytes of unwritten output above which a connection accepts no more sends, because the broker is
/// applying backpressure.
const MAX_BACKLOG: usize = 512 * 1024;
/// Number of sends between two reads of the clock, while sending as fast as the limit on
/// outstanding sends allows.
const SENDS_PER_LOOK: u32 = 32;
/// Message keys take turns to send, and a key whose connection has too much unwritten output is
/// skipped. Sending pauses after this many consecutive skips.
const MAX_SKIPPED: usize = 256;

struct LoadGenProducer {
    /// Index of the producer's connection among the connections of its executor thread.
    link: usize,
    template: SendFrameTemplate,
    pending: OutstandingSendQueue,
    next_sequence: u64,
    topic: u32,
}

struct SimulatedDeviceState {
    producer: u32,
    id: u32,
    /// Number of messages sent, which is also the next message's sequence number.
    sent: u64,
    /// Number of messages that have a receipt.
    settled: u64,
}

/// The rule that limits how fast messages are sent.
#[derive(Debug, Clone)]
pub(crate) enum LoadPacingMode {
    /// Send nothing.
    Stopped,
    /// Send as fast as the limit on outstanding sends allows.
    Window,
    /// Send this many more messages, as fast as the limit on outstanding sends allows.
    Backlog(u64),
    /// Send messages at a fixed rate, each at its precomputed time.
    Rate(FixedRateSchedule),
}

impl LoadPacingMode {
    /// Checks whether one SEND of `batch` messages may go out now, and if so counts it and returns
    /// the time from which its latency is measured. Otherwise returns `None`.
    #[inline]
    fn take_send_time(&mut self, batch: u64, last_due: u64, now: u64) -> Option<u64> {
        match self {
            Self::Stopped | Self::Backlog(0) => None,
            Self::Window => Some(now),
            Self::Backlog(left) => {
                *left = left.saturating_sub(batch);
                Some(now)
            }
            Self::Rate(schedule) if schedule.group_due(batch) >= last_due => None,
            Self::Rate(schedule) => schedule.take_group(batch, now),
        }
    }
}

/// All producers of one executor thread of the load generator. A producer's id is its index in
/// `producers`.
pub(crate) struct LoadGenProducerSet {
    producers: Vec<LoadGenProducer>,
    devices: Vec<SimulatedDeviceState>,
    topics: Arc<[String]>,
    /// Index of the simulated device (message key) that sends next.
    turn: usize,
    window: usize,
    batch: u64,
    pub(crate) pace: LoadPacingMode,
    /// Messages scheduled at or after this time are not sent.
    last_due: u64,
    /// Number of messages that were due but never sent.
    pub(crate) unsent: u64,
    /// Number of SENDs without a receipt.
    pub(crate) outstanding: usize,
    /// Number of messages sent.
    pub(crate) sent: u64,
    /// Number of messages that have a receipt.
    pub(crate) settled: u64,
    /// Latencies from a message's send time (or scheduled send time) to its receipt.
    pub(crate) latencies: RunLatencyRecorder,
    /// Maximum delay between the scheduled and the actual send time of a message in the measurement
    /// window, in nanoseconds.
    pub(crate) late_max: u64,
    pub(crate) verification: VerificationResults,
}

impl LoadGenProducerSet {
    pub(crate) fn new(
        producers: Vec<LoadGenProducerSpec>,
        devices: &[SimulatedDeviceSpec],
        topics: Arc<[String]>,
        window: usize,
        batch: u32,
    ) -> Result<Self> {
        let batch = u64::from(batch);
        let producers = producers
            .into_iter()
            .map(|part| LoadGenProducer {
                link: part.link,
                template: part.template,
                pending: OutstandingSendQueue::new(FIRST_SEQUENCE, batch),
                next_sequence: FIRST_SEQUENCE,
                topic: part.topic,
            })
            .collect();
        let devices = devices
            .iter()
            .map(|part| SimulatedDeviceState {
                producer: part.producer,
                id: part.id,
                sent: 0,
                settled: 0,
            })
            .collect();
        Ok(Self {
            producers,
            devices,
            topics,
            turn: 0,
            window,
            batch,
            pace: LoadPacingMode::Stopped,
            last_due: u64::MAX,
            unsent: 0,
            outstanding: 0,
            sent: 0,
            settled: 0,
            latencies: RunLatencyRecorder::new()?,
            late_max: 0,
            verification: VerificationResults::default(),
        })
    }

    /// Sends as much as the rate, the limit on outstanding sends and the sockets allow, and returns
    /// the number of SENDs.
    ///
    /// # Errors
    /// If a producer has used up its sequence ids, or a connection is closed.
    pub(crate) fn fill(&mut self, links: &mut LoadGenConnectionSet) -> Result<usize> {
        let mut now = monotonic_ns();
        let mut now_ms = wall_ms();
        let mut looks = SENDS_PER_LOOK;
        let (mut skipped, mut sends) = (0, 0);
        while self.outstanding < self.window && skipped < MAX_SKIPPED {
            let Some((device, producer)) = self.devices.get_mut(self.turn).and_then(|device| {
                let producer = self.producers.get_mut(device.producer as usize)?;
                Some((device, producer))
            }) else {
                if self.turn == 0 {
                    break;
                }
                self.turn = 0;
                continue;
            };
            let len = producer.template.len();
            if links.backlog(producer.link) + len > MAX_BACKLOG.max(2 * len) {
                skipped += 1;
                self.turn += 1;
                continue;
            }
            if producer.next_sequence + self.batch - 1 > LAST_SEQUENCE {
                return fail(format!(
                    "a producer can send {} messages; ask for a shorter run, more clients or more topics",
                    LAST_SEQUENCE - FIRST_SEQUENCE + 1
                ));
            }
            let Some(time) = self.pace.take_send_time(self.batch, self.last_due, now) else {
                break;
            };
            let Some(out) = links.output(producer.link) else {
                return fail("a publishing connection is gone");
            };
            let message = (device.id, device.sent);
            producer
                .template
                .write(producer.next_sequence, now_ms, time, message, out);
            producer.next_sequence += self.batch;
            producer.pending.push(OutstandingSend {
                time,
                device: self.turn as u32,
                device_sequence: device.sent,
            });
            device.sent += self.batch;
            if self.latencies.measured.contains(&time) {
                self.late_max = self.late_max.max(now - time);
            }
            self.outstanding += 1;
            self.sent += self.batch;
            self.turn += 1;
            skipped = 0;
            sends += 1;
            looks -= 1;
            if looks == 0 {
                (now, now_ms, looks) = (monotonic_ns(), wall_ms(), SENDS_PER_LOOK);
            }
        }
        Ok(sends)
    }

    /// Handles a frame received on a producer's connection.
    ///
    /// # Errors
    /// If the broker reports an error, or the frame is malformed or unexpected.
    pub(crate) fn handle(
        &mut self,
        frame: RawFrame<'_>,
        out: &mut BytesMut,
        now: u64,
    ) -> Result<()> {
        let Ok(receipt) = ReceiptView::parse(frame.command) else {
            return other_command(frame, out);
        };
        let Some(producer) = self.producers.get_mut(receipt.producer_id as usize) else {
            return fail(format!(
                "a receipt came for the unknown producer {}",
                receipt.producer_id
            ));
        };
        let settlement = producer.pending.settle(&receipt);
        let topic = producer.topic;
        if let Some(sent) = settlement.settled {
            self.outstanding -= 1;
            self.settled += self.batch;
            if let Some(device) = self.devices.get_mut(sent.device as usize) {
                device.settled += self.batch;
            }
            self.latencies.record(sent.time, now, self.batch);
        }
        self.outstanding -= settlement.skipped.len();
        for sent in settlement.skipped {
            self.unanswered(topic, sent, "the receipt of a later message arrived first");
        }
        if let Some(mismatch) = settlement.mismatch {
            self.verification.wrong_receipts += 1;
            let offence = self.offence(
                DeliveryViolationKind::WrongReceipt,
                topic,
                settlement.settled,
                &mismatch.to_string(),
            );
            self.verification.name(|| offence);
        }
        Ok(())
    }

    /// Returns the time of the next scheduled send, if the rate is fixed and the limit on
    /// outstanding sends is not reached.
    pub(crate) fn next_due(&self) -> Option<u64> {
        match &self.pace {
            LoadPacingMode::Rate(schedule) if self.outstanding < self.window => {
                Some(schedule.group_due(self.batch)).filter(|due| *due < self.last_due)
            }
            _ => None,
        }
    }

    /// Ends the load at time `end`. Messages that were due before `end` are still sent, because
    /// skipping them would hide the highest latencies.
    pub(crate) fn finish(&mut self, end: u64) {
        match &self.pace {
            LoadPacingMode::Rate(_) => self.last_due = end,
            _ => self.pace = LoadPacingMode::Stopped,
        }
    }

    /// Returns whether a message that was due before the end of the load is still unsent.
    pub(crate) fn is_behind(&self) -> bool {
        match &self.pace {
            LoadPacingMode::Rate(schedule) => schedule.group_due(self.batch) < self.last_due,
            _ => false,
        }
    }

    /// Stops sending, and counts the messages that were already due as unsent.
    pub(crate) fn stop(&mut self) {
        if let LoadPacingMode::Rate(schedule) = &self.pace {
            self.unsent += schedule.left_before(self.last_due.min(monotonic_ns()));
        }
        self.pace = LoadPacingMode::Stopped;
    }

    /// Returns the id of each simulated device (message key), its number of messages with a
    /// receipt, and its topic.
    pub(crate) fn settled_devices(&self) -> impl Iterator<Item = (u32, u64, u32)> + Clone {
        self.devices.iter().map(|device| {
            let topic = self
                .producers
                .get(device.producer as usize)
                .map_or(0, |producer| producer.topic);
            (device.id, device.settled, topic)
        })
    }

    /// Stops waiting for receipts, and counts all outstanding sends as unanswered.
    pub(crate) fn give_up(&mut self) {
        let left: Vec<_> = self
            .producers
            .iter()
            .flat_map(|producer| producer.pending.iter().map(|sent| (producer.topic, *sent)))
            .collect();
        for (topic, sent) in left {
            self.unanswered(topic, sent, "no receipt came");
        }
        self.outstanding = 0;
    }

    fn unanswered(&mut self, topic: u32, sent: OutstandingSend, why: &str) {
        self.verification.unanswered += self.batch;
        let offence = self.offence(DeliveryViolationKind::Unanswered, topic, Some(sent), why);
        self.verification.name(|| offence);
    }

    fn offence(
        &self,
        kind: DeliveryViolationKind,
        topic: u32,
        sent: Option<OutstandingSend>,
        why: &str,
    ) -> DeliveryViolation {
        let device = sent.and_then(|sent| self.devices.get(sent.device as usize));
        DeliveryViolation {
            kind,
            topic: self.topics.get(topic as usize).cloned().unwrap_or_default(),
            subscription: None,
            device: device.map(|device| device.id),
            sequence: sent.map(|sent| sent.device_sequence),
            expected: None,
            detail: why.to_owned(),
        }
    }
}

fn other_command(frame: RawFrame<'_>, out: &mut BytesMut) -> Result<()> {
    let command = decode_command(frame.command)
        .context(|| "a producer's connection carries a damaged command".into())?;
    match command.r#type() {
        Type::Ping => encode::pong(out),
        Type::AuthChallenge => credentials::answer(command, out)?,
        Type::Pong => {}
        _ => return fail(format!("a producer got {}", describe(&command))),
    }
    Ok(())
}
