//! Rate limit for repeated log lines, so that clients can't fill the disk with them.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use tracing::callsite::Identifier;

use super::record::Record;

/// Period after which the counts start again.
pub(super) const WINDOW: Duration = Duration::from_secs(10);
/// Maximum number of lines per period with the same message from the same place in the code.
const SAME_MESSAGE: u32 = 10;
/// Maximum number of lines per period from the same place in the code. Messages may contain data from clients, so a
/// limit for each message is not enough.
const SAME_PLACE: u32 = 100;
/// Number of bytes per period after which a place in the code logs no more lines. There is no limit for all places
/// together, with which a client could hide other lines.
const PLACE_BYTES: usize = 32 << 10;
/// Message that stands for all further messages of a place.
const OTHERS: &str = "(several messages)";

/// Counts the lines of the current window.
#[derive(Debug)]
pub(super) struct Limiter {
    ends: Instant,
    places: HashMap<Identifier, Place>,
}

#[derive(Debug, Default)]
struct Place {
    level: &'static str,
    caller: String,
    logged: u32,
    bytes: usize,
    /// Counts for the messages that were logged, and for [`OTHERS`].
    messages: HashMap<String, Count>,
}

#[derive(Debug, Default)]
struct Count {
    logged: u32,
    suppressed: u64,
}

impl Limiter {
    pub(super) fn new(now: Instant) -> Limiter {
        Limiter {
            ends: now + WINDOW,
            places: HashMap::new(),
        }
    }

    /// Returns whether to log this line.
    pub(super) fn admit(&mut self, place: Identifier, line: &Record) -> bool {
        let place = self.places.entry(place).or_insert_with(|| Place {
            level: line.level,
            caller: line.caller.clone(),
            ..Place::default()
        });
        let has_room = place.logged < SAME_PLACE && place.bytes < PLACE_BYTES;
        let message = if has_room || place.messages.contains_key(&line.msg) {
            &line.msg
        } else {
            OTHERS
        };
        let count = place.messages.entry(message.to_owned()).or_default();
        let is_admitted = has_room && count.logged < SAME_MESSAGE;
        if is_admitted {
            count.logged += 1;
            place.logged += 1;
            place.bytes += line.json().len();
        } else {
            count.suppressed += 1;
        }
        is_admitted
    }

    /// Starts the next period if the current one is over. Returns a line for each message that was suppressed.
    pub(super) fn next_window(&mut self, now: Instant) -> Vec<Record> {
        if now < self.ends {
            return Vec::new();
        }
        self.ends = now + WINDOW;
        let mut lines = Vec::new();
        for (
            _,
            Place {
                level,
                caller,
                messages,
                ..
            },
        ) in self.places.drain()
        {
            for (message, Count { suppressed, .. }) in messages
                .into_iter()
                .filter(|(_, count)| count.suppressed > 0)
            {
                let line = Record::new(level, caller.clone(), "repeated lines were suppressed");
                lines.push(
                    line.with("line", message.into())
                        .with("count", suppressed.into()),
                );
            }
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use tracing::Callsite as _;

    use super::*;

    /// Returns two places in the code.
    fn places() -> [Identifier; 2] {
        let one = tracing::callsite!(name: "one", kind: tracing::metadata::Kind::EVENT, fields: );
        let other =
            tracing::callsite!(name: "other", kind: tracing::metadata::Kind::EVENT, fields: );
        [one.metadata().callsite(), other.metadata().callsite()]
    }

    fn line(message: &str) -> Record {
        Record::new("warn", "tls/listener.rs:7".to_owned(), message)
    }

    /// Returns how many of these lines are logged.
    fn admitted(
        limiter: &mut Limiter,
        place: &Identifier,
        lines: impl IntoIterator<Item = String>,
    ) -> usize {
        lines
            .into_iter()
            .filter(|message| limiter.admit(place.clone(), &line(message)))
            .count()
    }

    fn same(count: usize) -> Vec<String> {
        vec!["refused".to_owned(); count]
    }

    #[test]
    fn suppressed_lines_are_counted_and_reported_once() {
        let now = Instant::now();
        let [place, other] = places();
        let mut limiter = Limiter::new(now);
        assert_eq!(admitted(&mut limiter, &place, same(500)), 10);
        assert_eq!(
            admitted(&mut limiter, &place, ["another message".to_owned()]),
            1
        );
        assert_eq!(admitted(&mut limiter, &other, same(7)), 7, "another place");
        assert!(limiter.next_window(now + WINDOW / 2).is_empty());
        let reports = limiter.next_window(now + WINDOW);
        let [report] = &reports[..] else {
            panic!("{reports:?}")
        };
        let report: serde_json::Value = serde_json::from_str(&report.json()).unwrap();
        assert_eq!(
            (&report["level"], &report["caller"]),
            (&"warn".into(), &"tls/listener.rs:7".into())
        );
        assert_eq!(
            (&report["line"], &report["count"]),
            (&"refused".into(), &490.into())
        );
        assert!(limiter.next_window(now + WINDOW * 2).is_empty());
        assert_eq!(
            admitted(&mut limiter, &place, same(500)),
            10,
            "in the next window"
        );
    }

    #[test]
    fn client_controlled_messages_are_bounded() {
        let now = Instant::now();
        let [place, _] = places();
        let mut limiter = Limiter::new(now);
        let messages = (0..10_000).map(|n| format!("no such key: {n}"));
        assert_eq!(
            admitted(&mut limiter, &place, messages),
            SAME_PLACE as usize
        );
        let reports = limiter.next_window(now + WINDOW);
        assert_eq!(reports.len(), 1);
        assert!(
            reports[0].json().contains("\"count\":9900"),
            "{}",
            reports[0].json()
        );
    }
}
