use std::io::IsTerminal as _;
use std::time::Duration;

use console::Term;
use stentor_client::raw::{Client, Error};
use stentor_proto::etcdserverpb::StatusRequest;
use stentor_proto::introspectionpb::{ClientsRequest, TopRequest, clients_request, top_request};

use super::{PrefixArgs, only_stentor};
use crate::failure::{CliFailure, Result};
use crate::print::{OutputFormat, show, show_styled};
use crate::progress::with_spinner;
use crate::screen::redraw_text;
use crate::session::Session;

/// Show which prefixes use the most space or are busiest, or which clients cause the load (Stentor only)
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Groups the keys by their prefix up to the next slash. On a terminal, the list is updated until Ctrl-C. Numbers with \
~ are estimated from a sample, and numbers with + may be too low.
  SIZE       what counts towards the quota: CURRENT plus HISTORY
  CURRENT    size of the current keys and values, with their metadata
  HISTORY    size of the replaced and deleted versions, which a compaction frees
  VERSIONS   number of changes that have not been compacted
  WRITES/S   writes per second during the last 10 seconds
  WATCHERS   number of watchers on all members

With --clients, each row is one client: an address, a user and a program. The row shows the client's load on all \
members in the last 10 to 20 seconds. By default, the client with the largest share of all calls, bytes or work \
comes first.
  REFUSED/S  calls per second that were refused with \"too many requests\"
  WORK       the store's estimate of the CPU time for the calls, as a share of one core
  WAITING    average number of calls that the member delays, so that other clients get their share

Examples:
  stentorctl top
  stentorctl top /registry/ --sort writes
  stentorctl top --exact --limit 5
  stentorctl top --clients")]
pub(crate) struct TopArgs {
    #[command(flatten)]
    within: PrefixArgs,
    /// List the clients that cause the most load, instead of prefixes
    #[arg(long, conflicts_with_all = ["PREFIX", "prefix", "exact"])]
    clients: bool,
    /// Sort column; for prefixes, size by default. With --clients: calls, bytes, work or waiting
    #[arg(long, value_enum)]
    sort: Option<Sort>,
    /// Maximum number of rows, up to 1,000; by default 20, or the height of the terminal
    #[arg(long, value_name = "ROWS", value_parser = clap::value_parser!(u32).range(1..=1_000))]
    limit: Option<u32>,
    /// Read every version instead of a sample, and print the list once; takes some seconds per million versions
    #[arg(long)]
    exact: bool,
    /// Print the list once, even on a terminal
    #[arg(long)]
    once: bool,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Sort {
    Size,
    Current,
    History,
    Keys,
    Versions,
    Writes,
    Watchers,
    Calls,
    Bytes,
    Work,
    Waiting,
}

/// The list that was asked for, and its order.
#[derive(Clone, Copy)]
enum Listing {
    Prefixes(top_request::Order),
    Clients(clients_request::Order),
}

/// One formatted list.
struct Screen {
    text: Vec<u8>,
    /// Time that the server asks to pass before the next request.
    refresh: Duration,
}

/// Minimum time between updates. The server asks for a longer interval if updates are expensive.
const MIN_INTERVAL: Duration = Duration::from_secs(1);

/// Number of terminal lines that are not rows: the header, the sums, the notes, and the line of the cursor.
const OTHER_LINES: u16 = 11;

impl TopArgs {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        session.printer.refuse_format(OutputFormat::Fields)?;
        let listing = if self.clients {
            Listing::Clients(self.client_order()?)
        } else {
            Listing::Prefixes(self.prefix_order()?)
        };
        let client = session.long_running().connect().await?;

        let is_once = self.once || self.exact;
        if is_once
            || session.printer.format != OutputFormat::Simple
            || !std::io::stdout().is_terminal()
        {
            let screen = with_spinner("measuring", self.fetch(listing, &client, session, None))
                .await
                .map_err(|error| listing.explain(error))?;
            return show(screen.text);
        }

        tokio::select! {
            failed = self.redraw(listing, &client, session) => failed,
            stopped = tokio::signal::ctrl_c() => {
                stopped?;
                show("\n")
            }
        }
    }

    fn prefix_order(&self) -> Result<top_request::Order> {
        use top_request::Order;

        match self.sort {
            None | Some(Sort::Size | Sort::Bytes) => Ok(Order::Bytes),
            Some(Sort::Current) => Ok(Order::Current),
            Some(Sort::History) => Ok(Order::History),
            Some(Sort::Keys) => Ok(Order::Keys),
            Some(Sort::Versions) => Ok(Order::Versions),
            Some(Sort::Writes) => Ok(Order::Writes),
            Some(Sort::Watchers) => Ok(Order::Watchers),
            Some(Sort::Calls | Sort::Work | Sort::Waiting) => Err(CliFailure::args(
                "only clients have this column: add --clients",
            )),
        }
    }

    fn client_order(&self) -> Result<clients_request::Order> {
        use clients_request::Order;

        match self.sort {
            None => Ok(Order::Share),
            Some(Sort::Calls) => Ok(Order::Calls),
            Some(Sort::Bytes) => Ok(Order::Bytes),
            Some(Sort::Work) => Ok(Order::Work),
            Some(Sort::Waiting) => Ok(Order::Wait),
            Some(_) => Err(CliFailure::args(
                "clients can be sorted by calls, bytes, work or waiting",
            )),
        }
    }

    /// Asks for the list, and formats it.
    async fn fetch(
        &self,
        listing: Listing,
        client: &Client,
        session: &Session,
        screen_rows: Option<u32>,
    ) -> stentor_client::raw::Result<Screen> {
        let limit = self.limit.or(screen_rows).unwrap_or_default();
        match listing {
            Listing::Prefixes(order) => self.fetch_prefixes(order, limit, client, session).await,
            Listing::Clients(order) => {
                let order = order.into();
                let response = client.call(ClientsRequest { order, limit }).await?;
                Ok(Screen {
                    text: session.printer.clients(&response),
                    refresh: MIN_INTERVAL,
                })
            }
        }
    }

    async fn fetch_prefixes(
        &self,
        order: top_request::Order,
        limit: u32,
        client: &Client,
        session: &Session,
    ) -> stentor_client::raw::Result<Screen> {
        let request = TopRequest {
            prefix: self.within.prefix(),
            order: order.into(),
            limit,
            exact: self.exact,
        };
        // An exact request reads every version, which may take longer than any timeout.
        let usage = if request.exact {
            client.without_timeout().call(request).await?
        } else {
            client.call(request).await?
        };

        // The errors of the status include the alarms.
        let status = client.call(StatusRequest {}).await?;
        Ok(Screen {
            text: session.printer.top(&usage, &status.errors),
            refresh: Duration::from_millis(usage.refresh_ms),
        })
    }

    /// Updates the list on the terminal until a permanent error.
    async fn redraw(&self, listing: Listing, client: &Client, session: &Session) -> Result<()> {
        let mut interval = MIN_INTERVAL;
        loop {
            let (lines, columns) = Term::stdout().size();
            let screen_rows = lines.saturating_sub(OTHER_LINES).max(1);

            match self
                .fetch(listing, client, session, Some(screen_rows.into()))
                .await
            {
                Ok(screen) => {
                    interval = screen.refresh.max(MIN_INTERVAL);
                    show_styled(redraw_text(&screen.text, columns.into()))?;
                }
                // The client reconnects automatically.
                Err(error) if error.is_retryable() => eprintln!("{error}; retrying"),
                Err(error) => return Err(listing.explain(error)),
            }

            tokio::time::sleep(interval).await;
        }
    }
}

impl Listing {
    /// Explains that etcd doesn't support the call, if that is the error.
    fn explain(self, error: Error) -> CliFailure {
        let message = match self {
            Listing::Prefixes(_) => "this server can't list its largest prefixes: only Stentor can",
            Listing::Clients(_) => "this server can't list its clients: only Stentor can",
        };
        only_stentor(error, message)
    }
}
