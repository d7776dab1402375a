//! Compares a response of the broker under test with the recorded one. They must be equal, except
//! for the values in `CHOSEN` and the deliberate differences in `DIFFERENCES`.

use std::collections::{BTreeMap, BTreeSet};

use vela_codec::proto::base_command::Type;
use vela_codec::proto::{BaseCommand, MessageIdData};
use vela_log::Position;

use super::recording::{Content, Wire, position};

/// Erases values from a command.
type LeaveOut = fn(&mut BaseCommand);

/// Values that each broker, or each run, chooses for itself. The presence of the field is still compared.
const CHOSEN: &[(&str, LeaveOut)] = &[
    (
        "ledgers and entries (their relation is compared apart)",
        |c| {
            for id in ids(c) {
                (id.ledger_id, id.entry_id) = (0, 0);
            }
        },
    ),
    ("names of producers that the broker names (likewise)", |c| {
        if let Some(success) = &mut c.producer_success {
            success.producer_name.clear();
        }
    }),
    ("texts for people", |c| {
        if let Some(error) = &mut c.error {
            error.message.clear();
        }
        for text in [
            c.partition_metadata_response
                .as_mut()
                .and_then(|r| r.message.as_mut()),
            c.lookup_topic_response
                .as_mut()
                .and_then(|r| r.message.as_mut()),
            c.ack_response.as_mut().and_then(|r| r.message.as_mut()),
        ]
        .into_iter()
        .flatten()
        {
            text.clear();
        }
    }),
    ("when a segment was made, which nobody looks at", |c| {
        let update = c.scalable_topic_update.as_mut();
        for segment in update
            .and_then(|update| update.dag.as_mut())
            .map_or(&mut [][..], |dag| &mut dag.segments[..])
        {
            segment.created_at_ms = 0;
        }
    }),
    ("the broker's version and address", |c| {
        if let Some(connected) = &mut c.connected {
            connected.server_version.clear();
        }
        if let Some(url) = c
            .lookup_topic_response
            .as_mut()
            .and_then(|r| r.broker_service_url.as_mut())
        {
            url.clear();
        }
    }),
];

/// A deliberate difference between Vela's response and the recorded broker's.
pub struct Difference {
    pub what: &'static str,
    pub reason: &'static str,
    /// Erases the difference from both commands; true if it was present. Other differences in the field remain.
    take: fn(recorded: &mut BaseCommand, ours: &mut BaseCommand, content: Option<&Content>) -> bool,
}

pub const DIFFERENCES: &[Difference] = &[
    Difference {
        what: "MESSAGE carries message_permits",
        reason: "PIP-491: the broker says what a delivery costs, so that both sides count alike; clients that do not know it skip it",
        take: |recorded, ours, content| {
            let (Some(recorded), Some(ours)) = (&recorded.message, &mut ours.message) else {
                return false;
            };
            let messages = content.map_or(1, |c| c.metadata.num_messages_in_batch.unwrap_or(1));
            let expected = match recorded.ack_set.as_slice() {
                [] => messages as u32,
                set => set.iter().map(|word| word.count_ones()).sum(),
            };
            recorded.message_permits.is_none()
                && ours
                    .message_permits
                    .take_if(|permits| *permits == expected)
                    .is_some()
        },
    },
    Difference {
        what: "LOOKUP_RESPONSE sends the client to the address in it, if the broker was given one",
        reason: "the recorded broker was at a loopback address, which it knew not to be for others",
        take: |recorded, ours, _| {
            let (Some(recorded), Some(ours)) = (
                &recorded.lookup_topic_response,
                &mut ours.lookup_topic_response,
            ) else {
                return false;
            };
            let found = recorded.proxy_through_service_url == Some(true)
                && ours.proxy_through_service_url == Some(false)
                && ours.broker_service_url.as_deref() == Some("pulsar://broker.example:6650");
            if found {
                ours.proxy_through_service_url = Some(true);
            }
            found
        },
    },
    Difference {
        what: "a request to redeliver everything raises no redelivery count",
        reason: "prefetched messages would become dead letters untried; the one recorded request concerns the rest of a batch",
        take: |recorded, ours, _| {
            let (Some(recorded), Some(ours)) = (&mut recorded.message, &ours.message) else {
                return false;
            };
            let is_uncounted = ours.redelivery_count.is_none() && !ours.ack_set.is_empty();
            let count = &mut recorded.redelivery_count;
            count.take_if(|it| *it == 1 && is_uncounted).is_some()
        },
    },
    Difference {
        what: "no PING to the holder of a subscription on the connection that asks for it",
        reason: "the PING finds out whether the holder is gone; what just came from its connection says that it is not",
        take: |recorded, ours, _| recorded.ping.is_some() && *ours == BaseCommand::default(),
    },
];

/// Returns every message id in a response.
fn ids(command: &mut BaseCommand) -> Vec<&mut MessageIdData> {
    let BaseCommand {
        send_receipt,
        message,
        get_last_message_id_response,
        ..
    } = command;
    let last = get_last_message_id_response.as_mut().map(|response| {
        [
            Some(&mut response.last_message_id),
            response.consumer_mark_delete_position.as_mut(),
        ]
    });
    [
        send_receipt.as_mut().and_then(|c| c.message_id.as_mut()),
        message.as_mut().map(|c| &mut c.message_id),
    ]
    .into_iter()
    .chain(last.into_iter().flatten())
    .flatten()
    .collect()
}

/// Maps the recorded broker's ids and names to Vela's, learned from the responses.
#[derive(Default)]
pub struct Names {
    /// Maps the recorded broker's ledger ids to Vela's.
    ledgers: BTreeMap<i64, i64>,
    /// Maps the recorded broker's producer names to Vela's.
    producers: BTreeMap<String, String>,
    /// The deliberate differences that have occurred, by [`Difference::what`].
    pub met: BTreeSet<&'static str>,
}

impl Names {
    /// Each recorded ledger corresponds to exactly one ledger of Vela.
    fn ledger(&mut self, recorded: i64, ours: i64) {
        let known = *self.ledgers.entry(recorded).or_insert(ours);
        assert_eq!(
            known, ours,
            "entries of one recorded ledger, {recorded}, are in two ledgers here"
        );
    }

    pub fn position(&mut self, recorded: Position, ours: Position) {
        if recorded.ledger < 0 {
            assert_eq!(ours, recorded, "a position that means no entry");
            return;
        }
        self.ledger(recorded.ledger, ours.ledger);
        assert_eq!(
            ours.entry, recorded.entry,
            "the entry in its ledger (recorded {recorded:?})"
        );
    }

    pub fn producer(&mut self, recorded: &str, ours: &str) {
        let known = self
            .producers
            .entry(recorded.to_owned())
            .or_insert_with(|| ours.to_owned());
        assert_eq!(known, ours, "one producer has two names");
    }

    /// Translates a recorded message id to Vela's. Special ids that name no entry are left
    /// unchanged.
    pub fn translate(&self, id: &mut MessageIdData) {
        let ledger = id.ledger_id as i64;
        if ledger >= 0 {
            let ours = self.ledgers.get(&ledger);
            id.ledger_id = *ours.expect("a ledger that the broker has told of") as u64;
        }
    }

    /// A recorded producer name as this broker knows it.
    pub fn translate_name(&self, name: &mut String) {
        *name = self
            .producers
            .get(name)
            .expect("a producer that is open")
            .clone();
    }

    /// Asserts that Vela's omission of a recorded frame is a listed deliberate difference.
    pub fn not_said(&mut self, recorded: &Wire) {
        let (mut theirs, mut nothing) = (recorded.command.clone(), BaseCommand::default());
        let difference = DIFFERENCES
            .iter()
            .find(|d| (d.take)(&mut theirs, &mut nothing, None))
            .unwrap_or_else(|| panic!("not said: {}", set_fields(&recorded.command)));
        self.met.insert(difference.what);
    }

    /// Compares an answer with the recorded one.
    pub fn compare(&mut self, recorded: &Wire, ours: &Wire) {
        let (mut theirs, mut mine) = (recorded.command.clone(), ours.command.clone());
        let (their_ids, my_ids) = (ids(&mut theirs), ids(&mut mine));
        if their_ids.len() == my_ids.len() {
            for (theirs, mine) in their_ids.into_iter().zip(my_ids) {
                self.position(position(theirs), position(mine));
            }
        }
        if let (Some(theirs), Some(mine)) = (&theirs.producer_success, &mine.producer_success) {
            self.producer(&theirs.producer_name, &mine.producer_name);
        }
        for difference in DIFFERENCES {
            if (difference.take)(&mut theirs, &mut mine, recorded.content.as_ref()) {
                self.met.insert(difference.what);
            }
        }
        for (_, leave_out) in CHOSEN {
            leave_out(&mut theirs);
            leave_out(&mut mine);
        }
        assert!(
            theirs == mine,
            "the answers differ\nrecorded: {}\nours:     {}",
            set_fields(&theirs),
            set_fields(&mine)
        );
        let expected = recorded.content.clone().map(|mut content| {
            self.translate_name(&mut content.metadata.producer_name);
            content
        });
        assert_eq!(
            expected, ours.content,
            "the message is not the one published"
        );
    }
}

/// Formats a command with only the fields that are set.
pub fn set_fields(command: &BaseCommand) -> String {
    let kind = Type::try_from(command.r#type).map_or("?", |kind| kind.as_str_name());
    let text = format!("{command:#?}");
    let set: Vec<&str> = text
        .lines()
        .map(str::trim)
        .filter(|field| !field.ends_with(": None,"))
        .collect();
    format!("{kind} {}", set.join(" "))
}
