//! Other features on a compacted topic. The backlog is part of the log, whereas a subscription
//! loses access to the compacted view only through its consumer's acknowledgments, a seek, or
//! clearing the backlog.

use vela_engine::admin::{BacklogQuotaKind, CursorResetTarget};
use vela_log::Position;

use super::*;
use crate::quotas::quota;

const KEYS: [&str; 5] = ["a=1", "b=1", "c=1", "d=1", "e=1"];

/// A way to empty a backlog without the consumer's acknowledgments.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
enum Drain {
    Ttl,
    EvictionByAge,
    EvictionBySize,
    ExpireMessages,
}

const DRAINS: [Drain; 4] = [
    Drain::Ttl,
    Drain::EvictionByAge,
    Drain::EvictionBySize,
    Drain::ExpireMessages,
];

impl Table {
    /// [`KEYS`] are compacted, with removed entries among them. With `kept` the subscription `s` retains their ledgers;
    /// otherwise it is created after their deletion. The log also has `z=1`, which is not compacted.
    fn compacted(kept: bool) -> Table {
        let mut config = small();
        let settings = &mut config.settings;
        settings.managed_ledger_max_entries_per_ledger = 1;
        settings.message_expiry_check_interval_ms = 1000;
        settings.backlog_quota_check_interval_ms = Some(1000);
        settings.keep_alive_interval_seconds = 0;
        let mut table = Table::new(config);
        if kept {
            table.subscribe(true, None);
            table.close();
        }
        table.publish("a=0 a=1 b=1 x=1 c=1 d=1 x= e=1");
        table.compact();
        table.publish("z=1");
        assert_eq!(table.internal().entries, if kept { 9 } else { 1 });
        table.subscribe(true, None);
        table.close();
        table
    }

    fn ask_subscription(&mut self, request: SubscriptionRequest) {
        let name = "s".into();
        let answer = self.ask(TopicRequest::Subscription { name, request });
        assert!(matches!(answer, AdminResponse::Done), "{answer:?}");
    }

    fn backlog(&mut self) -> (u64, u64) {
        let sub = &self.world.stats(&self.topic).subscriptions["s"];
        (sub.backlog, sub.backlog_size)
    }

    fn drain(&mut self, how: Drain) {
        const EVICT: &str = "consumer_backlog_eviction";
        let policy = match how {
            Drain::Ttl => r#"{"message_ttl_in_seconds":1}"#.into(),
            Drain::EvictionByAge => quota(BacklogQuotaKind::Age, 1, EVICT),
            Drain::EvictionBySize => quota(BacklogQuotaKind::Size, 1, EVICT),
            Drain::ExpireMessages => "{}".into(),
        };
        self.world.apply_metadata(NAMESPACE, &policy);
        self.world.pass(3000, 500);
        self.world.apply_metadata(NAMESPACE, "{}");
        if how == Drain::ExpireMessages {
            self.ask_subscription(SubscriptionRequest::ExpireBefore(self.world.now.wall_ms));
        }
        assert_eq!(self.backlog(), (0, 0), "{how:?}");
    }

    /// Crashes the broker, and returns the messages that a `readCompacted` consumer of `s` then
    /// receives.
    fn after_crash(&mut self) -> Vec<DeliveredTestMessage> {
        self.crash(|_, _| TornWrite::Nothing);
        self.subscribe(true, None);
        self.receive(1000)
    }

    fn subscribe_to_the_log(&mut self) {
        self.client
            .subscribe(&mut self.world, &self.topic, "s", false, CONSUMER);
    }

    /// The last message id and the mark-delete position that the consumer receives.
    fn last_message_id(&mut self) -> (Position, Position) {
        let answer = self.client.last_message_id(&mut self.world, CONSUMER, 0);
        let mark_delete = answer.consumer_mark_delete_position.as_ref();
        let mark_delete = mark_delete.map_or(Position::EARLIEST, position);
        (position(&answer.last_message_id), mark_delete)
    }

    fn position_of(&self, text: &str) -> Position {
        let message = self.published.iter().find(|each| each.3 == text).unwrap();
        position(&say::id(message.0, message.1))
    }
}

fn position(id: &MessageIdData) -> Position {
    Position::new(id.ledger_id as i64, id.entry_id as i64)
}

fn texts(got: &[DeliveredTestMessage]) -> Vec<String> {
    got.iter().map(DeliveredTestMessage::text).collect()
}

#[test]
fn an_emptied_backlog_leaves_the_view_to_a_subscription_without_a_consumer() {
    for (how, kept) in DRAINS
        .into_iter()
        .flat_map(|how| [(how, false), (how, true)])
    {
        println!("{how:?}, kept: {kept}");
        let mut table = Table::compacted(kept);
        table.drain(how);
        assert_eq!(table.internal().entries, 1, "old ledgers go");
        let got = table.after_crash();
        assert_eq!(texts(&got), KEYS);
        table.ack(got[0].id());
        table.ack(got[2].id());
        assert_eq!(texts(&table.after_crash()), ["b=1", "d=1", "e=1"]);
        let cumulative = vec![got[3].id()];
        table
            .client
            .ack(&mut table.world, CONSUMER, cumulative, true);
        assert_eq!(texts(&table.after_crash()), ["e=1"]);
        table.ack(got[4].id());
        assert!(table.after_crash().is_empty());
    }
}

#[test]
fn a_consumer_and_a_reader_in_the_middle_of_the_view_read_on() {
    for how in [Drain::Ttl, Drain::EvictionByAge, Drain::EvictionBySize] {
        for (kept, durable) in [(false, false), (false, true), (true, false), (true, true)] {
            println!("{how:?}, kept: {kept}, durable: {durable}");
            let mut table = Table::compacted(kept);
            table.subscribe(durable, None);
            let got = table.receive(2);
            table.ack(got[1].id());
            table.drain(how);
            let mut rest = table.texts();
            if !durable {
                assert_eq!(rest.pop().unwrap(), "z=1", "readers have no backlog");
            }
            assert_eq!(rest, KEYS[2..]);
            if durable {
                assert_eq!(texts(&table.after_crash()), ["a=1", "c=1", "d=1", "e=1"]);
            }
        }
    }
}

#[test]
fn a_consumer_of_the_log_gets_nothing_that_has_expired() {
    for how in DRAINS {
        let mut table = Table::compacted(true);
        table.drain(how);
        table.publish("y=1");
        table.subscribe_to_the_log();
        let got = table.receive(1000);
        assert_eq!(texts(&got), ["y=1"], "{how:?}");
        table.ack(got[0].id());
        assert!(table.after_crash().is_empty(), "{how:?}");
    }
}

#[test]
fn an_acknowledgment_after_the_view_takes_nothing_of_it() {
    for drains in [false, true] {
        let mut table = Table::compacted(false);
        if drains {
            table.drain(Drain::Ttl);
            table.publish("y=1");
        }
        table.subscribe(true, None);
        let got = table.receive(1000);
        table.ack(got[5].id());
        assert_eq!(texts(&table.after_crash()), KEYS);
        got[..5].iter().for_each(|got| table.ack(got.id()));
        assert_eq!(table.backlog(), (0, 0));
        table.compact();
        assert!(table.after_crash().is_empty());
    }
}

#[test]
fn a_skip_takes_entries_of_the_backlog_only() {
    let mut table = Table::compacted(false);
    table.publish("y=1");
    table.ask_subscription(SubscriptionRequest::Skip(1));
    assert_eq!(table.backlog().0, 1);
    table.compact();
    assert_eq!(texts(&table.after_crash()), [&KEYS[..], &["y=1"]].concat());

    let mut table = Table::compacted(true);
    table.ask_subscription(SubscriptionRequest::Skip(3));
    assert_eq!(table.backlog().0, 6);
    assert_eq!(texts(&table.after_crash()), ["c=1", "d=1", "e=1", "z=1"]);
}

#[test]
fn clearing_the_backlog_and_truncating_take_the_view_too() {
    for (case, drains) in (0..3).flat_map(|case| [(case, false), (case, true)]) {
        let mut table = Table::compacted(false);
        if drains {
            table.drain(Drain::Ttl);
        }
        match case {
            0 => table.ask_subscription(SubscriptionRequest::SkipAll),
            1 => assert!(matches!(
                table.ask(TopicRequest::ClearBacklog),
                AdminResponse::Done
            )),
            _ => assert!(matches!(
                table.ask(TopicRequest::Truncate),
                AdminResponse::Done
            )),
        }
        assert!(table.after_crash().is_empty(), "{case} {drains}");
        table.close();
        assert_eq!(table.view().len(), if case < 2 { 6 } else { 0 });
    }
}

#[test]
fn ids_and_times_find_entries_that_only_the_view_holds() {
    let mut table = Table::compacted(false);
    table.drain(Drain::Ttl);
    let first = table.position_of("a=1");
    let answer = table.ask(TopicRequest::MessageIdByTime(1));
    assert!(matches!(answer, AdminResponse::Id { position, .. } if position == first));
    for (excluded, first) in [(false, "c=1"), (true, "d=1")] {
        table.ask_subscription(SubscriptionRequest::ResetTo(CursorResetTarget {
            position: table.position_of("c=1"),
            batch_index: -1,
            excluded,
        }));
        assert_eq!(table.after_crash()[0].text(), first);
        table.close();
    }
}

#[test]
fn the_last_message_id_agrees_with_what_is_left_to_read() {
    let mut table = Table::compacted(false);
    table.drain(Drain::Ttl);
    table.publish("z=");
    table.compact();
    table.world.pass(5 * 3_600_000, 600_000);
    table.drain(Drain::Ttl);
    assert_eq!(table.internal().entries, 0);
    let end = table.position_of("e=1");
    table.subscribe(true, None);
    let (last, mark_delete) = table.last_message_id();
    assert!(last == end && mark_delete < table.position_of("a=1"));
    table.close();
    // A client with an inclusive start position reads the last value, provided that its position is
    // not past that value.
    let request = table.client.request();
    let at_the_end = CommandSubscribe {
        durable: Some(false),
        read_compacted: Some(true),
        initial_position: None,
        ..say::subscribe(&table.topic, "reader", false, CONSUMER, request)
    };
    table.client.subscribe_with(&mut table.world, at_the_end);
    assert_eq!(table.last_message_id(), (end, end));
}

#[test]
fn a_terminated_topic_ends_after_the_view_though_the_backlog_is_empty() {
    let mut table = Table::compacted(false);
    table.drain(Drain::Ttl);
    table.world.terminate(&table.topic).unwrap().unwrap();
    table.client.expect(&mut table.world, Type::CloseProducer);
    table.subscribe(true, None);
    let got = table.receive(1000);
    table.client.expect_silence(&mut table.world);
    let last = vec![got[4].id()];
    table.client.ack(&mut table.world, CONSUMER, last, true);
    table
        .client
        .expect(&mut table.world, Type::ReachedEndOfTopic);
}

#[test]
fn reading_the_view_without_acknowledging_leaves_the_log_to_the_next_consumer() {
    let mut table = Table::compacted(true);
    table.subscribe(true, None);
    assert_eq!(table.texts().len(), 6);
    table.close();
    table.subscribe_to_the_log();
    assert_eq!(table.texts().len(), 9);
}

#[test]
fn a_marker_after_the_view_takes_nothing_of_it() {
    let mut table = Table::of("a=1 b=1");
    table.compact();
    let marker = MessageMetadata {
        marker_type: Some(10),
        ..Default::default()
    };
    table.send(marker, b"");
    table.subscribe(true, None);
    assert_eq!(table.texts(), ["a=1", "b=1"]);
    let got = table.after_crash();
    assert_eq!(texts(&got), ["a=1", "b=1"]);
    got.iter().for_each(|got| table.ack(got.id()));
    assert_eq!(table.backlog(), (0, 0));
}
