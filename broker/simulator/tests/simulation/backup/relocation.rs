//! A directory with offloaded files moves to another prefix.

use vela_backup::{BucketMigrationSummary, BucketPrefixMigration};

use super::losses::names;
use super::*;

/// A directory with offloaded files, whose second broker was killed.
fn offloaded(seed: u64) -> (World, Rc<Dir>) {
    let (mut world, dir, (broker, _)) = running(seed);
    world.kill(broker);
    let (broker, _) = world.start(&dir);
    world.work(&dir, 40);
    world.settle(&dir);
    world.kill(broker);
    world.pass(1000);
    (world, dir)
}

impl World {
    /// Creates a second world with an empty bucket prefix and the same virtual time.
    fn beside(&self) -> Self {
        let mut world = Self::new(self.store.below(1 << 32));
        (world.url, world.started) = ("s3://bucket/new", self.started + 1000);
        world.pass(self.store.now());
        world
    }

    fn begin_move(
        &mut self,
        dir: &Rc<Dir>,
        from: &Self,
        salvages: bool,
    ) -> (u64, Outcome<BucketMigrationSummary>) {
        let (to, url, writer) = (self.client(false), self.url.into(), self.writer(dir));
        let (dir, link, from) = (Rc::clone(dir), to.0.clone(), (from.client(true), from.url));
        self.spawn(async move {
            let relocation = BucketPrefixMigration {
                directory: &Broker { dir, link },
                from: (&from.0, from.1),
                to: &to,
                applicant: &BucketOwnershipRequest { url, writer },
                salvages,
            };
            relocation.run(|_, _| {}).await
        })
    }

    fn relocate(
        &mut self,
        dir: &Rc<Dir>,
        from: &Self,
        salvages: bool,
    ) -> Result<BucketMigrationSummary, ObjectStoreError> {
        let (_, outcome) = self.begin_move(dir, from, salvages);
        self.await_end(&outcome)
    }

    fn refused_start(&mut self, dir: &Rc<Dir>) -> String {
        let (_, outcome) = self.start(dir);
        refusal(self.await_end(&outcome))
    }

    /// Asserts that a broker on the directory finds all offloaded files under this prefix and
    /// completes a backup.
    fn serves(&mut self, dir: &Rc<Dir>) {
        (self.owner, self.has_losses) = (Some(Rc::clone(dir)), false);
        self.check();
        let (broker, outcome) = self.start(dir);
        self.work(dir, 30);
        self.check_at_rest(dir);
        assert_eq!(*outcome.borrow(), None);
        self.kill(broker);
    }
}

#[test]
fn a_move_survives_interruptions_whoever_has_the_old_prefix() {
    for seed in seeds(12) {
        println!("VELA_SIM_SEED={seed}");
        let (mut old, dir) = offloaded(seed);
        match seed % 3 {
            0 => {}
            1 => drop(old.restore(None, true, None).unwrap()),
            _ => {
                old.start(&Rc::new(Dir::clone(&dir)));
                old.pass(10_000);
            }
        }
        assert!(seed % 3 == 0 || old.refused_start(&dir).contains("vela relocate"));
        let (mut new, changes) = (old.beside(), old.store.changes.get());
        assert!(new.refused_start(&dir).contains("vela relocate"));
        new.store.fault_one_in.set(10);
        loop {
            let (id, outcome) = new.begin_move(&dir, &old, false);
            new.pass(new.store.below(2000));
            new.kill(id);
            match outcome.take() {
                Some(Ok(_)) => break,
                Some(Err(ObjectStoreError::Refused(why))) => panic!("{why}"),
                _ => {}
            }
        }
        assert_eq!(old.store.changes.get(), changes);
        assert!(
            old.refused_start(&dir)
                .contains("belongs to another broker")
        );
        new.serves(&dir);
    }
}

#[test]
fn a_broker_goes_on_at_the_old_prefix_between_two_runs_of_a_move() {
    let (mut old, dir) = offloaded(1);
    let mut new = old.beside();
    let (id, _) = new.begin_move(&dir, &old, false);
    while !(new.store.objects.borrow().keys()).any(|it| it.starts_with("data/")) {
        new.pass(1);
    }
    new.kill(id);
    assert!(new.refused_start(&dir).contains("vela relocate"));
    old.serves(&dir);
    new.relocate(&dir, &old, false).unwrap();
    new.serves(&dir);
}

#[test]
fn a_mistyped_url_changes_nothing() {
    let (mut old, dir) = offloaded(2);
    let mut other = old.beside();
    other.url = "s3://bucket/other";
    let (broker, _) = other.start(&Rc::default());
    other.pass(3000);
    other.kill(broker);
    assert!(refusal(other.relocate(&dir, &old, false)).contains("has a backup of"));
    let mut new = old.beside();
    assert!(refusal(new.relocate(&dir, &other, true)).contains("nor a copy"));
    let unmounted = World::new(0);
    assert!(refusal(new.relocate(&dir, &unmounted, true)).contains("is empty"));
    assert_eq!(new.store.changes.get(), 0);
    old.serves(&dir);
}

#[test]
fn an_incomplete_copy_of_the_prefix_is_refused_until_it_is_completed() {
    let (old, dir) = offloaded(3);
    let (mut new, name) = (old.beside(), names(dir.offloaded()).remove(0));
    new.store
        .objects
        .replace(old.store.objects.borrow().clone());
    new.store.objects.borrow_mut().remove(&name);
    assert!(new.refused_start(&dir).contains(&name));
    new.relocate(&dir, &old, false).unwrap();
    assert_eq!(new.store.changes.get(), 1);
    new.serves(&dir);
}

#[test]
fn a_lost_object_is_left_out_only_on_request() {
    let (old, dir) = offloaded(4);
    let (mut new, name) = (old.beside(), names(dir.offloaded()).remove(0));
    old.store.objects.borrow_mut().remove(&name);
    assert!(refusal(new.relocate(&dir, &old, false)).contains(&name));
    let lost = new.relocate(&dir, &old, true).unwrap().lost;
    assert_eq!(Vec::from_iter(lost.iter().map(ToString::to_string)), [name]);
}
