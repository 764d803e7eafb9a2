//! Decides how long a write waits. Has no I/O or clock.
//!
//! Each backlog has a timeline, on which writes book the time that their events take (Zhang's VirtualClock, 1990).

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use prost::Message as _;
use stentor_proto::etcdserverpb::{RequestOp, TxnRequest, request_op::Request};
use stentor_proto::peerpb::{Backlog, FanOut};
use stentor_proto::storagepb::log_entry::Op;
use tokio::time::Instant;

use super::TICK;
use crate::metrics::BacklogKind;

/// The longest that a write waits.
pub(super) const MAX_WAIT: Duration = Duration::from_secs(1);

/// Time in which a backlog's delay per event falls to zero unless it is reported again, so writes speed up gradually.
pub const FADE: Duration = Duration::from_secs(2);

/// Maximum number of backlogs, since each write is compared with all of them. Those with the longest lag stay.
const MAX_BACKLOGS: usize = 256;

/// Size in bytes beyond which a backlog lists no more keys, and a message no more backlogs.
pub const MAX_BACKLOG_BYTES: usize = 256 << 10;

#[derive(Default)]
pub(super) struct Schedule {
    /// Keyed by the reporting member (`None` for this one) and [`Backlog::stream`].
    timelines: BTreeMap<(Option<u64>, Option<u64>), Timeline>,
}

struct Timeline {
    backlog: Backlog,
    reported: Instant,
    /// End of the last booking.
    end: Instant,
}

impl Schedule {
    /// Adds or updates a backlog of another `member`, or of this one.
    pub(super) fn report(&mut self, now: Instant, member: Option<u64>, backlog: Backlog) {
        self.expire(now);
        let id = (member, backlog.stream);
        let end = self.timelines.get(&id).map_or(now, |timeline| timeline.end);
        self.timelines.insert(
            id,
            Timeline {
                backlog,
                reported: now,
                end,
            },
        );
        if self.timelines.len() > MAX_BACKLOGS
            && let Some((&id, _)) = self
                .timelines
                .iter()
                .min_by_key(|(_, timeline)| timeline.backlog.late_millis)
        {
            self.timelines.remove(&id);
        }
    }

    /// Returns the backlogs that this member has reported since then, as far as they fit into a message.
    pub(super) fn own_since(&self, since: Instant) -> Vec<Backlog> {
        let own = self
            .timelines
            .iter()
            .filter(|((member, _), timeline)| member.is_none() && timeline.reported >= since);
        let mut backlogs: Vec<_> = own.map(|(_, timeline)| &timeline.backlog).collect();
        backlogs.sort_by_key(|backlog| Reverse(backlog.late_millis));
        let mut bytes = 0;
        let fits = |backlog: &&Backlog| {
            let has_room = bytes < MAX_BACKLOG_BYTES;
            bytes += backlog.encoded_len();
            has_room
        };
        backlogs.into_iter().take_while(fits).cloned().collect()
    }

    /// Books a write on each timeline, and returns how long it has to wait, if at all. The write's fair share is
    /// 1/`shares` of a timeline, so it waits at most `shares` times its own span.
    pub(super) fn book(
        &mut self,
        now: Instant,
        op: &Op,
        shares: usize,
    ) -> Option<(Duration, BacklogKind)> {
        self.expire(now);
        let waits = self.timelines.iter_mut().map(
            |(
                id,
                Timeline {
                    backlog,
                    reported,
                    end,
                },
            )| {
                let nanos = backlog.nanos_per_event.saturating_mul(events(backlog, op));
                let span = Duration::from_nanos(nanos)
                    .mul_f64(1.0 - (now - *reported).div_duration_f64(FADE));
                // Writes pass in small bursts, so that they still share their syncs.
                let ahead = *end - (now + TICK / 2);
                *end = now + (*end - now + span).min(MAX_WAIT);
                (ahead.min(span.saturating_mul(shares as u32)), *id)
            },
        );
        match waits.max()? {
            (Duration::ZERO, _) => None,
            (wait, (Some(_), _)) => Some((wait, BacklogKind::OtherMember)),
            (wait, (None, Some(_))) => Some((wait, BacklogKind::Watchers)),
            (wait, (None, None)) => Some((wait, BacklogKind::Compaction)),
        }
    }

    fn expire(&mut self, now: Instant) {
        self.timelines
            .retain(|_, timeline| now - timeline.reported < FADE);
    }
}

/// Returns the number of events that a write adds to a backlog. Deleting a range counts like deleting its first key.
fn events(backlog: &Backlog, op: &Op) -> u64 {
    match op {
        Op::Put(_) | Op::Txn(_) if backlog.stream.is_none() => 1,
        Op::Put(put) => watchers(backlog, &put.key).map_or(0, |of| of.puts),
        Op::DeleteRange(delete) => watchers(backlog, &delete.key).map_or(0, |of| of.deletes),
        Op::Txn(txn) => events_of_txn(backlog, txn),
        _ => 0,
    }
}

fn events_of_txn(backlog: &Backlog, txn: &TxnRequest) -> u64 {
    let of_op = |op: &RequestOp| match op.request.as_ref()? {
        Request::RequestPut(put) => Some(watchers(backlog, &put.key)?.puts),
        Request::RequestDeleteRange(delete) => Some(watchers(backlog, &delete.key)?.deletes),
        Request::RequestTxn(nested) => Some(events_of_txn(backlog, nested)),
        Request::RequestRange(_) => None,
    };
    let of_branch = |ops: &[RequestOp]| ops.iter().filter_map(of_op).fold(0, u64::saturating_add);
    of_branch(&txn.success).max(of_branch(&txn.failure))
}

fn watchers<'a>(backlog: &'a Backlog, key: &[u8]) -> Option<&'a FanOut> {
    backlog.fan_out[..backlog.fan_out.partition_point(|part| part.from <= key)].last()
}
