//! Verifies deliveries: each subscription must receive the messages of every simulated device
//! (message key) exactly once and in order.
//!
//! Delivery is at least once, so a duplicate with a redelivery count above 0 is counted separately
//! from an unmarked duplicate.

use rustc_hash::FxHashMap;
use serde::ser::SerializeMap;
use serde::{Serialize, Serializer};

use crate::engine::BenchRunSpec;
use crate::report::TextReportTable;

/// Maximum number of violations, such as lost or duplicated messages, that are reported with topic,
/// simulated device and sequence number. All violations are counted.
pub(crate) const NAMED: usize = 20;
/// Maximum number of missing sequence ranges tracked per simulated device (message key). Beyond it,
/// the oldest range is dropped and counts as lost even if it arrives later.
const MAX_GAPS: usize = 4096;

/// The kinds of incorrect delivery or receipt that the benchmark detects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum DeliveryViolationKind {
    Duplicate,
    Lost,
    OutOfOrder,
    Corrupt,
    Redelivered,
    WrongReceipt,
    Unanswered,
}

/// One violation of the delivery or receipt guarantees.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct DeliveryViolation {
    pub(crate) kind: DeliveryViolationKind,
    pub(crate) topic: String,
    pub(crate) subscription: Option<String>,
    pub(crate) device: Option<u32>,
    pub(crate) sequence: Option<u64>,
    pub(crate) expected: Option<u64>,
    pub(crate) detail: String,
}

/// The counts of verified and faulty messages in a whole benchmark run, and the details of the
/// first faults.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct VerificationResults {
    /// Number of deliveries that were verified.
    pub(crate) checked: u64,
    pub(crate) duplicates: u64,
    pub(crate) lost: u64,
    pub(crate) out_of_order: u64,
    pub(crate) corrupt: u64,
    /// Number of messages that never got a receipt.
    pub(crate) unanswered: u64,
    pub(crate) wrong_receipts: u64,
    /// Number of duplicate deliveries that the broker marked as redeliveries.
    pub(crate) redelivered: u64,
    /// Number of messages left in the subscription by other benchmark runs. They are acknowledged
    /// but not counted as received.
    pub(crate) foreign: u64,
    pub(crate) offences: Vec<DeliveryViolation>,
    /// The names of the message checks that this benchmark run could not perform.
    pub(crate) skipped: Vec<&'static str>,
}

/// Serializes the count of a skipped check as `null`, because 0 would suggest that the check
/// passed.
impl Serialize for VerificationResults {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("checked", &self.checked)?;
        for (name, count) in self.checks() {
            map.serialize_entry(name, &(!self.skipped.contains(&name)).then_some(count))?;
        }
        map.serialize_entry("redelivered", &self.redelivered)?;
        map.serialize_entry("foreign", &self.foreign)?;
        map.serialize_entry("offences", &self.offences)?;
        map.end()
    }
}

impl VerificationResults {
    fn checks(&self) -> [(&'static str, u64); 6] {
        [
            ("duplicates", self.duplicates),
            ("lost", self.lost),
            ("out_of_order", self.out_of_order),
            ("corrupt", self.corrupt),
            ("unanswered", self.unanswered),
            ("wrong_receipts", self.wrong_receipts),
        ]
    }

    /// Records at the end of a benchmark run which message checks were not performed. For example,
    /// an aborted run cannot distinguish lost messages from messages in flight.
    pub(crate) fn note_skipped(&mut self, spec: &BenchRunSpec, publishes: bool, is_aborted: bool) {
        let receives = self.checked > 0;
        let is_made = |name| match name {
            "lost" => receives && spec.complete && !is_aborted,
            "out_of_order" => receives && spec.settings.ordered(),
            "unanswered" => publishes && !is_aborted,
            "wrong_receipts" => publishes,
            _ => receives,
        };
        let skipped = self
            .checks()
            .into_iter()
            .filter(|(name, count)| *count == 0 && !is_made(*name));
        self.skipped = skipped.map(|it| it.0).collect();
    }

    /// Adds a row that names the skipped checks, if there are any.
    pub(crate) fn show_skipped(&self, table: &mut TextReportTable) {
        if !self.skipped.is_empty() {
            table.row("not checked", self.skipped.join(", "));
        }
    }

    /// Stores the details of an incorrect delivery or receipt for the report, up to a limit of
    /// [`NAMED`]. The caller has already counted it.
    pub(crate) fn name(&mut self, offence: impl FnOnce() -> DeliveryViolation) {
        if self.offences.len() < NAMED {
            self.offences.push(offence());
        }
    }

    /// Merges in the verification results of other producers or consumers of the same benchmark
    /// run.
    pub(crate) fn add(&mut self, other: Self) {
        self.checked += other.checked;
        self.duplicates += other.duplicates;
        self.lost += other.lost;
        self.out_of_order += other.out_of_order;
        self.corrupt += other.corrupt;
        self.unanswered += other.unanswered;
        self.wrong_receipts += other.wrong_receipts;
        self.redelivered += other.redelivered;
        self.foreign += other.foreign;
        self.offences.extend(other.offences);
        self.offences.truncate(NAMED);
    }

    /// Returns the reasons why the run is invalid, one per kind of violation. Redeliveries are
    /// ignored if `expect_redelivered` is set.
    pub(crate) fn faults(&self, expect_redelivered: bool) -> Vec<String> {
        let redelivered = if expect_redelivered {
            0
        } else {
            self.redelivered
        };
        [
            (
                self.duplicates,
                DeliveryViolationKind::Duplicate,
                "delivered twice without being marked as redelivered",
            ),
            (
                self.lost,
                DeliveryViolationKind::Lost,
                "acknowledged and not delivered",
            ),
            (
                self.out_of_order,
                DeliveryViolationKind::OutOfOrder,
                "delivered out of order",
            ),
            (self.corrupt, DeliveryViolationKind::Corrupt, "altered"),
            (
                self.unanswered,
                DeliveryViolationKind::Unanswered,
                "sent and never answered: their receipts are missing",
            ),
            (
                self.wrong_receipts,
                DeliveryViolationKind::WrongReceipt,
                "receipts that match no outstanding send",
            ),
            (
                redelivered,
                DeliveryViolationKind::Redelivered,
                "redelivered",
            ),
        ]
        .into_iter()
        .filter(|(count, ..)| *count > 0)
        .map(|(count, kind, what)| {
            let first = self.offences.iter().find(|offence| offence.kind == kind);
            let first = first.map_or_else(String::new, |offence| {
                format!("; first: {}", offence.text())
            });
            format!("{count} {what}{first}")
        })
        .collect()
    }
}

impl DeliveryViolation {
    /// Describes the violation for the report.
    pub(crate) fn text(&self) -> String {
        let mut text = format!("topic {}", self.topic);
        if let Some(subscription) = &self.subscription {
            text += &format!(", subscription {subscription}");
        }
        if let Some(device) = self.device {
            text += &format!(", device {device}");
        }
        if let Some(sequence) = self.sequence {
            text += &format!(", sequence {sequence}");
        }
        if let Some(expected) = self.expected {
            text += &format!(", expected {expected}");
        }
        if !self.detail.is_empty() {
            text += &format!(" ({})", self.detail);
        }
        text
    }
}

/// Identifies a simulated device, which publishes under its own message key, as (benchmark run id,
/// device number).
pub(crate) type SimulatedDeviceId = (u32, u32);

/// The classification of a delivery relative to the earlier deliveries from the same simulated
/// device (message key).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DeliveryOrderStatus {
    /// The message has the next expected sequence number of its simulated device (message key).
    Next,
    /// A new message that skips sequence numbers. The value is the first missing sequence number.
    Ahead(u64),
    /// A new message that arrives after a later message of the same simulated device (message key).
    Late(u64),
    /// A duplicate of a message that was already delivered.
    Again(u64),
}

#[derive(Debug, Default)]
struct KeySequenceState {
    first: u64,
    next: u64,
    received: u64,
    /// The missing sequence numbers between `first` and `next`, as ascending half-open ranges.
    gaps: Vec<(u64, u64)>,
}

/// Tracks the sequence numbers that one subscription has received from each simulated device
/// (message key).
#[derive(Debug, Default)]
pub(crate) struct DeliverySequenceTracker {
    devices: FxHashMap<SimulatedDeviceId, KeySequenceState>,
    /// Whether the sequence of a simulated device (message key) starts at its first received
    /// message instead of at 0.
    begins_anywhere: bool,
}

impl DeliverySequenceTracker {
    /// Creates a tracker that expects each simulated device (message key) to start at sequence 0,
    /// or at any sequence if `begins_anywhere` is set.
    pub(crate) fn new(begins_anywhere: bool) -> Self {
        Self {
            devices: FxHashMap::default(),
            begins_anywhere,
        }
    }

    /// Records a delivery and classifies it as in order, ahead, late or duplicate.
    pub(crate) fn enter(&mut self, key: SimulatedDeviceId, sequence: u64) -> DeliveryOrderStatus {
        let begins_anywhere = self.begins_anywhere;
        let device = self.devices.entry(key).or_insert_with(|| {
            let first = if begins_anywhere { sequence } else { 0 };
            KeySequenceState {
                first,
                next: first,
                ..KeySequenceState::default()
            }
        });
        let expected = device.next;
        if sequence == expected {
            device.next += 1;
            device.received += 1;
            return DeliveryOrderStatus::Next;
        }
        if sequence > expected {
            if device.gaps.len() >= MAX_GAPS {
                device.gaps.remove(0);
            }
            device.gaps.push((expected, sequence));
            device.next = sequence + 1;
            device.received += 1;
            return DeliveryOrderStatus::Ahead(expected);
        }
        if sequence < device.first && device.gaps.len() < MAX_GAPS {
            // The first message to arrive was not the device's first.
            device.gaps.insert(0, (sequence, device.first));
            device.first = sequence;
        }
        let at = device
            .gaps
            .iter()
            .position(|&(from, to)| (from..to).contains(&sequence));
        let Some(at) = at else {
            return DeliveryOrderStatus::Again(expected);
        };
        let (from, to) = device.gaps.remove(at);
        if sequence + 1 < to {
            device.gaps.insert(at, (sequence + 1, to));
        }
        if from < sequence {
            device.gaps.insert(at, (from, sequence));
        }
        device.received += 1;
        DeliveryOrderStatus::Late(expected)
    }

    /// Returns whether `sequence` is the next expected number of the simulated device `key`. This
    /// decides whether the header of a corrupt message is plausible.
    pub(crate) fn is_next(&self, key: SimulatedDeviceId, sequence: u64) -> bool {
        match self.devices.get(&key) {
            Some(device) => device.next == sequence,
            None => sequence == 0,
        }
    }

    /// Returns the number of messages missing between the first and the last received message of
    /// each simulated device (message key).
    pub(crate) fn missing_inside(&self) -> u64 {
        self.devices
            .values()
            .map(|device| (device.next - device.first).saturating_sub(device.received))
            .sum()
    }

    /// Returns how many of the first `sent` messages of the simulated device `key` are missing, and
    /// the first missing sequence number.
    pub(crate) fn missing(&self, key: SimulatedDeviceId, sent: u64) -> (u64, Option<u64>) {
        let Some(device) = self.devices.get(&key) else {
            return (sent, (sent > 0).then_some(0));
        };
        let missing = sent.saturating_sub(device.received);
        let first = match device.gaps.first() {
            Some(&(from, _)) => Some(from),
            None => (device.next < sent).then_some(device.next),
        };
        (missing, first.filter(|_| missing > 0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEVICE: SimulatedDeviceId = (1, 7);

    fn entered(sequences: &[u64]) -> (DeliverySequenceTracker, Vec<DeliveryOrderStatus>) {
        let mut book = DeliverySequenceTracker::new(false);
        let seen = sequences.iter().map(|&s| book.enter(DEVICE, s)).collect();
        (book, seen)
    }

    #[test]
    fn complete_and_in_order_is_right() {
        let (book, seen) = entered(&[0, 1, 2]);
        assert_eq!(seen, [DeliveryOrderStatus::Next; 3]);
        assert_eq!(book.missing(DEVICE, 3), (0, None));
        assert_eq!(book.missing((1, 8), 0), (0, None));
    }

    #[test]
    fn a_repetition_is_seen_again_wherever_it_comes() {
        let (book, seen) = entered(&[0, 0, 1, 2, 1]);
        assert_eq!(
            seen,
            [
                DeliveryOrderStatus::Next,
                DeliveryOrderStatus::Again(1),
                DeliveryOrderStatus::Next,
                DeliveryOrderStatus::Next,
                DeliveryOrderStatus::Again(3)
            ]
        );
        assert_eq!(book.missing(DEVICE, 3), (0, None));
    }

    #[test]
    fn a_late_one_fills_its_gap_once() {
        let (book, seen) = entered(&[0, 4, 2, 2, 1, 3]);
        assert_eq!(
            seen,
            [
                DeliveryOrderStatus::Next,
                DeliveryOrderStatus::Ahead(1),
                DeliveryOrderStatus::Late(5),
                DeliveryOrderStatus::Again(5),
                DeliveryOrderStatus::Late(5),
                DeliveryOrderStatus::Late(5)
            ]
        );
        assert_eq!(
            (book.missing_inside(), book.missing(DEVICE, 5)),
            (0, (0, None))
        );
    }

    #[test]
    fn losses_are_found_at_the_start_inside_and_at_the_end() {
        assert_eq!(entered(&[1, 2]).0.missing(DEVICE, 3), (1, Some(0)));
        assert_eq!(entered(&[0, 2]).0.missing(DEVICE, 3), (1, Some(1)));
        assert_eq!(entered(&[0, 1]).0.missing(DEVICE, 3), (1, Some(2)));
        assert_eq!(
            DeliverySequenceTracker::new(false).missing(DEVICE, 3),
            (3, Some(0))
        );
        assert_eq!(entered(&[0, 3, 5]).0.missing_inside(), 3);
    }

    #[test]
    fn a_reader_from_the_middle_misses_only_what_lies_between() {
        let mut book = DeliverySequenceTracker::new(true);
        assert_eq!(book.enter(DEVICE, 100), DeliveryOrderStatus::Next);
        assert_eq!(book.enter(DEVICE, 102), DeliveryOrderStatus::Ahead(101));
        assert_eq!(book.missing_inside(), 1);
    }

    #[test]
    fn gaps_are_bounded() {
        let mut book = DeliverySequenceTracker::new(false);
        for i in 0..3 * MAX_GAPS as u64 {
            book.enter(DEVICE, 2 * i + 1);
        }
        assert_eq!(book.missing_inside(), 3 * MAX_GAPS as u64);
        assert_eq!(
            book.enter(DEVICE, 0),
            DeliveryOrderStatus::Again(6 * MAX_GAPS as u64)
        );
    }

    #[test]
    fn every_kind_makes_a_run_invalid_and_names_its_first() {
        let mut all = VerificationResults {
            redelivered: 1,
            ..VerificationResults::default()
        };
        assert!(all.faults(true).is_empty());
        assert_eq!(all.faults(false).len(), 1);
        all = VerificationResults {
            duplicates: 1,
            lost: 2,
            out_of_order: 3,
            corrupt: 4,
            unanswered: 5,
            wrong_receipts: 6,
            ..VerificationResults::default()
        };
        all.name(|| DeliveryViolation {
            kind: DeliveryViolationKind::Lost,
            topic: "t-3".into(),
            subscription: Some("s".into()),
            device: Some(41),
            sequence: Some(7),
            expected: None,
            detail: String::new(),
        });
        let faults = all.faults(true);
        assert_eq!(faults.len(), 6);
        let lost = "2 acknowledged and not delivered; first: topic t-3, subscription s, device 41, sequence 7";
        assert!(faults.contains(&lost.to_owned()), "{faults:?}");
        let mut sum = all.clone();
        sum.add(all);
        assert_eq!((sum.lost, sum.offences.len()), (4, 2));
    }

    #[test]
    fn a_message_before_the_first_received_one_is_late_once() {
        let mut book = DeliverySequenceTracker::new(true);
        assert_eq!(book.enter(DEVICE, 7), DeliveryOrderStatus::Next);
        assert_eq!(book.enter(DEVICE, 5), DeliveryOrderStatus::Late(8));
        assert_eq!(book.missing_inside(), 1);
        assert_eq!(book.enter(DEVICE, 6), DeliveryOrderStatus::Late(8));
        assert_eq!(book.enter(DEVICE, 5), DeliveryOrderStatus::Again(8));
        assert_eq!(book.missing_inside(), 0);
    }
}
