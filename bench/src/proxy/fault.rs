//! Fault injection on whole frames, without IO. It simulates a broken broker's handling of MESSAGE
//! and SEND.

use std::collections::{HashMap, VecDeque};

use bytes::BytesMut;
use clap::Args;
use vela_codec::checksum::crc32c;
use vela_codec::encode;
use vela_codec::entry::Entry;
use vela_codec::hot::{ReceiptView, SendView};
use vela_proto::base_command::Type;

use crate::wire::{ParsedMessageCommand, RawFrame};

/// The faults to inject. Each N counts the frames of one type over all connections of the proxy,
/// starting at 1.
#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct FaultInjectionArgs {
    /// Drop the Nth MESSAGE instead of delivering it
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) drop: Option<u64>,
    /// Drop the Nth SEND, and respond with a forged receipt
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) drop_send: Option<u64>,
    /// Deliver the Nth MESSAGE twice
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) duplicate: Option<u64>,
    /// Delay the Nth MESSAGE until after the next MESSAGE with the same key
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) reorder: Option<u64>,
    /// Alter one byte of the payload of the Nth MESSAGE; its checksum no longer matches, unless --recompute-checksum
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) flip: Option<u64>,
    /// Offset from the end of the payload of the byte that --flip alters
    #[arg(long, default_value_t = 0, value_name = "I")]
    pub(crate) flip_byte: usize,
    /// With --flip: make the checksum match the altered payload
    #[arg(long)]
    pub(crate) recompute_checksum: bool,
    /// Apply the faults to every Nth frame, not only to the Nth
    #[arg(long)]
    pub(crate) repeat: bool,
}

/// The configured faults, and the counters of MESSAGE and SEND frames that decide which frame gets
/// a fault. Shared by all connections of the proxy.
#[derive(Debug)]
pub(crate) struct FrameFaultSelector {
    args: FaultInjectionArgs,
    messages: u64,
    sends: u64,
}

impl FrameFaultSelector {
    pub(crate) fn new(args: FaultInjectionArgs) -> Self {
        Self {
            args,
            messages: 0,
            sends: 0,
        }
    }

    /// Returns whether the proxy is configured to drop SENDs.
    pub(crate) fn drops_sends(&self) -> bool {
        self.args.drop_send.is_some()
    }

    fn due(&self, wanted: Option<u64>, count: u64) -> bool {
        wanted.is_some_and(|n| count == n || (self.args.repeat && count.is_multiple_of(n)))
    }
}

/// The fault injection state of one proxied connection.
#[derive(Debug, Default)]
pub(crate) struct ConnectionFaultState {
    held: Option<ReorderedMessageFrame>,
    /// The sequence ids of each producer's SENDs without a receipt, in order, with `true` for those
    /// that the proxy dropped. Only tracked with `--drop-send`. The client's limit on outstanding
    /// sends bounds their number.
    unanswered: HashMap<u64, VecDeque<(u64, bool)>>,
    /// The position of each producer's last receipt. A forged receipt must name a later position.
    positions: HashMap<u64, (u64, u64)>,
}

/// A MESSAGE that is delayed until the next MESSAGE with its key. Only one is delayed at a time. If
/// no such MESSAGE follows, it is lost.
#[derive(Debug)]
struct ReorderedMessageFrame {
    frame: Vec<u8>,
    key: Vec<u8>,
}

impl ConnectionFaultState {
    /// Forwards a frame from the broker to the client. Returns a description of the injected fault,
    /// if any.
    pub(crate) fn relay_to_client(
        &mut self,
        frame: RawFrame<'_>,
        faults: &mut FrameFaultSelector,
        out: &mut BytesMut,
    ) -> Option<String> {
        if frame.type_is(Type::Message) {
            return self.message(frame, faults, out);
        }
        append(frame, out);
        if frame.type_is(Type::SendReceipt)
            && faults.drops_sends()
            && let Ok(receipt) = ReceiptView::parse(frame.command)
        {
            self.answered(&receipt);
            self.forge(receipt.producer_id, out);
        }
        None
    }

    /// Forwards a SEND to the broker through `out`, and writes forged receipts for the client to
    /// `back`. Returns a description of the injected fault, if any.
    pub(crate) fn relay_send(
        &mut self,
        frame: RawFrame<'_>,
        faults: &mut FrameFaultSelector,
        out: &mut BytesMut,
        back: &mut BytesMut,
    ) -> Option<String> {
        faults.sends += 1;
        let swallow = faults.due(faults.args.drop_send, faults.sends);
        let Ok(send) = SendView::parse(frame.command) else {
            append(frame, out);
            return None;
        };
        self.unanswered
            .entry(send.producer_id)
            .or_default()
            .push_back((send.sequence_id, swallow));
        if !swallow {
            append(frame, out);
            return None;
        }
        // If no earlier SEND is outstanding, the forged receipt is sent immediately.
        self.forge(send.producer_id, back);
        Some(format!(
            "dropped SEND {}: sequence id {} of producer {}, and forged its receipt",
            faults.sends, send.sequence_id, send.producer_id
        ))
    }

    fn message(
        &mut self,
        frame: RawFrame<'_>,
        faults: &mut FrameFaultSelector,
        out: &mut BytesMut,
    ) -> Option<String> {
        faults.messages += 1;
        let (args, count) = (faults.args, faults.messages);
        let what = || {
            let place = ParsedMessageCommand::parse(frame.command)
                .map(|delivery| {
                    format!(
                        ", entry {}:{} to consumer {}",
                        delivery.ledger, delivery.entry, delivery.consumer_id
                    )
                })
                .unwrap_or_default();
            format!("MESSAGE {count}{place}")
        };
        if faults.due(args.drop, count) {
            return Some(format!("dropped {}", what()));
        }
        if faults.due(args.reorder, count) && self.held.is_none() {
            // A message without a key cannot be reordered within its key.
            if let Some(key) = key(frame.rest) {
                let mut whole = BytesMut::new();
                append(frame, &mut whole);
                self.held = Some(ReorderedMessageFrame {
                    frame: whole.to_vec(),
                    key,
                });
                return Some(format!("held {} until the next of its key", what()));
            }
        }
        let start = out.len();
        append(frame, out);
        if faults.due(args.flip, count) {
            let entry = out.len() - frame.rest.len();
            let altered = out
                .get_mut(entry..)
                .and_then(|entry| flip(entry, args.flip_byte, args.recompute_checksum));
            return altered.map(|()| format!("altered {}", what()));
        }
        if faults.due(args.duplicate, count) {
            append(frame, out);
            return Some(format!("repeated {}", what()));
        }
        if let Some(held) = &self.held
            && out.len() > start
            && key(frame.rest).as_ref() == Some(&held.key)
        {
            out.extend_from_slice(&held.frame);
            self.held = None;
            return Some(format!("released what was held, behind {}", what()));
        }
        None
    }

    /// Handles a receipt from the broker by removing the forwarded SENDs up to its sequence id from
    /// the producer's queue of unanswered SENDs.
    fn answered(&mut self, receipt: &ReceiptView) {
        if let Some(position) = receipt.message_id {
            self.positions.insert(receipt.producer_id, position);
        }
        if let Some(queue) = self.unanswered.get_mut(&receipt.producer_id) {
            while let Some(&(sequence, false)) = queue.front() {
                queue.pop_front();
                if sequence == receipt.sequence_id {
                    break;
                }
            }
        }
    }

    /// Forges receipts for a producer's oldest unanswered SENDs, as far as the proxy has dropped
    /// them. Their positions follow that of the broker's last receipt.
    fn forge(&mut self, producer_id: u64, out: &mut BytesMut) {
        let Some(queue) = self.unanswered.get_mut(&producer_id) else {
            return;
        };
        let (ledger, entry) = self.positions.entry(producer_id).or_default();
        while let Some(&(sequence, true)) = queue.front() {
            queue.pop_front();
            *entry += 1;
            encode::send_receipt(out, producer_id, sequence, u64::MAX, *ledger, *entry);
        }
    }
}

/// Appends a frame unchanged.
pub(crate) fn append(frame: RawFrame<'_>, out: &mut BytesMut) {
    let (command, rest) = (frame.command.len(), frame.rest.len());
    out.extend_from_slice(&((4 + command + rest) as u32).to_be_bytes());
    out.extend_from_slice(&(command as u32).to_be_bytes());
    out.extend_from_slice(frame.command);
    out.extend_from_slice(frame.rest);
}

/// Returns an entry's ordering key, or else its partition key.
fn key(entry: &[u8]) -> Option<Vec<u8>> {
    let metadata = Entry::parse(entry).ok()?.decode_metadata().ok()?;
    metadata
        .ordering_key
        .map(Into::into)
        .or_else(|| metadata.partition_key.map(Into::into))
}

/// Inverts one byte of the payload. Returns `None` if the payload has no such byte.
fn flip(bytes: &mut [u8], from_end: usize, recompute: bool) -> Option<()> {
    let (payload, stored, has_checksum) = {
        let entry = Entry::parse(bytes).ok()?;
        (
            entry.payload.len(),
            entry.without_broker_metadata().len(),
            entry.checksum.is_some(),
        )
    };
    if from_end >= payload {
        return None;
    }
    let len = bytes.len();
    *bytes.get_mut(len - 1 - from_end)? ^= 0xff;
    if recompute && has_checksum {
        // The stored entry starts with six bytes of magic number and checksum. The checksum covers
        // everything after them.
        let (head, covered) = bytes.get_mut(len - stored..)?.split_at_mut_checked(6)?;
        head.get_mut(2..)?
            .copy_from_slice(&crc32c(covered).to_be_bytes());
    }
    Some(())
}

#[cfg(test)]
#[path = "fault_tests.rs"]
mod tests;
