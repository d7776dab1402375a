//! The in-memory record of an idle (unloaded) topic, encoded in a single allocation.
//!
//! ```text
//! key     id u32 | length u16 | name
//! facts   length u16 | first ledger + 1 | first entry | last ledger + 1 | sorted bytes | extents | cursors | summary
//!         | memory of the bitmaps, if the topic is large
//! record  key | facts | since | 0 | body                 packed; a large topic has its state beside it instead
//!         key | facts | since | catalog | offset | len   stored
//! state   key | body                                     in a catalog, and in the log
//! body    version u8 | the topic as in a checkpoint after its name, each run of zeros as 0 and its length u8
//! ```
//! Numbers without a type are varints.

use std::cmp::Ordering;
use std::fmt;
use std::sync::Arc;

use vela_base::invariant::broken;

use super::large::{BITMAPS_MAX, EncodedIdleTopic, LARGE_BYTES, bitmap_bytes};
use super::weight::{SUBSCRIPTION_BYTES, TOPIC_BYTES};
use crate::block::u32_at;
use crate::checkpoint::{VERSION, decode_unnamed, encode_unnamed};
use crate::fields::{BinaryFieldReader, put_u32, put_varint, take_varint};
use crate::summary::{IdleTopicSummary, summed_ranges};
use crate::{Position, RecordDecodeError, TopicId, TopicState};

/// Maximum size in bytes of a topic's state, excluding its acknowledgment bitmaps, for the topic to
/// be unloaded. A larger topic stays loaded, because encoding its state must finish within one
/// event loop iteration.
const STATE_MAX: usize = 256 << 10;
/// Approximate memory overhead of an idle topic's record in bytes, including its allocation and the
/// indexes by id and by name, but not its name and state.
const RECORD_BYTES: usize = 120;
const NAME_AT: usize = 6;
/// Number of bytes that precede a topic's name in a checkpoint: a marker, the id and the name's
/// length.
const CHECKPOINT_KEY_BYTES: usize = 9;

/// The values of an idle topic that the log can read without decoding the topic's state.
pub(crate) struct IdleTopicLogInfo {
    pub(crate) first: Option<Position>,
    pub(super) last_ledger: i64,
    pub(super) sorted_bytes: u64,
    pub(super) extents: usize,
    pub(super) subscriptions: usize,
}

impl IdleTopicLogInfo {
    fn put(state: &TopicState, subscriptions: u64, out: &mut Vec<u8>) {
        let (ledgers, first) = (&state.ledgers, state.ledgers.first());
        for number in [
            first.map_or(0, |at| at.ledger.unsigned_abs() + 1),
            first.map_or(0, |at| at.entry.unsigned_abs()),
            ledgers.current().map_or(0, |it| it.id.unsigned_abs() + 1),
            ledgers.sorted_bytes(),
            ledgers.extents() as u64,
            subscriptions,
        ] {
            put_varint(out, number);
        }
    }

    fn take(bytes: &mut &[u8]) -> Self {
        let [ledger, entry, last, sorted_bytes, extents, cursors] = numbers(bytes);
        let first = |ledger: u64| Position::new(ledger.cast_signed(), entry.cast_signed());
        Self {
            first: ledger.checked_sub(1).map(first),
            last_ledger: last.wrapping_sub(1).cast_signed(),
            sorted_bytes,
            extents: extents as usize,
            subscriptions: cursors as usize,
        }
    }
}

/// The location of an idle topic's state on disk, in a catalog file.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub(crate) struct IdleTopicFileLocation {
    pub(crate) catalog: u64,
    /// Offset and length in bytes of the topic's state, including its checksum and length fields,
    /// in the catalog file's section of states.
    pub(crate) offset: u32,
    pub(crate) len: u32,
}

/// The compact record of an idle (unloaded) topic. Records are compared by name and id only.
#[derive(Clone)]
pub struct IdleTopic(EncodedIdleTopic);

impl IdleTopic {
    /// Encodes a topic's state into the compact record of an idle topic. `since` is stored
    /// uninterpreted, and returned by [`Self::since`]. Returns `None` if the topic must stay loaded
    /// or is too large.
    pub fn pack(state: &TopicState, since: u32) -> Option<Self> {
        let fits = state.name.len() < usize::from(u16::MAX)
            && estimate(state) <= STATE_MAX
            && bitmap_bytes(state) <= BITMAPS_MAX;
        let topic = (fits && IdleTopicSummary::may_idle(state)).then(|| Self::of(state, since));
        topic.filter(|it| it.weight() <= STATE_MAX)
    }

    /// Like [`Self::pack`], but without checking that the topic may be unloaded, for a state that
    /// has passed those checks before.
    pub(crate) fn of(state: &TopicState, since: u32) -> Self {
        let (mut out, mut part) = (Vec::with_capacity(512), Vec::with_capacity(512));
        put_u32(&mut out, state.id);
        put_short(&mut out, state.name.as_bytes());
        let summary = IdleTopicSummary::of(state);
        IdleTopicLogInfo::put(state, summary.cursors, &mut part);
        summary.put(&mut part);
        let large = Some(bitmap_bytes(state)).filter(|bytes| *bytes >= LARGE_BYTES);
        if let Some(bytes) = large {
            put_varint(&mut part, bytes as u64);
        }
        put_short(&mut out, &part);
        put_varint(&mut out, since.into());
        out.extend([0, state.packed_version() as u8]);
        if large.is_some() {
            return Self(EncodedIdleTopic::Large(Arc::new((
                out.into(),
                state.clone(),
            ))));
        }
        part.clear();
        encode_unnamed(&mut part, state);
        squeeze(&part, &mut out);
        let packed = Self(out.into());
        debug_assert!(packed.state().is_some());
        packed
    }

    /// Returns a search key that sorts before all records whose name is `name` or greater.
    pub(super) fn before(name: &str) -> Self {
        let mut out = Vec::with_capacity(NAME_AT + name.len());
        put_u32(&mut out, 0);
        put_short(&mut out, name.as_bytes());
        Self(out.into())
    }

    /// Creates an idle topic's record from its bytes in the directory section of a catalog file.
    pub(crate) fn from_bytes(bytes: &[u8]) -> Self {
        Self(bytes.into())
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns a record for the same idle topic that points to its state on disk, at `place` in a
    /// catalog file.
    pub(crate) fn stored_at(&self, place: IdleTopicFileLocation, since: u32) -> Self {
        let head = self.0.get(..self.0.len() - self.fields().1.len());
        let mut out = Vec::with_capacity(256);
        out.extend_from_slice(head.unwrap_or_default());
        for number in [
            since.into(),
            place.catalog,
            place.offset.into(),
            place.len.into(),
        ] {
            put_varint(&mut out, number);
        }
        Self(out.into())
    }

    /// Returns the topic's id.
    #[inline]
    pub fn id(&self) -> TopicId {
        u32_at(&self.0, 0)
    }

    /// The topic's full name.
    pub fn name(&self) -> &str {
        std::str::from_utf8(split_key(&self.0).0).unwrap_or_default()
    }

    /// Returns the record's encoded facts (the values that are readable without decoding the
    /// topic's state), and the bytes that follow them.
    fn fields(&self) -> (&[u8], &[u8]) {
        split_short(split_key(&self.0).1)
    }

    pub(crate) fn facts(&self) -> IdleTopicLogInfo {
        IdleTopicLogInfo::take(&mut self.fields().0)
    }

    /// Returns the topic's summary, which periodic checks and metrics use without loading the
    /// topic.
    pub fn summary(&self) -> IdleTopicSummary {
        let mut bytes = self.fields().0;
        IdleTopicLogInfo::take(&mut bytes);
        IdleTopicSummary::take(&mut bytes).unwrap_or_else(|| {
            broken!("{self:?} has no summary");
            IdleTopicSummary::default()
        })
    }

    /// Returns the memory in bytes that the topic's acknowledgment and transaction bitmaps use when
    /// in memory, or 0 if that is below [`LARGE_BYTES`](super::large::LARGE_BYTES).
    pub fn large_bytes(&self) -> usize {
        let mut bytes = self.fields().0;
        IdleTopicLogInfo::take(&mut bytes);
        IdleTopicSummary::take(&mut bytes);
        take_varint(&mut bytes).unwrap_or(0) as usize
    }

    /// Returns whether the record holds the topic's state unencoded, which is the case for a topic
    /// with large acknowledgment bitmaps until it is stored in a catalog file.
    pub fn shares_state(&self) -> bool {
        self.0.large().is_some()
    }

    /// Returns the memory in bytes used by the idle topic's state, or `None` if the state is in a
    /// catalog file on disk.
    pub(crate) fn packed_bytes(&self) -> Option<usize> {
        match self.0.large() {
            Some(state) => Some(estimate(state) + self.large_bytes()),
            None => self.packed().map(<[u8]>::len),
        }
    }

    /// Returns the id of the topic's newest ledger, or -1 if it has none.
    pub fn last_ledger(&self) -> i64 {
        self.facts().last_ledger
    }

    /// Returns the `since` value that was passed to [`Self::pack`], or 0 after a restart.
    pub fn since(&self) -> u32 {
        let [since] = numbers(&mut self.fields().1);
        since as u32
    }

    /// Returns whether the topic's state must be read from a catalog file.
    pub fn is_stored(&self) -> bool {
        self.packed().is_none()
    }

    pub(super) fn packed(&self) -> Option<&[u8]> {
        let mut rest = self.fields().1;
        let [_, catalog] = numbers(&mut rest);
        (catalog == 0).then_some(rest)
    }

    pub(crate) fn place(&self) -> Option<IdleTopicFileLocation> {
        let [_, catalog, offset, len] = numbers(&mut self.fields().1);
        (catalog > 0).then_some(IdleTopicFileLocation {
            catalog,
            offset: offset as u32,
            len: len as u32,
        })
    }

    /// Returns the record's size in bytes, as a measure of the time needed to decode the topic's
    /// state from it.
    pub fn weight(&self) -> usize {
        self.0.len() + self.0.large().map_or(0, estimate)
    }

    /// Estimates [`loaded_bytes`](super::weight::loaded_bytes) without decoding the topic's state.
    pub fn loaded_bytes(&self) -> usize {
        let stored =
            |place: IdleTopicFileLocation| (place.len as usize).saturating_sub(self.large_bytes());
        let encoded = self.place().map_or(self.weight(), stored).min(STATE_MAX);
        TOPIC_BYTES + SUBSCRIPTION_BYTES * self.facts().subscriptions + 2 * encoded
    }

    /// Returns the record's approximate memory in bytes, excluding the topic's encoded state. The
    /// result depends only on the topic's name.
    pub fn record_bytes(&self) -> usize {
        RECORD_BYTES + split_key(&self.0).0.len()
    }

    /// Returns this topic's contribution to
    /// [`IdleTopics::state_bytes`](super::IdleTopics::state_bytes).
    pub fn state_bytes(&self) -> usize {
        self.packed_bytes().map_or(0, |it| it + self.name().len())
    }

    /// Returns the topic's size in a checkpoint, where zero bytes are not compressed. Returns 0 if
    /// its state is in a catalog file, and an estimate if it has large acknowledgment bitmaps.
    pub(super) fn checkpoint_bytes(&self) -> usize {
        let Some((_version, squeezed)) = self.packed().and_then(<[u8]>::split_first) else {
            return 0;
        };
        match self.shares_state() {
            true => CHECKPOINT_KEY_BYTES + self.state_bytes(),
            false => CHECKPOINT_KEY_BYTES + self.name().len() + plain_len(squeezed),
        }
    }

    /// Returns a decoded copy of the idle topic's state, or `None` if the state is only on disk, in
    /// a catalog file.
    pub fn state(&self) -> Option<TopicState> {
        if let Some(state) = self.0.large() {
            return Some(state.clone());
        }
        decode_body(self.id(), self.name(), self.packed()?)
            .inspect_err(|error| broken!("{self:?} cannot be unpacked: {error}"))
            .ok()
    }

    /// Returns the topic's state as encoded in a catalog file or a
    /// [`LogRecord::TopicLoaded`](crate::LogRecord::TopicLoaded), or `None` if the state is only on
    /// disk. For a topic with large acknowledgment bitmaps this is too slow to run in the event
    /// loop.
    pub fn encoded_state(&self) -> Option<Vec<u8>> {
        let key = self.0.get(..NAME_AT + split_key(&self.0).0.len())?;
        let mut out = [key, self.packed()?].concat();
        if let Some(state) = self.0.large() {
            let mut plain = Vec::with_capacity(self.state_bytes());
            encode_unnamed(&mut plain, state);
            out.reserve(plain.len());
            squeeze(&plain, &mut out);
        }
        Some(out)
    }
}

impl Ord for IdleTopic {
    fn cmp(&self, other: &Self) -> Ordering {
        let by_name = split_key(&self.0).0.cmp(split_key(&other.0).0);
        by_name.then_with(|| self.id().cmp(&other.id()))
    }
}

impl PartialOrd for IdleTopic {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for IdleTopic {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for IdleTopic {}

impl fmt::Debug for IdleTopic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "idle topic {} {:?}", self.id(), self.name())
    }
}

/// Estimates a topic's size in a checkpoint in bytes, excluding its acknowledgment bitmaps. Each
/// acknowledged range that computing the [`IdleTopicSummary`] must visit counts as four bytes.
fn estimate(state: &TopicState) -> usize {
    let cursors = state.cursors.values().map(|it| {
        let texts = it
            .properties
            .iter()
            .map(|(key, value)| key.len() + value.len());
        64 + it.name.len() + texts.sum::<usize>() + 4 * summed_ranges(&it.acks)
    });
    cursors.sum::<usize>()
        + state.attributes.bytes(8)
        + 84 * state.ledgers.ledgers().len()
        + 20 * state.ledgers.extents()
        + 48 * state.sequences.len()
}

/// Appends the encoded state of a topic to `out`. This is the inverse of [`decode_state`].
pub(crate) fn encode_state(out: &mut Vec<u8>, state: &TopicState) {
    put_u32(out, state.id);
    put_short(out, state.name.as_bytes());
    out.push(state.packed_version() as u8);
    let mut plain = Vec::with_capacity(512);
    encode_unnamed(&mut plain, state);
    squeeze(&plain, out);
}

/// Decodes the output of [`IdleTopic::encoded_state`].
pub(crate) fn decode_state(bytes: &[u8]) -> Result<TopicState, RecordDecodeError> {
    let (name, body) = split_key(bytes);
    let name = std::str::from_utf8(name).map_err(|_| RecordDecodeError::NotText)?;
    decode_body(u32_at(bytes, 0), name, body)
}

fn decode_body(id: TopicId, name: &str, body: &[u8]) -> Result<TopicState, RecordDecodeError> {
    let (version, squeezed) = body.split_first().ok_or(RecordDecodeError::Short)?;
    let version = u32::from(*version);
    if !(crate::checkpoint::VERSION_7..=VERSION).contains(&version) {
        return Err(RecordDecodeError::Version(version));
    }
    let (mut plain, mut bytes) = (Vec::with_capacity(3 * squeezed.len()), squeezed.iter());
    while let Some(byte) = bytes.next() {
        match byte {
            0 => {
                let zeros = bytes.next().ok_or(RecordDecodeError::Short)?;
                plain.resize(plain.len() + usize::from(*zeros), 0);
            }
            _ => plain.push(*byte),
        }
    }
    let mut r = BinaryFieldReader::new(&plain);
    let state = decode_unnamed(&mut r, version, id, name)?;
    r.end().map(|()| state)
}

/// Run-length encodes the zero bytes in `plain`. Most bytes of a checkpoint are the high zero bytes
/// of small numbers.
fn squeeze(plain: &[u8], out: &mut Vec<u8>) {
    let mut in_run = false;
    for byte in plain {
        match (byte, out.last_mut()) {
            (0, Some(zeros)) if in_run && *zeros < u8::MAX => *zeros += 1,
            (0, _) => out.extend([0, 1]),
            _ => out.push(*byte),
        }
        in_run = *byte == 0;
    }
}

/// Returns the original length of data compressed by [`squeeze`]. No run has length 0, so every
/// zero byte starts a run.
fn plain_len(squeezed: &[u8]) -> usize {
    let pairs = squeezed.iter().zip(squeezed.iter().skip(1));
    let runs = pairs.filter(|(byte, _)| **byte == 0);
    runs.fold(squeezed.len(), |len, (_, zeros)| {
        (len + usize::from(*zeros)).saturating_sub(2)
    })
}

fn numbers<const N: usize>(bytes: &mut &[u8]) -> [u64; N] {
    std::array::from_fn(|_| take_varint(bytes).unwrap_or(0))
}

fn put_short(out: &mut Vec<u8>, bytes: &[u8]) {
    let len = u16::try_from(bytes.len()).unwrap_or(u16::MAX);
    out.extend_from_slice(&len.to_le_bytes());
    out.extend_from_slice(bytes);
}

/// Splits off a field with a 16-bit length prefix, and returns the field and the remaining bytes.
#[inline]
fn split_short(bytes: &[u8]) -> (&[u8], &[u8]) {
    let field = bytes.split_first_chunk();
    let field =
        field.and_then(|(len, rest)| rest.split_at_checked(u16::from_le_bytes(*len).into()));
    field.unwrap_or_default()
}

/// Returns the topic name from an encoded record or state, and the bytes that follow it.
#[inline]
fn split_key(bytes: &[u8]) -> (&[u8], &[u8]) {
    split_short(bytes.get(4..).unwrap_or_default())
}
