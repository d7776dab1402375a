//! Recognizes the frames that a producer sends again after a reconnect, with or without
//! deduplication. Such a frame is confirmed with the position of its original.
//!
//! Only the first frames of a connection can be resends. Once one is stored, all that follow are
//! too: skipping later ones would leave older messages behind newer ones.

use vela_codec::entry::Entry;
use vela_limiter::{Account, Charge, Kind, Owner};
use vela_log::recent_sends::{FrameDigest, RecentSends, SendListKey};
use vela_log::{Position, TopicId};

use crate::base::chunk::Chunk;
use crate::base::timers::{ShardTimerAction, ShardTimerQueue};
use crate::context::settings::Settings;

/// Old entries are forgotten at intervals of three keep-alive periods, in which a dead connection is
/// found, or of this many milliseconds if that is longer.
const AGE_MIN_MS: u64 = 60_000;
/// All shards together use the broker's working memory divided by this number, up to
/// [`BUDGET_MAX`] bytes.
const BUDGET_PARTS: u64 = 32;
const BUDGET_MAX: u64 = 16 << 20;

/// A connected producer's hold on its recent entries.
#[derive(Debug)]
pub(crate) struct SendHistory {
    list: SendListKey,
    /// The original of the latest resend; `None` once a frame was new.
    resent: Option<Position>,
}

impl SendHistory {
    #[inline]
    pub(crate) fn list(&self) -> SendListKey {
        self.list
    }

    #[inline]
    pub(crate) fn may_resend(&self) -> bool {
        self.resent.is_some()
    }
}

/// A shard's recent entries, with their memory charge and their timer.
#[derive(Debug, Default)]
pub(crate) struct Resends {
    sends: RecentSends,
    charge: Charge,
    /// While the timer is set, the block that then held the newest record.
    timer: Option<u64>,
}

impl Resends {
    pub(crate) fn new(mut sends: RecentSends) -> Self {
        sends.leave_all();
        Self {
            sends,
            ..Self::default()
        }
    }

    pub(crate) fn sends(&self) -> &RecentSends {
        &self.sends
    }

    pub(crate) fn into_sends(self) -> RecentSends {
        self.sends
    }

    pub(crate) fn charge_to(&mut self, account: &Account, shards: u32) {
        let budget = account.part(BUDGET_PARTS, BUDGET_MAX) / u64::from(shards.max(1));
        self.sends.set_budget(budget as usize);
        let bytes = self.sends.bytes() as u64;
        self.charge = account.charge(Kind::ProducerNames, Owner::BROKER, bytes);
    }

    fn recharge(&mut self) {
        self.charge.set_roughly(self.sends.bytes() as u64);
    }

    pub(crate) fn open(&mut self, topic: TopicId, name: &str) -> Option<SendHistory> {
        let list = self.sends.open(topic, name)?;
        self.recharge();
        let resent = Some(Position::EARLIEST);
        Some(SendHistory { list, resent })
    }

    /// Ends a producer's hold. Its entries are kept unless it has closed itself.
    pub(crate) fn release(&mut self, history: &SendHistory, may_return: bool) {
        match may_return {
            true => self.sends.leave(history.list),
            false => self.sends.close(history.list),
        }
        self.recharge();
    }

    /// Returns the position of the entry that a SEND repeats, if it does.
    #[cold]
    pub(crate) fn original(
        &self,
        history: &mut SendHistory,
        sequence_id: u64,
        entry: &[u8],
    ) -> Option<Position> {
        // Recovery sees only the id in the metadata, and some clients name another in the SEND.
        let metadata = Entry::parse(entry).ok().and_then(|it| it.metadata_view());
        let ids = [
            sequence_id,
            metadata.map_or(sequence_id, |it| it.sequence_id),
        ];
        let is_chunk = metadata.is_some_and(|it| Chunk::of(&it).is_some());
        let digests = ids.map(|id| FrameDigest::new(id, entry));
        history.resent = self
            .sends
            .find(history.list, history.resent?, digests, is_chunk);
        history.resent
    }

    #[inline]
    pub(crate) fn note(&mut self, list: SendListKey, digest: FrameDigest, at: Position) {
        if self.sends.push(list, digest, at) {
            self.recharge();
        }
    }

    pub(crate) fn forget_topic(&mut self, topic: TopicId) {
        self.sends.forget_topic(topic);
        self.recharge();
    }

    /// Sets the timer, if anything is remembered. `last_block` holds the newest record.
    pub(crate) fn plan_aging(
        &mut self,
        timers: &mut ShardTimerQueue,
        last_block: u64,
        settings: &Settings,
        now_ms: u64,
    ) {
        if self.timer.is_none() && !self.sends.is_empty() {
            let interval_ms =
                AGE_MIN_MS.max(3000 * u64::from(settings.keep_alive_interval_seconds));
            self.timer = Some(last_block);
            timers.set(now_ms + interval_ms, ShardTimerAction::AgeSends);
        }
    }

    /// Handles the timer. Entries that still wait for their commit have had no receipts, and stay.
    pub(crate) fn age(&mut self, committed: u64) {
        if self.timer.take() <= Some(committed) {
            self.sends.age();
            self.recharge();
        }
    }
}
