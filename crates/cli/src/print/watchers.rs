//! Formats the list of watchers and streams.

mod structured;
#[cfg(test)]
mod tests;

use std::collections::HashMap;

use stentor_proto::introspectionpb::{Watcher, WatcherState, WatchersResponse};
use stentor_proto::serialize::state_name;
use stentor_proto::{KeyInterval, RangeEnd};

use super::{Format, Printer, coverage, size};
use crate::table::Table;
use crate::{escape, go};

/// Maximum number of characters of a key in a table.
const KEY_CHARS: usize = 48;
const AGENT_CHARS: usize = 24;

/// A list of watchers, with rates since the previous one.
#[derive(Debug)]
pub(crate) struct WatcherList {
    response: WatchersResponse,
    /// True if the rows are streams.
    streams_only: bool,
    rates: Option<Rates>,
}

/// Identifies a row by its member, its stream and, unless it is a whole stream, its watcher.
type RowId = (u64, u64, Option<i64>);

/// Events and bytes per second of each row that was also in the previous list.
type Rates = HashMap<RowId, [f64; 2]>;

impl WatcherList {
    /// Creates a list without rates.
    pub(crate) fn first(response: WatchersResponse, streams_only: bool) -> WatcherList {
        WatcherList {
            response,
            streams_only,
            rates: None,
        }
    }

    /// Creates a list with the rates since `last`.
    pub(crate) fn next(
        response: WatchersResponse,
        streams_only: bool,
        last: Option<WatcherList>,
    ) -> WatcherList {
        let rates = last
            .map(|last| rates(&last.response, &response))
            .unwrap_or_default();
        WatcherList {
            response,
            streams_only,
            rates: Some(rates),
        }
    }
}

fn rates(last: &WatchersResponse, now: &WatchersResponse) -> Rates {
    let seconds = now.now_unix_ms.saturating_sub(last.now_unix_ms) as f64 / 1e3;
    let before: HashMap<_, _> = counters(last).collect();
    let rates = counters(now).filter_map(|(id, is)| {
        let was = before.get(&id).filter(|_| seconds > 0.0)?;
        Some((
            id,
            std::array::from_fn(|i| is[i].saturating_sub(was[i]) as f64 / seconds),
        ))
    });
    rates.collect()
}

/// Returns the events and bytes that each row has sent.
fn counters(r: &WatchersResponse) -> impl Iterator<Item = (RowId, [u64; 2])> {
    let watchers = r.watchers.iter().map(|w| {
        (
            (w.member_id, w.stream_id, Some(w.watch_id)),
            [w.events, w.bytes],
        )
    });
    watchers.chain(
        r.streams
            .iter()
            .map(|s| ((s.member_id, s.id, None), [s.events, s.bytes])),
    )
}

impl Printer {
    pub(crate) fn watchers(&self, list: &WatcherList) -> Vec<u8> {
        let r = &list.response;
        let for_people = || {
            let (table, left) = self.table(list);
            let rows = if self.format == Format::Table {
                table.to_string()
            } else {
                format!("\n{}", table.plain(&left))
            };
            format!("{}\n{rows}{}", summary(r), notes(list)).into()
        };
        self.response(r, |f| structured::fields(r, f), for_people)
    }

    /// Returns the rows, and the indexes of the left-aligned columns in plain text.
    fn table(&self, list: &WatcherList) -> (Table, Vec<usize>) {
        let options = if list.rates.is_some() { 14 } else { 12 };
        let (mut table, mut left) = match list.streams_only {
            true => (stream_rows(list), vec![1, 2, 3]),
            false => (self.watcher_rows(list), vec![1, 2, 3, 5, 6, options]),
        };
        let r = &list.response;
        if let Some(members) = r
            .coverage
            .as_ref()
            .map(|all| &all.members)
            .filter(|members| members.len() > 1)
        {
            let ids: Vec<_> = match list.streams_only {
                true => r.streams.iter().map(|s| s.member_id).collect(),
                false => r.watchers.iter().map(|w| w.member_id).collect(),
            };
            let name = |id| {
                members
                    .iter()
                    .find(|member| member.id == id)
                    .map_or("", |member| &member.name)
            };
            table.prepend_column(
                "member",
                ids.into_iter().map(|id| known(&escape::text(name(id)))),
            );
            left = left
                .into_iter()
                .map(|column| column + 1)
                .chain([0])
                .collect();
        }
        (table, left)
    }

    fn watcher_rows(&self, list: &WatcherList) -> Table {
        let mut header = vec![
            "stream", "peer", "client", "user", "id", "range", "state", "lag", "behind", "next",
            "events", "bytes",
        ];
        if list.rates.is_some() {
            header.extend(["events/s", "bytes/s"]);
        }
        header.push("options");
        let mut table = Table::new(&header);
        let streams: HashMap<_, _> = list
            .response
            .streams
            .iter()
            .map(|s| ((s.member_id, s.id), s))
            .collect();
        for w in &list.response.watchers {
            let stream = streams.get(&(w.member_id, w.stream_id));
            let mut row = vec![
                w.stream_id.to_string(),
                known(stream.map_or("", |s| &s.peer)),
                client(stream.map_or("", |s| &s.user_agent)),
                user(stream.map_or("", |s| &s.user)),
                w.watch_id.to_string(),
                self.range(w),
                state_name(w.state()).to_owned(),
                w.lag_revisions.to_string(),
                behind(
                    w.lag_ms,
                    w.state() != WatcherState::Synced && w.behind_since_unix_ms == 0,
                ),
                w.next_revision.to_string(),
                w.events.to_string(),
                size(w.bytes),
            ];
            if let Some(rates) = &list.rates {
                row.extend(rate_cells(rates.get(&(
                    w.member_id,
                    w.stream_id,
                    Some(w.watch_id),
                ))));
            }
            row.push(known(&options(w).join(",")));
            table.row(row);
        }
        table
    }

    /// Formats the range of a watcher.
    fn range(&self, w: &Watcher) -> String {
        let key = |key: &[u8]| {
            cut(
                if self.hex {
                    self.key(key)
                } else {
                    go::quote(key)
                },
                KEY_CHARS,
            )
        };
        let range = KeyInterval::from_wire(w.key.clone(), w.range_end.clone());
        if range == KeyInterval::all() {
            return "all keys".to_owned();
        }
        match range.end() {
            RangeEnd::Single => key(&w.key),
            RangeEnd::Unbounded => format!("[{}, ..)", key(&w.key)),
            RangeEnd::Before(_) if range == KeyInterval::prefix(w.key.clone()) => {
                format!("{}...", key(&w.key))
            }
            RangeEnd::Before(end) => format!("[{}, {})", key(&w.key), key(end)),
        }
    }
}

fn stream_rows(list: &WatcherList) -> Table {
    let mut header = vec![
        "stream", "peer", "client", "user", "age", "watchers", "synced", "unsynced", "blocked",
        "lag", "behind", "events", "bytes",
    ];
    if list.rates.is_some() {
        header.extend(["events/s", "bytes/s"]);
    }
    header.push("held");
    let mut table = Table::new(&header);
    for s in &list.response.streams {
        let mut row = vec![
            s.id.to_string(),
            known(&s.peer),
            client(&s.user_agent),
            user(&s.user),
            age(list.response.now_unix_ms.saturating_sub(s.opened_unix_ms)),
            s.watchers.to_string(),
            s.synced.to_string(),
            s.unsynced.to_string(),
            s.blocked.to_string(),
            s.lag_revisions.to_string(),
            behind(
                s.lag_ms,
                s.unsynced + s.blocked > 0 && s.behind_since_unix_ms == 0,
            ),
            s.events.to_string(),
            size(s.bytes),
        ];
        if let Some(rates) = &list.rates {
            row.extend(rate_cells(rates.get(&(s.member_id, s.id, None))));
        }
        row.push(size(s.held_bytes));
        table.row(row);
    }
    table
}

/// Returns the totals in one line.
fn summary(r: &WatchersResponse) -> String {
    let t = r.totals.unwrap_or_default();
    let revision = r.header.map_or(0, |h| h.revision);
    let compacted = if t.compact_revision < 0 {
        String::new()
    } else {
        format!(", compacted {}", t.compact_revision)
    };
    let slowest = match (t.slowest_lag_revisions, t.slowest_lag_ms) {
        (0, 0) => "all events sent".to_owned(),
        (revisions, 0) => format!("slowest {revisions} revisions behind"),
        (revisions, ms) => format!("slowest {revisions} revisions and {} behind", age(ms)),
    };
    let members = r
        .coverage
        .as_ref()
        .map_or(&[][..], |coverage| &coverage.members);
    let included = members
        .iter()
        .filter(|member| member.error.is_empty())
        .count();
    let (scope, elsewhere) = match included < members.len() {
        true => (
            format!("only {included} of {} members: ", members.len()),
            " there, unknown elsewhere",
        ),
        false => (String::new(), ""),
    };
    format!(
        "revision {revision}{compacted}; {scope}streams {}; watchers {} (synced {}, unsynced {}, blocked {}), \
         matching {}; {slowest}{elsewhere}; {} held",
        t.streams,
        t.synced + t.unsynced + t.blocked,
        t.synced,
        t.unsynced,
        t.blocked,
        t.matching,
        size(t.held_bytes)
    )
}

/// Returns the lines that say what the rows leave out.
fn notes(list: &WatcherList) -> String {
    let r = &list.response;
    let totals = r.totals.unwrap_or_default();
    let all = totals.matching;
    let listed = if list.streams_only {
        r.streams.iter().map(|s| s.matching).sum()
    } else {
        r.watchers.len() as u64
    };
    let mut out = String::new();
    if listed < all {
        out = format!(
            "Watchers that are not listed: {}. See --limit.\n",
            all - listed
        );
    }
    out += &coverage::notes(r.coverage.as_ref());
    if totals.synced > 0 {
        out += "Synced means sent: the server can't see what a client has read or applied.\n";
    }
    out
}

/// Formats the name of a client. Stentor's library adds its own to the user agent.
fn client(user_agent: &str) -> String {
    let name = user_agent
        .split_once(" stentor-client/")
        .map_or(user_agent, |(name, _)| name);
    cut(known(&escape::text(name)), AGENT_CHARS)
}

/// Formats the name of a user in full, since those of a fleet often differ only at the end.
fn user(name: &str) -> String {
    known(&escape::text(name))
}

fn options(w: &Watcher) -> Vec<&'static str> {
    let all = [
        (w.prev_kv, "prev-kv"),
        (w.progress_notify, "progress-notify"),
        (w.fragment, "fragment"),
    ];
    all.into_iter()
        .filter_map(|(on, name)| on.then_some(name))
        .collect()
}

/// Formats a lag in time. It is unknown until the server has read the first event that is missing.
fn behind(ms: u64, is_unknown: bool) -> String {
    if is_unknown { "?".to_owned() } else { age(ms) }
}

/// Formats a time in milliseconds for people, with a precision that suits its length.
fn age(ms: u64) -> String {
    match ms {
        0 => "-".to_owned(),
        1..1_000 => format!("{ms}ms"),
        1_000..60_000 => format!("{}.{}s", ms / 1_000, ms % 1_000 / 100),
        60_000..3_600_000 => format!("{}m{:02}s", ms / 60_000, ms / 1_000 % 60),
        _ => format!("{}h{:02}m", ms / 3_600_000, ms / 60_000 % 60),
    }
}

fn known(text: &str) -> String {
    if text.is_empty() {
        "-".to_owned()
    } else {
        text.to_owned()
    }
}

fn cut(text: String, chars: usize) -> String {
    match text.char_indices().nth(chars) {
        Some((at, _)) => format!("{}…", &text[..at]),
        None => text,
    }
}

fn rate_cells(rate: Option<&[f64; 2]>) -> [String; 2] {
    match rate {
        Some(&[events, bytes]) => [format!("{events:.0}"), size(bytes as u64)],
        None => ["-".to_owned(), "-".to_owned()],
    }
}
