//! Checks the invariants of the restore points in the bucket: each one loads, and all its objects
//! exist for as long as it does.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;
use vela_backup::BucketClient;
use vela_backup::format::unseal;
use vela_cluster::format::{ShardStorageManifest, parse_journal_name};
use vela_cluster::points::ClusterRestorePoint;
use vela_log::sorted::run_to_completion;

use super::judge::parse_file;
use super::{InjectedClusterFault, SimulatedBucketAndEtcd};
use crate::bucket;

/// A restore point, and the objects that each of its shards needs.
pub(super) struct RestorePointWithRequiredObjects {
    point: ClusterRestorePoint,
    needs: Vec<Rc<BTreeSet<String>>>,
}

/// The restore points, keyed by name. Names sort in order of creation.
pub(super) type RestorePointsByName = BTreeMap<String, RestorePointWithRequiredObjects>;

impl SimulatedBucketAndEtcd {
    /// Returns a client for the bucket that has no delays or failures.
    pub fn direct(&self) -> BucketClient<bucket::SimulatedBucketClient> {
        let (store, is_direct) = (Rc::clone(&self.store), true);
        BucketClient(bucket::SimulatedBucketClient { store, is_direct })
    }

    /// Whether a test has removed or damaged an object behind the brokers' backs.
    pub(super) fn is_tampered_with(&self) -> bool {
        let (books, objects) = (self.books.borrow(), self.store.objects.borrow());
        books.is_closed
            || books
                .written
                .iter()
                .any(|(name, data)| objects.get(name) != Some(data))
            || books.counts.contains_key("altered objects")
    }

    fn objects_of(&self, manifest: &ShardStorageManifest) -> Rc<BTreeSet<String>> {
        let (needed, _) = self.load(manifest, Vec::new()).unwrap_or_else(|loss| {
            assert!(self.is_tampered_with(), "a point does not load: {loss}");
            Default::default()
        });
        Rc::new(needed.iter().map(|it| it.name(manifest.shard, 0)).collect())
    }

    pub(super) fn note_stored(&self, name: &str, data: &Bytes) {
        if !self.is_judged() {
            return;
        }
        self.books
            .borrow_mut()
            .written
            .insert(name.to_owned(), data.clone());
        if name.starts_with("points/") {
            self.note_point(name, data);
        }
    }

    fn note_point(&self, name: &str, data: &[u8]) {
        let books = self.books.borrow();
        let before = books.points.last_key_value();
        // Ignore a restore point whose upload was delayed past a newer one. It may have expired
        // meanwhile, and the next cleanup deletes it.
        if before.is_some_and(|(newest, _)| **newest >= *name) {
            return;
        }
        let point: ClusterRestorePoint = unseal(name, data).unwrap();
        assert!(point.cluster.secret.is_empty());
        if before.is_none_or(|(_, it)| it.point.parts != point.parts) {
            let loads = run_to_completion(point.metadata(&self.direct())).is_ok();
            assert!(
                loads || self.is_tampered_with(),
                "{name} lacks its metadata"
            );
        }
        let needs = point.shards.iter().enumerate().map(|(shard, record)| {
            match before.filter(|(_, it)| it.point.shards[shard].manifest == record.manifest) {
                Some((_, kept)) => Rc::clone(&kept.needs[shard]),
                None => self.objects_of(&record.manifest),
            }
        });
        let needs: Vec<_> = needs.collect();
        let earlier = before.filter(|_| self.planted == InjectedClusterFault::DeletionBeforeExpiry);
        let earlier = earlier
            .into_iter()
            .flat_map(|(_, it)| it.needs.iter().zip(&needs));
        let doomed = Vec::from_iter(earlier.flat_map(|(old, new)| old.difference(new)).cloned());
        drop(books);
        self.books.borrow_mut().points.insert(
            name.to_owned(),
            RestorePointWithRequiredObjects { point, needs },
        );
        self.count("points");
        self.delete(&doomed);
    }

    /// Asserts that no remaining restore point needs the objects that were just deleted.
    pub(super) fn check_points(&self, names: &[&String]) {
        for name in names {
            self.books.borrow_mut().written.remove(*name);
            if self.books.borrow_mut().points.remove(*name).is_some() {
                self.count("expired points");
            }
        }
        let books = self.books.borrow();
        for name in names {
            let (file, place) = (parse_file(name), parse_journal_name(name));
            for (age, (id, RestorePointWithRequiredObjects { point, needs })) in
                books.points.iter().rev().enumerate()
            {
                let is_needed = match (file, place) {
                    (Some((shard, _)), _) => needs[shard as usize].contains(*name),
                    // A restore may have to start from either of the two newest restore points, so
                    // older ones need no journal objects.
                    (_, Some(_)) if age >= 2 => break,
                    // Skip this check when the test deliberately deletes the journals' end markers,
                    // because that bug must be detected by the data loss that it causes.
                    (_, Some(_)) if self.planted == InjectedClusterFault::SweptFence => break,
                    (_, Some((broker, number))) => (point.journals.get(&broker))
                        .map_or(broker > point.starts, |it| number >= it.first),
                    _ => point.parts.iter().any(|it| it.names().contains(name)),
                };
                assert!(
                    !is_needed || self.is_tampered_with(),
                    "{name} is deleted, and {id} needs it"
                );
            }
        }
        // Verify that the oldest restore point still loads, since loading may also read log
        // segments without live entries.
        let shards = BTreeSet::from_iter(names.iter().filter_map(|it| Some(parse_file(it)?.0)));
        if let Some((_, oldest)) = books.points.first_key_value() {
            for shard in shards {
                self.objects_of(&oldest.point.shards[shard as usize].manifest);
            }
        }
    }
}
