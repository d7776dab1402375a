//! Runs the real backup code against a bucket whose requests are late, lost or corrupted, while
//! brokers are killed, paused and replaced. After every change to the bucket, all restore points
//! and offloaded files must be intact.

mod directory;
mod losses;
mod relocation;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use vela_backup::format::{
    BackupCatalog, BackupFileEntry, BackupWriterRecord, BucketOwnershipRecord, MetadataStoreBackup,
    ObjectIdRange, RestorePointRecord, unseal,
};
use vela_backup::object::OBJECT_BYTES;
use vela_backup::{
    BackupConfig, BackupEndReason, BackupRunner, BucketClient, BucketOwnershipRequest, Clock,
    LoadedRestorePoint, ObjectStoreError, choose_restore_point, claim, take_over,
};
use vela_log::Format;
use vela_log::sorted::run_to_completion;
use vela_simulator::bucket::{LATE_MS, SimulatedBucketClient, SimulatedObjectStore};
use vela_simulator::rng::seeds;

use self::directory::{Broker, Dir, SHARDS, content, summary};

const URL: &str = "s3://bucket/prefix";
const CONFIG: BackupConfig = BackupConfig {
    interval_ms: 1000,
    retention_ms: 6000,
    uploads: 3,
};

type Outcome<T> = Rc<RefCell<Option<Result<T, ObjectStoreError>>>>;

struct Process {
    id: u64,
    run: Pin<Box<dyn Future<Output = ()>>>,
    paused_until: u64,
}

/// Records whether a task was woken, because a stream of requests may yield although it can
/// continue.
#[derive(Default)]
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

struct World {
    woken: Arc<Woken>,
    store: Rc<SimulatedObjectStore>,
    processes: Vec<Process>,
    started: u64,
    /// The URL of the object store.
    url: &'static str,
    /// Whether the test has removed objects, so that restore points need not be intact.
    has_losses: bool,
    /// The directory whose offloaded files must be readable.
    owner: Option<Rc<Dir>>,
    /// The bucket's change count at the last check, and the files and restore points whose bytes
    /// were already compared.
    checked: (u64, BTreeSet<String>),
}

impl World {
    fn new(seed: u64) -> Self {
        Self {
            woken: Arc::default(),
            store: SimulatedObjectStore::new(seed),
            processes: Vec::new(),
            started: 0,
            url: URL,
            has_losses: false,
            owner: None,
            checked: Default::default(),
        }
    }

    fn client(&self, is_direct: bool) -> BucketClient<SimulatedBucketClient> {
        let store = Rc::clone(&self.store);
        BucketClient(SimulatedBucketClient { store, is_direct })
    }

    fn spawn<T: 'static>(
        &mut self,
        work: impl Future<Output = Result<T, ObjectStoreError>> + 'static,
    ) -> (u64, Outcome<T>) {
        let outcome = Outcome::default();
        let result = Rc::clone(&outcome);
        self.started += 1;
        self.processes.push(Process {
            id: self.started,
            run: Box::pin(async move { drop(result.replace(Some(work.await))) }),
            paused_until: 0,
        });
        (self.started, outcome)
    }

    fn writer(&self, dir: &Dir) -> BackupWriterRecord {
        BackupWriterRecord {
            token: self.started + 1,
            place: format!("{dir:p}"),
            interval_ms: CONFIG.interval_ms,
            ledger_end: dir.ledger_end.get(),
            ..BackupWriterRecord::default()
        }
    }

    fn start(&mut self, dir: &Rc<Dir>) -> (u64, Outcome<()>) {
        dir.open();
        let (client, url, writer) = (self.client(false), self.url.into(), self.writer(dir));
        let (dir, link, mut applicant) = (
            Rc::clone(dir),
            client.0.clone(),
            BucketOwnershipRequest { url, writer },
        );
        self.spawn(async move {
            let broker = Broker { dir, link };
            let claim = async |applicant: &BucketOwnershipRequest| loop {
                match claim(&client, &broker, applicant).await {
                    outcome @ (Ok(_) | Err(ObjectStoreError::Refused(_))) => return outcome,
                    Err(_) => client.0.sleep(500).await,
                }
            };
            let mut backup = BackupRunner::new(&client, &broker, CONFIG, claim(&applicant).await?);
            while backup.run().await? == BackupEndReason::Upgraded {
                applicant.writer.token += 1 << 32;
                applicant.writer.ledger_end = broker.dir.ledger_end.get();
                backup = backup.continued_as(claim(&applicant).await?.0);
            }
            Ok(())
        })
    }

    fn kill(&mut self, id: u64) {
        self.processes.retain(|it| it.id != id);
    }

    fn pause(&mut self, id: u64, ms: u64) {
        let process = self.processes.iter_mut().find(|it| it.id == id);
        process
            .into_iter()
            .for_each(|it| it.paused_until = self.store.now() + ms);
    }

    fn pass(&mut self, ms: u64) {
        let (until, waker) = (self.store.now() + ms, Waker::from(Arc::clone(&self.woken)));
        loop {
            self.woken.0.store(false, Ordering::Relaxed);
            let (now, mut cx) = (self.store.now(), Context::from_waker(&waker));
            (self.processes).retain_mut(|it| {
                it.paused_until > now || it.run.as_mut().poll(&mut cx) == Poll::Pending
            });
            if std::mem::replace(&mut self.checked.0, self.store.changes.get())
                != self.store.changes.get()
                && !self.has_losses
            {
                self.check();
            }
            let pauses = self.processes.iter().map(|it| it.paused_until);
            let next = pauses.filter(|end| *end > now).fold(until, u64::min);
            if !self.woken.0.load(Ordering::Relaxed) && !self.store.step(next) && next == until {
                return;
            }
        }
    }

    fn work(&mut self, dir: &Dir, steps: u64) {
        for _ in 0..steps {
            dir.work(&self.store);
            self.pass(self.store.below(300));
        }
    }

    /// Waits for the current backup round to finish. A round that has passed its fence check stores
    /// its restore point regardless of later changes to the bucket.
    fn end_round(&mut self, dir: &Dir) {
        let last = dir.status.borrow().backed_up_ms;
        while dir.status.borrow().backed_up_ms == last {
            self.pass(10);
        }
    }

    fn await_end<T>(&mut self, outcome: &Outcome<T>) -> Result<T, ObjectStoreError> {
        let until = self.store.now() + 600_000;
        while outcome.borrow().is_none() {
            assert!(self.store.now() < until, "a process does not end");
            self.pass(100);
        }
        outcome.take().unwrap()
    }

    /// Runs one restore attempt, which may be killed.
    fn restore(
        &mut self,
        at: Option<u64>,
        force: bool,
        killed_after: Option<u64>,
    ) -> Result<(LoadedRestorePoint, Rc<Dir>), ObjectStoreError> {
        let (client, writer) = (self.client(false), self.writer(&Dir::default()));
        let (url, tokens) = (self.url.into(), vec![writer.token]);
        let (id, outcome) = self.spawn(async move { take_over(&client, &writer, at, force).await });
        if let Some(ms) = killed_after {
            self.pass(ms);
            self.kill(id);
            return Err(ObjectStoreError::Local("killed".into()));
        }
        let restore = self.await_end(&outcome)?;
        let dir = Rc::new(Dir::restored(
            &restore,
            BucketOwnershipRecord {
                url,
                tokens,
                earlier: Vec::new(),
            },
        ));
        self.owner = Some(Rc::clone(&dir));
        Ok((restore, dir))
    }

    fn points(&self) -> Vec<(String, RestorePointRecord)> {
        let objects = self.store.objects.borrow();
        let points = objects
            .iter()
            .filter(|(name, _)| name.starts_with("points/"));
        points
            .map(|(name, it)| (name.clone(), unseal(name, it).unwrap()))
            .collect()
    }

    /// Returns the bucket's latest writer record. An older Vela version checks only the format in
    /// it.
    fn last_writer(&self) -> BackupWriterRecord {
        let objects = self.store.objects.borrow();
        let (name, stored) = (objects.iter().rfind(|it| it.0.starts_with("writers/"))).unwrap();
        unseal(name, stored).unwrap()
    }

    fn check_runs(&self, what: &str, runs: impl IntoIterator<Item = ObjectIdRange>) {
        let objects = self.store.objects.borrow();
        for name in runs
            .into_iter()
            .flat_map(ObjectIdRange::objects)
            .map(|it| it.object.to_string())
        {
            assert!(objects.contains_key(&name), "{name} of {what} is gone");
        }
    }

    fn check_file(&mut self, what: &str, file: &BackupFileEntry) {
        self.check_runs(what, file.runs.clone());
        if self.checked.1.insert(format!("{file:?}")) {
            let mut found = Vec::new();
            let append = |part: bytes::Bytes| {
                found.extend_from_slice(&part);
                Ok(())
            };
            run_to_completion(self.client(true).download(&file.runs, append)).unwrap();
            assert!(found == content(file, 0..file.version), "{what}: {file:?}");
        }
    }

    fn check(&mut self) {
        let (client, strays) = (self.client(true), self.store.strays.borrow().clone());
        for (name, point) in self.points().iter().filter(|it| !strays.contains(&it.0)) {
            self.check_runs(name, [point.catalog, point.metadata]);
            let catalog: BackupCatalog = run_to_completion(client.load(point.catalog)).unwrap();
            self.check_runs(name, catalog.runs());
            if self.checked.1.insert(name.clone()) {
                assert!(point.format().can_go_back() || !self.last_writer().format().can_go_back());
                assert_eq!(catalog.shards.len(), SHARDS as usize);
                for shard in &catalog.shards {
                    assert_eq!(summary(shard.files.iter()), shard.manifest, "{name}");
                    shard
                        .files
                        .iter()
                        .for_each(|file| self.check_file(name, file));
                }
            }
        }
        let files = self.owner.as_ref().map(|it| it.files.borrow().clone());
        for file in files
            .unwrap_or_default()
            .values()
            .filter(|it| !it.runs.is_empty())
        {
            self.check_file("an offloaded file", file);
        }
    }

    /// Stops the faults, then checks that the newest restore point matches the data directory and
    /// that the bucket has no other objects.
    fn check_at_rest(&mut self, dir: &Dir) {
        self.store.fault_one_in.set(0);
        self.store.not_found_until.set(0);
        dir.unreadable.set(None);
        self.pass(40_000 + LATE_MS + 4 * CONFIG.retention_ms);
        let client = self.client(true);
        assert_eq!(dir.status.borrow().failure, None);
        assert_eq!(dir.status.borrow().loss, None);
        let newest = run_to_completion(choose_restore_point(&client, None)).unwrap();
        assert_eq!(
            [newest.point.format(), newest.backup_format],
            [dir.format.get(); 2]
        );
        let files = newest.catalog.shards.iter().flat_map(|it| &it.files);
        assert_eq!(summary(files), summary(dir.files.borrow().values()));
        let metadata: MetadataStoreBackup =
            run_to_completion(client.load(newest.point.metadata)).unwrap();
        assert_eq!(metadata.entries[0].value, dir.ledger_end.get().to_string());
        let runs = newest
            .catalog
            .runs()
            .chain([newest.point.catalog, newest.point.metadata]);
        let needed: BTreeSet<_> = runs
            .flat_map(ObjectIdRange::objects)
            .map(|it| it.object.to_string())
            .collect();
        let objects = self.store.objects.borrow();
        let data = objects.keys().filter(|it| it.starts_with("data/"));
        assert_eq!(data.cloned().collect::<BTreeSet<_>>(), needed);
        let most = (2 * CONFIG.retention_ms / CONFIG.interval_ms) as usize;
        assert!(
            self.points().len() <= most,
            "{} points",
            self.points().len()
        );
    }
}

/// A broker that has made some restore points.
fn running(seed: u64) -> (World, Rc<Dir>, (u64, Outcome<()>)) {
    let (mut world, dir) = (World::new(seed), Rc::new(Dir::default()));
    world.owner = Some(Rc::clone(&dir));
    let broker = world.start(&dir);
    world.work(&dir, 40);
    world.pass(3000);
    (world, dir, broker)
}

/// Simulates the loss of the data directory and restores it. The old broker is either killed, or
/// paused until it has been replaced.
fn replace(world: &mut World, old: &Dir, broker: u64) -> Rc<Dir> {
    let store = Rc::clone(&world.store);
    match store.below(3) {
        0 => world.kill(broker),
        _ => world.pause(broker, store.below(30_000)),
    }
    world.owner = None;
    loop {
        let at =
            (store.below(2) == 0).then(|| world.client(true).0.wall_ms() - store.below(12_000));
        let killed_after = (store.below(4) == 0).then(|| store.below(2000));
        if let Ok((restore, dir)) = world.restore(at, store.below(2) == 0, killed_after) {
            assert!(restore.first_ledger > old.ledger_end.get());
            assert!(at.is_none_or(|at| restore.id.wall_ms <= at));
            return dir;
        }
    }
}

#[test]
fn no_order_of_requests_and_failures_damages_a_backup_or_leaves_an_orphan() {
    for seed in seeds(40) {
        println!("VELA_SIM_SEED={seed}");
        let (mut world, mut dir, (mut broker, mut outcome)) = running(seed);
        let store = Rc::clone(&world.store);
        store.fault_one_in.set([0, 8, 30][seed as usize % 3]);
        for step in 0..12 {
            world.work(&dir, store.below(60));
            if step == seed % 16 {
                dir.format.set(Format::NEWEST);
                world.work(&dir, store.below(10));
            }
            assert_eq!(*outcome.borrow(), None, "the owner has ended");
            assert_eq!(dir.status.borrow().missing_objects, 0);
            if store.below(3) == 0 {
                store.not_found_until.set(store.now() + store.below(30_000));
            }
            match store.below(8) {
                0 => store.away_until.set(store.now() + store.below(20_000)),
                1 => world.pause(broker, store.below(10_000)),
                2 => dir.unreadable.set((store.below(2) == 0).then_some((1, 0))),
                3 | 4 => {
                    world.kill(broker);
                    (broker, outcome) = world.start(&dir);
                }
                5 => {
                    dir.has_stopped.set(true);
                    assert!(!matches!(
                        world.await_end(&outcome),
                        Err(ObjectStoreError::Refused(_))
                    ));
                    (broker, outcome) = world.start(&dir);
                }
                _ => {
                    dir = replace(&mut world, &dir, broker);
                    (broker, outcome) = world.start(&dir);
                }
            }
        }
        assert_eq!(*outcome.borrow(), None, "the owner has ended");
        world.check_at_rest(&dir);
        assert_eq!(
            world.processes.len(),
            1,
            "a broker that was replaced still writes"
        );
    }
}

fn refusal<T>(outcome: Result<T, ObjectStoreError>) -> String {
    match outcome.err() {
        Some(ObjectStoreError::Refused(text)) => text,
        other => panic!("not refused: {other:?}"),
    }
}

#[test]
fn a_second_broker_a_copy_and_a_restore_are_refused_while_the_first_runs() {
    let (mut world, dir, _) = running(1);
    let (_, other) = world.start(&Rc::default());
    assert!(refusal(world.await_end(&other)).contains("belongs to another broker"));
    let (_, copy) = world.start(&Rc::new(Dir::clone(&dir)));
    assert!(refusal(world.await_end(&copy)).contains("is running"));
    assert!(refusal(world.restore(None, false, None)).contains("is running"));
    world.check_at_rest(&dir);
}

#[test]
fn an_older_copy_of_the_directory_does_not_replace_a_newer_backup() {
    let (mut world, dir, (broker, _)) = running(2);
    let older = Rc::new(Dir::clone(&dir));
    world.work(&dir, 20);
    world.kill(broker);
    let (_, outcome) = world.start(&older);
    assert!(refusal(world.await_end(&outcome)).contains("that the data directory lacks"));
    world.start(&dir);
    world.check_at_rest(&dir);
}

#[test]
fn of_two_copies_that_start_together_one_becomes_the_writer() {
    for seed in seeds(20) {
        let (mut world, dir, (_, outcome)) = running(seed);
        dir.has_stopped.set(true);
        world.await_end(&outcome).unwrap();
        world.store.fault_one_in.set(6);
        let dirs = [Rc::new(Dir::clone(&dir)), dir];
        let outcomes = dirs.each_ref().map(|dir| world.start(dir).1);
        world.pass(120_000);
        let lost = outcomes.map(|it| it.take().map(refusal).is_some());
        assert!(lost[0] != lost[1], "seed {seed}: {lost:?}");
        world.check_at_rest(&dirs[usize::from(lost[0])]);
    }
}

#[test]
fn a_restart_uploads_nothing_again_and_an_idle_round_one_object() {
    let (mut world, dir, (broker, _)) = running(3);
    world.kill(broker);
    world.start(&dir);
    world.pass(5 * CONFIG.interval_ms);
    let objects = world.store.objects.borrow();
    let new = objects.keys().filter(|it| it.starts_with("data/00000002-"));
    assert_eq!(new.count(), 2, "the catalog and the metadata");
}

#[test]
fn an_upgrade_uploads_nothing_again_and_earlier_points_keep_their_format() {
    let (mut world, dir, _) = running(3);
    let before = world.client(true).0.wall_ms() - 1;
    assert_eq!(world.last_writer().format, 11);
    dir.format.set(Format::NEWEST);
    world.pass(3 * CONFIG.interval_ms);
    let earlier =
        run_to_completion(choose_restore_point(&world.client(true), Some(before))).unwrap();
    assert_eq!(
        (earlier.point.format, earlier.backup_format),
        (11, Format::NEWEST)
    );
    let objects = world.store.objects.borrow();
    let new = objects.keys().filter(|it| it.starts_with("data/00000002-"));
    assert_eq!(new.count(), 2, "the catalog and the metadata");
}

#[test]
fn a_bucket_that_has_lost_its_objects_is_distrusted_and_never_shared() {
    let (mut world, dir, (broker, outcome)) = running(4);
    world.owner = None;
    world.end_round(&dir);
    world.pause(broker, 1000);
    world.pass(500);
    let objects = world.store.objects.take();
    world
        .store
        .strays
        .borrow_mut()
        .extend(objects.keys().cloned());
    world.pass(5000);
    assert!(dir.status.borrow().is_distrusted);
    world.store.objects.borrow_mut().extend(objects);
    world.pass(5000);
    assert!(!dir.status.borrow().is_distrusted, "it was not mounted");

    world.end_round(&dir);
    world.pause(broker, 20_000);
    world.pass(500);
    world.store.objects.take();
    let (copy, _) = world.start(&Rc::new(Dir::clone(&dir)));
    world.pass(5000);
    assert!(
        world.store.objects.borrow().is_empty(),
        "it claims an empty bucket"
    );
    world.kill(copy);
    world.start(&Rc::default());
    assert!(refusal(world.await_end(&outcome)).contains("has taken over the prefix"));
}

#[test]
fn a_file_that_cannot_be_read_is_not_uploaded_again_and_again() {
    let (mut world, dir, _) = running(5);
    let file = BackupFileEntry {
        id: 1000,
        identity: vec![1],
        version: 2 * OBJECT_BYTES + 8,
        runs: Vec::new(),
    };
    dir.files.borrow_mut().insert((1, 1000), file);
    dir.unreadable.set(Some((1, OBJECT_BYTES)));
    world.pass(20 * CONFIG.interval_ms);
    let bytes = |world: &World| {
        world
            .store
            .objects
            .borrow()
            .values()
            .map(|it| it.len() as u64)
            .sum::<u64>()
    };
    assert!(bytes(&world) < 3 * OBJECT_BYTES, "{}", bytes(&world));
    assert!(world.points().last().unwrap().1.is_partial);
    world.check_at_rest(&dir);
}

#[test]
fn a_start_uploads_again_what_the_bucket_has_lost() {
    let (mut world, dir, (broker, _)) = running(6);
    world.kill(broker);
    world.pass(LATE_MS);
    dir.files
        .borrow_mut()
        .retain(|_, file| file.runs.is_empty());
    let mut objects = world.store.objects.borrow_mut();
    let newest = objects
        .keys()
        .rfind(|it| it.starts_with("points/"))
        .unwrap();
    let catalog = unseal::<RestorePointRecord>(newest, &objects[newest])
        .unwrap()
        .catalog;
    let kept = catalog.objects().next().unwrap().object.to_string();
    objects.retain(|name, _| !name.starts_with("data/") || *name == kept);
    world
        .store
        .strays
        .borrow_mut()
        .extend(objects.keys().cloned());
    drop(objects);
    world.start(&dir);
    world.check_at_rest(&dir);
}
