//! An ACK with many message ids has the same effect as acknowledging each id separately, whatever
//! their order and whichever consumers hold them.

use std::collections::BTreeSet;

use vela_proto::command_subscribe::SubType;
use vela_simulator::World;
use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::rng::Rng;

const ENTRIES: u64 = 300;

/// Returns entry numbers in random order from a few ranges, which may overlap each other, earlier
/// ACKs and ledger boundaries.
fn some_runs(rng: &mut Rng) -> Vec<u64> {
    let mut numbers = Vec::new();
    for _ in 0..=rng.below(3) {
        let first = rng.below(ENTRIES + 60).saturating_sub(60);
        numbers.extend(first..ENTRIES.min(first + 1 + rng.below(80)));
    }
    for last in 1..numbers.len() {
        numbers.swap(last, rng.below(last as u64 + 1) as usize);
    }
    numbers
}

fn acknowledge_runs_and_crash(kind: SubType, seed: u64) {
    let mut rng = Rng::new(seed);
    let world = World::with_settings(|it| it.managed_ledger_max_entries_per_ledger = 110);
    let (mut world, topic, mut client) = world.with_producer(0);
    client.join(&mut world, &topic, kind, 7, "a");
    client.flow(&mut world, 7, 90);
    if kind != SubType::Exclusive {
        client.join(&mut world, &topic, kind, 8, "b");
        client.flow(&mut world, 8, 90);
    }
    // Later entries are acknowledged before their delivery, some while they wait for their key's consumer.
    let ids: Vec<_> = (0..ENTRIES)
        .map(|n| client.publish(&mut world, 1, n, &n.to_string()))
        .map(|(_, ledger, entry)| say::id(ledger, entry))
        .collect();
    let mut left: BTreeSet<u64> = (0..ENTRIES).collect();
    for _ in 0..4 {
        let numbers = some_runs(&mut rng);
        left.retain(|n| !numbers.contains(n));
        let acked = numbers.iter().map(|n| ids[*n as usize].clone()).collect();
        client.ack(&mut world, 7, acked, false);
    }
    let numbers = |texts: Vec<String>| texts.into_iter().map(|text| text.parse::<u64>().unwrap());
    let before: BTreeSet<u64> = numbers(client.texts(&mut world)).collect();
    client.flow(&mut world, 7, 1000);
    client.flow(&mut world, 8, 1000);
    let mut after: Vec<u64> = numbers(client.texts(&mut world)).collect();
    after.sort_unstable();
    let undelivered: Vec<u64> = left.difference(&before).copied().collect();
    assert_eq!(after, undelivered, "{kind:?}, seed {seed}");

    world.restart_or_crash(false);
    let mut client = ScriptedClient::connect(&mut world, 0);
    client.join(&mut world, &topic, kind, 7, "a");
    let again: Vec<u64> = numbers(client.receive_texts(&mut world, 7, 1000)).collect();
    assert_eq!(again, Vec::from_iter(left), "{kind:?}, seed {seed}");
}

#[test]
fn runs_in_any_order_leave_exactly_the_other_entries_across_a_crash() {
    for seed in 0..8 {
        for kind in [SubType::Exclusive, SubType::Shared, SubType::KeyShared] {
            acknowledge_runs_and_crash(kind, seed);
        }
    }
}
