//! A reference model of one topic, and random programs that are checked against it.
//!
//! [`promises`] defines what applications may observe, without reference to segments, shards or
//! replicators. The [`producers`] and [`consumers`] report their actions and results to it.
//! Meanwhile [`site`] causes faults and maintenance that must not be visible to applications.

mod consumers;
mod producers;
mod promises;
mod site;

use std::panic::{AssertUnwindSafe, catch_unwind};

use vela_simulator::rng::{Rng, seeds};

use self::producers::Producer;
pub(crate) use self::producers::coordinate;
use self::promises::Model;
use self::site::Site;

struct Run {
    rng: Rng,
    site: Site,
    model: Model,
    /// One producer for each region.
    producers: Vec<Producer>,
    fenced: Option<Producer>,
    /// A counter that makes reader names unique. A reader that reused a name still known to the
    /// broker would continue at that position.
    readers: u32,
}

impl Run {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let site = Site::draw(&mut rng);
        let mut run = Run {
            model: Model::new(site.listed, site.plan.evicts.then_some(1)),
            producers: Vec::from_iter((0..site.plan.regions).map(Producer::new)),
            fenced: None,
            readers: 0,
            site,
            rng,
        };
        run.work(0, 0);
        run.settle();
        run
    }

    fn settle(&mut self) {
        self.site.settle();
        self.model.settled();
    }

    fn step(&mut self) {
        let (plan, region) = (
            self.site.plan,
            self.rng.below(self.site.listed as u64) as usize,
        );
        let choice = self.rng.below(32);
        if std::env::var_os("VELA_SIM_DUMP").is_some() {
            println!(
                "step {choice} in region {region} at {}",
                self.site.world(region).now.ms
            );
        }
        match choice {
            0..=5 => self.produce(region),
            6 | 7 => self.produce_batch(region),
            8 if plan.deduplicates => self.repeat(region),
            9 if plan.is_exclusive => self.fence(),
            10 if plan.is_exclusive => self.write_fenced(),
            11..=15 => {
                let percent = self.rng.pick(&[0, 30, 90, 100]).unwrap();
                self.work(region, percent);
            }
            16 => self.cancel(region),
            17 if plan.retains => self.read_table(region),
            18 | 19 if plan.retains => self.seek(region),
            20 | 21 => self.settle(),
            22..=24 if plan.is_scalable => self.site.change_layout(&mut self.rng),
            22 if plan.regions > 1 && self.rng.one_in(3) => self.renew_region(region),
            23 | 24 => self.site.disturb_links(&mut self.rng, region),
            28 if plan.retains => self.replay(region),
            25..=27 => self.site.disturb(&mut self.rng, region),
            _ => self
                .site
                .pass(self.rng.pick(&[100, 1000, 5000, 70_000]).unwrap()),
        }
        self.site.run_some(&mut self.rng);
    }

    /// Adds a region, or makes one lose all its data. The region gets no consumer until a message
    /// has reached it.
    fn renew_region(&mut self, mut region: usize) {
        if self.site.listed < self.site.plan.regions {
            region = self.site.join();
        } else {
            self.site.rebuild(region);
            self.producers[region] = Producer::new(region);
        }
        let lost = self.model.began_empty(region);
        self.send_plain(usize::from(region == 0));
        self.settle();
        if self.site.plan.retains && !lost.is_empty() {
            (0..self.site.listed).for_each(|other| self.send_plain(other));
            self.settle();
            self.site.fill_gaps(region);
            self.model.refilled(region, lost);
            self.settle();
        }
    }

    /// Consumes one region's whole backlog, and checks that the other regions' backlogs then
    /// contain only messages that it never had.
    fn finish(&mut self) {
        self.site.pass(2 * producers::DELAY_MAX_MS);
        for region in 0..self.site.listed {
            self.settle();
            self.work(region, 100);
            if self.site.plan.retains {
                self.read_table(region);
            }
        }
        self.settle();
        self.site.pass(3000);
        for region in 0..self.site.listed {
            if self.site.plan.has_chunks && self.site.backlog(region) > 0 {
                self.await_abandoned(region);
            }
            assert_eq!(
                self.site.backlog(region),
                0,
                "a backlog stays in region {region}"
            );
        }
    }
}

#[test]
fn a_topic_keeps_its_promises_whatever_happens_to_it() {
    let fails = |seed: &u64| {
        println!("seed {seed}");
        let run = || {
            let mut run = Run::new(*seed);
            (0..run.rng.range(20, 120)).for_each(|_| run.step());
            run.finish();
        };
        catch_unwind(AssertUnwindSafe(run)).is_err()
    };
    assert_eq!(
        Vec::from_iter(seeds(60).filter(fails)),
        [0_u64; 0],
        "failed seeds"
    );
}
