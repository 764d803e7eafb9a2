//! Finds a text in keys and values.

use bytes::Bytes;
use memchr::memmem::Finder;
use stentor_proto::{KeyInterval, Revision};

use crate::history::page::{PageBuilder, size};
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
        self.check(at)?;
        let text = if search.match_case {
            search.text.to_vec()
        } else {
            search.text.to_ascii_lowercase()
        };
        let finder = Finder::new(&text);
        let mut lowercase = Vec::new();
        let mut find = |bytes: &[u8]| {
            work::add(bytes.len() as u64);
            if search.match_case {
                return finder.find(bytes);
            }
            bytes.clone_into(&mut lowercase);
            lowercase.make_ascii_lowercase();
            finder.find(&lowercase)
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
                let in_key = find(&key).is_some();
                let Some(put) = put.filter(|_| in_key || search.in_values) else {
                    page.examine(key.len());
                    continue;
                };
                let record = self.record(put)?;
                let bytes = size([&record]);
                page.examine(bytes);
                let in_value = if search.in_values {
                    find(&record.pair()?.value)
                } else {
                    None
                };
                if in_key || in_value.is_some() {
                    page.push(
                        Match {
                            record,
                            in_key,
                            in_value,
                        },
                        bytes,
                    );
                }
            }
        }
        Ok(Searched {
            page: page.finish(None),
            keys,
        })
    }
}
