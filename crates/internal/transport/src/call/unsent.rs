//! Charges the response bytes that the HTTP library has buffered and not sent yet.

use bytes::Bytes;

use crate::budget::{Charge, ChargePurpose, MemoryAccount};

struct Charged {
    bytes: Bytes,
    _charge: Charge,
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Charges `bytes` until they are dropped, and the `overhead` that stays in memory with them.
pub(crate) fn charged(bytes: Bytes, overhead: usize, account: &MemoryAccount) -> Bytes {
    let mut charge = account.charge(ChargePurpose::Queue);
    charge.set(bytes.len() + overhead);
    Bytes::from_owner(Charged {
        bytes,
        _charge: charge,
    })
}
