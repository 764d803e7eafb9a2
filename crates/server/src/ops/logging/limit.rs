//! Rate limit for repeated log lines, so that clients can't fill the disk with them.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use tracing::callsite::Identifier;

use super::record::LogRecord;

/// Period after which the counts start again.
pub(super) const WINDOW: Duration = Duration::from_secs(10);
/// Maximum number of lines per period with the same message from the same callsite.
const MAX_LINES_PER_MESSAGE: u32 = 10;
/// Maximum number of lines per period from the same callsite. Messages may contain data from clients, so a limit for
/// each message is not enough.
const MAX_LINES_PER_CALLSITE: u32 = 100;
const _: () = assert!(MAX_LINES_PER_MESSAGE <= MAX_LINES_PER_CALLSITE);

/// Number of bytes per period after which a callsite logs no more lines. There is no global limit, since a client could
/// exhaust it to suppress unrelated lines.
const MAX_BYTES_PER_CALLSITE: usize = 32 << 10;
/// Placeholder under which new messages are counted once their callsite is over its limits. This bounds the memory.
const OTHER_MESSAGES: &str = "(several messages)";

/// Counts the lines of the current window.
#[derive(Debug)]
pub(super) struct Limiter {
    window_end: Instant,
    callsites: HashMap<Identifier, CallsiteCounts>,
}

#[derive(Debug, Default)]
struct CallsiteCounts {
    level: &'static str,
    caller: String,
    logged: u32,
    bytes: usize,
    /// Counts for the messages that were logged, and for [`OTHER_MESSAGES`].
    messages: HashMap<String, MessageCounts>,
}

#[derive(Debug, Default)]
struct MessageCounts {
    logged: u32,
    suppressed: u64,
}

impl Limiter {
    pub(super) fn new(now: Instant) -> Limiter {
        Limiter {
            window_end: now + WINDOW,
            callsites: HashMap::new(),
        }
    }

    /// Returns whether to log this line.
    pub(super) fn admit(&mut self, callsite: Identifier, line: &LogRecord) -> bool {
        let callsite = self
            .callsites
            .entry(callsite)
            .or_insert_with(|| CallsiteCounts {
                level: line.level,
                caller: line.caller.clone(),
                ..CallsiteCounts::default()
            });

        let is_within_limits =
            callsite.logged < MAX_LINES_PER_CALLSITE && callsite.bytes < MAX_BYTES_PER_CALLSITE;
        let message = if is_within_limits || callsite.messages.contains_key(&line.msg) {
            &line.msg
        } else {
            OTHER_MESSAGES
        };
        let count = callsite.messages.entry(message.to_owned()).or_default();

        let is_admitted = is_within_limits && count.logged < MAX_LINES_PER_MESSAGE;
        if is_admitted {
            count.logged += 1;
            callsite.logged += 1;
            callsite.bytes += line.json().len();
        } else {
            count.suppressed += 1;
        }
        is_admitted
    }

    /// Starts the next period if the current one is over. Returns a line for each message that was suppressed.
    pub(super) fn next_window(&mut self, now: Instant) -> Vec<LogRecord> {
        if now < self.window_end {
            return Vec::new();
        }
        self.window_end = now + WINDOW;

        let mut lines = Vec::new();
        for (_, callsite) in self.callsites.drain() {
            for (message, count) in callsite.messages {
                if count.suppressed > 0 {
                    let caller = callsite.caller.clone();
                    let line =
                        LogRecord::new(callsite.level, caller, "repeated lines were suppressed")
                            .with("line", message.into())
                            .with("count", count.suppressed.into());
                    lines.push(line);
                }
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
    fn callsites() -> [Identifier; 2] {
        let one = tracing::callsite!(name: "one", kind: tracing::metadata::Kind::EVENT, fields: );
        let other =
            tracing::callsite!(name: "other", kind: tracing::metadata::Kind::EVENT, fields: );
        [one.metadata().callsite(), other.metadata().callsite()]
    }

    fn line(message: &str) -> LogRecord {
        LogRecord::new("warn", "tls/listener.rs:7".to_owned(), message)
    }

    /// Returns how many of these lines are logged.
    fn admitted(
        limiter: &mut Limiter,
        callsite: &Identifier,
        lines: impl IntoIterator<Item = String>,
    ) -> usize {
        lines
            .into_iter()
            .filter(|message| limiter.admit(callsite.clone(), &line(message)))
            .count()
    }

    fn same(count: usize) -> Vec<String> {
        vec!["refused".to_owned(); count]
    }

    #[test]
    fn suppressed_lines_are_counted_and_reported_once() {
        let now = Instant::now();
        let [callsite, other] = callsites();
        let mut limiter = Limiter::new(now);

        assert_eq!(admitted(&mut limiter, &callsite, same(500)), 10);
        assert_eq!(
            admitted(&mut limiter, &callsite, ["another message".to_owned()]),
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
            admitted(&mut limiter, &callsite, same(500)),
            10,
            "in the next window"
        );
    }

    #[test]
    fn client_controlled_messages_are_bounded() {
        let now = Instant::now();
        let [callsite, _] = callsites();
        let mut limiter = Limiter::new(now);
        let messages = (0..10_000).map(|n| format!("no such key: {n}"));
        assert_eq!(
            admitted(&mut limiter, &callsite, messages),
            MAX_LINES_PER_CALLSITE as usize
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
