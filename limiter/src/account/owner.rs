//! The owners (tenants, roles and client addresses) that memory is charged to, and the bytes that
//! each holds.

use super::SignedByteCounter;

/// Number of counters in each of the two rows of the count-min sketch [`MemoryByOwnerSketch`].
const COLUMNS: usize = 1024;

/// The tenant, role or client address that memory is charged to, represented by a hash of its name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Owner(u32);

impl Owner {
    /// The broker itself, for memory that belongs to no tenant or client. Its usage is not tracked
    /// per owner.
    pub const BROKER: Self = Self(0);

    /// Returns the identity to which a tenant's memory is charged.
    #[must_use]
    pub fn tenant(name: &str) -> Self {
        Self::of(b't', name)
    }

    /// Returns the identity to which the memory of a role is charged, or that of a client address
    /// if the client has no role.
    #[must_use]
    pub fn role(name: &str) -> Self {
        Self::of(b'r', name)
    }

    /// Returns the identity to which the memory of a tenant's consumers is charged. It is separate
    /// from the tenant's own, so that a tenant that is refused more memory can still consume.
    #[must_use]
    pub fn consumers_of(tenant: &str) -> Self {
        Self::of(b'c', tenant)
    }

    /// Hashes a name with FNV-1a, followed by a multiplication that mixes the last bytes into the
    /// upper half.
    fn of(class: u8, name: &str) -> Self {
        let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
        let hash = name.bytes().fold(step(0xcbf2_9ce4_8422_2325, class), step);
        Self(((hash.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as u32).max(1))
    }
}

/// The bytes charged to each owner (tenant, role or client address), as a fixed-size, lock-free
/// count-min sketch. An owner's total is overestimated only if it shares both of its counters with
/// other owners.
pub(super) struct MemoryByOwnerSketch(Box<[SignedByteCounter]>);

impl Default for MemoryByOwnerSketch {
    fn default() -> Self {
        Self(
            (0..2 * COLUMNS)
                .map(|_| SignedByteCounter::default())
                .collect(),
        )
    }
}

impl MemoryByOwnerSketch {
    pub(super) fn counters(&self, owner: Owner) -> impl Iterator<Item = &SignedByteCounter> {
        let hash = owner.0 as usize;
        let places = [hash % COLUMNS, COLUMNS + (hash >> 16) % COLUMNS];
        let places = places.into_iter().filter(move |_| owner != Owner::BROKER);
        places.filter_map(|place| self.0.get(place))
    }
}
