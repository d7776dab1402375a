//! The memory of the letters that a replay holds.
//!
//! Its receipts come on the same connection as its letters, so no letter may wait at the gate until an earlier one is done.
//! Letters therefore leave the gateway's pools at once, and are charged to the broker's account.

use crate::gateway::Link;
use crate::gateway::memory::{Charge, SEND_OVERHEAD};
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use vela_limiter::OutOfMemory;

/// Entries between two measurements of what the client keeps about unacknowledged batches.
const MEASURE_EVERY: usize = 256;

/// Lets entries through the gate until the broker has no memory for one.
///
/// The client holds one window that is read ahead, one that is sent, and the batch between them. Which entries these are is
/// not known here, so the largest ones so far are charged.
pub(super) async fn admit(link: &Link, window: usize) -> OutOfMemory {
    let (mut largest, mut held) = (BinaryHeap::new(), None);
    let (mut entries, mut letters, mut bookkeeping) = (0_usize, 0, 0);
    loop {
        let passed = link.gate.next().await;
        let bytes = passed.charge.as_ref().map_or(0, Charge::bytes) + SEND_OVERHEAD;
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
