//! A client's connection that takes a limited number of bytes at a time, and at most one response.

use prost::Message;
use stentor_proto::etcdserverpb::WatchResponse;
use stentor_watch::engine::Outbox;

#[derive(Default)]
pub(crate) struct Connection {
    /// Bytes taken at a time; 0 for a whole response.
    pub(crate) room: usize,
    left: usize,
    len: Option<usize>,
    bytes: Vec<u8>,
    moved: bool,
}

impl Connection {
    pub(crate) fn of_room(room: usize) -> Connection {
        Connection {
            room,
            ..Connection::default()
        }
    }

    /// Makes room for the next bytes.
    pub(crate) fn open(&mut self) -> &mut Connection {
        self.left = if self.room == 0 {
            usize::MAX
        } else {
            self.room
        };
        self.moved = false;
        self
    }

    /// Returns the response once it is complete.
    pub(crate) fn take(&mut self) -> Option<WatchResponse> {
        let len = self.len.filter(|len| self.bytes.len() == *len)?;
        self.len = None;
        let response = WatchResponse::decode(&self.bytes[..]).unwrap();
        assert_eq!(
            response.encoded_len(),
            len,
            "prost encodes it differently: {response:?}"
        );
        self.bytes.clear();
        Some(response)
    }

    pub(crate) fn has_moved(&self) -> bool {
        self.moved
    }
}

impl Outbox for Connection {
    fn room(&self) -> usize {
        self.len
            .map_or(self.left, |len| (len - self.bytes.len()).min(self.left))
    }

    fn begin(&mut self, len: usize) {
        assert!(
            self.len.is_none() && self.left > 0,
            "a response begins within another one, or without room"
        );
        self.len = Some(len);
    }

    fn put(&mut self, bytes: &[u8]) {
        let missing = self.len.expect("bytes outside of a response") - self.bytes.len();
        assert!(
            bytes.len() <= missing.min(self.left),
            "the outbox has no room for them"
        );
        self.bytes.extend_from_slice(bytes);
        self.left -= bytes.len();
        self.moved |= !bytes.is_empty();
    }
}
