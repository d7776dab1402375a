//! Journals whose objects are lost or damaged, and the metadata in journals.

use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use vela_backup::BucketClient;
use vela_cluster::format::{JournalObject, JournalRecord, META, journal_name, parse_journal_name};
use vela_cluster::reader::{JournalReader, MetadataReplayState};
use vela_cluster::{BrokerId, MetadataRequest};
use vela_simulator::bucket::{SimulatedBucketClient, SimulatedObjectStore};
use vela_simulator::cluster::{SimulatedCluster, SimulatedProcess};
use vela_simulator::rng::seeds;

use super::admins::ask;
use super::clients::Topic;
use super::membership::{machine, start, status};
use super::{MINUTE, Run};

type Objects = BTreeMap<String, Bytes>;

/// Lets time pass until `work` has ended.
pub fn outcome<T: 'static>(
    cluster: &SimulatedCluster,
    work: impl Future<Output = T> + 'static,
) -> T {
    watched(cluster, work, || ())
}

fn watched<T: 'static>(
    cluster: &SimulatedCluster,
    work: impl Future<Output = T> + 'static,
    mut look: impl FnMut(),
) -> T {
    let (sender, receiver) = std::sync::mpsc::channel();
    cluster.spawn(async move { assert!(sender.send(work.await).is_ok()) });
    let found = (0..MINUTE).find_map(|_| {
        cluster.pass(2);
        look();
        receiver.try_recv().ok()
    });
    found.expect("a call never ends")
}

/// Changes a metadata key through a broker, and returns whether the change was confirmed.
pub fn change(
    cluster: &SimulatedCluster,
    broker: &Rc<SimulatedProcess>,
    key: &str,
    value: Option<Bytes>,
) -> bool {
    outcome(cluster, request(broker, key, value))
}

fn request(
    broker: &Rc<SimulatedProcess>,
    key: &str,
    value: Option<Bytes>,
) -> impl Future<Output = bool> + use<> {
    let (broker, key, expected) = (Rc::clone(broker), key.to_owned(), None);
    let request = MetadataRequest::Change {
        key,
        value,
        expected,
    };
    async move { ask(&broker, request).await.is_ok() }
}

pub fn journal(cluster: &SimulatedCluster, broker: BrokerId, first: u64) -> Objects {
    let objects = cluster.servers.store.objects.borrow();
    let own = objects.range(journal_name(broker, first)..journal_name(broker + 1, 0));
    let own = own.filter(|(name, _)| parse_journal_name(name).is_some());
    own.map(|(name, it)| (name.clone(), it.clone())).collect()
}

pub fn load(cluster: &Rc<SimulatedCluster>) -> Vec<Rc<Topic>> {
    Vec::from_iter((0..6).map(|number| Topic::start(cluster, number, false)))
}

pub fn assert_all_delivered(run: &Run, topics: &[Rc<Topic>]) {
    run.heal();
    run.await_owners();
    topics.iter().for_each(|it| it.is_ending.set(true));
    let has_ended = || topics.iter().all(|it| it.has_ended());
    assert!(run.cluster.pass_until(5 * MINUTE, has_ended));
    topics.iter().for_each(|it| it.check_order());
}

/// Reads or fences a journal in a bucket that has only these objects.
fn read(
    objects: &mut Objects,
    broker: BrokerId,
    record: &JournalRecord,
    fences: bool,
) -> JournalReader {
    let (store, is_direct) = (SimulatedObjectStore::new(0), true);
    store.objects.replace(std::mem::take(objects));
    let bucket = BucketClient(SimulatedBucketClient { store, is_direct });
    let mut reader = JournalReader::new(broker, record, 1 << 20).with_metadata();
    let mut work = pin!(async {
        match fences {
            true => reader.fence(&bucket).await.unwrap(),
            false => reader.read(&bucket).await.unwrap(),
        }
        reader
    });
    let store = &bucket.0.store;
    loop {
        if let Poll::Ready(reader) = work.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            *objects = store.objects.take();
            return reader;
        }
        store.step(store.now() + 1000);
    }
}

fn last_blocks(reader: &JournalReader) -> Vec<(u32, u64)> {
    let shards = reader.contents().shards.iter();
    shards.map(|(shard, it)| (*shard, it.last())).collect()
}

fn spoil(objects: &mut Objects, name: &str, is_damaged: bool) -> Bytes {
    let whole = objects.remove(name).unwrap();
    if is_damaged {
        objects.insert(name.into(), whole.slice(..whole.len() - 1));
    }
    whole
}

/// Deletes and corrupts each journal object in turn. Returns the objects whose loss drops blocks
/// without being detected.
fn unnoticed(cluster: &SimulatedCluster, broker: BrokerId) -> Vec<String> {
    let record = cluster.servers.journal_record(broker).unwrap();
    let mut all = journal(cluster, broker, record.first);
    let (whole, mut unnoticed) = (read(&mut all, broker, &record, false), Vec::new());
    assert_eq!(whole.losses(), []);
    let nothing = read(&mut Objects::new(), broker, &record, false);
    assert_eq!(nothing.gaps().count(), 1);
    for (number, is_damaged) in (record.first..whole.end()).flat_map(|it| [(it, false), (it, true)])
    {
        let (name, mut objects) = (journal_name(broker, number), all.clone());
        let stored = spoil(&mut objects, &name, is_damaged);
        let reader = read(&mut objects, broker, &record, true);
        let is_whole = last_blocks(&reader) == last_blocks(&whole);
        let [loss] = reader.losses() else {
            assert!(!is_damaged && number + 8 >= whole.end(), "{name}");
            unnoticed.extend((!is_whole).then_some(name));
            continue;
        };
        assert!(loss.to_string().contains(&name) && loss.is_damaged == is_damaged);
        assert!(is_whole || reader.gaps().count() == 1, "{name}");
        assert_eq!((reader.end(), reader.is_fenced()), (whole.end(), true));
        assert_eq!(objects.insert(name, stored).is_some(), is_damaged);
        let count = objects.len();
        let healed = read(&mut objects, broker, &record, true);
        assert_eq!((healed.losses(), objects.len()), (&[][..], count));
        assert_eq!(last_blocks(&healed), last_blocks(&whole));
    }
    unnoticed
}

#[test]
fn the_loss_of_any_object_is_noticed_from_a_second_after_it_was_written() {
    for seed in seeds(6) {
        let (run, brokers) = start(seed);
        let (cluster, topics) = (&run.cluster, load(&run.cluster));
        let ids = Vec::from_iter(brokers.iter().map(|it| it.id.get()));
        for step in 0..8 {
            topics.iter().for_each(|it| it.is_ending.set(step >= 5));
            let before = cluster.servers.store.objects.borrow().clone();
            cluster.pass(1000 + cluster.config.node.beat_ms + 4 * cluster.config.latency_ms);
            for name in ids.iter().flat_map(|id| unnoticed(cluster, *id)) {
                assert!(!before.contains_key(&name), "{name}");
            }
        }
    }
}

/// Deletes or corrupts a journal object of a dead broker, asserts that the takeover waits for it,
/// and then restores it.
pub fn assert_waits_for(cluster: &SimulatedCluster, dead: BrokerId, number: u64, is_damaged: bool) {
    let (servers, name) = (&cluster.servers, journal_name(dead, number));
    let first = servers.journal_record(dead).unwrap().first;
    let whole = spoil(&mut servers.store.objects.borrow_mut(), &name, is_damaged);
    let before = journal(cluster, dead, first);
    cluster.pass(15_000);
    assert_eq!(journal(cluster, dead, first), before);
    let waits = |shard: &u32| servers.shard_record(*shard).owner == dead;
    assert!((0..3).any(|it| waits(&it)) && (0..3).all(|it| waits(&it) || cluster.serves(it)));
    let leader = cluster.processes().min_by_key(|it| it.id.get()).unwrap();
    let (_, error) = &status(cluster, &leader).take_over_errors[0];
    assert!(
        error.contains(&name) && error.contains("`vela repair`"),
        "{error}"
    );
    servers.store.objects.borrow_mut().insert(name, whole);
    assert!(cluster.pass_until(10_000, || (0..3).all(|it| cluster.serves(it))));
}

/// Kills the broker with the longest journal, and returns when its requests have ended.
pub fn kill_busiest(cluster: &SimulatedCluster) -> BrokerId {
    let first =
        |it: &Rc<SimulatedProcess>| cluster.servers.journal_record(it.id.get()).unwrap().first;
    let dead = cluster.processes().max_by_key(first).unwrap();
    machine(cluster, &dead).down_until.set(u64::MAX);
    dead.kill();
    cluster.pass(500);
    dead.id.get()
}

#[test]
fn the_shards_of_a_journal_with_a_gap_wait_until_the_object_is_back() {
    for seed in seeds(8) {
        let (run, _) = start(seed);
        let (cluster, servers, topics) = (&run.cluster, &run.cluster.servers, load(&run.cluster));
        cluster.pass(4000 + servers.below(2000));
        // The journal of an idle broker is a single object that contains the shard manifests.
        if seed % 4 == 0 {
            assert_all_delivered(&run, &topics);
            cluster.pass(10_000);
        }
        let dead = kill_busiest(cluster);
        let record = servers.journal_record(dead).unwrap();
        let (name, stored) = journal(cluster, dead, 0).pop_last().unwrap();
        let last = JournalObject::read(&name, &stored).unwrap();
        let first = record.first.max(last.first);
        let number = first + servers.below(record.committed.max(last.committed) - first);
        assert_waits_for(cluster, dead, number, seed % 2 == 1);
        assert_all_delivered(&run, &topics);
    }
}

pub fn metadata_in_etcd(cluster: &SimulatedCluster) -> Vec<(String, Bytes)> {
    let etcd = cluster.servers.etcd.borrow();
    let keys = etcd.keys.iter();
    Vec::from_iter(
        keys.filter_map(|(key, it)| Some((key.strip_prefix(META)?.into(), it.bytes.clone()))),
    )
}

/// The metadata at one time, as in a restore point, and a copy of every object that the journals have from then on.
struct Archive {
    base: MetadataReplayState,
    objects: Objects,
}

impl Archive {
    fn new(cluster: &SimulatedCluster) -> Self {
        let revision = cluster.servers.etcd.borrow().revision;
        Self {
            base: MetadataReplayState::at(revision, metadata_in_etcd(cluster)),
            objects: Objects::new(),
        }
    }

    /// Changes a metadata key and archives journal objects meanwhile, because the leader may delete
    /// the object with the change before the call returns.
    fn change(
        &mut self,
        cluster: &SimulatedCluster,
        broker: &Rc<SimulatedProcess>,
        key: &str,
        value: Option<Bytes>,
    ) {
        let call = request(broker, key, value);
        assert!(watched(cluster, call, || self.update(cluster)));
    }

    fn pass(&mut self, cluster: &SimulatedCluster, ms: u64) {
        for _ in 0..ms / 100 {
            cluster.pass(100);
            self.update(cluster);
        }
    }

    fn update(&mut self, cluster: &SimulatedCluster) {
        let ids = cluster.processes().map(|it| it.id.get());
        self.objects
            .extend(ids.flat_map(|id| journal(cluster, id, 0)));
    }

    fn metadata(&mut self, broker: BrokerId) -> MetadataReplayState {
        let reader = read(&mut self.objects, broker, &JournalRecord::default(), false);
        let mut log = self.base.clone();
        log.merge(reader.finish().metadata);
        log
    }
}

#[test]
fn a_change_of_metadata_is_in_the_journal_when_it_is_answered_and_in_all_soon_after() {
    for seed in seeds(4) {
        let (run, brokers) = start(seed);
        let (cluster, servers, mut archive) = (
            &run.cluster,
            &run.cluster.servers,
            Archive::new(&run.cluster),
        );
        let _topic = Topic::start(cluster, seed, false);
        for step in 0..24 {
            // One broker misses a change, and reads everything again.
            if step % 8 == 7 {
                brokers[2].link.cuts.etcd_until.set(servers.now() + 1000);
                let servers = Rc::clone(servers);
                cluster.spawn(async move {
                    servers.sleep(800).await;
                    servers.etcd.borrow_mut().compact();
                });
            }
            let (key, broker) = (format!("key/{}", servers.below(12)), &brokers[step % 2]);
            let exists = servers
                .etcd
                .borrow()
                .keys
                .contains_key(&format!("{META}{key}"));
            let value = vec![step as u8; servers.below(3) as usize * 4000];
            let value = (!exists || step % 2 == 0).then(|| value.into());
            archive.change(cluster, broker, &key, value);
            assert_eq!(
                archive.metadata(broker.id.get()).into_keys(),
                metadata_in_etcd(cluster)
            );
        }
        brokers[0].kill();
        archive.pass(cluster, 6000);
        for (key, _) in metadata_in_etcd(cluster).iter().take(2) {
            archive.change(cluster, &brokers[1], key, None);
        }
        archive.pass(cluster, 2000);
        let dead = archive.metadata(brokers[0].id.get());
        for live in cluster.processes().map(|it| archive.metadata(it.id.get())) {
            for (mut one, other) in [(live.clone(), dead.clone()), (dead.clone(), live)] {
                one.merge(other);
                assert_eq!(
                    (one.missing(), one.into_keys()),
                    (None, metadata_in_etcd(cluster))
                );
            }
        }
        for (name, stored) in &archive.objects {
            let object = JournalObject::read(name, stored).unwrap();
            let is_behind = object.metadata.last().is_some_and(|it| !it.is_last);
            assert!(!is_behind || object.blocks.is_empty());
        }
    }
}

#[test]
fn a_lost_change_of_metadata_is_missing_until_another_journal_supplies_it() {
    let (run, brokers) = start(0);
    let (cluster, mut archive, id) = (
        &run.cluster,
        Archive::new(&run.cluster),
        brokers[0].id.get(),
    );
    for key in ["lost", "later"] {
        assert!(change(cluster, &brokers[0], key, Some(Bytes::new())));
        archive.pass(cluster, 2000);
    }
    let is_it = |name: &str, stored: &Bytes| {
        let parts = JournalObject::read(name, stored).unwrap().metadata;
        parse_journal_name(name).unwrap().0 == id
            && parts
                .iter()
                .flat_map(|it| &it.changes)
                .any(|it| it.key == "lost")
    };
    archive.objects.retain(|name, stored| !is_it(name, stored));
    let mut log = archive.metadata(id);
    let revision = cluster.servers.etcd.borrow().keys["meta/lost"].changed;
    assert!(log.missing().unwrap().contains(&revision));
    log.merge(archive.metadata(brokers[1].id.get()));
    assert_eq!(
        (log.missing(), log.into_keys()),
        (None, metadata_in_etcd(cluster))
    );
}

#[test]
fn a_full_journal_takes_changes_of_metadata() {
    let (run, brokers) = start(0);
    let (cluster, _topics) = (&run.cluster, load(&run.cluster));
    // Pause the upload thread, so that no upload round can finish.
    for broker in &brokers {
        broker.threads[2].pause(&cluster.servers, 10 * MINUTE);
    }
    let is_full = |it: &&Rc<SimulatedProcess>| {
        status(cluster, it).held_bytes >= cluster.config.node.held_bytes
    };
    assert!(cluster.pass_until(5 * MINUTE, || brokers.iter().any(|it| is_full(&it))));
    let full = brokers.iter().find(is_full).unwrap();
    assert!(change(cluster, full, "key", Some(Bytes::new())) && is_full(&full));
}
