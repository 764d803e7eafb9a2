//! Finds a text in keys and values.

use bytes::Bytes;
use memchr::memmem::Finder;
use stentor_proto::{KeyInterval, Revision};

use crate::history::page::{PageBuilder, pair_bytes};
use crate::history::{Error, Page, Timeline};
use crate::{Record, work};

/// Parameters of [`Timeline::search`].
#[derive(Clone, Copy, Debug)]
pub struct Search<'a> {
    /// The bytes to find.
    pub text: &'a [u8],
    /// Looks in the values too.
    pub in_values: bool,
    /// Distinguishes the upper and lower case of ASCII letters. Other bytes must always be equal.
    pub match_case: bool,
}

/// A key that contains the text, or whose value does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Match {
    /// The put that had set its value.
    pub record: Record,
    /// True if the key contains the text.
    pub in_key: bool,
    /// Position of the first occurrence in the value, if values were searched.
    pub in_value: Option<usize>,
}

/// Result of [`Timeline::search`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Searched {
    /// The matches, and the first key that was not searched.
    pub page: Page<Match, Bytes>,
    /// Number of keys that were searched for this page.
    pub keys: u64,
}

/// Finds the text of a [`Search`] in keys and values.
struct TextFinder<'a> {
    finder: Finder<'a>,
    match_case: bool,
    /// Buffer for the searched bytes in lower case.
    lowercase: Vec<u8>,
}

impl TextFinder<'_> {
    /// Returns the position of the first occurrence.
    fn find(&mut self, bytes: &[u8]) -> Option<usize> {
        work::add(bytes.len() as u64);
        if self.match_case {
            return self.finder.find(bytes);
        }

        bytes.clone_into(&mut self.lowercase);
        self.lowercase.make_ascii_lowercase();
        self.finder.find(&self.lowercase)
    }
}

impl Timeline<'_> {
    /// Searches the keys of some ranges at a revision, in key order. The ranges must be sorted, and must not overlap.
    ///
    /// # Errors
    /// Returns [`Error::TooOld`] or [`Error::Future`] if the revision can't be read.
    pub fn search(
        &self,
        ranges: &[KeyInterval],
        at: Revision,
        search: Search<'_>,
        limit: usize,
    ) -> Result<Searched, Error> {
        self.check_readable(at)?;

        let text = if search.match_case {
            search.text.to_vec()
        } else {
            search.text.to_ascii_lowercase()
        };
        let mut finder = TextFinder {
            finder: Finder::new(&text),
            match_case: search.match_case,
            lowercase: Vec::new(),
        };

        let mut page = PageBuilder::new(limit);
        let mut keys = 0;
        for range in ranges {
            for state in self.keys(range, at)? {
                let (key, put) = state?;
                if page.is_full() {
                    return Ok(Searched {
                        page: page.finish(Some(key)),
                        keys,
                    });
                }

                keys += u64::from(put.is_some());
                let in_key = finder.find(&key).is_some();
                let record = match put {
                    Some(put) if in_key || search.in_values => self.record(put)?,
                    _ => {
                        page.charge_scan(key.len());
                        continue;
                    }
                };

                let bytes = pair_bytes([&record]);
                page.charge_scan(bytes);
                let in_value = if search.in_values {
                    finder.find(&record.pair()?.value)
                } else {
                    None
                };
                if in_key || in_value.is_some() {
                    let found = Match {
                        record,
                        in_key,
                        in_value,
                    };
                    page.push(found, bytes);
                }
            }
        }

        Ok(Searched {
            page: page.finish(None),
            keys,
        })
    }
}
