use std::ffi::OsString;

use bytes::Bytes;
use stentor_client::history::Moment;
use stentor_client::raw::{Client, Error};
use stentor_proto::KeyInterval;
use stentor_proto::historypb::{self, SearchRequest, SearchResponse, moment::At};

use super::{bytes, only_stentor};
use crate::failure::{Exit, Failure, Result};
use crate::interrupts::Interrupts;
use crate::print::{Format, search_json, show, warn_if_unreliable};
use crate::session::Session;
use crate::{escape, moment};

/// Find the keys that contain a text, or whose value does (Stentor only)
#[derive(Debug, clap::Args)]
#[command(after_help = format!("{DETAILS}\n\n{}\n\n{EXAMPLES}", moment::HELP))]
pub(crate) struct Args {
    /// Text to look for; not a pattern
    #[arg(id = "TEXT")]
    text: OsString,
    /// Search only the keys with this prefix
    #[arg(id = "PREFIX")]
    within: Option<OsString>,
    /// Has no effect, since PREFIX is always a prefix
    #[arg(long, hide = true)]
    prefix: bool,
    /// Search the values too, and show the text around the first match in each
    #[arg(long)]
    values: bool,
    /// Distinguish A to Z from a to z
    #[arg(long)]
    match_case: bool,
    /// Search the keys as they were at this moment
    #[arg(long, value_name = "MOMENT", value_parser = moment::parse)]
    at: Option<Moment>,
    /// Begin at this key, to continue a search
    #[arg(long, value_name = "KEY")]
    start: Option<OsString>,
    /// Maximum number of matches; 0 for no limit
    #[arg(long, default_value = "0")]
    limit: u32,
}

const DETAILS: &str = "\
Prints the matches in key order as they are found, all from the same revision. Skips the keys that you may not read. If \
the search stops early, it prints how far it got and the command that continues it.";

const EXAMPLES: &str = "\
Examples:
  stentorctl search checkout
  stentorctl search db1.example /config/ --values
  stentorctl search checkout --at 1h --limit 20";

impl Args {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        session.printer.require_simple_or_json()?;
        let mut revision = None;
        if let Some(at) = self.at {
            let at = session
                .long_running()
                .client()?
                .history()
                .resolve(at)
                .await?;
            warn_if_unreliable(at);
            revision = Some(at.revision.get());
        }
        let client = session.long_running().connect().await?;
        let mut interrupts = Interrupts::listen()?;
        let mut found = SearchResponse::default();
        let mut count = 0;
        let ended = tokio::select! {
            ended = self.search(&client, session, revision, &mut found, &mut count) => ended,
            () = interrupts.next() => Err(Failure::new(Exit::Interrupted, "interrupted")),
        };
        // Without a single page there is nothing to report, and nothing to continue.
        let Some(at) = found.at else { return ended };
        if session.printer.format == Format::Json {
            show(search_json(&found))?;
        }
        let place = if self.values {
            "keys and their values"
        } else {
            "keys"
        };
        eprintln!(
            "Searched {} {place} at revision {}, and found {count}.",
            found.searched_keys, at.revision
        );
        if found.restricted {
            eprintln!("Only the keys that you may read were searched.");
        }
        if !found.next_key.is_empty() {
            let command = self.command(at.revision, &found.next_key, session);
            eprintln!(
                "About {} keys were not searched. To continue:\n  {command}",
                found.remaining_keys
            );
        } else if count == 0 && !self.values {
            eprintln!("To search the values too, add --values.");
        }
        ended
    }

    /// Reads page after page, and sums them up in `found`. Matches are printed, or kept there for JSON.
    async fn search(
        &self,
        client: &Client,
        session: &Session,
        mut revision: Option<i64>,
        found: &mut SearchResponse,
        count: &mut u64,
    ) -> Result<()> {
        let (first, range_end) =
            KeyInterval::prefix(self.within.as_deref().map(bytes).unwrap_or_default()).to_wire();
        let mut key = first.max(self.start.as_deref().map(bytes).unwrap_or_default());
        loop {
            let request = SearchRequest {
                key,
                range_end: range_end.clone(),
                at: Some(historypb::Moment {
                    at: revision.map(At::Revision),
                }),
                limit: u64::from(self.limit).saturating_sub(*count) as u32,
                text: bytes(&self.text),
                in_values: self.values,
                match_case: self.match_case,
            };
            let page = client.call(request).await.map_err(explain)?;
            let mut matches = std::mem::take(&mut found.matches);
            if session.printer.format == Format::Json {
                matches.extend_from_slice(&page.matches);
            } else {
                show(session.printer.matches(&page.matches))?;
            }
            *count += page.matches.len() as u64;
            key = page.next_key.clone();
            revision = page.at.map(|at| at.revision);
            let searched_keys = found.searched_keys + page.searched_keys;
            let restricted = found.restricted || page.restricted;
            *found = SearchResponse {
                matches,
                searched_keys,
                restricted,
                ..page
            };
            if key.is_empty() || (1..=*count).contains(&self.limit.into()) {
                return Ok(());
            }
        }
    }

    /// Returns the command line that continues this search at a key.
    fn command(&self, revision: i64, start: &Bytes, session: &Session) -> String {
        let mut words = vec![format!(
            "search --at {revision} --start={}",
            escape::shell(start)
        )];
        words.extend((self.limit > 0).then(|| format!("--limit {}", self.limit)));
        words.extend(self.values.then(|| "--values".to_owned()));
        words.extend(self.match_case.then(|| "--match-case".to_owned()));
        let arguments = || {
            [&self.text]
                .into_iter()
                .chain(&self.within)
                .map(|argument| argument.as_encoded_bytes())
        };
        words.extend(
            arguments()
                .any(|argument| argument.starts_with(b"-"))
                .then(|| "--".to_owned()),
        );
        words.extend(arguments().map(escape::shell));
        session.command(&words.join(" "))
    }
}

/// Explains that etcd doesn't support this call.
fn explain(error: Error) -> Failure {
    only_stentor(error, "this server can't search: only Stentor can")
}
