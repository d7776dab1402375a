//! Reservations for memory that an object, once accepted by the broker, will allocate later without
//! asking the memory account again.

use super::{Account, signed};

/// Bytes reserved for later allocation, which count towards the broker's [memory
/// demand](Account::needed) until this value is dropped. The default reserves nothing.
///
/// They cannot simply be recorded as used. The unexplained memory
/// ([`Kind::Other`](super::Kind::Other)) is the measured process memory minus all recorded use, so
/// it would shrink by bytes that are not allocated yet.
#[derive(Debug, Default)]
pub struct Promise {
    account: Option<Account>,
    bytes: u64,
}

impl Promise {
    /// Sets the reserved bytes, regardless of memory pressure. The reservation stays with the first
    /// memory account that it was set on.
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
