//! Charges the response bytes that the HTTP library has buffered and not sent yet.

use bytes::{Buf, Bytes};

use crate::budget::{Charge, MemoryAccount, Purpose};

/// Bytes that count towards the memory budget until they are dropped.
#[derive(Debug)]
pub(crate) struct UnsentBytes {
    bytes: Bytes,
    _charge: Charge,
}

impl UnsentBytes {
    /// Charges `bytes`, and the `overhead` that stays in memory with them.
    pub(crate) fn new(bytes: Bytes, overhead: usize, account: &MemoryAccount) -> UnsentBytes {
        let mut charge = account.charge(Purpose::Queue);
        charge.set(bytes.len() + overhead);
        UnsentBytes { bytes, _charge: charge }
    }
}

impl Buf for UnsentBytes {
    fn remaining(&self) -> usize {
        self.bytes.remaining()
    }

    fn chunk(&self) -> &[u8] {
        self.bytes.chunk()
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
    }

    fn copy_to_bytes(&mut self, len: usize) -> Bytes {
        self.bytes.copy_to_bytes(len)
    }
}
