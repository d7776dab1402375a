//! The tests that drive the seeded runs: many seeds, and planted faults that the runs must find.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Instant;

use super::sim::{Outcome, run};
use vela_simulator::InjectedEngineFault;
use vela_simulator::rng::seeds_with_fresh;

/// Seeds that once found a bug.
const REGRESSIONS: [u64; 7] = [
    // Bug: a SEND was rejected after its PRODUCER, whose id had been reused.
    179_827_683_706_837,
    // Bug: a buffer that became idle while its shard was idle was not accounted for.
    179_827_799_410_364,
    // Bug: delayed entries that were due waited for a timer between two scans.
    179_827_799_414_684,
    // Bug: a producer sent and closed while its PRODUCER request was still pending.
    1_798_490_000_200_032,
    // Bug: consumers of one subscription endlessly took each other's output memory grants.
    918_273_895,
    // Bug: after one consumer had to wait for memory, the next received an acknowledged entry.
    918_273_903,
    // Bug: the simulator became idle while a timer was due and a block waited for the write
    // interval.
    25_088_055_041_153,
];

#[test]
fn random_runs_keep_every_promise() {
    let started = Instant::now();
    let seeds = seeds_with_fresh(100, &REGRESSIONS, 20);
    let mut total = Outcome::default();
    let mut failed = Vec::new();
    for seed in &seeds {
        match catch_unwind(AssertUnwindSafe(|| run(*seed, InjectedEngineFault::None))) {
            Ok(outcome) => total.add(&outcome),
            Err(_) => {
                println!("seed {seed} failed: VELA_SIM_SEED={seed} repeats it");
                failed.push(*seed);
                if failed.len() >= 10 {
                    break;
                }
            }
        }
    }
    let seconds = started.elapsed().as_secs_f64();
    println!(
        "{:.0} seeds per second; {total:?}",
        seeds.len() as f64 / seconds
    );
    assert!(failed.is_empty(), "seeds {failed:?} failed");
    if seeds.len() >= 100 {
        // Check that the runs made progress; runs that do nothing would find nothing.
        let done = [
            total.receipts,
            total.deliveries,
            total.acks,
            total.crashes,
            total.checkpoints,
            total.seeks,
            total.reads,
            total.stats,
        ];
        assert!(done.iter().all(|n| *n > 50), "{total:?}");
        assert!(total.dropped_segments > 0, "{total:?}");
    }
}

/// Runs up to 200 seeds, starting at 0, until an injected fault has been detected three times.
/// Returns the number of runs that detected it, the number of runs, and how often it triggered
/// unnoticed.
fn hunt(fault: InjectedEngineFault) -> (u64, u64, u64) {
    let wanted = if std::env::var_os("VELA_SIM_COUNT").is_some() {
        u64::MAX
    } else {
        3
    };
    let (mut found, mut struck, mut tried) = (0, 0, 0);
    while tried < 200 && found < wanted {
        match catch_unwind(AssertUnwindSafe(|| run(tried, fault))) {
            Ok(outcome) => struck += outcome.struck,
            Err(_) => found += 1,
        }
        tried += 1;
    }
    println!("{fault:?}: found by {found} of {tried} seeds; struck {struck} times unnoticed");
    (found, tried, struck)
}

/// The simulation must find the kinds of fault that it exists for.
#[test]
fn planted_faults_are_found() {
    let faults = [
        InjectedEngineFault::ReceiptBeforeSync,
        InjectedEngineFault::DropRelease,
        InjectedEngineFault::DropWritten,
        InjectedEngineFault::DoubleFlow,
        InjectedEngineFault::DropFlow,
        InjectedEngineFault::StaleFlow,
        InjectedEngineFault::LeakRoot,
        InjectedEngineFault::ReorderMail,
        InjectedEngineFault::EarlyDelayed,
    ];
    let missed: Vec<InjectedEngineFault> = faults
        .into_iter()
        .filter(|fault| hunt(*fault).0 == 0)
        .collect();
    assert!(missed.is_empty(), "no seed of 200 found {missed:?}");
}

/// A duplicated notification trips an assertion of the engine, instead of corrupting its accounts.
#[test]
fn what_comes_twice_is_said() {
    for (fault, said) in [
        (InjectedEngineFault::DoubleReceipt, "is taken off"),
        (InjectedEngineFault::DoubleWritten, "is taken off"),
        (InjectedEngineFault::DoubleRelease, "which is not held"),
    ] {
        let mut caught =
            (0..200).filter_map(|seed| catch_unwind(AssertUnwindSafe(|| run(seed, fault))).err());
        let panic = caught.next().expect("no seed of 200 found it");
        let text = panic.downcast_ref::<String>().unwrap();
        assert!(text.contains(said), "{fault:?}: {text}");
    }
}
