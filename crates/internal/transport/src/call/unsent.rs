//! Measures the response bytes that the HTTP/2 library has buffered and not sent yet.

use bytes::{Buf, Bytes};
use prometheus_client::metrics::gauge::Gauge;

/// Bytes that are included in a gauge until they are dropped.
#[derive(Debug)]
pub(crate) struct UnsentBytes {
    bytes: Bytes,
    len: i64,
    gauge: Gauge,
}

impl UnsentBytes {
    pub(crate) fn new(bytes: Bytes, gauge: &Gauge) -> UnsentBytes {
        let len = bytes.len() as i64;
        gauge.inc_by(len);
        UnsentBytes { bytes, len, gauge: gauge.clone() }
    }
}

impl Drop for UnsentBytes {
    fn drop(&mut self) {
        self.gauge.dec_by(self.len);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_count_until_they_are_released() {
        let gauge = Gauge::default();
        let mut unsent = UnsentBytes::new(Bytes::from_static(b"answer"), &gauge);
        unsent.advance(2);
        assert_eq!((unsent.chunk(), unsent.remaining(), gauge.get()), (&b"swer"[..], 4, 6));
        assert_eq!((unsent.copy_to_bytes(4), gauge.get()), (Bytes::from_static(b"swer"), 6));
        drop(unsent);
        assert_eq!(gauge.get(), 0);
    }
}
