//! Formats information about a snapshot file.

use serde::Serialize;
use stentor_cli::snapshot::SnapshotSummary;

use super::{OutputFormat, Printer};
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
    pub(crate) fn snapshot(&self, summary: &SnapshotSummary) -> Vec<u8> {
        let hash = summary.short_hash();
        let revision = summary.head.as_ref().map(|head| head.revision);
        let total_key = summary.head.as_ref().map(|head| head.total_keys);

        match self.format {
            OutputFormat::Json => json::line(SnapshotJson {
                hash,
                revision,
                total_key,
                total_size: summary.size,
            })
            .into(),
            OutputFormat::Fields => self.fields(|f| {
                f.field("Hash", hash);
                f.field("Revision", or_dash(revision));
                f.field("Keys", or_dash(total_key));
                f.field("Size", summary.size);
            }),
            _ => self.rows(
                &["hash", "revision", "total keys", "total size"],
                [vec![
                    format!("{hash:08x}"),
                    or_dash(revision),
                    or_dash(total_key),
                    go::bytes(summary.size),
                ]],
            ),
        }
    }
}

/// Formats a value of the snapshot's header, or a dash if this version can't read the header.
fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or("-".to_owned(), |value| value.to_string())
}
