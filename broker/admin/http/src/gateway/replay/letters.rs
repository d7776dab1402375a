//! Memory accounting for the dead letters that are being replayed to their original topics.
//!
//! A replay's send receipts arrive on the same connection as its dead letters, so flow control must
//! not hold back a dead letter until an earlier one is done. Dead letters are therefore released
//! from the gateway's memory pools immediately, and charged to the broker's memory account instead.

use crate::gateway::InternalPulsarClient;
use crate::gateway::memory::{GatewayMemoryReservation, SEND_OVERHEAD};
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use vela_limiter::OutOfMemory;

/// Number of entries between measurements of the memory that the replay's internal client uses to
/// track unacknowledged batches.
const MEASURE_EVERY: usize = 256;

/// Passes entries on to the replay's internal Pulsar client until the broker runs out of memory,
/// and returns that error.
///
/// The client holds `window` prefetched entries, `window` entries being sent, and the batch between
/// them. Which entries those are is unknown here, so the largest entries seen so far are charged.
pub(super) async fn admit(link: &InternalPulsarClient, window: usize) -> OutOfMemory {
    let (mut largest, mut held) = (BinaryHeap::new(), None);
    let (mut entries, mut letters, mut bookkeeping) = (0_usize, 0, 0);
    loop {
        let passed = link.gate.next().await;
        let bytes = passed
            .charge
            .as_ref()
            .map_or(0, GatewayMemoryReservation::bytes)
            + SEND_OVERHEAD;
        largest.push(Reverse(bytes));
        letters += bytes;
        if largest.len() > 2 * window + 1 {
            letters -= largest.pop().map_or(0, |Reverse(smallest)| smallest);
        }
        entries += 1;
        if entries.is_multiple_of(MEASURE_EVERY) || passed.uuid_bytes.is_some() {
            bookkeeping = link.client.bookkeeping_bytes() + link.client.incomplete_message_bytes();
        }
        drop(held.take());
        match link.gate.account.reserve(letters + bookkeeping) {
            Ok(charge) => held = Some(charge),
            Err(shortage) => return shortage,
        }
    }
}
