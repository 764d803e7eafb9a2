//! Moves configuration between files and the store.

pub(super) mod apply;
mod document;
pub(super) mod edit;
pub(super) mod export;
mod folder;

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::Path;

use bytes::Bytes;
use stentor_client::{Client, KeyRange, KeyValue};

use crate::cmd::bytes;
use crate::failure::{CliFailure, Result};
use crate::{escape, progress};

/// Values by their *names*, which are their keys without the prefix.
type Values = BTreeMap<Bytes, Bytes>;

/// Returns the prefix and the file of a command. People write `PREFIX FILE`, but also name either with a flag.
fn prefix_and_file(
    arguments: [Option<OsString>; 2],
    prefix_flag: Vec<OsString>,
    file_flag: Option<OsString>,
) -> Result<(Bytes, Option<OsString>)> {
    let mut words = prefix_flag
        .into_iter()
        .chain(arguments.into_iter().flatten());
    let prefix = words
        .next()
        .ok_or_else(|| CliFailure::args("name a prefix, such as /app/, or '' for all keys"))?;

    let mut files = words.chain(file_flag);
    match (files.next(), files.next()) {
        (file, None) => Ok((whole_prefix(&prefix)?, file)),
        (_, Some(_)) => Err(CliFailure::args("name only one prefix and one file")),
    }
}

/// Refuses a prefix that ends within a word. `/app` would include `/apple/`, and turn the name `db` into `/appdb`.
fn whole_prefix(argument: &OsStr) -> Result<Bytes> {
    let prefix = bytes(argument);
    if !argument.to_string_lossy().ends_with(char::is_alphanumeric) {
        return Ok(prefix);
    }

    let path = Path::new(argument);
    Err(CliFailure::args(if path.is_relative() && path.exists() {
        format!(
            "the first argument is the prefix, as in `/app/ {}`",
            escape::shell(&prefix)
        )
    } else {
        let with_slash = escape::shell(&[&prefix[..], b"/"].concat());
        format!("the prefix must end with a separator: did you mean {with_slash}?")
    }))
}

fn is_json_file(path: &Path) -> bool {
    path.extension()
        .is_some_and(|extension| extension.eq_ignore_ascii_case("json"))
}

/// Reads the keys with a prefix at one revision, and shows the progress on a terminal.
async fn read_prefix(client: &Client, prefix: &Bytes) -> Result<Vec<KeyValue>> {
    let counter = progress::counter("keys read");
    let mut pages = client.list(KeyRange::prefix(prefix)).pages();

    let mut pairs = Vec::new();
    while let Some(page) = pages.next().await {
        pairs.extend(page?);
        counter.set_position(pairs.len() as u64);
    }
    Ok(pairs)
}
