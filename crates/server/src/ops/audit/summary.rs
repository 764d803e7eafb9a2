//! Limits the lines of calls without effect, which anyone can cause. Calls beyond the limit are counted.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use jiff::Timestamp;
use stentor_transport::code_name;
use tonic::Code;

use super::entry::Entry;
use super::line::Line;

/// Bytes that each user may cause in an hour, and all anonymous clients together.
const USER_BYTES: usize = 1 << 20;

/// Bytes that the anonymous clients of one address may cause in an hour.
const ADDRESS_BYTES: usize = 64 << 10;

/// Maximum number of kinds of calls that are counted separately in a minute.
const KINDS: usize = 16;

/// Address, method and result of a call.
type Kind = (IpAddr, &'static str, Code);

/// Name of a user; `None` for anonymous clients.
type User = Option<Arc<str>>;

/// The lines that clients have caused, and the calls that got none.
#[derive(Debug, Default)]
pub(super) struct Summary {
    by_user: HashMap<User, usize>,
    by_address: HashMap<IpAddr, usize>,
    counts: HashMap<(User, Option<Kind>), Count>,
}

impl Summary {
    /// Returns the number of bytes that the client of a call may still cause.
    pub(super) fn allowance(&self, entry: &Entry) -> usize {
        let of_user = USER_BYTES - self.by_user.get(&entry.user).unwrap_or(&0);
        let of_address = ADDRESS_BYTES - self.by_address.get(&entry.client.address()).unwrap_or(&0);
        if entry.user.is_some() {
            of_user
        } else {
            of_user.min(of_address)
        }
    }

    /// Returns whether a line of this length may be written. If not, the call is counted.
    pub(super) fn admit(&mut self, entry: &Entry, length: usize) -> bool {
        let allowance = self.allowance(entry);
        // A line that doesn't fit costs a little, so that a flood of them uses the allowance up.
        let cost = if length <= allowance {
            length
        } else {
            allowance.min(256)
        };
        *self.by_user.entry(entry.user.clone()).or_default() += cost;
        if entry.user.is_none() && cost > 0 {
            *self.by_address.entry(entry.client.address()).or_default() += cost;
        }
        if length > allowance {
            self.count(entry);
        }
        length <= allowance
    }

    /// Counts a call that gets no line.
    pub(super) fn count(&mut self, entry: &Entry) {
        let mut key = (
            entry.user.clone(),
            Some((
                entry.client.address(),
                entry.method.path,
                entry.outcome.code(),
            )),
        );
        if self.counts.len() >= KINDS && !self.counts.contains_key(&key) {
            key.1 = None;
        }
        self.counts.entry(key).or_default().add(entry.time);
    }

    /// Begins a new hour.
    pub(super) fn renew(&mut self) {
        (self.by_user, self.by_address) = Default::default();
    }

    /// Returns the lines for the calls that were counted since the last time.
    pub(super) fn take(&mut self) -> Vec<Line<'static>> {
        let describe = |((user, kind), count): ((User, Option<Kind>), Count)| {
            let mut line = count.line("summary");
            user.into_iter()
                .for_each(|user| line.text("user", user.to_string()));
            if let Some((address, method, code)) = kind {
                line.text("remote", address.to_string());
                line.text("method", method);
                line.text("result", code_name(code));
            }
            line
        };
        self.counts.drain().map(describe).collect()
    }
}

/// A number of calls, and when they began.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Count {
    pub(super) calls: i64,
    first: Timestamp,
    last: Timestamp,
}

impl Count {
    pub(super) fn add(&mut self, time: Timestamp) {
        let first = if self.calls == 0 {
            time
        } else {
            self.first.min(time)
        };
        *self = Count {
            calls: self.calls + 1,
            first,
            last: self.last.max(time),
        };
    }

    pub(super) fn line(self, event: &'static str) -> Line<'static> {
        let mut line = Line::event(event);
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
        let mut summary = Summary::default();
        let calls =
            (0..=u8::MAX).flat_map(|address| std::iter::repeat_n(Entry::of_put(address, 0), 100));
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
        assert_eq!(summary.take().len(), KINDS + 1);
        summary.renew();
        assert!(summary.admit(&Entry::of_put(0, 0), 1 << 10));
    }
}
