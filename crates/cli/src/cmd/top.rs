use std::io::IsTerminal as _;
use std::time::Duration;

use console::Term;
use stentor_client::raw::{Client, Error};
use stentor_proto::etcdserverpb::StatusRequest;
use stentor_proto::introspectionpb::top_request::Order;
use stentor_proto::introspectionpb::{TopRequest, TopResponse};

use super::{PrefixArgs, only_stentor};
use crate::failure::{CliFailure, Result};
use crate::print::{OutputFormat, show};
use crate::progress::with_spinner;
use crate::screen::redraw_text;
use crate::session::Session;

/// Show which prefixes use the most space, or have the most keys, writes or watchers (Stentor only)
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Groups the keys up to their next slash. On a terminal, the list is updated until Ctrl-C. SIZE is what counts towards \
the quota: the CURRENT keys with their values, and their HISTORY of replaced and deleted versions, which a compaction \
frees. VERSIONS counts the changes that were not compacted. WRITES/S covers the last 10 seconds. WATCHERS are those \
of all members. Numbers with ~ are estimated from a sample, and those with + may be too low.

Examples:
  stentorctl top
  stentorctl top /registry/ --sort writes
  stentorctl top --exact --limit 5")]
pub(crate) struct TopArgs {
    #[command(flatten)]
    within: PrefixArgs,
    /// Sort column
    #[arg(long, value_enum, default_value = "size")]
    sort: Sort,
    /// Maximum number of rows, up to 1,000; by default 20, or the height of the terminal
    #[arg(long, value_name = "ROWS", value_parser = clap::value_parser!(u32).range(1..=1_000))]
    limit: Option<u32>,
    /// Read every version instead of a sample, once; takes some seconds per million versions
    #[arg(long)]
    exact: bool,
    /// Print the list once, even on a terminal
    #[arg(long)]
    once: bool,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Sort {
    #[value(alias = "bytes")]
    Size,
    Current,
    History,
    Keys,
    Versions,
    Writes,
    Watchers,
}

/// Minimum time between updates. The server asks for a longer interval if updates are expensive.
const MIN_INTERVAL: Duration = Duration::from_secs(1);

/// Number of terminal lines that are not rows: the header, the sums, the notes, and the line of the cursor.
const OTHER_LINES: u16 = 11;

impl TopArgs {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        session.printer.refuse_format(OutputFormat::Fields)?;
        let client = session.long_running().connect().await?;

        let is_once = self.once || self.exact;
        if is_once
            || session.printer.format != OutputFormat::Simple
            || !std::io::stdout().is_terminal()
        {
            let (response, errors) = with_spinner("measuring", self.fetch_usage(&client, None))
                .await
                .map_err(explain_unsupported)?;
            return show(session.printer.top(&response, &errors));
        }

        tokio::select! {
            failed = self.redraw(&client, session) => failed,
            stopped = tokio::signal::ctrl_c() => {
                stopped?;
                show("\n")
            }
        }
    }

    /// Returns the usage, and the errors of the member's status, which include the alarms.
    async fn fetch_usage(
        &self,
        client: &Client,
        screen_rows: Option<u32>,
    ) -> stentor_client::raw::Result<(TopResponse, Vec<String>)> {
        let request = self.request(screen_rows);
        // An exact request reads every version, which may take longer than any timeout.
        let usage = if request.exact {
            client.without_timeout().call(request).await?
        } else {
            client.call(request).await?
        };

        let status = client.call(StatusRequest {}).await?;
        Ok((usage, status.errors))
    }

    fn request(&self, screen_rows: Option<u32>) -> TopRequest {
        let order = match self.sort {
            Sort::Size => Order::Bytes,
            Sort::Current => Order::Current,
            Sort::History => Order::History,
            Sort::Keys => Order::Keys,
            Sort::Versions => Order::Versions,
            Sort::Writes => Order::Writes,
            Sort::Watchers => Order::Watchers,
        };

        TopRequest {
            prefix: self.within.prefix(),
            order: order.into(),
            limit: self.limit.or(screen_rows).unwrap_or_default(),
            exact: self.exact,
        }
    }

    /// Updates the list on the terminal until a permanent error.
    async fn redraw(&self, client: &Client, session: &Session) -> Result<()> {
        let mut interval = MIN_INTERVAL;
        loop {
            let (lines, columns) = Term::stdout().size();
            let screen_rows = lines.saturating_sub(OTHER_LINES).max(1);

            match self.fetch_usage(client, Some(screen_rows.into())).await {
                Ok((response, errors)) => {
                    interval = Duration::from_millis(response.refresh_ms).max(MIN_INTERVAL);
                    let text = session.printer.top(&response, &errors);
                    show(redraw_text(&text, columns.into()))?;
                }
                // The client reconnects automatically.
                Err(error) if error.is_retryable() => eprintln!("{error}; retrying"),
                Err(error) => return Err(explain_unsupported(error)),
            }

            tokio::time::sleep(interval).await;
        }
    }
}

/// Explains that etcd doesn't support this call.
fn explain_unsupported(error: Error) -> CliFailure {
    only_stentor(
        error,
        "this server can't list its largest prefixes: only Stentor can",
    )
}
