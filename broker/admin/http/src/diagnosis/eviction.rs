//! Frees disk space by deleting the oldest unclaimed messages: those that only wait for a first
//! subscription or for a reader.
//!
//! All shards share the disk, so no core can choose the oldest ledgers alone. This job finds them
//! with the scan of a diagnosis, and tells each of their topics how much to give up.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use vela_engine::admin::diagnosis::{DiagnosisFilter, DiagnosisQuery, UnclaimedLedgers};
use vela_engine::admin::{AdminRequest, AdminResponse, TopicRequest};
use vela_engine::name::TopicName;

use super::scan::scan_pages;
use crate::response::ApiError;
use crate::{ApiState, BrokerMetricsSnapshot};

const INTERVAL: Duration = Duration::from_secs(1);
/// The interval while unclaimed messages may soon have to go.
const SHORT_INTERVAL: Duration = Duration::from_millis(250);
/// After a scan, the job pauses this many times as long as the scan took.
const PAUSE_FACTOR: u32 = 4;
/// With this much room for publishes, in bytes, nothing is deleted.
const AMPLE_BYTES: u64 = 4 << 30;
/// The room, in log segment files, for copying a backlog out of the files that it shares with
/// deleted messages.
const COPY_SEGMENTS: u64 = 2;
/// Unclaimed messages that have fewer bytes in total cannot be the cause of a full disk.
const NEGLIGIBLE_BYTES: u64 = 1 << 20;
/// How long deleted ledgers count as free space, because their files are not deleted yet.
const RECLAIM_TIME: Duration = Duration::from_secs(10);
/// Maximum number of ledgers that one round deletes. The next round continues with the others.
const LEDGERS_MAX: usize = 16_384;

/// The room for publishes on the data directory's volume, in bytes.
#[derive(Copy, Clone, PartialEq, Debug)]
struct DiskRoom {
    left: u64,
    /// The room for each shard's next log segment file, and for [`COPY_SEGMENTS`].
    least: u64,
}

impl DiskRoom {
    /// Returns `None` if no unclaimed message can have to go.
    fn if_short(sample: &BrokerMetricsSnapshot) -> Option<Self> {
        let disk = sample.disk?;
        let shards = sample.cores.iter().flat_map(|core| &core.engine.shards);
        let segments = Vec::from_iter(shards.map(|shard| shard.segment_bytes));
        let room = Self {
            left: disk.room,
            least: segments.iter().sum::<u64>() + COPY_SEGMENTS * segments.first()?,
        };
        // With a bucket, offloading frees the disk, unless publishes are already rejected.
        let is_offloaded = sample.bucket.is_some() && room.left > 0;
        let used = disk.size.saturating_sub(disk.room);
        (!is_offloaded && room.missing(used) > 0).then_some(room)
    }

    /// Returns how many of `unclaimed` bytes must go, so that they take no more room than they
    /// leave.
    fn missing(self, unclaimed: u64) -> u64 {
        let half = self.left.midpoint(unclaimed).min(AMPLE_BYTES);
        match unclaimed < NEGLIGIBLE_BYTES {
            true => 0,
            false => half.max(self.least).saturating_sub(self.left),
        }
    }
}

/// The oldest unclaimed ledgers of the broker.
#[derive(Default)]
struct OldestLedgers {
    /// Each ledger's time, topic and size.
    ledgers: Vec<(u64, TopicName, u64)>,
    /// The size of all unclaimed ledgers, in bytes.
    bytes: u64,
}

impl OldestLedgers {
    fn add(&mut self, found: UnclaimedLedgers) {
        self.bytes += found.bytes;
        let each = found.oldest.iter();
        self.ledgers
            .extend(each.map(|it| (it.newest_ms, found.topic.clone(), it.bytes)));
        if self.ledgers.len() >= 2 * LEDGERS_MAX {
            self.keep_oldest();
        }
    }

    fn keep_oldest(&mut self) {
        self.ledgers.sort_by_key(|(newest_ms, ..)| *newest_ms);
        self.ledgers.truncate(LEDGERS_MAX);
    }

    /// Returns how many bytes each topic must give up, so that the oldest `missing` bytes go.
    fn shares(mut self, mut missing: u64) -> BTreeMap<TopicName, u64> {
        self.keep_oldest();
        let mut shares = BTreeMap::new();
        for (_, topic, bytes) in self.ledgers {
            if missing == 0 {
                break;
            }
            let share = bytes.min(missing);
            *shares.entry(topic).or_default() += share;
            missing -= share;
        }
        shares
    }
}

/// The deleted ledgers that count as free space, because their files may not be deleted yet.
#[derive(Default)]
struct PendingSpace {
    /// The bytes of each round, with the time until which they count. [`RECLAIM_TIME`] bounds it.
    rounds: VecDeque<(Instant, u64)>,
    /// The size of the unclaimed ledgers after the last round, in bytes.
    unclaimed: u64,
}

impl PendingSpace {
    fn expire(&mut self, now: Instant) {
        self.rounds.retain(|(until, _)| now < *until);
    }

    /// Returns the room that there will be once the files are deleted.
    fn added_to(&self, room: DiskRoom) -> DiskRoom {
        let left = room.left + self.rounds.iter().map(|(_, bytes)| bytes).sum::<u64>();
        DiskRoom { left, ..room }
    }

    /// Returns how many of `unclaimed` bytes must go in this round.
    fn missing(&mut self, room: DiskRoom, unclaimed: u64) -> u64 {
        self.note_unclaimed(unclaimed);
        self.added_to(room).missing(unclaimed)
    }

    /// Takes off the unclaimed messages that have arrived since the last round. Otherwise space that
    /// is free already would count twice, and a steady producer would outrun the deletions.
    fn note_unclaimed(&mut self, unclaimed: u64) {
        let mut arrived = unclaimed.saturating_sub(self.unclaimed);
        for (_, bytes) in &mut self.rounds {
            let used = arrived.min(*bytes);
            (*bytes, arrived) = (*bytes - used, arrived - used);
        }
        self.unclaimed = unclaimed;
    }

    fn note_deleted(&mut self, bytes: u64, now: Instant) {
        self.unclaimed = self.unclaimed.saturating_sub(bytes);
        self.rounds.push_back((now + RECLAIM_TIME, bytes));
    }
}

/// Deletes as many unclaimed messages as `room` requires, and returns their bytes.
async fn evict(
    api: &ApiState,
    room: DiskRoom,
    pending: &mut PendingSpace,
) -> Result<u64, ApiError> {
    let query = Arc::new(DiagnosisQuery {
        filter: DiagnosisFilter {
            keepers: true,
            ..DiagnosisFilter::default()
        },
        lists_unclaimed: true,
        ..DiagnosisQuery::default()
    });
    let (scan, mut oldest) = (api.cores.scan(), OldestLedgers::default());
    scan_pages(&api.cores, &query, |core, page| {
        let found = page.unclaimed.into_iter();
        (found.filter(|it| scan.includes(core, &it.topic))).for_each(|it| oldest.add(it));
    })
    .await?;
    let missing = pending.missing(room, oldest.bytes);
    let requests = oldest.shares(missing).into_iter().map(|(name, bytes)| {
        let (core, request) = (api.cores.core_of(&name), TopicRequest::Evict(bytes));
        (core, AdminRequest::Topic { name, request })
    });
    let answers = api.cores.ask_all(requests.collect()).await?;
    let sizes = answers.iter().map(|answer| match answer {
        AdminResponse::Size(bytes) => *bytes,
        _ => 0,
    });
    Ok(sizes.sum())
}

/// Watches the volume of a single broker. A cluster has none.
pub(crate) async fn watch(api: ApiState) {
    let (mut pending, mut settled) = (PendingSpace::default(), None);
    let mut pause = INTERVAL;
    while api.peers.is_none() {
        tokio::time::sleep(std::mem::replace(&mut pause, INTERVAL)).await;
        let began = Instant::now();
        pending.expire(began);
        let Some(room) = DiskRoom::if_short(&api.broker.sample()) else {
            continue;
        };
        let expected = pending.added_to(room);
        // A disk that neither fills nor is full needs no further scan.
        if expected.left > 0 && settled == Some(expected) {
            continue;
        }
        settled = None;
        match evict(&api, room, &mut pending).await {
            Ok(0) => settled = Some(expected),
            Ok(bytes) => pending.note_deleted(bytes, Instant::now()),
            Err(_) => tracing::debug!("a core did not answer the search for unclaimed messages"),
        }
        pause = SHORT_INTERVAL.max(began.elapsed() * PAUSE_FACTOR);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use vela_engine::admin::diagnosis::UnclaimedLedger;
    use vela_simulator::rng::{Rng, seeds};

    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn unclaimed_messages_leave_as_much_room_as_they_take_up_to_an_ample_amount() {
        for (left, unclaimed, missing) in [
            (3000, 50, 0),
            (3000, 3000, 0),
            (300, 500, 100),
            (4096, 1_000_000, 0),
            (4000, 1_000_000, 96),
            (10, 20, 54),
            (0, 0, 0),
        ] {
            let (left, least) = (left * MIB, 64 * MIB);
            assert_eq!(
                DiskRoom { left, least }.missing(unclaimed * MIB),
                missing * MIB
            );
        }
    }

    #[test]
    fn deleted_ledgers_count_as_free_only_until_new_messages_have_replaced_them() {
        let mut pending = PendingSpace::default();
        pending.note_unclaimed(100);
        pending.note_deleted(10, Instant::now());
        pending.note_deleted(20, Instant::now());
        for (unclaimed, free) in [(70, 30), (85, 15), (60, 15), (200, 0)] {
            pending.note_unclaimed(unclaimed);
            assert_eq!(pending.added_to(DiskRoom { left: 0, least: 0 }).left, free);
        }
    }

    #[test]
    fn a_steady_producer_neither_fills_the_disk_nor_loses_more_than_necessary() {
        for seed in seeds(100) {
            let mut rng = Rng::new(seed);
            let (size, least) = (rng.range(200, 10_000) * MIB, rng.range(4, 64) * MIB);
            let (ledger, wanted) = (rng.range(1, 8) * MIB, AMPLE_BYTES.min(size / 2));
            // The files of a ledger go `lag` rounds after it. The producer may take half of the
            // wanted room meanwhile.
            let lag = rng.range(0, 16);
            let most = wanted / 2 / (lag + 2) / rng.range(1, 3);
            let mut files = VecDeque::from(vec![0; lag as usize]);
            let (mut pending, mut now, mut unclaimed) =
                (PendingSpace::default(), Instant::now(), 0);
            for _ in 0..6 * size / most {
                now += SHORT_INTERVAL;
                unclaimed += rng.range(0, most);
                let left = size.saturating_sub(unclaimed + files.iter().sum::<u64>());
                assert!(left > 0, "VELA_SIM_SEED={seed}: the disk is full");
                pending.expire(now);
                let missing = pending.missing(DiskRoom { left, least }, unclaimed);
                let deleted = missing.next_multiple_of(ledger).min(unclaimed);
                if deleted > 0 {
                    pending.note_deleted(deleted, now);
                    unclaimed -= deleted;
                    let allowed = wanted + lag * most + ledger;
                    assert!(size - unclaimed <= allowed, "VELA_SIM_SEED={seed}");
                }
                files.push_back(deleted);
                files.pop_front();
            }
        }
    }

    #[test]
    fn the_oldest_ledgers_go_first_whatever_their_topics() {
        let mut oldest = OldestLedgers::default();
        for (name, times) in [("a", [3, 4, 9]), ("b", [1, 5, 6]), ("c", [7, 8, 10])] {
            oldest.add(UnclaimedLedgers {
                topic: TopicName::parse(name).unwrap(),
                oldest: times
                    .map(|newest_ms| UnclaimedLedger {
                        newest_ms,
                        bytes: 10,
                    })
                    .into(),
                bytes: 30,
            });
        }
        let shares = oldest.shares(35).into_iter();
        let shares = Vec::from_iter(shares.map(|(name, bytes)| (name.path().to_owned(), bytes)));
        assert_eq!(
            shares,
            [
                ("public/default/a".into(), 20),
                ("public/default/b".into(), 15)
            ]
        );
    }
}
