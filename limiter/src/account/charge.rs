//! An RAII guard for bytes that are recorded as used in the broker-wide memory account.

use super::{Account, Kind, OutOfMemory, Owner};

/// The smallest change in bytes that [`Charge::set_roughly`] reports to the memory account.
const ROUGH_STEP: u64 = 1024;

/// Bytes of memory that count as used in an [`Account`] until this value is dropped. The default
/// value belongs to no account.
#[derive(Debug)]
pub struct Charge {
    account: Option<Account>,
    bytes: u64,
    owner: Owner,
    kind: Kind,
}

impl Default for Charge {
    fn default() -> Self {
        Self::empty(None, Kind::Other, Owner::BROKER)
    }
}

impl Charge {
    pub(super) fn empty(account: Option<Account>, kind: Kind, owner: Owner) -> Self {
        Self {
            account,
            bytes: 0,
            owner,
            kind,
        }
    }

    /// Returns the bytes of memory that this guard accounts for.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the tenant, role or client address that the bytes are charged to.
    #[must_use]
    pub fn owner(&self) -> Owner {
        self.owner
    }

    /// Sets the accounted memory to `bytes`, regardless of memory pressure.
    pub fn set(&mut self, bytes: u64) {
        let before = std::mem::replace(&mut self.bytes, bytes);
        let Some(account) = &self.account else { return };
        if bytes > before {
            account.add(self.kind, self.owner, bytes - before);
        } else if bytes < before {
            account.remove(self.kind, self.owner, before - bytes);
        }
    }

    /// Sets the accounted memory like [`set`](Self::set), but ignores a change of less than 1 KiB,
    /// unless it is to zero.
    #[inline]
    pub fn set_roughly(&mut self, bytes: u64) {
        if bytes.abs_diff(self.bytes) >= ROUGH_STEP || bytes == 0 && self.bytes > 0 {
            self.set(bytes);
        }
    }

    /// Increases the accounted memory by `more` bytes.
    ///
    /// # Errors
    /// If the account [has no room](Account::admit) for them. The amount is then unchanged.
    pub fn try_grow(&mut self, more: u64) -> Result<(), OutOfMemory> {
        if let Some(account) = &self.account {
            account.admit(self.kind, self.owner, more)?;
        }
        self.set(self.bytes.saturating_add(more));
        Ok(())
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}
