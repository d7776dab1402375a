//! Skips messages by id (PIP-423), which is how a scheduled message is cancelled.
//!
//! Each entry is read, because skipping part of a batch needs the batch size, and a chunked message
//! needs its other chunks. Messages are acknowledged as soon as they are found, so a request that
//! timed out makes further progress when it is retried.

use std::task::{Poll, ready};

use vela_limiter::{Charge, Kind, Owner};
use vela_log::{CursorAckState, LogEntryReadResult, Position, SequentialReadHint};

use crate::admin::{AdminResponse, MessageIdToSkip};
use crate::base::chunk::Chunk;
use crate::base::discards::Discard;
use crate::base::keys::SubscriptionKey;
use crate::base::ledgers::entry_before;
use crate::commit::CommitLog;
use crate::message::AckedId;
use crate::subscription::ack::MAX_WORDS;
use crate::subscription::content::{DispatchHashKind, EntryContentKind, EntryMessageInfo, content};
use crate::subscription::skip::acknowledge;
use crate::topic::admin::preconditions::skip_refusal;
use crate::topic::{Topic, TopicContext, discards, replicated_subscriptions};

/// Number of entries that a skip request reads before yielding to other topics.
const READS_PER_ROUND: usize = 64;
/// Maximum number of storage reads that a skip request waits for at once. With more, the log blocks
/// could push each other out of the cache before they are used.
const MISSES_MAX: usize = 8;
/// Number of entries on each side of a chunk that are searched for the message's other chunks.
/// Chunks further away stay in the backlog.
const CHUNK_DISTANCE_MAX: u64 = 50_000;
/// Maximum duration of a skip request in milliseconds. The caller is then asked to retry.
const SKIP_MS: u64 = 8000;

/// The state of a request to skip messages by id.
pub(crate) struct SkipByIdRequest {
    subscription: SubscriptionKey,
    left: Vec<MessageSkipState>,
    deadline_ms: u64,
    /// Whether the request only removes the remaining chunks of messages that were just skipped.
    is_cleanup: bool,
    _charge: Charge,
}

struct MessageSkipState {
    id: MessageIdToSkip,
    /// The message's last chunk once it is read, and the position up to which its other chunks were
    /// searched for.
    search: Option<(Chunk, Position)>,
    /// The state of the search around a chunk that was named on its own: the chunk, the current
    /// position, and whether the search is still going backwards.
    around: Option<(Chunk, Position, bool)>,
}

impl SkipByIdRequest {
    /// Creates the request for ids that have passed [`skip_refusal`].
    pub(crate) fn new(
        topic: &Topic,
        cx: &TopicContext<'_>,
        subscription: SubscriptionKey,
        mut ids: Vec<MessageIdToSkip>,
    ) -> Box<Self> {
        ids.sort_unstable_by_key(|id| id.position);
        let bytes = (ids.len() * size_of::<MessageSkipState>()) as u64;
        let owner = Owner::tenant(topic.name.tenant());
        Box::new(Self {
            subscription,
            left: ids
                .into_iter()
                .map(|id| MessageSkipState {
                    id,
                    search: None,
                    around: None,
                })
                .collect(),
            deadline_ms: cx.now.ms + SKIP_MS,
            is_cleanup: false,
            _charge: cx.engine.account.charge(Kind::Web, owner, bytes),
        })
    }

    /// Creates a request for the remaining chunks of the messages that a skip through `last` has
    /// cut, which no consumer could receive. Returns `None` if no backlog is left.
    pub(crate) fn for_cut_messages(
        topic: &Topic,
        cx: &TopicContext<'_>,
        subscription: SubscriptionKey,
        last: Position,
    ) -> Option<Box<Self>> {
        let acks = topic.subs[subscription].acks(&topic.state);
        let next = acks.next_unacked(&topic.state.ledgers, acks.mark_delete())?;
        let ids = [last, next].map(|position| MessageIdToSkip {
            position,
            batch_index: None,
            first_chunk: None,
        });
        if (ids.iter()).any(|id| skip_refusal(topic, subscription, id.position).is_some()) {
            return None;
        }
        let mut request = Self::new(topic, cx, subscription, ids.into());
        request.is_cleanup = true;
        Some(request)
    }

    /// Continues the request. Returns the response, which must be sent only after the commit, or
    /// `None` while waiting for a block or after yielding.
    pub(crate) fn poll(
        &mut self,
        topic: &mut Topic,
        cx: &mut TopicContext<'_>,
    ) -> Option<AdminResponse> {
        let response = self.advance(topic, cx)?;
        // The skip itself has succeeded, and a caller that repeated it would skip more messages.
        Some(match self.is_cleanup {
            true => AdminResponse::Done,
            false => response,
        })
    }

    fn advance(&mut self, topic: &mut Topic, cx: &mut TopicContext<'_>) -> Option<AdminResponse> {
        let Some(sub) = topic.subs.find(self.subscription) else {
            return Some(AdminResponse::NoSubscription);
        };
        if sub.resetting {
            let subscription = sub.name.clone();
            return Some(AdminResponse::Busy { subscription });
        }
        let mut round = SkipByIdEntryReader {
            topic,
            acks: sub.acks(&topic.state),
            commits: cx.commits,
            hint: SequentialReadHint::default(),
            reads: 0,
            misses: 0,
            is_late: cx.now.ms >= self.deadline_ms,
            is_cleanup: self.is_cleanup,
            found: Vec::new(),
        };
        let mut failure = None;
        self.left.retain_mut(|wanted| match round.resolve(wanted) {
            Poll::Pending => true,
            Poll::Ready(outcome) => {
                failure = failure.take().or(outcome.err());
                false
            }
        });
        let SkipByIdEntryReader { found, reads, .. } = round;
        if reads >= READS_PER_ROUND || !found.is_empty() {
            topic.mark_dirty(cx.dirty);
        }
        if let Some(last) = found.iter().map(|id| id.position).max() {
            replicated_subscriptions::skipping(topic, cx, self.subscription, last);
            let consumption = replicated_subscriptions::CursorAckSnapshot::begin(
                topic,
                cx,
                self.subscription,
                false,
            );
            let named = Vec::from_iter(found.iter().map(|id| id.position));
            let key = self.subscription;
            let refusal = discards::from_backlog(topic, cx, key, Discard::Skipped, |topic, cx| {
                let (subs, mut log) = topic.subscriptions(cx.commits);
                acknowledge(&mut subs[key], cx.engine, &mut log, found, cx.now)
            });
            if let Some(it) = consumption {
                it.end(topic, cx, named);
            }
            topic.trim(cx.commits, cx.now);
            topic.update_unacked_state(cx, self.subscription);
            if let Some((_, text)) = refusal {
                return Some(AdminResponse::Crowded(text.to_owned()));
            }
        }
        match (failure, self.left.len()) {
            (Some(text), _) => Some(AdminResponse::Conflict(text)),
            (None, 0) => Some(AdminResponse::Done),
            (None, left) if cx.now.ms >= self.deadline_ms => Some(AdminResponse::Crowded(format!(
                "{left} of the messages were not read within {SKIP_MS} ms; repeat the request"
            ))),
            (None, _) => None,
        }
    }
}

/// The entries that a skip request reads in one step, and the acknowledgments that follow from
/// them.
struct SkipByIdEntryReader<'a> {
    topic: &'a Topic,
    acks: &'a CursorAckState,
    commits: &'a mut CommitLog,
    hint: SequentialReadHint,
    reads: usize,
    misses: usize,
    is_late: bool,
    is_cleanup: bool,
    found: Vec<AckedId>,
}

impl SkipByIdEntryReader<'_> {
    fn resolve(&mut self, wanted: &mut MessageSkipState) -> Poll<Result<(), String>> {
        let (position, mut ack_set) = (wanted.id.position, Vec::new());
        let is_acked = self.acks.is_acked(position);
        if is_acked && !self.is_cleanup {
            return Poll::Ready(Ok(()));
        }
        if let Some(first) = wanted.id.first_chunk {
            ready!(self.find_chunks(first, wanted))?;
        } else if wanted.around.is_none() {
            let read = ready!(self.read(position));
            let messages = if wanted.id.batch_index.is_some() {
                read?
            } else {
                read.ok().flatten()
            };
            if let Some((index, messages)) = wanted.id.batch_index.zip(messages) {
                ack_set = all_but(index, messages.count)
                    .map_err(|why| format!("Entry {position} {why}"))?;
            }
            wanted.around = messages
                .and_then(|it| it.chunk)
                .map(|it| (it, position, !it.is_first()));
        }
        if self.is_cleanup && wanted.around.is_none_or(|it| it.0.is_first() && !is_acked) {
            return Poll::Ready(Ok(()));
        }
        // Past the deadline, skip the search for the other chunks, since a retry would restart it.
        // Without the named chunk, no consumer can receive the message anyway.
        if let Some(around) = wanted.around.as_mut().filter(|_| !self.is_late) {
            ready!(self.find_around(position, around));
        }
        self.found.push(AckedId { position, ack_set });
        Poll::Ready(Ok(()))
    }

    /// Finds the chunks of a message that precede its last chunk. Entries of other producers may
    /// lie between them.
    fn find_chunks(
        &mut self,
        first: Position,
        wanted: &mut MessageSkipState,
    ) -> Poll<Result<(), String>> {
        let end = wanted.id.position;
        if wanted.search.is_none() {
            let last = ready!(self.read(end))?.and_then(|it| it.chunk);
            wanted.search = last.map(|last| (last, first.before()));
        }
        while let Some((last, after)) = &mut wanted.search
            && let Some(position) = self.acks.next_unacked(&self.topic.state.ledgers, *after)
            && position < end
        {
            let chunk = ready!(self.read(position))?.and_then(|it| it.chunk);
            if chunk.is_some_and(|it| last.continues(it)) {
                self.found.push(AckedId::whole(position));
            }
            *after = position;
        }
        Poll::Ready(Ok(()))
    }

    /// Finds the other chunks of the message, before and after the chunk at `named`.
    fn find_around(
        &mut self,
        named: Position,
        (chunk, at, goes_back): &mut (Chunk, Position, bool),
    ) -> Poll<()> {
        let (ledgers, backlog) = (
            &self.topic.state.ledgers,
            self.acks.mark_delete()..=self.topic.last_readable(),
        );
        while *goes_back || !chunk.is_last() {
            let next = if *goes_back {
                Some(entry_before(ledgers, *at))
            } else {
                ledgers.next(*at)
            };
            let is_near = |it: &Position| {
                ledgers.entries_between(named.min(*it), named.max(*it)) <= CHUNK_DISTANCE_MAX
            };
            let mut is_end = true;
            if let Some(position) =
                next.filter(|it| ledgers.contains(*it) && backlog.contains(it) && is_near(it))
            {
                let found = ready!(self.read(position))
                    .ok()
                    .flatten()
                    .and_then(|it| it.chunk)
                    .filter(|it| it.uuid == chunk.uuid);
                let is_own = |it: &Chunk| match *goes_back {
                    true => chunk.continues(*it),
                    false => it.continues(*chunk),
                };
                (self.found).extend(found.filter(is_own).map(|_| AckedId::whole(position)));
                (*at, is_end) = (
                    position,
                    found.is_some_and(|it| it.is_first() || it.is_last()),
                );
            }
            if is_end {
                *at = named;
                if !std::mem::take(goes_back) {
                    break;
                }
            }
        }
        Poll::Ready(())
    }

    /// Reads the message metadata of an entry. The result is `None` if the entry has no messages.
    fn read(&mut self, at: Position) -> Poll<Result<Option<EntryMessageInfo>, String>> {
        if self.reads >= READS_PER_ROUND || self.misses >= MISSES_MAX {
            return Poll::Pending;
        }
        self.reads += 1;
        Poll::Ready(
            match self
                .commits
                .log
                .read_skipping_lost(&self.topic.state, at, &mut self.hint)
            {
                LogEntryReadResult::Entry(data) => {
                    match content(&data, DispatchHashKind::Nothing) {
                        EntryContentKind::Messages(messages) => Ok(Some(messages)),
                        EntryContentKind::Hidden(_) => Ok(None),
                    }
                }
                LogEntryReadResult::Gone => Ok(None),
                LogEntryReadResult::Corrupt => Err(format!(
                    "Entry {at} cannot be read, so it can be skipped only as a whole"
                )),
                LogEntryReadResult::Miss => {
                    self.misses += 1;
                    return Poll::Pending;
                }
            },
        )
    }
}

/// Returns the ack set that acknowledges only message `index` of a batch of `count` messages.
fn all_but(index: u32, count: u32) -> Result<Vec<i64>, String> {
    let most = 64 * MAX_WORDS as u32;
    if index >= count {
        return Err(format!(
            "has no batch index {index}: its last is {}",
            count - 1
        ));
    }
    if count > most {
        return Err(format!(
            "has {count} messages; a batch of more than {most} can be skipped only as a whole"
        ));
    }
    let word = |word: u32| {
        let present = u64::MAX >> (64 - (count - 64 * word).min(64));
        let skipped = u64::from(word == index / 64) << (index % 64);
        (present & !skipped).cast_signed()
    };
    Ok((0..count.div_ceil(64)).map(word).collect())
}

#[cfg(test)]
mod tests {
    use super::all_but;

    #[test]
    fn an_ack_set_leaves_the_other_messages_of_the_batch() {
        assert_eq!(all_but(0, 1), Ok(vec![0]));
        assert_eq!(all_but(1, 3), Ok(vec![0b101]));
        assert_eq!(all_but(63, 64), Ok(vec![i64::MAX]));
        assert_eq!(all_but(64, 66), Ok(vec![-1, 0b10]));
        assert!(all_but(3, 3).is_err() && all_but(0, 65_537).is_err());
    }
}
