use super::*;

const MIB: u64 = 1 << 20;

fn fill(account: &Account, kind: Kind, owner: Owner) -> Charge {
    let mut charge = account.charge(kind, owner, 0);
    while charge.try_grow(4096).is_ok() {}
    charge
}

#[test]
fn a_greedy_tenant_stops_at_the_full_mark_and_others_go_on() {
    let account = Account::new(128 * MIB);
    let greedy = fill(&account, Kind::Topics, Owner::tenant("greedy"));
    assert_eq!((greedy.bytes(), account.level()), (96 * MIB, Level::Full));
    assert_eq!(account.refusals(Kind::Topics), 1);
    assert!(account.has_room(Kind::Consumers, Owner::consumers_of("greedy"), MIB));
    let mut others = (0..10_000).map(|it| Owner::tenant(&format!("tenant-{it}")));
    assert!(others.all(|owner| account.has_room(Kind::Topics, owner, MIB)));
    drop(greedy);
    assert_eq!((account.used(), account.level()), (0, Level::Roomy));
    assert_eq!(account.held_by(Owner::tenant("greedy")), 0);
}

#[test]
fn spare_room_ends_well_before_the_full_mark() {
    let account = Account::new(128 * MIB);
    let _held = account.charge(Kind::Web, Owner::tenant("a"), 70 * MIB);
    assert!(account.has_spare_room(2 * MIB) && !account.has_spare_room(3 * MIB));
    assert!(Account::default().has_spare_room(1 << 40));
}

#[test]
fn optional_state_beyond_the_spare_room_is_for_small_owners() {
    let account = Account::new(128 * MIB);
    let (large, small) = (Owner::tenant("large"), Owner::tenant("small"));
    let admits = |owner, bytes| account.admit_optional(Kind::Watchers, owner, bytes).is_ok();
    let mut held = account.charge(Kind::Watchers, large, 70 * MIB);
    assert!(admits(large, 2 * MIB) && !admits(large, 3 * MIB) && admits(small, 3 * MIB));
    held.set(account.full_mark());
    assert!(admits(small, MIB) && !admits(small, 5 * MIB));
    assert_eq!(account.refusals(Kind::Watchers), 2);
}

#[test]
fn any_number_of_tenants_leaves_room_for_consumers() {
    let account = Account::new(128 * MIB);
    let owners = (0..100).map(|it| Owner::tenant(&it.to_string()));
    let _held: Vec<_> = owners.map(|it| fill(&account, Kind::Topics, it)).collect();
    assert!((111 * MIB..=112 * MIB).contains(&account.used()));
    assert!(account.has_room(Kind::Consumers, Owner::consumers_of("0"), MIB));
}

#[test]
fn stored_state_leaves_room_for_its_checkpoint() {
    let account = Account::new(128 * MIB);
    let stored = fill(&account, Kind::Properties, Owner::tenant("a"));
    assert_eq!(stored.bytes(), 48 * MIB);
    let _copy = account.charge(Kind::Checkpoints, Owner::BROKER, 48 * MIB);
    assert_eq!(account.needed(), 96 * MIB);
}

#[test]
fn a_small_budget_of_buffers_makes_a_large_machine_tight_but_refuses_nothing() {
    let account = Account::new(64 << 30);
    account.set_buffer_budget(64 * MIB);
    account.set_other(50 * MIB);
    assert_eq!((account.level(), account.excess()), (Level::Tight, 2 * MIB));
    assert!(account.has_room(Kind::Topics, Owner::tenant("a"), 59 << 30));
    account.set_other(48 * MIB);
    assert_eq!(account.level(), Level::Roomy);
}

#[test]
fn buffers_give_way_to_other_state_but_not_to_themselves() {
    let account = Account::new(128 * MIB);
    account.set_buffer_budget(64 * MIB);
    let _buffers = account.charge(Kind::Buffers, Owner::BROKER, 60 * MIB);
    for (other, left) in [(24, 64), (25, 56), (70, 16), (120, 8), (0, 64)] {
        account.set_other(other * MIB);
        assert_eq!(account.left_for_buffers(64 * MIB), left * MIB);
        assert_eq!(account.left_for_buffers(32 * MIB), left * MIB / 2);
    }
}

#[test]
fn buffers_do_not_use_up_the_reserve_of_small_owners() {
    let account = Account::new(128 * MIB);
    let has_room = || account.has_room(Kind::Topics, Owner::tenant("a"), 4096);
    for (other, buffers, expected) in [
        (112, 0, false),
        (100, 14, true),
        (112, 6, false),
        (100, 20, false),
    ] {
        account.set_other(other * MIB);
        let _buffers = account.charge(Kind::Buffers, Owner::BROKER, buffers * MIB);
        assert_eq!(has_room(), expected, "{other} and {buffers} MiB");
    }
}

#[test]
fn a_cache_does_not_take_the_room_of_optional_state() {
    let account = Account::new(128 * MIB);
    let _cache = account.charge(Kind::Buffers, Owner::BROKER, 26 * MIB);
    account.set_other(50 * MIB);
    assert!(account.has_spare_room(22 * MIB) && !account.has_spare_room(23 * MIB));
}

#[test]
fn promised_memory_is_given_to_nobody_else() {
    let (account, mut promise) = (Account::new(128 << 20), super::Promise::default());
    let has_room = |kind| account.has_room(kind, Owner::tenant("a"), 1);
    promise.set(&account, 120 << 20);
    assert_eq!((account.used(), account.needed()), (0, 120 << 20));
    assert!(!has_room(Kind::Topics) && !has_room(Kind::Consumers));
    promise.set(&account, 1 << 20);
    assert!(has_room(Kind::Topics));
    drop(promise);
    assert_eq!(account.needed(), 0);
}
