use std::ffi::OsString;

use bytes::Bytes;
use serde::Serialize;
use stentor_client::raw::Client;
use stentor_proto::KeyInterval;
use stentor_proto::etcdserverpb::{RangeRequest, RangeResponse};

use super::bytes;
use crate::failure::Result;
use crate::json;
use crate::print::{Format, show};
use crate::session::Session;

/// List the keys below a prefix, one level at a time
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Keys that are the same up to their next slash are shown as one line, with their number.

Examples:
  stentorctl ls
  stentorctl ls /app/
  stentorctl ls -r /app/")]
pub(crate) struct Args {
    /// Prefix of the keys; all keys if it is missing
    #[arg(value_name = "PREFIX")]
    path: Option<OsString>,
    /// List every key
    #[arg(short, long, short_alias = 'R')]
    recursive: bool,
    /// Accepted without effect, since other commands need it
    #[arg(long, hide = true)]
    prefix: bool,
}

/// Number of keys that are read at a time.
const PAGE: i64 = 1_000;

/// Reads keys at the revision of its first read. It uses only etcd's protocol.
struct Reader {
    client: Client,
    revision: i64,
}

impl Args {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        let printer = session.printer;
        printer.require_simple_or_json()?;
        let mut reader = Reader {
            client: session.long_running().connect().await?,
            revision: 0,
        };
        let mut prefix = self.path.as_deref().map(bytes).unwrap_or_default();
        let all = reader.count(&prefix).await?;
        // `ls /app` means `ls /app/`, unless that would hide keys.
        let with_slash = Bytes::from([&prefix[..], b"/"].concat());
        if all > 0 && !prefix.ends_with(b"/") && reader.count(&with_slash).await? == all {
            prefix = with_slash;
        }
        let mut rest = Some(KeyInterval::prefix(prefix.clone()).to_wire());
        let mut listed = Vec::new();
        while let Some((start, end)) = rest {
            let (entries, next) = reader
                .page(
                    start,
                    end.clone(),
                    (!self.recursive).then_some(prefix.len()),
                )
                .await?;
            rest = next.map(|next| (next, end));
            match printer.format {
                Format::Json => listed.extend(entries),
                _ => show(
                    entries
                        .iter()
                        .map(|entry| entry.line(session))
                        .collect::<String>(),
                )?,
            }
        }
        if printer.format == Format::Json {
            return show(json::line(Listing {
                revision: reader.revision,
                entries: listed,
            }));
        }
        match (all, prefix.is_empty()) {
            (0, true) => eprintln!("The store has no keys."),
            (0, false) => eprintln!(
                "No key begins with {}. `ls` shows the first level.",
                printer.key(&prefix)
            ),
            _ => {}
        }
        Ok(())
    }
}

#[derive(Serialize)]
struct Listing {
    revision: i64,
    entries: Vec<Entry>,
}

/// A key, or a prefix with the number of its keys.
#[derive(Serialize)]
struct Entry {
    #[serde(serialize_with = "json::base64")]
    key: Bytes,
    is_prefix: bool,
    keys: i64,
}

impl Entry {
    fn line(&self, session: &Session) -> String {
        let key = session.printer.key(&self.key);
        match self.keys {
            _ if !self.is_prefix => format!("{key}\n"),
            1 => format!("{key}  (1 key)\n"),
            keys => format!("{key}  ({keys} keys)\n"),
        }
    }
}

impl Reader {
    /// Returns the entries of one page, and where the next one starts. Keys are grouped by their first slash from the
    /// position `groups_from` on.
    async fn page(
        &mut self,
        key: Bytes,
        range_end: Bytes,
        groups_from: Option<usize>,
    ) -> Result<(Vec<Entry>, Option<Bytes>)> {
        let page = self
            .read(RangeRequest {
                key,
                range_end,
                limit: PAGE,
                keys_only: true,
                ..Default::default()
            })
            .await?;
        let mut entries: Vec<Entry> = Vec::new();
        for pair in page.kvs {
            let group = groups_from.and_then(|from| directory(&pair.key, from));
            let key = pair.key.slice_ref(group.unwrap_or(&pair.key));
            match entries.last_mut() {
                Some(last) if last.key == key => last.keys += 1,
                _ => entries.push(Entry {
                    key,
                    is_prefix: group.is_some(),
                    keys: 1,
                }),
            }
        }
        let next = match entries.last_mut().filter(|_| page.more) {
            None => None,
            Some(Entry {
                key,
                is_prefix: false,
                ..
            }) => Some([&key[..], b"\0"].concat().into()),
            // The group may continue for millions of keys, so these are counted instead of read.
            Some(Entry { key, keys, .. }) => {
                *keys = self.count(key).await?;
                Some(KeyInterval::prefix(key.clone()).to_wire().1)
            }
        };
        Ok((entries, next))
    }

    async fn count(&mut self, prefix: &Bytes) -> Result<i64> {
        let (key, range_end) = KeyInterval::prefix(prefix.clone()).to_wire();
        Ok(self
            .read(RangeRequest {
                key,
                range_end,
                count_only: true,
                ..Default::default()
            })
            .await?
            .count)
    }

    async fn read(&mut self, request: RangeRequest) -> Result<RangeResponse> {
        let response = self
            .client
            .call(RangeRequest {
                revision: self.revision,
                ..request
            })
            .await?;
        if self.revision == 0 {
            self.revision = response.header.unwrap_or_default().revision;
        }
        Ok(response)
    }
}

/// Returns a key up to and including its first slash from a position on.
pub(super) fn directory(key: &[u8], from: usize) -> Option<&[u8]> {
    let slash = key.get(from..)?.iter().position(|byte| *byte == b'/')?;
    key.get(..=from + slash)
}
