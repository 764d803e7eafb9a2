//! Recognises an HTTP/2 server by the first bytes it sends.
//!
//! An open TCP connection says little: the process behind it may hang, expect TLS or speak another protocol. Every
//! HTTP/2 server begins with a SETTINGS frame, so a connection is usable once that has arrived.

use crate::reason::Reason;

/// Reason why a server can't be called over an established connection.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum PrefaceFailure {
    /// The server responded with a TLS record, or with a text that asks for HTTPS.
    #[error("the server expects TLS: use https://")]
    ExpectsTls,
    /// The server speaks another protocol. Contains the beginning of what it sent.
    #[error("not an etcd server: its response is not HTTP/2 and begins with \"{0}\"")]
    OtherProtocol(String),
    /// The connection ended before anything arrived.
    #[error("{0}")]
    Ended(Reason),
    /// The connection ended as soon as it was open.
    #[error("the server closed the connection")]
    Closed,
}

/// The first bytes from a server, as far as they have arrived.
#[derive(Debug, Default)]
pub(super) struct ServerPreface(Vec<u8>);

/// Length, type, flags and stream of a frame.
const FRAME_HEADER: usize = 9;
const SETTINGS: u8 = 4;
/// Id of the setting for concurrent streams.
const MAX_CONCURRENT_STREAMS: u8 = 3;
const TLS_ALERT: u8 = 21;
const TLS_HANDSHAKE: u8 = 22;
/// Maximum number of bytes of a foreign protocol's response shown in an error.
const MAX_EXCERPT_BYTES: usize = 40;

impl ServerPreface {
    /// Appends received bytes, and decides whether the server speaks HTTP/2. Returns `None` while more bytes are
    /// needed.
    pub(super) fn receive(&mut self, bytes: &[u8]) -> Option<Result<(), PrefaceFailure>> {
        self.0.extend_from_slice(bytes);

        match self.0[..] {
            [] => None,
            // A frame header has a length (3 bytes), a type, flags and a stream id (4 bytes). SETTINGS are short, so
            // the first byte is 0, and they belong to stream 0.
            [0, _, _, SETTINGS, _, 0, 0, 0, 0, ..] => self.settings().map(|_| Ok(())),
            [0, ..] if self.0.len() < FRAME_HEADER => None,
            // A TLS record begins with its type and the major version 3.
            [TLS_ALERT | TLS_HANDSHAKE, 3, ..] => Some(Err(PrefaceFailure::ExpectsTls)),
            [TLS_ALERT | TLS_HANDSHAKE] => None,
            _ if self.0.windows(5).any(|word| word == b"HTTPS") => {
                Some(Err(PrefaceFailure::ExpectsTls))
            }
            _ => Some(Err(PrefaceFailure::OtherProtocol(self.excerpt()))),
        }
    }

    /// Returns the start of the first line in printable form, for an error message.
    fn excerpt(&self) -> String {
        let mut lines = self.0.split(|byte| matches!(byte, b'\r' | b'\n'));
        let line = lines.next().unwrap_or_default();
        line.get(..MAX_EXCERPT_BYTES)
            .unwrap_or(line)
            .escape_ascii()
            .to_string()
    }

    /// Returns the limit for concurrent streams in the SETTINGS frame, if there is one.
    pub(super) fn max_streams(&self) -> Option<u32> {
        // Each setting is an id of 2 bytes and a value of 4 bytes.
        self.settings()?
            .chunks(6)
            .find_map(|setting| match *setting {
                [0, MAX_CONCURRENT_STREAMS, a, b, c, d] => Some(u32::from_be_bytes([a, b, c, d])),
                _ => None,
            })
    }

    /// Returns the payload of the SETTINGS frame, if it is complete.
    fn settings(&self) -> Option<&[u8]> {
        let (&[_, high, low, ..], payload) = self.0.split_first_chunk::<FRAME_HEADER>()?;
        payload.get(..usize::from(u16::from_be_bytes([high, low])))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_settings_frame_is_recognized_for_any_packet_boundaries() {
        let mut frames = vec![0, 0, 6, SETTINGS, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 100];
        frames.extend([0, 0, 4, 8, 0, 0, 0, 0, 0, 0, 1, 0, 0]);
        for size in 1..frames.len() {
            let mut preface = ServerPreface::default();
            let decided = frames.chunks(size).find_map(|chunk| preface.receive(chunk));
            assert_eq!(decided, Some(Ok(())), "in pieces of {size}");
            assert_eq!(preface.max_streams(), Some(100));
        }
    }

    fn receive(bytes: &[u8]) -> Option<Result<(), PrefaceFailure>> {
        ServerPreface::default().receive(bytes)
    }

    fn other(text: &str) -> Option<Result<(), PrefaceFailure>> {
        Some(Err(PrefaceFailure::OtherProtocol(text.to_owned())))
    }

    #[test]
    fn servers_of_other_protocols_are_identified() {
        assert_eq!(
            receive(&[TLS_ALERT, 3, 3, 0, 2, 2, 50]),
            Some(Err(PrefaceFailure::ExpectsTls))
        );
        let asks = b"HTTP/1.1 400 Bad Request\r\n\r\nThe plain HTTP request was sent to HTTPS port";
        assert_eq!(receive(asks), Some(Err(PrefaceFailure::ExpectsTls)));

        assert_eq!(
            receive(b"HTTP/1.1 400 Bad Request\r\n\r\n"),
            other("HTTP/1.1 400 Bad Request")
        );
        assert_eq!(
            receive(b"-ERR unknown command\r\n"),
            other("-ERR unknown command")
        );
        assert_eq!(
            receive(&[0xff; 1000]),
            other(&"\\xff".repeat(MAX_EXCERPT_BYTES))
        );

        // A valid frame, but not the required SETTINGS frame.
        assert_eq!(
            receive(&[0, 0, 8, 6, 0, 0, 0, 0, 0]),
            other("\\x00\\x00\\x08\\x06\\x00\\x00\\x00\\x00\\x00")
        );
    }
}
