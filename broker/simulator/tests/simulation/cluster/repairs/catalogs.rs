//! `vela check` and `vela repair` on a cluster whose idle topics are stored in catalog files.

use super::super::restores::lose_etcd;
use super::*;

fn original(seed: u64) -> Original {
    println!("VELA_SIM_SEED={seed}");
    let original = Original::on(seed, stopped(seed, None, true));
    start(&original.run);
    original.run.cluster.pass(MINUTE);
    kill(&original.run);
    original
}

#[test]
fn a_lost_or_damaged_catalog_is_named_and_costs_no_message() {
    for original in seeds(1).map(original) {
        let mut objects = original.objects().into_keys();
        let name = objects.rfind(|it| it.contains(".catalog")).unwrap();
        for (moment, how) in
            (0..3).flat_map(|at| [Harm::Lose, Harm::Flip, Harm::Cut].map(|it| (at, it)))
        {
            println!("{how:?} {name} at moment {moment}");
            let is_named = try_object(&original, (&name, &[]), how, moment);
            // A broker that starts on a damaged catalog may have replaced it before the check.
            assert!(is_named || (moment == 1 && how != Harm::Lose));
        }
        // Brokers tolerate damage at a single place in a catalog without a repair.
        let run = &original.copy();
        harm(run, &name, Harm::Flip);
        assert_eq!(original.missing(run, &[]), []);
    }
}

#[test]
fn stored_topics_outlast_take_overs_moves_sweeps_and_the_loss_of_etcd() {
    for original in seeds(1).map(original) {
        let (run, servers) = (&original.run, &original.run.cluster.servers);
        let catalogs = || {
            original
                .objects()
                .keys()
                .filter(|it| it.contains(".catalog"))
                .count()
        };
        assert!(catalogs() > SHARDS as usize);
        start(run);
        for _ in 0..4 {
            run.plan();
            run.cluster.pass(10_000);
        }
        assert_sound(run);
        lose_etcd(run);
        start(run);
        assert!(
            run.cluster
                .pass_until(10 * MINUTE, || catalogs() == SHARDS as usize)
        );
        servers
            .books
            .borrow_mut()
            .counts
            .remove("reads of catalogs");
        assert_eq!(original.missing(run, &[]), []);
        assert!(servers.books.borrow().counts["reads of catalogs"] >= SHARDS.into());
    }
}
