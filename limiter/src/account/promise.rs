//! Room for memory that something which was admitted will take without asking again.

use super::{Account, signed};

/// Bytes that count as [needed](Account::needed) until this is dropped. The default is empty.
///
/// A charge could not do that: what the process does not have yet would be taken off [`Kind::Other`](super::Kind::Other).
#[derive(Debug, Default)]
pub struct Promise {
    account: Option<Account>,
    bytes: u64,
}

impl Promise {
    /// Changes what is promised, whatever the account's level. The promise stays with its first account.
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
