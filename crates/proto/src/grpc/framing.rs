//! Framing of gRPC messages. In the body of a call, each message follows a prefix: a flag for compression, and the
//! length of the message in 32 bits. A message together with its prefix is *framed*.

use bytes::{Buf as _, Bytes};

/// Length of a prefix in bytes.
pub const PREFIX_BYTES: usize = 5;

/// The prefix of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Prefix {
    /// 0 for a plain message, and 1 for a compressed one. Other values are invalid.
    pub flag: u8,
    /// Length of the message in bytes.
    pub length: usize,
}

impl Prefix {
    /// Decodes a prefix.
    #[inline]
    pub fn decode([flag, length @ ..]: &[u8; PREFIX_BYTES]) -> Prefix {
        Prefix {
            flag: *flag,
            length: usize::try_from(u32::from_be_bytes(*length)).unwrap_or(usize::MAX),
        }
    }

    /// Returns the prefix at the start of `bytes`, or `None` if it is incomplete.
    #[inline]
    pub fn read(bytes: &[u8]) -> Option<Prefix> {
        bytes.first_chunk().map(Prefix::decode)
    }

    /// Encodes the prefix of a plain message of `length` bytes.
    #[inline]
    pub fn encode(length: u32) -> [u8; PREFIX_BYTES] {
        let [a, b, c, d] = length.to_be_bytes();
        [0, a, b, c, d]
    }

    /// Returns the length of the framed message in bytes.
    #[inline]
    pub fn framed_length(self) -> usize {
        self.length.saturating_add(PREFIX_BYTES)
    }
}

/// Returns the length of the first framed message in `bytes`, or `None` if it is incomplete.
#[inline]
pub fn first_length(bytes: &[u8]) -> Option<usize> {
    let length = Prefix::read(bytes)?.framed_length();
    (length <= bytes.len()).then_some(length)
}

/// Removes the first framed message from `bytes` and returns it, or `None` if it is incomplete.
#[inline]
pub fn split_first(bytes: &mut Bytes) -> Option<Bytes> {
    first_length(bytes).map(|length| bytes.split_to(length))
}

/// Returns a framed message without its prefix.
#[inline]
pub fn unframe(mut framed: Bytes) -> Bytes {
    framed.advance(PREFIX_BYTES.min(framed.len()));
    framed
}

/// Appends a framed plain message. `write` appends the message itself.
///
/// # Errors
/// Returns the error of `write`.
pub fn append<T, E>(
    to: &mut Vec<u8>,
    write: impl FnOnce(&mut Vec<u8>) -> Result<T, E>,
) -> Result<T, E> {
    let start = to.len();
    to.extend_from_slice(&[0; PREFIX_BYTES]);
    let written = write(to)?;

    if let Some((prefix, message)) = to.get_mut(start..).and_then(<[u8]>::split_first_chunk_mut) {
        // A length that doesn't fit becomes `u32::MAX`, which every receiver rejects as too large.
        *prefix = Prefix::encode(u32::try_from(message.len()).unwrap_or(u32::MAX));
    }
    Ok(written)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn a_prefix_has_a_flag_and_a_big_endian_length() {
        assert_eq!(Prefix::encode(0x0102_0304), [0, 1, 2, 3, 4]);
        assert_eq!(
            Prefix::read(&[1, 1, 2, 3, 4, 9]),
            Some(Prefix {
                flag: 1,
                length: 0x0102_0304
            })
        );
        assert_eq!(Prefix::read(&[0; 4]), None);
    }

    #[test]
    fn messages_are_split_at_their_boundaries() {
        let mut all = Vec::new();
        for message in [&b"one"[..], b"", b"incomplete"] {
            append(&mut all, |to| to.write_all(message)).unwrap();
        }
        all.pop();
        let mut bytes = Bytes::from(all);
        let messages: Vec<_> = std::iter::from_fn(|| split_first(&mut bytes))
            .map(unframe)
            .collect();
        assert_eq!(messages, [&b"one"[..], b""]);
        assert_eq!(bytes, &b"\0\0\0\0\x0aincomplet"[..]);
    }
}
