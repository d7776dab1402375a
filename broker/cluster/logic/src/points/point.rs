//! A restore point, and the counter that numbers them.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use prost::Message;
use vela_object_store::{Bucket, Client, Error, PointId};

use super::parts::{self, Key, PARTS_AT_ONCE, Part};
use crate::BrokerId;
use crate::format::{CLUSTER, ClusterRecord, JournalRecord, ShardRecord};
use crate::join::etcd_error;
use crate::replica::{Replica, record};
use crate::rollback::too_old;
use crate::store::{Check, CoordinationStore, Op};

/// The key of the [`Counter`].
pub const COUNTER: &str = "points";

/// The last number that was given to a point. A writer copies the keys, then raises the counter by compare-and-set, and
/// then stores the point. So each point has all that those before it have, and so has any etcd with its number.
#[derive(Clone, Copy, Eq, Message, Ord, PartialEq, PartialOrd)]
pub struct Counter {
    /// Rises with each restore.
    #[prost(uint64, tag = 1)]
    pub generation: u64,
    /// Rises with each attempt to store a point.
    #[prost(uint64, tag = 2)]
    pub number: u64,
}

impl From<PointId> for Counter {
    fn from(id: PointId) -> Self {
        let (generation, number) = (id.generation, id.number);
        Self { generation, number }
    }
}

impl Counter {
    /// The counter in etcd; zero if there is none.
    ///
    /// # Errors
    /// That of the request.
    pub async fn read(etcd: &impl CoordinationStore) -> Result<Self, Error> {
        let (entries, _) = etcd.read(COUNTER).await.map_err(etcd_error)?;
        let entry = entries.iter().find(|it| it.key == COUNTER);
        Ok(entry.and_then(record).unwrap_or_default())
    }

    /// The change that makes this the counter in etcd.
    pub fn put(self) -> Op {
        Op::Put(COUNTER.into(), self.encode_to_vec().into(), None)
    }

    /// The name of the point with this number, at a time in milliseconds since 1970.
    pub fn at(self, wall_ms: u64) -> PointId {
        PointId {
            generation: self.generation,
            number: self.number,
            wall_ms,
        }
    }

    pub(super) fn next(self) -> Self {
        let number = self.number + 1;
        Self { number, ..self }
    }
}

/// What etcd had at one revision. It needs no journal, and lacks the blocks since each broker's last round.
#[derive(Clone, Eq, Message, PartialEq)]
pub struct Point {
    /// Without the secret.
    #[prost(message, required, tag = 1)]
    pub cluster: ClusterRecord,
    /// The revision.
    #[prost(uint64, tag = 2)]
    pub revision: u64,
    /// The highest id that a broker had taken.
    #[prost(uint64, tag = 3)]
    pub starts: BrokerId,
    /// All shards by number, each with its newest manifest.
    #[prost(message, repeated, tag = 4)]
    pub shards: Vec<ShardRecord>,
    /// The journals that continue it, beside those of later brokers. Empty if all brokers had stopped.
    #[prost(btree_map = "uint64, message", tag = 5)]
    pub journals: BTreeMap<BrokerId, JournalRecord>,
    /// The metadata, in the order of its keys.
    #[prost(message, repeated, tag = 6)]
    pub parts: Vec<Part>,
}

async fn read_replica(etcd: &impl CoordinationStore) -> Result<Replica, Error> {
    let (entries, revision) = etcd.read("").await.map_err(etcd_error)?;
    let cluster = entries.iter().find(|it| it.key == CLUSTER);
    let unknown =
        "the metadata store does not know this cluster: check metadataStoreUrl and clusterName";
    let cluster: ClusterRecord =
        (cluster.and_then(record)).ok_or_else(|| Error::Refused(unknown.into()))?;
    let mut replica = Replica::new(cluster.shards);
    entries.iter().for_each(|entry| replica.apply(entry));
    replica.revision = revision;
    Ok(replica)
}

impl Point {
    /// All of a replica but its metadata.
    pub(super) fn of(replica: &Replica) -> Result<Self, Error> {
        let journals = replica.journals.iter();
        let journals = BTreeMap::from_iter(journals.map(|(id, (it, _))| (*id, it.clone())));
        let shard = |number| match replica.shard(number) {
            Some((record, _)) => Ok(ShardRecord {
                manifest: record.newest(journals.get(&record.owner)).clone(),
                ..record.clone()
            }),
            None => Err(Error::Refused(format!(
                "the record of shard {number} in the metadata store is damaged: run `vela repair`"
            ))),
        };
        let shards = (0..replica.shards.len() as u32).map(shard);
        Ok(Self {
            cluster: ClusterRecord {
                secret: Bytes::new(),
                ..replica.cluster.0.clone()
            },
            revision: replica.revision,
            starts: replica.starts,
            shards: shards.collect::<Result<_, _>>()?,
            journals,
            parts: Vec::new(),
        })
    }

    /// Whether a broker had come and gone. The owner of a shard has not, even if its journal has lost its record.
    pub(crate) fn has_ended(&self, broker: BrokerId) -> bool {
        broker <= self.starts
            && !self.journals.contains_key(&broker)
            && self.shards.iter().all(|it| it.owner != broker)
    }

    pub(super) fn has_state_of(&self, other: &Self) -> bool {
        let revision = self.revision;
        *self
            == Self {
                revision,
                ..other.clone()
            }
    }

    /// What etcd has now, and its metadata in the order of the keys.
    ///
    /// # Errors
    /// That of the request; `Refused` if etcd has no cluster, or the record of a shard is damaged.
    pub async fn read(etcd: &impl CoordinationStore) -> Result<(Self, Vec<Key>), Error> {
        let replica = read_replica(etcd).await?;
        let metadata = replica.metadata.iter().map(Key::of).collect();
        Ok((Self::of(&replica)?, metadata))
    }

    /// Stores what etcd has now as the next point, whether or not brokers run. `None` if the cluster has no points yet,
    /// because it is being upgraded.
    ///
    /// # Errors
    /// As [`Self::read`], and those of the bucket. `Refused` if etcd is older than the bucket.
    pub async fn store_now(
        etcd: &impl CoordinationStore,
        bucket: &Client<impl Bucket>,
    ) -> Result<Option<PointId>, Error> {
        // A further pass follows only if the leader has stored a point meanwhile.
        loop {
            refuse_older_etcd(etcd, bucket).await?;
            let replica = read_replica(etcd).await?;
            if !is_possible(&replica) {
                return Ok(None);
            }
            let (point, (counter, revision)) = (Self::of(&replica)?, replica.counter);
            let id = counter.next().at(bucket.0.wall_ms());
            let unchanged = Check::Revision(COUNTER.into(), revision);
            let outcome = etcd.commit(&[unchanged], &[counter.next().put()]).await;
            if outcome.map_err(etcd_error)?.is_some() {
                let metadata = replica.metadata.iter().map(Key::of).collect();
                return point.store(bucket, id, metadata).await.map(|()| Some(id));
            }
        }
    }

    /// Stores the point with this metadata, which is in the order of its keys.
    ///
    /// # Errors
    /// Those of the requests.
    pub async fn store(
        mut self,
        bucket: &Client<impl Bucket>,
        id: PointId,
        metadata: Vec<Key>,
    ) -> Result<(), Error> {
        let new = parts::divide(id.into(), 0, metadata);
        self.cluster.secret.clear();
        self.parts = new.iter().map(|(part, _)| *part).collect();
        self.put(bucket, id, new).await
    }

    /// Stores those of its parts that are `new`, and then the point.
    pub(super) async fn put(
        &self,
        bucket: &Client<impl Bucket>,
        id: PointId,
        new: Vec<(Part, Vec<Key>)>,
    ) -> Result<(), Error> {
        let puts = stream::iter(new).map(|(part, keys)| part.put(bucket, keys));
        puts.buffered(PARTS_AT_ONCE).try_collect::<()>().await?;
        bucket.put_sealed(&id.to_string(), self, false).await
    }

    /// A stored point.
    ///
    /// # Errors
    /// Those of the requests; `Refused` if this version does not know its format.
    pub async fn load(bucket: &Client<impl Bucket>, id: PointId) -> Result<Self, Error> {
        let point: Self = bucket.get_sealed(&id.to_string()).await?;
        point.cluster.check_known().map(|()| point)
    }

    /// The metadata of a stored point, in the order of its keys.
    ///
    /// # Errors
    /// Those of the requests; `Absent` or `Damaged` only if both copies of a part are.
    pub async fn metadata(&self, bucket: &Client<impl Bucket>) -> Result<Vec<Key>, Error> {
        let parts = stream::iter(&self.parts).map(|part| part.load(bucket));
        parts.buffered(PARTS_AT_ONCE).try_concat().await
    }
}

/// Whether the files of all manifests in etcd are still there. In format 1 their owners delete them.
pub(super) fn is_possible(replica: &Replica) -> bool {
    replica.has_points()
        && replica
            .journals
            .values()
            .all(|(it, _)| it.keeps_files || it.restored)
}

/// The newest point, or the last one whose time is not after `at`.
///
/// # Errors
/// `Refused` if there is none; those of the requests.
pub async fn choose(bucket: &Client<impl Bucket>, at: Option<u64>) -> Result<PointId, Error> {
    let none = "the cluster has no restore point: it stores them once all its brokers are upgraded";
    match bucket.points().await?.as_slice() {
        [] => Err(Error::Refused(none.into())),
        points => PointId::choose(points, at),
    }
}

/// The newest point, if its number is above `counter`.
///
/// # Errors
/// Those of the requests.
pub async fn newest_after(
    bucket: &Client<impl Bucket>,
    counter: Counter,
) -> Result<Option<PointId>, Error> {
    let points = bucket.points_after(counter.at(0)).await?;
    Ok((points.last().copied()).filter(|id| Counter::from(*id) > counter))
}

/// `Refused` if the bucket has a point that etcd has not numbered.
pub(crate) async fn refuse_older_etcd(
    etcd: &impl CoordinationStore,
    bucket: &Client<impl Bucket>,
) -> Result<(), Error> {
    match newest_after(bucket, Counter::read(etcd).await?).await? {
        Some(id) if Counter::read(etcd).await? < id.into() => {
            Err(Error::Refused(unknown_point(id)))
        }
        _ => Ok(()),
    }
}

pub(super) fn unknown_point(id: PointId) -> String {
    too_old(&format!("it does not know the restore point {id}"))
}
