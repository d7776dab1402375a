//! Reservations for memory that an already admitted object will allocate later without another
//! admission check.

use super::{Account, signed};

/// Reserved bytes that count as [needed](Account::needed) until this value is dropped. The default
/// reserves nothing.
///
/// A charge would not work for this. Memory that is not allocated yet would be subtracted from the
/// measured remainder, [`Kind::Other`](super::Kind::Other).
#[derive(Debug, Default)]
pub struct Promise {
    account: Option<Account>,
    bytes: u64,
}

impl Promise {
    /// Sets the reserved bytes, regardless of memory pressure. The reservation stays with the first
    /// account that it was set on.
    #[inline]
    pub fn set(&mut self, account: &Account, bytes: u64) {
        if bytes != self.bytes {
            let account = self.account.get_or_insert_with(|| account.clone());
            account.0.promised.add(signed(bytes) - signed(self.bytes));
            self.bytes = bytes;
        }
    }
}

impl Drop for Promise {
    fn drop(&mut self) {
        if let Some(account) = &self.account {
            account.0.promised.add(-signed(self.bytes));
        }
    }
}
