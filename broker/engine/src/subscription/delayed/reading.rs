//! The scan that reads stretches of the log again, to find the entries that are due next.

use super::super::content::{Content, content};
use super::super::{Log, Subscription};
use super::{Rule, Search};
use crate::keys::TopicKey;
use vela_log::{Position, Read, TopicState};

/// Entries that are read in one turn.
const TURN_ENTRIES: usize = 4096;

/// Finds the entries whose time has come, and continues the scan if one is due. True if there is more to read at once.
/// If a block must be read from disk, the topic is dispatched again when it has arrived.
pub(crate) fn read_on(
    log: &mut Log<'_>,
    sub: &mut Subscription,
    topic_key: TopicKey,
    rule: &Rule,
    now_ms: u64,
) -> bool {
    let (state, commits) = (&*log.state, &mut *log.commits);
    promote(state, sub, rule, now_ms);
    for _ in 0..TURN_ENTRIES {
        if !sub.delayed.searches(rule, now_ms) {
            return false;
        }
        let Some(position) = next(state, sub) else {
            // Entries may have become due during the scan.
            promote(state, sub, rule, now_ms);
            return sub.delayed.has_due_stretches(rule, now_ms);
        };
        if sub.is_in_flight(position) || sub.is_reserved(state, position) {
            sub.delayed.has_read(position);
        } else {
            let hint = &mut sub.delayed.hint;
            match commits.log.read_kept(state, position, hint) {
                // It was given up. Dispatch acknowledges it.
                Read::Entry(data) if data.is_empty() => {
                    sub.delayed.has_read(position);
                    sub.delayed.due.insert(position);
                }
                Read::Entry(data) => {
                    sub.delayed.has_read(position);
                    if let Content::Messages(content) = content(&data, false)
                        && let Some(at) = content.deliver_at
                    {
                        match at > rule.due(now_ms) {
                            true => sub.delayed.put_aside(position, at, rule.limit),
                            false => {
                                sub.delayed.soon.remove(&(at, position));
                                sub.delayed.due.insert(position);
                            }
                        }
                    }
                }
                Read::Miss => {
                    commits.readers.insert(topic_key);
                    return false;
                }
                Read::Gone => sub.delayed.has_read(position),
                Read::Corrupt => {
                    commits.readers.insert(topic_key);
                    sub.stop_at(state, position);
                    return false;
                }
            }
        }
    }
    true
}

fn promote(state: &TopicState, sub: &mut Subscription, rule: &Rule, now_ms: u64) {
    let mut delayed = std::mem::take(&mut sub.delayed);
    delayed.promote(rule, now_ms, |at| {
        !sub.acks(state).is_acked(at) && !sub.is_reserved(state, at) && !sub.replay.contains(&at)
    });
    sub.delayed = delayed;
}

/// The next entry to read; `None` ends the scan.
fn next(state: &TopicState, sub: &mut Subscription) -> Option<Position> {
    loop {
        let Search { left, at } = sub.delayed.search.as_ref()?;
        let Some((first, end)) = left.front().copied() else {
            sub.delayed.search = None;
            return None;
        };
        // Entries after the read position were never put aside.
        let last = end.min(sub.read);
        let next = match *at < first {
            true if !sub.acks(state).is_acked(first) && state.ledgers.contains(first) => {
                Some(first)
            }
            true => sub.acks(state).next_unacked(&state.ledgers, first),
            false => sub.acks(state).next_unacked(&state.ledgers, *at),
        };
        match next.filter(|next| *next <= last) {
            Some(next) => return Some(next),
            None => {
                if let Some(search) = &mut sub.delayed.search {
                    search.left.pop_front();
                    search.at = search.at.max(end);
                }
            }
        }
    }
}
