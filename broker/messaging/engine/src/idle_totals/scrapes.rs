//! Makes a scrape count each topic once. It goes over the loaded topics by name, a page in each turn, and ends with the sums of
//! the idle ones. A topic that is unloaded behind it would count twice, and one that is loaded there not at all.

use std::collections::BTreeMap;

use super::Sums;
use crate::name::split_stored;

/// Scrapes that a shard follows at a time. Nothing says that one was abandoned, so newer ones push it out.
const SCRAPES: usize = 4;

/// What a scrape has to add to the sums of idle topics, by namespace.
pub(crate) type Corrections = BTreeMap<String, Sums<i64>>;

/// The scrapes that are between two pages, each with the name at which it continues.
#[derive(Debug, Default)]
pub(crate) struct Scrapes(Vec<(String, Corrections)>);

impl Scrapes {
    pub(crate) fn pause(&mut self, at: &str, corrections: Corrections) {
        if self.0.len() == SCRAPES {
            self.0.remove(0);
        }
        self.0.push((at.to_owned(), corrections));
    }

    pub(crate) fn resume(&mut self, at: &str) -> Corrections {
        let found = self.0.iter().rposition(|(next, _)| next == at);
        found.map_or_else(Corrections::new, |index| self.0.remove(index).1)
    }

    /// The sums have changed by `sign` times the share of a topic. The scrapes that have passed its name take that back.
    pub(super) fn note(&mut self, topic: &str, share: Sums, sign: i64) {
        for (_, corrections) in self.0.iter_mut().filter(|(next, _)| topic < next.as_str()) {
            let namespace = split_stored(topic).0;
            let sums = corrections.entry(namespace.to_owned()).or_default();
            for (sum, own) in sums.iter_mut().zip(share) {
                *sum = sum.saturating_sub(own.cast_signed().saturating_mul(sign));
            }
            if *sums == Sums::<i64>::default() {
                corrections.remove(namespace);
            }
        }
    }
}
