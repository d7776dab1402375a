//! Applies the filters of a subscription and its consumers to the messages of one entry.

use std::borrow::Cow;

use vela_codec::entry::Entry;
use vela_codec::headers::Headers;
use vela_selector::{JmsMessageFilter, SelectorEvalBudget};

use crate::base::keys::{FilterKey, KeyedSlab};
use crate::context::settings::Settings;
use crate::subscription::ack::MAX_WORDS;
use crate::subscription::entries::batch_mask::BatchIndexBitSet;

/// Number of selector evaluation steps that count as much work as dispatching one entry.
const STEPS_OF_AN_ENTRY: usize = 32;

/// A group of consumers that have the same filter.
#[derive(Default)]
struct ConsumerFilterGroup {
    filter: JmsMessageFilter,
    consumers: usize,
    matches: BatchIndexBitSet,
}

/// The message filters of a subscription and its consumers, and their results for the last
/// evaluated entry.
#[derive(Default)]
pub(super) struct FilterEvaluator {
    own: JmsMessageFilter,
    groups: KeyedSlab<FilterKey, ConsumerFilterGroup>,
    /// The messages of the last evaluated entry that some consumer's filter matches, or that are
    /// retained for a future consumer.
    kept: BatchIndexBitSet,
}

impl FilterEvaluator {
    pub(super) fn set_own(&mut self, own: JmsMessageFilter) {
        self.own = own;
    }

    pub(super) fn own(&self) -> &JmsMessageFilter {
        &self.own
    }

    pub(super) fn find(&self, filter: &JmsMessageFilter) -> Option<FilterKey> {
        self.groups
            .iter()
            .find(|it| it.1.filter == *filter)
            .map(|it| it.0)
    }

    pub(super) fn groups(&self) -> usize {
        self.groups.len()
    }

    /// Adds a consumer, and returns its group of consumers with the same filter.
    pub(super) fn join(&mut self, filter: JmsMessageFilter) -> FilterKey {
        let group = self.find(&filter).unwrap_or_else(|| {
            self.groups.insert(ConsumerFilterGroup {
                filter,
                ..ConsumerFilterGroup::default()
            })
        });
        self.groups[group].consumers += 1;
        group
    }

    /// Removes a consumer from its group of consumers with the same filter. Returns `true` if it
    /// was the group's last.
    pub(super) fn leave(&mut self, group: FilterKey) -> bool {
        self.groups[group].consumers -= 1;
        self.groups[group].consumers == 0 && self.groups.remove(group).is_some()
    }

    /// Returns whether a group of consumers with the same filter receives batches reduced to its
    /// matching messages (excerpts).
    pub(super) fn cuts(&self, group: FilterKey) -> bool {
        let filter = &self.groups[group].filter;
        !filter.is_jms() && (filter.selects() || self.own.selects())
    }

    pub(super) fn has_selector(&self, group: FilterKey) -> bool {
        self.groups[group].filter.selects()
    }

    /// Whether consumers have selectors of their own.
    pub(super) fn divides(&self) -> bool {
        self.groups.iter().any(|it| it.1.filter.selects())
    }

    pub(super) fn selects(&self) -> bool {
        self.own.selects() || self.divides()
    }

    pub(super) fn matches(&self, group: FilterKey) -> &BatchIndexBitSet {
        &self.groups[group].matches
    }

    pub(super) fn kept(&self) -> &BatchIndexBitSet {
        &self.kept
    }

    /// The number of unacknowledged (`open`) messages that some consumer's filter matches.
    pub(super) fn wanted(&self, open: &BatchIndexBitSet) -> u32 {
        let of_word = |(index, open): (usize, &i64)| {
            let words = self
                .groups
                .iter()
                .filter_map(|it| it.1.matches.words().get(index));
            (words.fold(0, |all, it| all | it) & open).count_ones()
        };
        open.words().iter().enumerate().map(of_word).sum()
    }

    pub(super) fn bytes(&self) -> usize {
        let groups = self
            .groups
            .iter()
            .map(|it| it.1.filter.bytes() + 8 * MAX_WORDS);
        self.own.bytes()
            + groups.sum::<usize>()
            + self.groups.len() * size_of::<ConsumerFilterGroup>()
    }

    /// Evaluates the filters of the groups in `only`, or of all groups if that is empty, on an entry,
    /// and adds the cost to `work`. Returns the unpacked batch, which is empty for a non-batched
    /// message, or `None` if the entry cannot be unpacked or evaluation takes too many steps.
    pub(super) fn examine<'a>(
        &mut self,
        data: &'a [u8],
        batch: Option<u32>,
        only: &[FilterKey],
        settings: &Settings,
        work: &mut usize,
    ) -> Option<Cow<'a, [u8]>> {
        let entry = Entry::parse(data).ok()?;
        let size = Some(batch.unwrap_or(1)).filter(|it| *it as usize <= 64 * MAX_WORDS)?;
        self.kept.clear(size);
        self.groups
            .iter_mut()
            .for_each(|it| it.1.matches.clear(size));
        // A filtered batch is sent uncompressed, so it must fit into a frame.
        let room = (settings.max_message_size as usize).saturating_sub(entry.metadata?.len());
        let payload = match batch {
            Some(_) => entry.unpack_batch(room)?.0,
            None => Cow::default(),
        };
        let (mut message, mut budget, mut rest) =
            (Headers::default(), SelectorEvalBudget::default(), &*payload);
        let is_judged = (0..size).try_for_each(|index| {
            match batch {
                Some(_) => rest = message.read_batched(rest)?,
                None => message.read_entry(&entry)?,
            }
            self.judge(&message, index, only, &mut budget)
        });
        *work += (budget.used() + self.groups.len()) / STEPS_OF_AN_ENTRY + (payload.len() >> 10);
        is_judged.map(|()| payload)
    }

    fn judge(
        &mut self,
        message: &Headers<'_>,
        index: u32,
        only: &[FilterKey],
        budget: &mut SelectorEvalBudget,
    ) -> Option<()> {
        if !self.own.matches(message, budget)? {
            return Some(());
        }
        let mut is_kept = self.groups.is_empty();
        let mut ask = |group: &mut ConsumerFilterGroup| {
            let matches = group.filter.matches(message, budget)?;
            if matches {
                group.matches.insert(index);
            }
            is_kept |= matches || !group.filter.drops();
            Some(())
        };
        match only {
            [] => self.groups.iter_mut().try_for_each(|it| ask(it.1))?,
            _ => only.iter().try_for_each(|it| ask(&mut self.groups[*it]))?,
        }
        if is_kept {
            self.kept.insert(index);
        }
        Some(())
    }
}
