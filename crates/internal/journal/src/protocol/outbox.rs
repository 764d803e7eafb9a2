//! Entries and letters on their way into the journal.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;

use crate::Letter;
use crate::format::Content;

/// Size in bytes at which a batch takes no more entries. Its letters may add as much again.
const MAX_BATCH_BYTES: usize = 1 << 20;

/// Size in bytes of the waiting letters beyond which further ones are dropped.
const MAX_LETTER_BYTES: usize = 16 << 20;

/// Bytes that a letter counts in addition to its payload.
const LETTER_OVERHEAD: usize = 64;

/// Time after which a letter that wasn't sent is dropped. Its sender has given up by then.
const LETTER_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Outbox {
    entries: Vec<Bytes>,
    entry_bytes: usize,
    /// Letters with the time at which they were posted.
    letters: VecDeque<(Duration, Letter)>,
    letter_bytes: usize,
}

fn size(letter: &Letter) -> usize {
    letter.payload.len() + LETTER_OVERHEAD
}

impl Outbox {
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.letters.is_empty()
    }

    pub(super) fn has_room(&self) -> bool {
        self.entry_bytes < MAX_BATCH_BYTES
    }

    pub(super) fn propose(&mut self, entry: Bytes) {
        self.entry_bytes += entry.len();
        self.entries.push(entry);
    }

    pub(super) fn retain(&mut self, is_wanted: &dyn Fn(&Bytes) -> bool) {
        self.entries.retain(is_wanted);
        self.entry_bytes = self.entries.iter().map(Bytes::len).sum();
    }

    pub(super) fn post(&mut self, now: Duration, letter: Letter) {
        if self.letter_bytes < MAX_LETTER_BYTES {
            self.letter_bytes += size(&letter);
            self.letters.push_back((now, letter));
        }
    }

    /// Drops the letters that are too old, and returns when the oldest remaining one was posted.
    pub(super) fn oldest_letter(&mut self, now: Duration) -> Duration {
        while let Some((posted, letter)) = self.letters.front() {
            if now < *posted + LETTER_TIMEOUT {
                return *posted;
            }
            self.letter_bytes -= size(letter);
            self.letters.pop_front();
        }
        now
    }

    /// Removes what goes into the next batch.
    pub(super) fn take(&mut self) -> (Vec<Bytes>, Vec<Letter>) {
        let (mut letters, mut bytes) = (Vec::new(), 0);
        while bytes < MAX_BATCH_BYTES
            && let Some((_, letter)) = self.letters.pop_front()
        {
            bytes += size(&letter);
            letters.push(letter);
        }
        self.letter_bytes -= bytes;
        self.entry_bytes = 0;
        (std::mem::take(&mut self.entries), letters)
    }

    /// Takes back a batch that will never be in the journal. `posted` is the time of its oldest letter.
    pub(super) fn put_back(&mut self, posted: Duration, content: Content) {
        self.entry_bytes += content.entries.iter().map(Bytes::len).sum::<usize>();
        self.entries.splice(..0, content.entries);
        for letter in content.letters.into_iter().rev() {
            self.letter_bytes += size(&letter);
            self.letters.push_front((posted, letter));
        }
    }
}
