use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::transport::LastActivity;

/// Ping settings for connections with an open call or stream.
#[derive(Clone)]
pub(crate) struct KeepAlive {
    pub(super) interval: Duration,
    /// Maximum time to wait for the response to a ping.
    pub(super) timeout: Duration,
    /// The interval for new connections, once a server has asked for fewer pings. Clones share it.
    slower_interval: Arc<Mutex<Option<Duration>>>,
}

impl KeepAlive {
    pub(crate) fn new(interval: Duration, timeout: Duration) -> KeepAlive {
        KeepAlive {
            interval,
            timeout,
            slower_interval: Arc::default(),
        }
    }

    /// Returns the settings for a new connection.
    pub(super) fn for_connection(&self) -> KeepAlive {
        KeepAlive {
            interval: self.slower_interval.lock().unwrap_or(self.interval),
            ..self.clone()
        }
    }

    /// Doubles the interval for new connections, after the server closed a connection for too many pings. If it closes
    /// several connections with the same interval, the interval doubles only once.
    pub(super) fn slow_down(&self) {
        let interval = self.interval.saturating_mul(2);
        let mut slower_interval = self.slower_interval.lock();
        if slower_interval.is_none() {
            tracing::warn!(
                ?interval,
                "a server requires fewer pings: doubling the interval"
            );
        }
        *slower_interval = Some(interval).max(*slower_interval);
    }
}

/// Searches the received HTTP/2 frames for the progress of calls, and for a complaint about too many pings.
#[derive(Debug, Default)]
pub(super) struct FrameScanner {
    /// Beginning of the current frame.
    frame: Vec<u8>,
    /// Remaining bytes of its payload.
    payload_left: usize,
}

const FRAME_HEADER: usize = 9;
const DATA: u8 = 0;
const GOAWAY: u8 = 7;
/// Maximum number of bytes kept of a frame.
const MAX_KEPT: usize = 256;
const TOO_MANY_PINGS: &[u8] = b"too_many_pings";

impl FrameScanner {
    /// Scans the next received bytes, and records DATA frames in `progress`. Returns true if the bytes complete a
    /// GOAWAY frame that complains about too many pings.
    pub(super) fn receive(&mut self, mut bytes: &[u8], progress: &LastActivity) -> bool {
        let mut too_many_pings = false;
        while !bytes.is_empty() {
            bytes = self.consume(bytes);
            if self.frame.len() < FRAME_HEADER {
                break;
            }

            let frame_type = self.frame[3];
            if frame_type == DATA {
                progress.record();
            }

            if self.payload_left == 0 {
                too_many_pings |= frame_type == GOAWAY && self.mentions_too_many_pings();
                self.frame.clear();
            }
        }
        too_many_pings
    }

    /// Consumes bytes up to the end of the current header or payload, and returns the rest.
    fn consume<'a>(&mut self, bytes: &'a [u8]) -> &'a [u8] {
        let Self {
            frame,
            payload_left,
        } = self;

        let missing_bytes = if *payload_left == 0 {
            FRAME_HEADER - frame.len()
        } else {
            *payload_left
        };
        let (part, rest) = bytes.split_at(bytes.len().min(missing_bytes));
        frame.extend(part.iter().take(MAX_KEPT - frame.len()));

        match frame.len() {
            ..FRAME_HEADER => {}
            // A header begins with the length of the payload, in 24 bits (RFC 9113, section 4.1).
            FRAME_HEADER => {
                *payload_left = u32::from_be_bytes([0, frame[0], frame[1], frame[2]]) as usize
            }
            _ => *payload_left -= part.len(),
        }
        rest
    }

    fn mentions_too_many_pings(&self) -> bool {
        self.frame
            .windows(TOO_MANY_PINGS.len())
            .any(|text| text == TOO_MANY_PINGS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ping_interval_doubles_at_most_once_per_interval() {
        let seconds = Duration::from_secs;
        let keep_alive = KeepAlive::new(seconds(10), seconds(5));
        let first = keep_alive.for_connection();
        let second = keep_alive.for_connection();

        first.slow_down();
        second.slow_down();
        let third = keep_alive.for_connection();
        assert_eq!((first.interval, third.interval), (seconds(10), seconds(20)));

        third.slow_down();
        assert_eq!(keep_alive.for_connection().interval, seconds(40));
    }

    fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
        let mut frame = (payload.len() as u32).to_be_bytes()[1..].to_vec();
        frame.extend([kind, 0, 0, 0, 0, 0]);
        frame.extend(payload);
        frame
    }

    fn is_progress(bytes: &[u8]) -> bool {
        let progress = LastActivity::default();
        FrameScanner::default().receive(bytes, &progress);
        progress.last().is_some()
    }

    #[test]
    fn only_responses_are_progress() {
        assert!(is_progress(&frame(DATA, &[7; 300])[..20]));
        assert!(!is_progress(&frame(6, b"12345678")), "a ping");
        assert!(!is_progress(&frame(8, &[0, 1, 0, 0])), "a window update");
    }

    #[test]
    fn a_goaway_frame_is_recognized_for_any_packet_boundaries() {
        let wish = frame(GOAWAY, b"\0\0\0\x01\0\0\0\x0btoo_many_pings");
        let data = frame(0, &[7; 300]);
        let mut bytes = [frame(4, b""), data.clone(), frame(6, b"12345678"), wish].concat();

        for size in 1..bytes.len() {
            let mut frames = FrameScanner::default();
            let found: Vec<_> = bytes
                .chunks(size)
                .map(|chunk| frames.receive(chunk, &LastActivity::default()))
                .collect();
            assert_eq!(
                found.iter().filter(|found| **found).count(),
                1,
                "in pieces of {size}"
            );
            assert_eq!(found.last(), Some(&true));
        }

        // A GOAWAY for a different reason, and the same text as data.
        bytes = [frame(GOAWAY, &[0; 1000]), frame(0, TOO_MANY_PINGS), data].concat();
        assert!(!FrameScanner::default().receive(&bytes, &LastActivity::default()));
    }
}
