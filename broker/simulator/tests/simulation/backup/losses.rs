//! A bucket that loses objects of every kind.

use bytes::Bytes;
use vela_simulator::rng::seeds_with_fresh;

use super::*;

pub(super) fn names(runs: impl IntoIterator<Item = ObjectIdRange>) -> Vec<String> {
    let objects = runs.into_iter().flat_map(ObjectIdRange::objects);
    objects.map(|it| it.object.to_string()).collect()
}

impl World {
    /// Runs until one file is offloaded, another could be, and no delayed request is outstanding.
    pub(super) fn settle(&mut self, dir: &Dir) {
        self.work(dir, 10);
        self.store.fault_one_in.set(0);
        while dir.offloaded().is_empty() || dir.uploaded.borrow().is_empty() {
            self.work(dir, 1);
        }
        self.pass(LATE_MS + 5000);
    }

    fn until(&mut self, what: &str, holds: impl Fn(&SimulatedObjectStore) -> bool) {
        let end = self.store.now() + 600_000;
        while !holds(&self.store) {
            assert!(self.store.now() < end, "never: {what}");
            self.pass(100);
        }
    }

    fn last(&self, folder: &str) -> String {
        let objects = self.store.objects.borrow();
        objects
            .keys()
            .rfind(|it| it.starts_with(folder))
            .unwrap()
            .clone()
    }

    /// Deletes an object or corrupts its end, and returns its original content.
    fn lose(&mut self, name: &str, only_damage: bool) -> Bytes {
        self.has_losses = true;
        let mut objects = self.store.objects.borrow_mut();
        let object = objects.remove(name).unwrap();
        if only_damage {
            let mut damaged = object.to_vec();
            damaged[object.len() - 1] ^= 1;
            objects.insert(name.into(), damaged.into());
        }
        object
    }

    fn await_back(&mut self, name: &str, object: &Bytes) {
        self.until(name, |store| {
            store.objects.borrow().get(name) == Some(object)
        });
        self.has_losses = false;
        self.check();
    }
}

#[test]
fn each_lost_object_is_counted_once_and_is_uploaded_again_or_named() {
    // With the fixed seed, three reads of an intact object fail and the fourth is corrupted.
    for seed in seeds_with_fresh(8, &[18_194_282_178_708], 0) {
        println!("VELA_SIM_SEED={seed}");
        let (mut world, dir, _) = running(seed);
        let (store, status) = (Rc::clone(&world.store), || dir.status.borrow().clone());
        let any = |mut names: Vec<String>| names.remove(store.below(names.len() as u64) as usize);
        for before in 0..6 {
            world.settle(&dir);
            assert_eq!((status().lost_objects, status().loss), (before, None));
            let (newest, offloaded) = (
                run_to_completion(choose_restore_point(&world.client(true), None)).unwrap(),
                dir.offloaded(),
            );
            let kind = (seed % 6 + before) % 6;
            let name = match kind {
                0 => any(names([newest.point.catalog])),
                1 => any(names([newest.point.metadata])),
                2 => world.last("writers/"),
                3 => any(names(
                    newest.catalog.runs().filter(|it| !offloaded.contains(it)),
                )),
                4 => any(names(offloaded)),
                _ => newest.id.to_string(),
            };
            let object = world.lose(&name, kind < 3 && store.below(2) == 0);
            store.fault_one_in.set([0, 30][store.below(2) as usize]);
            store.not_found_until.set(store.now() + store.below(3000));
            world.until(&name, |_| status().lost_objects > before);
            if kind == 4 {
                world.until(&name, |_| status().missing_objects == 1);
                let loss = status().loss.unwrap();
                assert!(
                    loss.contains(&name) && loss.contains("vela repair"),
                    "{loss}"
                );
                store
                    .objects
                    .borrow_mut()
                    .insert(name.clone(), object.clone());
            }
            match kind {
                5 => world.has_losses = false,
                _ => world.await_back(&name, &object),
            }
        }
        world.check_at_rest(&dir);
        assert_eq!((status().lost_objects, status().missing_objects), (6, 0));
    }
}

#[test]
fn a_loss_that_only_earlier_points_feel_is_named_until_they_expire() {
    let (mut world, dir, _) = running(1);
    world.settle(&dir);
    let (key, file) = dir.uploaded.borrow_mut().pop_first().unwrap();
    dir.files.borrow_mut().remove(&key);
    let name = names(file.runs).remove(0);
    world.lose(&name, false);
    world.until(&name, |_| dir.status.borrow().loss.is_some());
    world.end_round(&dir);
    let status = dir.status.borrow().clone();
    assert_eq!((status.lost_objects, status.missing_objects), (1, 0));
    assert!(
        status
            .loss
            .unwrap()
            .contains(&format!("{name}, which earlier restore points"))
    );
    world.check_at_rest(&dir);
}

#[test]
fn a_file_stays_on_the_disk_until_its_damaged_object_is_replaced() {
    let (mut world, dir, _) = running(2);
    world.settle(&dir);
    let (key, file) = dir.uploaded.borrow().clone().pop_first().unwrap();
    let name = names(file.runs).remove(0);
    let object = world.lose(&name, true);
    dir.unverified.borrow_mut().push(key);
    dir.unreadable.set(Some((key.0, 0)));
    world.pass(10_000);
    assert!(!dir.uploaded.borrow().contains_key(&key));
    dir.unreadable.set(None);
    world.await_back(&name, &object);
    world.check_at_rest(&dir);
    assert!(dir.uploaded.borrow().contains_key(&key));
}

#[test]
fn the_generation_of_a_lost_writer_is_not_used_again() {
    for (starts, restores) in [(1, false), (1, true), (2, false), (2, true)] {
        let (mut world, mut dir, (mut broker, _)) = running(3);
        for _ in 1..starts {
            world.kill(broker);
            broker = world.start(&dir).0;
            world.work(&dir, 30);
        }
        world.kill(broker);
        let name = world.last("writers/");
        world.store.objects.borrow_mut().remove(&name);
        let (stranger, _) = world.start(&Rc::default());
        world.pass(10_000);
        world.kill(stranger);
        if restores {
            dir = world.restore(None, false, None).unwrap().1;
        }
        world.start(&dir);
        world.check_at_rest(&dir);
        assert!(!world.store.objects.borrow().contains_key(&name));
    }
}

#[test]
fn a_replaced_broker_ends_although_the_next_writer_is_lost() {
    let (mut world, old, (broker, outcome)) = running(4);
    world.pause(broker, 20_000);
    world.restore(None, true, None).unwrap();
    let name = world.last("writers/");
    world.store.objects.borrow_mut().remove(&name);
    old.files.take();
    assert!(refusal(world.await_end(&outcome)).contains("has taken over the prefix"));
}
