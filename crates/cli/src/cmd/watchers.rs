use std::io::IsTerminal as _;
use std::time::Duration;

use clap::builder::EnumValueParser;
use console::Term;
use stentor_client::raw::{Client, Error};
use stentor_proto::introspectionpb::watchers_request::Order as WireOrder;
use stentor_proto::introspectionpb::{WatcherState, WatchersRequest};
use tokio::time::{MissedTickBehavior, interval};

use super::{PrefixArgs, only_stentor};
use crate::failure::{CliFailure, Result};
use crate::flags::ListItem;
use crate::go;
use crate::print::{OutputFormat, WatcherList, WatcherRows, show, show_styled};
use crate::screen::redraw_text;
use crate::session::Session;

/// List watchers, slowest first (Stentor only)
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Lists the watchers of all members, and names the members that don't respond. LAG is the number of revisions that \
the server has yet to process for the watcher, including those without matching events. BEHIND is the time since its \
oldest unsent event was committed, or ? if the server hasn't read that event yet.

The server knows what it has sent, but not what a client has read or applied. So a client that has stopped reading \
is shown as synced until its buffers are full, and they can hold megabytes.

Examples:
  stentorctl watchers
  stentorctl watchers /registry/pods/ --state unsynced,blocked
  stentorctl watchers --streams --order time -w table
  stentorctl watchers --follow --interval 500ms")]
pub(crate) struct WatchersArgs {
    #[command(flatten)]
    within: PrefixArgs,
    /// List only watchers in these states, separated by commas
    #[arg(long, value_delimiter = ',', value_parser = ListItem(EnumValueParser::<StateFilter>::new()))]
    state: Vec<StateFilter>,
    /// Maximum number of rows; by default 100, or the height of the terminal with --follow
    #[arg(long, value_name = "ROWS")]
    limit: Option<u32>,
    /// Sort order
    #[arg(long, value_enum, default_value = "revisions")]
    order: Order,
    /// List streams instead of watchers
    #[arg(long)]
    streams: bool,
    /// Don't ask the other members
    #[arg(long)]
    local: bool,
    /// Update the list until Ctrl-C, and show rates
    #[arg(short, long)]
    follow: bool,
    /// Interval between updates with --follow
    #[arg(long, default_value = "1s", value_parser = go::parse_duration)]
    interval: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum StateFilter {
    /// The server sends the watcher's events on time, but the client may not have read them
    Synced,
    /// The watcher is behind, and catches up by reading history
    Unsynced,
    /// The watcher's stream has events that can't be sent yet
    Blocked,
}

impl StateFilter {
    fn to_wire(self) -> WatcherState {
        match self {
            StateFilter::Synced => WatcherState::Synced,
            StateFilter::Unsynced => WatcherState::Unsynced,
            StateFilter::Blocked => WatcherState::Blocked,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Order {
    /// Lag in revisions
    Revisions,
    /// Lag in time
    Time,
}

/// Minimum update interval, which limits the load on the server.
const MIN_INTERVAL: Duration = Duration::from_millis(100);

/// Number of terminal lines that are not rows: the summary, the header, the notes, and the line of the cursor.
const OTHER_LINES: u16 = 8;

impl WatchersArgs {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        if self.follow {
            session.printer.refuse_format(OutputFormat::Protobuf)?;
        }

        let client = session.connect().await?;
        if self.follow {
            return self.follow(&client, session).await;
        }

        let response = client
            .call(self.request(None))
            .await
            .map_err(explain_unsupported)?;
        let list = WatcherList::first(response, self.rows());
        show(session.printer.watchers(&list))
    }

    fn rows(&self) -> WatcherRows {
        if self.streams {
            WatcherRows::Streams
        } else {
            WatcherRows::Watchers
        }
    }

    fn request(&self, screen_rows: Option<u32>) -> WatchersRequest {
        let order = match self.order {
            Order::Revisions => WireOrder::LagRevisions,
            Order::Time => WireOrder::LagTime,
        };

        WatchersRequest {
            key_prefix: self.within.prefix(),
            states: self
                .state
                .iter()
                .map(|state| state.to_wire().into())
                .collect(),
            limit: self.limit.or(screen_rows).unwrap_or_default(),
            order: order.into(),
            streams_only: self.streams,
            cluster: !self.local,
        }
    }

    /// Prints updated lists until Ctrl-C. On a terminal, each update replaces the previous one.
    async fn follow(&self, client: &Client, session: &Session) -> Result<()> {
        let redraws =
            std::io::stdout().is_terminal() && session.printer.format != OutputFormat::Json;
        let mut ticks = interval(self.interval.max(MIN_INTERVAL));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        let mut previous_list: Option<WatcherList> = None;
        loop {
            tokio::select! {
                stopped = tokio::signal::ctrl_c() => {
                    stopped?;
                    return if redraws { show("\n") } else { Ok(()) };
                }
                _ = ticks.tick() => {}
            }

            let terminal_size = redraws.then(|| Term::stdout().size());
            let screen_rows =
                terminal_size.map(|(rows, _)| u32::from(rows.saturating_sub(OTHER_LINES)).max(1));
            let request = self.request(screen_rows);
            let response = tokio::select! {
                stopped = tokio::signal::ctrl_c() => {
                    stopped?;
                    return Ok(());
                }
                response = client.call(request) => response,
            };

            let list = match response {
                Ok(response) => WatcherList::next(response, self.rows(), previous_list.take()),
                // The client reconnects automatically.
                Err(error) if error.is_retryable() => {
                    eprintln!("{error}; retrying");
                    continue;
                }
                Err(error) => return Err(explain_unsupported(error)),
            };

            let text = session.printer.watchers(&list);
            match terminal_size {
                Some((_, columns)) => show_styled(redraw_text(&text, columns.into()))?,
                None => show(text)?,
            }
            previous_list = Some(list);
        }
    }
}

/// Explains that etcd doesn't support this call.
fn explain_unsupported(error: Error) -> CliFailure {
    only_stentor(
        error,
        "this server can't list its watchers: only Stentor can. etcd reports their number in its metrics \
         etcd_debugging_mvcc_watcher_total and etcd_debugging_mvcc_slow_watcher_total",
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failure::Exit;

    #[test]
    fn an_etcd_server_is_distinguished_from_a_failure() {
        let unknown = explain_unsupported(Error::Server {
            code: 12,
            message: "unknown service".into(),
        });
        assert_eq!(unknown.exit, Exit::BadFeature);
        assert!(
            unknown
                .message
                .is_some_and(|m| m.contains("only Stentor can"))
        );
        assert_eq!(
            explain_unsupported(Error::DeadlineExceeded).exit,
            Exit::Error
        );
    }
}
