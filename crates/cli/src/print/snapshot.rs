//! Formats information about a snapshot file.

use serde::Serialize;
use stentor_cli::snapshot::Summary;

use super::{Format, Printer};
use crate::{go, json};

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct SnapshotJson {
    hash: u32,
    revision: Option<i64>,
    total_key: Option<u64>,
    total_size: u64,
}

impl Printer {
    pub(crate) fn snapshot(&self, summary: &Summary) -> Vec<u8> {
        let hash = summary.short_hash();
        let (revision, total_key) = summary
            .head
            .as_ref()
            .map(|head| (head.revision, head.total_keys))
            .unzip();
        match self.format {
            Format::Json => json::line(SnapshotJson {
                hash,
                revision,
                total_key,
                total_size: summary.size,
            })
            .into(),
            Format::Fields => self.fields(|f| {
                f.field("Hash", hash);
                f.field("Revision", known(revision));
                f.field("Keys", known(total_key));
                f.field("Size", summary.size);
            }),
            _ => self.rows(
                &["hash", "revision", "total keys", "total size"],
                [vec![
                    format!("{hash:08x}"),
                    known(revision),
                    known(total_key),
                    go::bytes(summary.size),
                ]],
            ),
        }
    }
}

/// Formats a value of the snapshot's header, which this version may be unable to read.
fn known(value: Option<impl ToString>) -> String {
    value.map_or("-".to_owned(), |value| value.to_string())
}
