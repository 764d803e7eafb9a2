//! The keys that `history`, `diff` and `undo` look at.

use std::ffi::OsString;

use bytes::Bytes;
use stentor_client::KeyRange;

use crate::cmd::{PREFIX_FLAG_HINT, bytes};
use crate::{escape, go};

#[derive(Debug, clap::Args)]
pub(super) struct KeySelection {
    /// Key or prefix; all keys if it is missing
    #[arg(id = "KEY")]
    key: Option<OsString>,
    /// Include all keys with the prefix KEY [default: true if KEY ends with a slash]
    #[arg(long, value_name = "BOOL", value_parser = go::parse_bool)]
    prefix: Option<bool>,
}

impl KeySelection {
    /// Returns the key or the prefix, which is empty for all keys.
    pub(super) fn key(&self) -> Bytes {
        self.key.as_deref().map(bytes).unwrap_or_default()
    }

    pub(super) fn is_prefix(&self) -> bool {
        self.key.is_none() || self.prefix.unwrap_or_else(|| self.key().ends_with(b"/"))
    }

    pub(super) fn range(&self) -> KeyRange {
        key_or_prefix(self.key(), self.is_prefix())
    }

    /// Returns the end of a command line that selects the same keys. It is empty, or begins with a space.
    pub(super) fn arguments(&self) -> String {
        let key = self.key();
        let flag = match (self.is_prefix(), key.ends_with(b"/")) {
            _ if key.is_empty() => return String::new(),
            (true, false) => " --prefix",
            (false, true) => " --prefix=false",
            _ => "",
        };

        format!("{flag} {}", escape::last_argument(&key))
    }

    /// Explains an empty result that may be due to a missing `--prefix`.
    pub(super) fn suggest_prefix(&self) {
        if !self.is_prefix() {
            eprintln!("{PREFIX_FLAG_HINT}");
        }
    }
}

/// Returns the range selected by a key and `--prefix`.
pub(super) fn key_or_prefix(key: Bytes, prefix: bool) -> KeyRange {
    if prefix {
        KeyRange::prefix(key)
    } else {
        KeyRange::key(key)
    }
}
