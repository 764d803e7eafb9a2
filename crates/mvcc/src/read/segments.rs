use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Buf, Bytes};

/// Pieces below this size are copied, since sharing them costs more.
const MIN_SHARED: usize = 4 << 10;

/// An encoded message in several pieces, some of which are shared with a cache.
///
/// Read it as a [`Buf`].
#[derive(Clone, Debug, Default)]
pub struct Segments {
    pieces: VecDeque<Bytes>,
    pieces_len: usize,
    cached_len: usize,
    /// Bytes after the pieces.
    tail: Vec<u8>,
    /// Number of bytes of `tail` that were already read.
    read: usize,
}

impl From<Vec<u8>> for Segments {
    fn from(tail: Vec<u8>) -> Segments {
        Segments { tail, ..Segments::default() }
    }
}

impl Segments {
    /// Returns the number of bytes.
    pub fn len(&self) -> usize {
        self.pieces_len + self.tail.len() - self.read
    }

    /// Returns how many bytes were shared with the cache of lists when the message was created. Reading doesn't change
    /// this number.
    pub fn cached_len(&self) -> usize {
        self.cached_len
    }

    /// Returns whether there are no bytes.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Copies all bytes.
    pub fn to_vec(&self) -> Vec<u8> {
        let mut all = Vec::with_capacity(self.len());
        self.pieces.iter().for_each(|piece| all.extend_from_slice(piece));
        all.extend_from_slice(&self.tail[self.read..]);
        all
    }

    /// Moves the bytes of `other` to the end.
    pub fn append(&mut self, other: Segments) {
        other.pieces.into_iter().for_each(|piece| self.push(piece));
        self.cached_len += other.cached_len;
        self.tail.extend_from_slice(&other.tail[other.read..]);
    }

    /// Appends a piece without copying it, unless it is small.
    pub(crate) fn push(&mut self, piece: Bytes) {
        if piece.len() < MIN_SHARED {
            self.tail.extend_from_slice(&piece);
            return;
        }
        let before = Bytes::from(std::mem::take(&mut self.tail)).slice(std::mem::take(&mut self.read)..);
        for piece in [before, piece] {
            if !piece.is_empty() {
                self.pieces_len += piece.len();
                self.pieces.push_back(piece);
            }
        }
    }

    /// Like [`Segments::push`], for a piece that is shared with the cache of lists.
    pub(crate) fn push_cached(&mut self, piece: Bytes) {
        if piece.len() >= MIN_SHARED {
            self.cached_len += piece.len();
        }
        self.push(piece);
    }

    /// Returns the buffer to which small parts are appended.
    pub(crate) fn tail(&mut self) -> &mut Vec<u8> {
        &mut self.tail
    }
}

impl Buf for Segments {
    fn remaining(&self) -> usize {
        self.len()
    }

    fn chunk(&self) -> &[u8] {
        self.pieces.front().map_or(&self.tail[self.read..], |piece| piece)
    }

    fn advance(&mut self, mut count: usize) {
        while let Some(first) = self.pieces.front_mut().filter(|_| count > 0) {
            let step = count.min(first.len());
            first.advance(step);
            if first.is_empty() {
                self.pieces.pop_front();
            }
            self.pieces_len -= step;
            count -= step;
        }
        self.read += count;
        assert!(self.read <= self.tail.len(), "advanced beyond the end");
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let chunks = self.pieces.iter().map(|piece| &piece[..]).chain([&self.tail[self.read..]]);
        let chunks = chunks.filter(|chunk| !chunk.is_empty());
        slices.iter_mut().zip(chunks).map(|(slice, chunk)| *slice = IoSlice::new(chunk)).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segments_read_like_one_string() {
        let large = Bytes::from((0..2 * MIN_SHARED).map(|n| n as u8).collect::<Vec<_>>());
        let mut segments = Segments::from(b"begin".to_vec());
        segments.push(Bytes::from_static(b", small"));
        segments.push(large.clone());
        segments.tail().extend_from_slice(b"end");
        let expected = [b"begin, small", &large[..], b"end"].concat();
        assert_eq!((segments.len(), segments.to_vec()), (expected.len(), expected.clone()));
        // The large piece is shared.
        assert_eq!(segments.pieces[1].as_ptr(), large.as_ptr());

        let mut slices = [IoSlice::new(&[]); 4];
        assert_eq!(segments.chunks_vectored(&mut slices), 3);
        for at in [0, 3, 12, 13, 12 + large.len(), expected.len() - 1, expected.len()] {
            let mut rest = segments.clone();
            assert_eq!(rest.copy_to_bytes(at), expected[..at]);
            assert_eq!((rest.len(), rest.to_vec()), (expected.len() - at, expected[at..].to_vec()));
            let mut joined = Segments::from(expected[..at].to_vec());
            joined.append(rest);
            assert_eq!(joined.to_vec(), expected);
        }
    }
}
