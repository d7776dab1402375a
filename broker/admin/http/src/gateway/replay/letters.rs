//! Memory accounting for the dead letters that a replay holds.
//!
//! A replay's receipts arrive on the same connection as its dead letters, so a message must not be
//! blocked by flow control until an earlier message is done. Dead letters are therefore released
//! from the gateway's pools immediately, and charged to the broker's memory account instead.

use crate::gateway::GatewayClient;
use crate::gateway::memory::{GatewayMemoryReservation, SEND_OVERHEAD};
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use vela_limiter::OutOfMemory;

/// Number of entries between measurements of the client's bookkeeping for unacknowledged batches.
const MEASURE_EVERY: usize = 256;

/// Lets entries through the flow control gate until the broker runs out of memory, and returns that
/// error.
///
/// The replay's internal client holds `window` prefetched entries, `window` entries being sent, and
/// the batch between them. Which entries those are is unknown here, so the largest entries seen so
/// far are charged.
pub(super) async fn admit(link: &GatewayClient, window: usize) -> OutOfMemory {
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
