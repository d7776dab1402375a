//! Tests of a consumer whose messages are reserved by its own transactions or by other consumers'.

use proptest::prelude::*;
use vela_proto::command_ack::AckType;

use super::build;
use super::*;
use crate::core::TransactionId;

const SIZE: u32 = 4;

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    /// Other consumers' transactions reserve and release messages of a batch, so each delivery can
    /// have any subset of it. In each round, the application acknowledges some of its messages.
    #[test]
    fn a_message_is_skipped_only_if_the_application_has_acknowledged_it(
        batch_index_ack: bool,
        rounds in prop::collection::vec((1..1_i64 << SIZE, 0..1_i64 << SIZE), 1..6),
    ) {
        let mut bench = Bench::new(|c| (c.batch_index_ack, c.ack_group_time) = (batch_index_ack, 0));
        let mut acknowledged = 0;
        for (delivered, chosen) in rounds {
            bench.deliver(0, build::batch(SIZE), |it| it.ack_set = vec![delivered]).unwrap();
            let mut received = 0;
            for message in bench.take_all() {
                let bit = 1 << message.id.batch_index;
                received |= bit;
                if chosen & bit != 0 {
                    bench.ack(&message.id, None);
                }
            }
            prop_assert_eq!(received & !acknowledged, delivered & !acknowledged);
            acknowledged |= received & chosen;
            for (_, left) in bench.acked() {
                let left = left.first().copied().unwrap_or(0);
                prop_assert_eq!(delivered & !left & !acknowledged, 0);
            }
        }
    }
}

#[test]
fn a_cumulative_acknowledgment_drops_the_queued_copies_that_it_covers() {
    let mut bench = Bench::new(|c| c.subscription_type = SubscriptionType::Exclusive);
    let deliver = |bench: &mut Bench| {
        bench.deliver(0, build::single("x"), |_| {}).unwrap();
        bench.deliver(1, build::batch(2), |_| {}).unwrap();
    };
    deliver(&mut bench);
    let last = bench.take_all()[1].id;
    bench.consumer.detached(0, Detached::ConnectionLost);
    bench.subscribe();
    deliver(&mut bench);
    let transaction = TransactionId {
        coordinator: 0,
        number: 1,
    };
    let (how, consumer) = ((transaction, AckType::Cumulative), &mut bench.consumer);
    consumer.acknowledge_in_transaction(0, how, &[last], 1, &mut bench.wire);
    let ack = bench.sent(Type::Ack).pop().unwrap().ack.unwrap();
    bench.reply(ack.request_id.unwrap(), Ok(success()));
    let received = bench.take_all();
    let ids = received.iter().map(|it| (it.id.entry, it.id.batch_index));
    assert_eq!(ids.collect::<Vec<_>>(), [(1, 1)]);
}
