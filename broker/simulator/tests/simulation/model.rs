//! A model of what the simulated clients know, which determines what the broker is allowed to do.

use std::collections::{BTreeMap, BTreeSet};

/// A message position: ledger id and entry id.
pub type At = (u64, u64);

/// One SEND.
#[derive(Debug, Clone)]
pub struct Sent {
    pub topic: usize,
    /// Identifies the opened producer that sent the message.
    pub stream: u64,
    pub batch: Option<i32>,
    /// The earliest time of delivery, where messages are delayed; 0 = at once.
    pub due: u64,
    /// Whether the receipt has arrived, so that the message must never be lost.
    pub receipt: bool,
    /// Whether the SEND was rejected, so that the message must never be delivered.
    pub refused: bool,
    pub at: Option<At>,
}

/// Everything published, by the number in its payload.
#[derive(Debug, Default)]
pub struct Published {
    pub sent: Vec<Sent>,
    by_place: BTreeMap<(usize, At), u64>,
    by_stream: BTreeMap<(u64, u64), At>,
}

impl Published {
    /// Records a new SEND, and returns its number.
    pub fn send(&mut self, topic: usize, stream: u64, batch: Option<i32>, due: u64) -> u64 {
        self.sent.push(Sent {
            topic,
            stream,
            batch,
            due,
            receipt: false,
            refused: false,
            at: None,
        });
        self.sent.len() as u64 - 1
    }

    /// Checks the position in a receipt or a delivery: it never changes, is unique, and follows the producer's order.
    pub fn seen(&mut self, number: u64, topic: usize, at: At) {
        let sent = self
            .sent
            .get_mut(number as usize)
            .unwrap_or_else(|| panic!("message {number} was never published"));
        assert_eq!(sent.topic, topic, "message {number} is in another topic");
        assert!(!sent.refused, "message {number} was refused and is there");
        match sent.at {
            Some(before) => assert_eq!(before, at, "message {number} is in two places"),
            None => sent.at = Some(at),
        }
        let stream = sent.stream;
        let other = *self.by_place.entry((topic, at)).or_insert(number);
        assert_eq!(other, number, "two messages at {at:?}");
        self.by_stream.insert((stream, number), at);
        let before = self
            .by_stream
            .range((stream, 0)..(stream, number))
            .next_back();
        let behind = self
            .by_stream
            .range((stream, number + 1)..(stream, u64::MAX))
            .next();
        assert!(
            before.is_none_or(|(_, place)| *place < at),
            "message {number} stands before an earlier one of its producer"
        );
        assert!(
            behind.is_none_or(|(_, place)| at < *place),
            "message {number} stands behind a later one of its producer"
        );
    }
}

/// Keys that messages are published under.
const KEYS: u64 = 7;

/// The key of a message.
pub fn key_of(number: u64) -> String {
    format!("key-{}", number % KEYS)
}

/// The clients' model of the keys of a Key_Shared subscription.
#[derive(Debug, Default)]
pub struct Keys {
    /// Whether a key is withheld from a new consumer until its previous consumer has acknowledged
    /// its messages.
    pub ordered: bool,
    /// The consumer that holds each message: received, and neither acknowledged nor negatively acknowledged.
    in_hand: BTreeMap<At, (u64, String)>,
    /// The last message of each key that was delivered for the first time.
    last: BTreeMap<String, At>,
}

impl Keys {
    pub fn new(ordered: bool) -> Keys {
        Keys {
            ordered,
            ..Keys::default()
        }
    }

    /// Checks and records a delivery. `first` means that the message is delivered for the first
    /// time, and so must be in key order.
    fn delivery(&mut self, number: u64, at: At, consumer: u64, first: bool, name: &str) {
        let key = key_of(number);
        if self.ordered {
            let other = self
                .in_hand
                .iter()
                .find(|(_, (holder, of))| *holder != consumer && *of == key);
            assert!(
                other.is_none(),
                "{consumer} gets {at:?} of {key} on {name} while another has {other:?}"
            );
            let last = self.last.get(&key);
            assert!(
                !first || last.is_none_or(|last| *last < at),
                "{at:?} of {key} comes behind {last:?} on {name}"
            );
        }
        if first {
            self.last.insert(key.clone(), at);
        }
        self.in_hand.insert(at, (consumer, key));
    }

    /// Returns whether a message may have to wait until other messages of its key are acknowledged.
    pub fn may_drain(&self, number: u64) -> bool {
        let key = key_of(number);
        self.ordered && self.in_hand.values().any(|(_, of)| *of == key)
    }

    /// No consumer holds a message.
    pub fn are_free(&self) -> bool {
        self.in_hand.is_empty()
    }
}

/// The clients' model of a subscription.
#[derive(Debug, Default)]
pub struct Sub {
    pub topic: usize,
    pub name: String,
    pub shared: bool,
    /// Set if the subscription is Key_Shared; `shared` is then true too.
    pub keys: Option<Keys>,
    /// Whether the subscription is Failover, where the next active consumer receives the previous
    /// one's unacknowledged messages again.
    pub failover: bool,
    /// For Failover: the entries known to be acknowledged when the simulation was last idle. Later
    /// acknowledgments may race with deliveries to another consumer.
    pub rested: BTreeSet<At>,
    pub rested_upto: Option<At>,
    /// The entries known to be acknowledged: an ACK_RESPONSE arrived, and no SEEK was sent since.
    pub acked: BTreeSet<At>,
    /// The position up to which all entries are known to be acknowledged.
    pub acked_upto: Option<At>,
    /// The unacknowledged messages of partly acknowledged batches, as far as they are known.
    pub open: BTreeMap<At, u64>,
    /// The consumer that holds each entry that was delivered and has no reason yet to be
    /// redelivered.
    pub held: BTreeMap<At, u64>,
    /// The messages that were delivered at least once, to any consumer.
    pub delivered: BTreeSet<u64>,
    /// The entries that any sent ACK covered in full, whatever its outcome, and (`ever_acked_upto`)
    /// the highest cumulative ACK sent.
    pub ever_acked: BTreeSet<At>,
    pub ever_acked_upto: Option<At>,
    /// Whether a SEEK was sent. Deliveries that race with it make the entries' holders unknown
    /// until the next restart.
    pub holders_unknown: bool,
    /// The number of SEEKs sent.
    pub seeks: u64,
    /// The number of SEEKs that may still take effect.
    pub seeks_open: u32,
    /// Until the world is next idle, any message may be delivered twice.
    pub loose: bool,
    /// Consumers with a key up to this one may still receive messages that were sent to them before
    /// a SEEK.
    pub sought_key: u64,
    /// A SEEK may have skipped the positions below `skipped` and the message numbers below
    /// `skipped_numbers`.
    pub skipped: At,
    pub skipped_numbers: u64,
}

impl Sub {
    /// Checks and records the delivery of an entry to `consumer`.
    pub fn delivery(&mut self, number: u64, at: At, consumer: u64, open: u64, delayed: bool) {
        if self.loose && consumer <= self.sought_key {
            // In flight since before the SEEK: another consumer may have acknowledged the entry meanwhile.
            self.held.entry(at).or_insert(consumer);
            self.delivered.insert(number);
            return;
        }

        if self.failover {
            assert!(
                !self.rested.contains(&at) && self.rested_upto.is_none_or(|upto| at > upto),
                "{at:?} was acknowledged on {} and comes again",
                self.name
            );
            self.held.insert(at, consumer);
            self.delivered.insert(number);
            return;
        }
        assert!(
            !self.acked.contains(&at),
            "{at:?} was acknowledged on {} and comes again",
            self.name
        );
        assert!(
            self.acked_upto.is_none_or(|upto| at > upto),
            "{at:?} was acknowledged cumulatively on {} and comes again",
            self.name
        );
        if let Some(left) = self.open.get(&at) {
            assert_eq!(
                open & !left,
                0,
                "acknowledged messages of batch {at:?} on {} come again: {open:b} of {left:b}",
                self.name
            );
        }
        let holder = self.held.insert(at, consumer);
        assert!(
            self.loose || holder.is_none(),
            "{at:?} comes twice on {}: {holder:?} holds it, {consumer} got it",
            self.name
        );
        let first = self.delivered.insert(number);
        if let Some(keys) = self.keys.as_mut().filter(|_| !self.loose) {
            keys.delivery(number, at, consumer, first && !delayed, &self.name);
        }
    }

    /// A consumer no longer holds a message: it acknowledged it, or requested redelivery.
    pub fn let_go(&mut self, at: At) {
        if let Some(keys) = &mut self.keys {
            keys.in_hand.remove(&at);
        }
    }

    /// A consumer was closed.
    pub fn left(&mut self, consumer: u64) {
        self.held.retain(|_, holder| *holder != consumer);
        if let Some(keys) = &mut self.keys {
            keys.in_hand.retain(|_, (holder, _)| *holder != consumer);
        }
    }

    /// Records that a SEEK to position `to` was sent; `None` is a seek by time.
    pub fn seek(&mut self, to: Option<At>, published: u64, newest_key: u64) {
        self.sought_key = newest_key;
        self.holders_unknown = true;
        self.seeks += 1;
        self.seeks_open += 1;
        self.loose = true;
        self.held.clear();
        if let Some(keys) = &mut self.keys {
            keys.in_hand.clear();
            keys.last.clear();
        }
        let to = match to {
            Some(to) => {
                self.skipped = self.skipped.max(to);
                to
            }
            None => {
                self.skipped_numbers = published;
                (0, 0)
            }
        };
        self.acked.retain(|at| *at < to);
        self.open.retain(|at, _| *at < to);
        if self.acked_upto.is_some_and(|upto| upto >= to) {
            self.acked_upto = None;
        }
        self.rested.retain(|at| *at < to);
        if self.rested_upto.is_some_and(|upto| upto >= to) {
            self.rested_upto = None;
        }
    }

    /// Updates the model when the simulation is idle and nothing is in flight.
    pub fn at_rest(&mut self) {
        if self.failover {
            self.rested.clone_from(&self.acked);
            self.rested_upto = self.acked_upto;
        }
    }

    /// Whether this entry is neither held nor acknowledged, so that a consumer with credit must receive it.
    pub fn is_loose_end(&self, number: u64, at: At) -> bool {
        let acked =
            self.ever_acked.contains(&at) || self.ever_acked_upto.is_some_and(|upto| at <= upto);
        !acked
            && !self.held.contains_key(&at)
            && at >= self.skipped
            && number >= self.skipped_numbers
    }

    /// Whether this message must have been delivered once the world is idle.
    pub fn owed(&self, number: u64, at: At) -> bool {
        !self.delivered.contains(&number) && at >= self.skipped && number >= self.skipped_numbers
    }
}
