//! Limits the log lines for calls without effect, which anyone can make. Calls beyond the limit are only counted, and
//! reported in summary lines.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use jiff::Timestamp;
use stentor_transport::code_name;
use tonic::Code;

use super::entry::AuditEntry;
use super::line::AuditLine;

/// Bytes of such lines that each user may cause per hour. All anonymous clients together count as one user.
const USER_BYTES: usize = 1 << 20;

/// Bytes that the anonymous clients of one address may cause in an hour.
const ADDRESS_BYTES: usize = 64 << 10;

/// Maximum number of patterns of calls that are counted separately in a minute.
const MAX_PATTERNS: usize = 16;

/// What the calls that are counted together have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct CallPattern {
    address: IpAddr,
    method: &'static str,
    code: Code,
}

/// Name of a user; `None` for anonymous clients.
type User = Option<Arc<str>>;

/// The bytes of lines that clients caused in this hour, and the counts of the calls that got no line.
#[derive(Debug, Default)]
pub(super) struct FloodSummary {
    by_user: HashMap<User, usize>,
    by_address: HashMap<IpAddr, usize>,
    counts: HashMap<(User, Option<CallPattern>), CallTally>,
}

impl FloodSummary {
    /// Returns how many more bytes of lines the call's client may cause in this hour.
    pub(super) fn allowance(&self, entry: &AuditEntry) -> usize {
        let user_allowance = USER_BYTES - self.by_user.get(&entry.user).unwrap_or(&0);
        let address_allowance =
            ADDRESS_BYTES - self.by_address.get(&entry.client.address()).unwrap_or(&0);
        if entry.user.is_some() {
            user_allowance
        } else {
            user_allowance.min(address_allowance)
        }
    }

    /// Returns whether a line of this length may be written. If not, the call is counted.
    pub(super) fn admit(&mut self, entry: &AuditEntry, length: usize) -> bool {
        let allowance = self.allowance(entry);
        let fits = length <= allowance;

        // Charge a little even for a line that doesn't fit, so that a flood of such lines exhausts the allowance.
        let cost = if fits { length } else { allowance.min(256) };
        *self.by_user.entry(entry.user.clone()).or_default() += cost;
        if entry.user.is_none() && cost > 0 {
            *self.by_address.entry(entry.client.address()).or_default() += cost;
        }

        if !fits {
            self.count(entry);
        }
        fits
    }

    /// Counts a call that gets no line.
    pub(super) fn count(&mut self, entry: &AuditEntry) {
        let pattern = CallPattern {
            address: entry.client.address(),
            method: entry.method.path,
            code: entry.outcome.code(),
        };

        let mut key = (entry.user.clone(), Some(pattern));
        if self.counts.len() >= MAX_PATTERNS && !self.counts.contains_key(&key) {
            // There are too many patterns, so count the call only by its user.
            key.1 = None;
        }
        self.counts.entry(key).or_default().add(entry.time);
    }

    /// Resets all allowances for a new hour.
    pub(super) fn renew(&mut self) {
        self.by_user = HashMap::new();
        self.by_address = HashMap::new();
    }

    /// Returns the summary lines for the counted calls, and resets the counts.
    pub(super) fn take(&mut self) -> Vec<AuditLine<'static>> {
        let mut lines = Vec::new();
        for ((user, pattern), count) in self.counts.drain() {
            let mut line = count.line("summary");
            if let Some(user) = user {
                line.text("user", user.to_string());
            }
            if let Some(pattern) = pattern {
                line.text("remote", pattern.address.to_string());
                line.text("method", pattern.method);
                line.text("result", code_name(pattern.code));
            }
            lines.push(line);
        }
        lines
    }
}

/// A number of calls, with the start times of the first and the last.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CallTally {
    pub(super) calls: i64,
    first: Timestamp,
    last: Timestamp,
}

impl CallTally {
    pub(super) fn add(&mut self, time: Timestamp) {
        if self.calls == 0 || time < self.first {
            self.first = time;
        }
        self.last = self.last.max(time);
        self.calls += 1;
    }

    pub(super) fn line(self, event: &'static str) -> AuditLine<'static> {
        let mut line = AuditLine::event(event);
        line.number("count", self.calls);
        line.time("first", self.first);
        line.time("last", self.last);
        line
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_addresses_share_one_allowance_and_few_lines() {
        let mut summary = FloodSummary::default();
        let calls = (0..=u8::MAX)
            .flat_map(|address| std::iter::repeat_n(AuditEntry::of_put(address, 0), 100));
        let written = calls.filter(|entry| summary.admit(entry, 1 << 10)).count();

        assert_eq!(written, USER_BYTES >> 10);
        assert_eq!(
            summary
                .counts
                .values()
                .map(|count| count.calls as usize)
                .sum::<usize>(),
            25_600 - written
        );
        assert_eq!(summary.take().len(), MAX_PATTERNS + 1);

        summary.renew();
        assert!(summary.admit(&AuditEntry::of_put(0, 0), 1 << 10));
    }
}
