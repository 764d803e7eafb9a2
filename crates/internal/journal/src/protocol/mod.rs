//! The state machine of one member.
//!
//! - `peers.rs`: the failure detector, and the wait for peers to verify a new server.
//! - `outbox.rs`: entries that wait for a batch.

mod outbox;
mod peers;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use stentor_conventions::invariant;
use stentor_conventions::invariants::Violation;

use self::outbox::Outbox;
pub use self::peers::Peer;
use self::peers::Peers;
use crate::format::{Claim, MemberStatus, RowContent};
use crate::prefix::follows;
use crate::{
    Append, Disagreement, Disagreements, Exchange, JournalFault, JournalPlace, JournalSnapshot,
    Label, Response, Row, verify,
};

/// Maximum number of rows that one exchange reads.
const MAX_ROWS: u32 = 1_024;

/// Number of bytes after which an exchange reads no further row.
const MAX_READ_BYTES: u32 = 4 << 20;

/// Bytes that a row occupies in the database in addition to its data, roughly.
const ROW_OVERHEAD: u64 = 128;

/// Number of consecutive exchanges that must fail to read the next row before it counts as damaged. A single exchange
/// may miss a row that was committed concurrently.
const MAX_MISSES: u32 = 3;
const _: () = assert!(MAX_MISSES > 1);

/// Number of exchanges per election timeout that an idle member makes while it has peers.
const HEARTBEATS_PER_TIMEOUT: u32 = 4;

/// Settings of a member.
#[derive(Clone, Copy, Debug)]
pub struct ProtocolOptions {
    /// Id of the member. It must be random, and new for each [`Protocol`].
    pub member: u64,
    /// Time for which a leader may be silent before another member takes over.
    pub election_timeout: Duration,
    /// Polling interval while peers are appending, in case their hints don't arrive.
    pub heartbeat_interval: Duration,
    /// Returns true if an entry is *bookkeeping*: no client can observe it, so losing it doesn't count as data loss.
    pub is_bookkeeping: fn(&Bytes) -> bool,
}

/// The state of a journal after a row. It is the same on all members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RowCursor {
    /// Place of the row.
    pub place: JournalPlace,
    /// Place of the last row that clients could observe, that is, one with more than
    /// [bookkeeping](ProtocolOptions::is_bookkeeping).
    pub observable: JournalPlace,
    /// Term of the row's entries.
    pub term: u64,
    /// Leader of that term.
    pub leader: Option<u64>,
    /// Size of all rows so far, in bytes.
    pub bytes: u64,
}

impl Default for RowCursor {
    fn default() -> RowCursor {
        RowCursor {
            place: JournalPlace::default(),
            observable: JournalPlace::default(),
            term: 1,
            leader: None,
            bytes: 0,
        }
    }
}

/// A row that may be applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommittedRow {
    /// State after the row. Store it atomically with the effects of the entries.
    pub cursor: RowCursor,
    /// The entries, which may be none.
    pub entries: Vec<Bytes>,
}

/// The results of an exchange, which the caller must act on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ready {
    /// The next rows to apply.
    pub rows: Vec<CommittedRow>,
    /// The counterpart of Raft's read index: no member had applied a later row when the exchange began. It is `None`
    /// while the members verify a new server.
    pub read_position: Option<u64>,
    /// True if the result of [`Protocol::peers`] may have changed.
    pub has_listed: bool,
}

/// The exchange in flight.
#[derive(Debug)]
struct ExchangeInFlight {
    began_at: Duration,
    reads_rows: bool,
    lists_members: bool,
    batch: Option<OwnBatch>,
}

/// A batch that this member has tried to append.
#[derive(Debug)]
struct OwnBatch {
    content: RowContent,
    digest: u64,
    bytes: usize,
}

/// A batch whose exchange failed, so it may or may not be in the journal. It is sent again only once the first attempt
/// is certain never to take effect.
#[derive(Debug)]
struct InDoubt {
    own_batch: OwnBatch,
    resolution: Resolution,
}

/// Progress in finding out whether a batch [in doubt](InDoubt) was appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Resolution {
    /// The batch may still be appended.
    Open,
    /// A later exchange was confirmed, so the batch can't be appended any more. But that exchange may have read the
    /// head before the batch was committed.
    Fenced,
    /// If the batch was appended, its row is at or before this position.
    ReadUpTo(u64),
}

/// The next attempt after failures.
#[derive(Clone, Copy, Debug)]
struct ScheduledRetry {
    at: Duration,
    delay: Duration,
}

/// The state machine of one member. Times are durations since any fixed moment of a monotonic clock.
///
/// The caller makes one exchange at a time: at [`due_at`](Protocol::due_at) it calls [`begin`](Protocol::begin), and
/// then [`finish`](Protocol::finish) or [`fail`](Protocol::fail).
#[derive(Debug)]
pub struct Protocol {
    options: ProtocolOptions,
    label: Label,
    cursor: RowCursor,
    /// Position of the journal's last row, as of the last response.
    end_position: u64,
    /// The journal's snapshot, as of the last response.
    snapshot: Option<JournalSnapshot>,
    /// The open disagreements when the members were last listed.
    disagreements: Vec<Disagreement>,
    /// Highest position announced by a hint since the last exchange began.
    hinted_position: u64,
    /// True if the last exchange returned rows. More are likely to follow, so the member polls in case hints are lost.
    expects_rows: bool,
    is_paused: bool,
    needs_snapshot: bool,
    /// True if the cursor has reached the end of the journal at least once since startup or the last snapshot load.
    has_caught_up: bool,
    /// Number of consecutive exchanges that failed to read the next row. See [`MAX_MISSES`].
    next_row_misses: u32,
    /// True once the journal was found to lack the cursor's place. Further exchanges only determine whether the missing
    /// rows were observable.
    has_diverged: bool,

    /// [`Exchange::sequence`] of the last exchange.
    sequence: u64,
    in_flight: Option<ExchangeInFlight>,
    last_began: Duration,
    /// Set if the last exchange failed.
    retry: Option<ScheduledRetry>,
    /// Set while appends fail. Other exchanges may still work, for example if the database is full.
    append_retry: Option<ScheduledRetry>,
    /// True if the last exchange showed that the journal contains the cursor's place.
    is_verified: bool,
    /// Contact with the database counts as lost at this time, unless a fully successful exchange extends the deadline.
    /// `None` while there is no contact.
    contact_deadline: Option<Duration>,
    /// The last status, without its payload.
    status: MemberStatus,
    peers: Peers,

    outbox: Outbox,
    in_doubt: Option<InDoubt>,
    /// Position of this member's last row.
    appended_position: u64,
    /// The term that this member has claimed in a row which it hasn't read yet, or 0.
    claimed_term: u64,
    /// The last term in which this member lost contact with the database while it was the leader.
    lost_contact_term: u64,
    /// The claim with which this leader transfers its leadership.
    transfer: Option<Claim>,
    is_leaving: bool,
}

impl Protocol {
    /// Creates a member that has applied the journal `label` up to `cursor`.
    pub fn new(options: ProtocolOptions, label: Label, cursor: RowCursor) -> Protocol {
        Protocol {
            options,
            label,
            cursor,
            end_position: 0,
            snapshot: None,
            disagreements: Vec::new(),
            hinted_position: 0,
            expects_rows: false,
            is_paused: false,
            needs_snapshot: false,
            has_caught_up: false,
            next_row_misses: 0,
            has_diverged: false,
            sequence: 0,
            in_flight: None,
            last_began: Duration::ZERO,
            retry: None,
            append_retry: None,
            is_verified: false,
            contact_deadline: None,
            status: MemberStatus::default(),
            peers: Peers::new(options.member, options.election_timeout),
            outbox: Outbox::default(),
            in_doubt: None,
            appended_position: 0,
            claimed_term: 0,
            lost_contact_term: 0,
            transfer: None,
            is_leaving: false,
        }
    }

    /// Returns the label of the journal.
    pub fn label(&self) -> Label {
        self.label
    }

    /// Returns the state after the last row returned by [`Protocol::finish`].
    pub fn cursor(&self) -> RowCursor {
        self.cursor
    }

    /// Returns the number of rows that are known to follow the cursor.
    pub fn rows_behind(&self) -> u64 {
        self.end_position.saturating_sub(self.cursor.place.position)
    }

    /// Returns the newest snapshot that this member knows.
    pub fn snapshot(&self) -> Option<&JournalSnapshot> {
        self.snapshot.as_ref()
    }

    /// Returns the disagreements that wait for an operator. They are updated together with [`Protocol::peers`].
    pub fn disagreements(&self) -> &[Disagreement] {
        &self.disagreements
    }

    /// Returns true until an exchange has found this member's rows in the journal. Until then, the rows may have come
    /// from a copy of the database, so [`JournalFault::Lost`] doesn't prove a loss.
    pub fn is_starting(&self) -> bool {
        self.status.beats == 0
    }

    /// Returns the leader of the cursor's term, if it is known to be active. A leader that has lost contact with the
    /// database needs a new term, since clients couldn't renew their leases meanwhile.
    pub fn leader(&self) -> Option<u64> {
        if !self.has_caught_up || self.contact_deadline.is_none() {
            return None;
        }

        let leader = self.cursor.leader?;
        let is_active = if leader == self.options.member {
            self.lost_contact_term != self.cursor.term
        } else {
            self.peers.is_active(leader)
        };
        is_active.then_some(leader)
    }

    /// Returns the other members by id.
    pub fn peers(&self) -> BTreeMap<u64, Peer> {
        self.peers.describe(self.contact_deadline.is_some())
    }

    /// Returns whether the next exchange can append, and has room for another entry.
    pub fn takes_entries(&self) -> bool {
        self.may_append() && self.outbox.has_room()
    }

    /// Adds an entry to the next batch. Failed appends are retried, but the entry is never appended twice.
    pub fn propose(&mut self, entry: Bytes) {
        self.outbox.propose(entry);
    }

    /// Drops the entries that aren't wanted any more. Call it before [`Protocol::begin`].
    pub fn retain(&mut self, is_wanted: &dyn Fn(&Bytes) -> bool) {
        self.outbox.retain(is_wanted);
    }

    /// Transfers the leadership, if this member has it.
    pub fn transfer_leadership(&mut self, to: u64) {
        if self.cursor.leader == Some(self.options.member) {
            self.transfer = Some(Claim {
                term: self.cursor.term + 1,
                leader: Some(to),
            });
        }
    }

    /// Keeps this member from claiming the leadership from now on.
    pub fn decline_leadership(&mut self) {
        self.status.declines_leadership = true;
    }

    /// Declines the leadership, and resigns if this member has it.
    pub fn leave(&mut self) {
        self.decline_leadership();
        self.is_leaving = true;
    }

    /// Returns true if all of this member's entries and claims were appended and returned for applying.
    pub fn is_idle(&self) -> bool {
        let is_settled = self.in_flight.is_none()
            && self.in_doubt.is_none()
            && self.appended_position <= self.cursor.place.position;
        is_settled && !self.has_batch()
    }

    /// Records a [hint](crate::Database::hints).
    pub fn hint(&mut self, position: u64) {
        self.hinted_position = self.hinted_position.max(position);
    }

    /// Pauses or resumes reading and appending rows, for backpressure. Peers consider a member inactive if it pauses
    /// for long.
    pub fn set_paused(&mut self, is_paused: bool) {
        self.is_paused = is_paused;
    }

    /// Returns true if the member reads no rows until it has loaded a [snapshot](Protocol::snapshot).
    pub fn needs_snapshot(&self) -> bool {
        self.needs_snapshot
    }

    /// Makes the member begin with a snapshot, even if the rows before it still exist.
    pub fn await_snapshot(&mut self) {
        self.needs_snapshot = true;
    }

    /// Continues after a snapshot that the caller has loaded. No exchange may be in flight.
    ///
    /// # Errors
    /// Returns a [`Violation`] if one is. The member must stop then.
    pub fn skip_to(&mut self, cursor: RowCursor) -> Result<(), Violation> {
        // The response would be compared with the wrong place.
        invariant!(
            self.in_flight.is_none(),
            "rows are skipped while exchange {} is in flight",
            self.sequence
        )?;

        // A batch in doubt may be among the skipped rows, so it must not be sent again.
        self.in_doubt = None;

        self.cursor = cursor;
        // Act as if new rows had been announced, so that the next exchange is due at once.
        self.hinted_position = u64::MAX;
        self.next_row_misses = 0;
        self.needs_snapshot = false;
        self.has_caught_up = false;
        self.is_verified = false;
        Ok(())
    }

    /// Returns when [`Protocol::tick`] must be called, even if an exchange is in flight. Returns `None` while this
    /// member has no contact with the database.
    pub fn contact_deadline(&self) -> Option<Duration> {
        self.contact_deadline
    }

    /// Advances the time. Returns true if this member has just lost contact with the database, which changes
    /// [`Protocol::leader`] and [`Protocol::peers`].
    pub fn tick(&mut self, now: Duration) -> bool {
        let has_lost_contact = self.contact_deadline.take_if(|at| *at <= now).is_some();
        if has_lost_contact && self.cursor.leader == Some(self.options.member) {
            self.lost_contact_term = self.cursor.term;
        }
        has_lost_contact
    }

    /// Returns when the next exchange should begin; `Duration::ZERO` means at once. `has_reads` is true if linearizable
    /// reads are waiting for a [read position](Ready::read_position).
    pub fn due_at(&self, has_reads: bool) -> Duration {
        if let Some(retry) = self.retry {
            return retry.at;
        }
        let Some(listed_at) = self.peers.listed_at else {
            // No exchange has succeeded yet.
            return Duration::ZERO;
        };
        let heartbeat_at = listed_at + self.idle_interval();

        let is_trusted = self.peers.trusted_server().is_some();
        let must_read = self.end_position.max(self.hinted_position) > self.cursor.place.position
            || (has_reads && is_trusted)
            || self.in_doubt.is_some();

        if must_read && self.reads_rows() {
            Duration::ZERO
        } else if self.may_append() && self.has_batch() {
            match self.append_retry {
                Some(retry) => retry.at.min(heartbeat_at),
                None => Duration::ZERO,
            }
        } else if self.expects_rows || !is_trusted {
            // Poll for further rows, or for the peers' verification of the server.
            heartbeat_at.min(self.last_began + self.options.heartbeat_interval)
        } else {
            heartbeat_at
        }
    }

    /// Returns true if the last exchange failed, or if a failed append has yet to be retried.
    pub fn is_failing(&self) -> bool {
        // The append can't be retried before the snapshot is loaded, and the caller loads none during a failure.
        self.retry.is_some() || (self.append_retry.is_some() && !self.needs_snapshot)
    }

    /// Returns whether there are entries or a claim to append.
    fn has_batch(&self) -> bool {
        !self.outbox.is_empty() || self.next_claim().is_some()
    }

    /// Returns the time between the exchanges of an idle member. A member without peers slows down, but only after
    /// [`Protocol::announce_status`] has told future peers to allow for that.
    fn idle_interval(&self) -> Duration {
        let timeout = self.options.election_timeout;
        let has_announced_longer_timeout = u128::from(self.status.timeout_ms) > timeout.as_millis();
        if self.peers.is_empty() && has_announced_longer_timeout {
            timeout
        } else {
            timeout / HEARTBEATS_PER_TIMEOUT
        }
    }

    fn reads_rows(&self) -> bool {
        !self.is_paused && !self.needs_snapshot
    }

    fn may_append(&self) -> bool {
        // On a new server, this member's verification isn't enough, and its peers must have verified the server too.
        // Otherwise a lagging member could reuse the revisions of lost rows that a peer has already served.
        self.is_verified
            && self.reads_rows()
            && self.in_doubt.is_none()
            && self.peers.trusted_server().is_some()
    }

    /// Returns the claim to include in the next batch, if this member should start a new term.
    fn next_claim(&self) -> Option<Claim> {
        let own_id = self.options.member;
        let term = self.cursor.term + 1;
        // A member that is behind doesn't know the current term, so its claim might have no effect. A claim that was
        // already appended needn't be repeated.
        if !self.has_caught_up || self.claimed_term >= term {
            return None;
        }

        let needs_new_term = match self.cursor.leader {
            Some(leader) if leader == own_id => {
                if let Some(transfer) = self.transfer
                    && transfer.term == term
                {
                    return Some(transfer);
                }
                self.is_leaving || self.lost_contact_term == self.cursor.term
            }
            Some(leader) if self.peers.is_active(leader) => false,
            // There is no active leader.
            _ => !self.status.declines_leadership,
        };

        // A leader that declines the leadership resigns by claiming a term without a leader.
        let leader = if self.status.declines_leadership {
            None
        } else {
            Some(own_id)
        };
        needs_new_term.then_some(Claim { term, leader })
    }

    /// Begins an exchange. The other members receive `payload` as [`Peer::payload`].
    ///
    /// # Errors
    /// Returns a [`Violation`] if another exchange is in flight. The member must stop then.
    pub fn begin(&mut self, now: Duration, payload: Bytes) -> Result<Exchange, Violation> {
        // The batch of that exchange would be forgotten.
        invariant!(
            self.in_flight.is_none(),
            "an exchange begins while exchange {} is in flight",
            self.sequence
        )?;
        self.tick(now);

        // This exchange must succeed within one election timeout, or contact counts as lost.
        if let Some(deadline) = self.contact_deadline {
            self.contact_deadline = Some(deadline.min(now + self.options.election_timeout));
        }

        // Even an exchange that only reads writes a new sequence number. Its confirmed commit proves that what it read
        // is durable, and that the server isn't a deposed primary.
        self.sequence += 1;
        self.last_began = now;
        self.hinted_position = 0;

        let (append, batch) = self.next_append(now).unzip();
        let reads_rows = self.reads_rows() || self.has_diverged;
        let lists_members = self.is_listing_due(now);
        self.in_flight = Some(ExchangeInFlight {
            began_at: now,
            reads_rows,
            lists_members,
            batch,
        });

        // After a divergence, `classify_divergence` needs the row that follows the last observable row.
        let after = if self.has_diverged {
            self.cursor.observable
        } else {
            self.cursor.place
        };
        Ok(Exchange {
            member: self.options.member,
            sequence: self.sequence,
            status: self.announce_status(payload),
            append,
            after: after.position,
            max_rows: if reads_rows { MAX_ROWS } else { 0 },
            max_bytes: self.max_read_bytes(),
            lists_members,
        })
    }

    /// Returns whether the next exchange should read the heartbeats. While peers verify a new server, every exchange
    /// does.
    fn is_listing_due(&self, now: Duration) -> bool {
        let interval = self.options.election_timeout / HEARTBEATS_PER_TIMEOUT;
        self.peers.trusted_server().is_none()
            || self.peers.listed_at.is_none_or(|at| now >= at + interval)
    }

    /// Updates the timeout in this member's status, and encodes the status with a payload.
    fn announce_status(&mut self, payload: Bytes) -> Bytes {
        // A member without peers sends heartbeats less often, so a new peer must allow it a longer timeout.
        let timeout = if self.peers.is_empty() {
            2 * self.options.election_timeout
        } else {
            self.options.election_timeout
        };
        self.status.timeout_ms = timeout.as_millis() as u64;

        let status = MemberStatus {
            payload,
            ..self.status.clone()
        };
        status.encode_to_vec().into()
    }

    fn max_read_bytes(&self) -> u32 {
        if self.retry.is_some() {
            // The last exchange may have timed out because the network is slow.
            MAX_READ_BYTES / 16
        } else {
            MAX_READ_BYTES
        }
    }

    /// Builds a row from the claim and the proposed entries. Returns the request and this member's record of it, or
    /// `None` if there is nothing to append or appending isn't allowed now.
    fn next_append(&mut self, now: Duration) -> Option<(Append, OwnBatch)> {
        let server = self.peers.trusted_server()?;
        let is_backing_off = self.append_retry.is_some_and(|retry| now < retry.at);
        if !self.may_append() || is_backing_off {
            return None;
        }

        let claim = self.next_claim();
        let entries = self.outbox.take();
        if claim.is_none() && entries.is_empty() {
            return None;
        }

        let is_bookkeeping = entries.iter().all(self.options.is_bookkeeping);
        let content = RowContent {
            author: self.options.member,
            sequence: self.sequence,
            claim,
            entries,
            is_bookkeeping,
        };
        let batch = content.to_batch();
        let own_batch = OwnBatch {
            content,
            digest: batch.digest,
            bytes: batch.data.len(),
        };

        let append = Append {
            server,
            batch,
            notifies_peers: !self.peers.is_empty(),
        };
        Some((append, own_batch))
    }

    /// Ends an exchange that failed or timed out.
    ///
    /// # Errors
    /// Returns a [`Violation`] if the member must stop, since it would lose track of a batch.
    pub fn fail(&mut self, now: Duration) -> Result<(), Violation> {
        self.tick(now);

        if let Some(in_flight) = self.in_flight.take()
            && let Some(own_batch) = in_flight.batch
        {
            invariant!(
                self.in_doubt.is_none(),
                "exchange {} has sent a batch while another one was in doubt",
                self.sequence
            )?;
            // The batch may have been appended, or still be on its way. Sending it again now could apply it twice.
            self.in_doubt = Some(InDoubt {
                own_batch,
                resolution: Resolution::Open,
            });
            self.append_retry = Some(self.back_off(self.append_retry, now));
        }

        self.retry_later(now);
        Ok(())
    }

    /// Schedules the exchange that follows a failed one.
    fn retry_later(&mut self, now: Duration) {
        self.retry = Some(self.back_off(self.retry, now));
        self.is_verified = false;
    }

    /// Schedules the next retry with exponential backoff.
    fn back_off(&self, last: Option<ScheduledRetry>, now: Duration) -> ScheduledRetry {
        let delay = match last {
            // Retry at once, since the first failure is often just a connection that the server closed.
            None => Duration::ZERO,
            Some(last) => (2 * last.delay).max(self.options.heartbeat_interval),
        };
        let delay = delay.min(self.options.election_timeout / 2);

        ScheduledRetry {
            at: now + delay,
            delay,
        }
    }

    /// Ends the exchange with its response.
    ///
    /// # Errors
    /// Returns a [`JournalFault`] if the member must stop.
    pub fn finish(&mut self, now: Duration, response: Response) -> Result<Ready, JournalFault> {
        // Check for lost contact before this response extends the deadline. Otherwise a leader would keep its term
        // after an outage, and expire the leases that clients couldn't renew.
        self.tick(now);
        let Some(in_flight) = self.in_flight.take() else {
            return Ok(Ready::default());
        };

        // Verify before using any part of the response: it may come from another journal, or from one that has lost
        // rows.
        let initial_place = self.cursor.place;
        let was_verified = match verify(self.label, initial_place, &response) {
            Err(JournalFault::Lost { .. }) => return self.classify_divergence(now, &response),
            _ if self.has_diverged => return self.classify_divergence(now, &response),
            verified => verified?,
        };

        let head = response.head;
        self.retry = None;
        self.end_position = head.end.position;
        self.record_snapshot(head.snapshot);

        // Record the server before the heartbeats and the read position. Otherwise the first response of a new server
        // would release linearizable reads before any peer has verified it.
        self.peers.record_server(response.server);
        if in_flight.lists_members {
            self.peers
                .record_heartbeats(response.heartbeats, in_flight.began_at..now);
            self.disagreements = Disagreements::from_bytes(&head.disagreements)?.open;
        }
        let is_trusted = self.peers.trusted_server().is_some();
        let mut ready = Ready {
            rows: Vec::new(),
            read_position: is_trusted.then_some(self.end_position),
            has_listed: in_flight.lists_members,
        };

        // Advance the cursor over the rows that were read, and then over this member's new row.
        self.commit_rows(&response.rows, &mut ready)?;
        match in_flight.batch {
            Some(own_batch) if response.has_appended => {
                self.record_append(own_batch, head.end, &mut ready)
            }
            Some(own_batch) => self.outbox.put_back(own_batch.content.entries),
            None => {}
        }
        self.settle_appends();

        // A row is committed only if its checksum follows from the cursor, so any progress also verifies the cursor.
        self.is_verified = was_verified || self.cursor.place != initial_place;
        if self.is_verified && !self.needs_snapshot {
            self.record_verified(response.server, now, &mut ready);
        } else if in_flight.reads_rows {
            self.record_missed_row()?;
        }
        Ok(ready)
    }

    /// Records the journal's snapshot. Stops waiting to load a snapshot if this snapshot wouldn't advance the member.
    fn record_snapshot(&mut self, snapshot: Option<JournalSnapshot>) {
        self.snapshot = snapshot;

        // A database restored from a backup may have a snapshot behind the cursor. It then also has the rows after that
        // snapshot, so the member can read those instead.
        // The rows of a restored cluster never have its backup, so a new member waits even if the snapshot is gone.
        let starts_from_snapshot =
            self.cursor.place.position == 0 && (self.snapshot.is_some() || self.label.is_restored);
        self.needs_snapshot &= starts_from_snapshot || self.has_snapshot_ahead();
    }

    /// Commits the rows of a response, for as long as each one follows the cursor.
    fn commit_rows(&mut self, rows: &[Row], ready: &mut Ready) -> Result<(), JournalFault> {
        for row in rows {
            if follows(self.cursor.place, row) != Some(true) {
                break;
            }
            self.commit_row(row.place, RowContent::from_row(row)?, row.data.len(), ready);
        }

        self.expects_rows = !ready.rows.is_empty();
        Ok(())
    }

    /// Records that this member's batch was appended as the row at `place`.
    fn record_append(&mut self, own_batch: OwnBatch, place: JournalPlace, ready: &mut Ready) {
        self.append_retry = None;
        self.appended_position = place.position;
        if let Some(claim) = own_batch.content.claim {
            self.claimed_term = claim.term;
        }

        // Commit the row now if it directly follows the cursor. Otherwise a later exchange reads it, after the rows in
        // between.
        if self.cursor.place.next(own_batch.digest) == place {
            self.commit_row(place, own_batch.content, own_batch.bytes, ready);
        }
    }

    /// Stops tracking the appends whose outcome is now known. Call this after committing the rows of a response, since
    /// one of them may be the batch in doubt.
    fn settle_appends(&mut self) {
        // The database may have lost this member's row before anyone read it.
        self.appended_position = self.appended_position.min(self.end_position);
        if self.appended_position <= self.cursor.place.position {
            self.claimed_term = 0;
        }

        self.resolve_in_doubt();
        if self.in_doubt.is_none() && !self.has_batch() {
            self.append_retry = None;
        }
    }

    /// Records that an exchange found the cursor's place in the journal on `server`.
    fn record_verified(&mut self, server: u64, now: Duration, ready: &mut Ready) {
        // Set these fields only here: peers take them as proof that the server has every row that
        // this member has applied.
        self.status.beats += 1;
        self.status.verified_server = Some(server);

        self.next_row_misses = 0;
        self.has_caught_up |= self.rows_behind() == 0;

        // Contact counts only if leases can be renewed, which needs both linearizable reads and appends.
        if ready.read_position.is_some() && self.append_retry.is_none() {
            // Regaining contact changes which peers count as active.
            ready.has_listed |= self.contact_deadline.is_none();
            self.contact_deadline =
                Some(now + self.idle_interval() + self.options.election_timeout);
        }
    }

    /// Handles a journal that lacks the cursor's place, by deciding whether clients could observe the missing rows.
    ///
    /// Fails with [`JournalFault::Lost`] if they could, and with [`JournalFault::Diverged`] if not. Returns an empty
    /// [`Ready`] if the decision needs another exchange, which will read the row after the last observable row.
    fn classify_divergence(
        &mut self,
        now: Duration,
        response: &Response,
    ) -> Result<Ready, JournalFault> {
        if verify(self.label, self.cursor.observable, response)? {
            return Err(JournalFault::Diverged);
        }

        // The exchange that discovered the divergence didn't ask for the deciding row, so it doesn't count as a miss.
        self.next_row_misses = if self.has_diverged {
            self.next_row_misses + 1
        } else {
            0
        };
        if self.next_row_misses >= MAX_MISSES {
            // The row after the last observable one is trimmed or damaged, so nothing proves that the journal is
            // complete.
            let label = Label::from_bytes(&response.head.label)?;
            return Err(JournalFault::Lost {
                label,
                known: self.cursor.place.position,
                end: response.head.end.position,
            });
        }

        self.has_diverged = true;
        self.needs_snapshot = false;
        // Treat the exchange as failed, so that the member neither appends nor reports the server as verified.
        self.retry_later(now);
        Ok(Ready::default())
    }

    /// Advances the cursor past the next row, and adds that row to `ready`.
    fn commit_row(
        &mut self,
        place: JournalPlace,
        content: RowContent,
        row_bytes: usize,
        ready: &mut Ready,
    ) {
        // If this row is the batch in doubt, that batch must not be sent again.
        if let Some(in_doubt) = &self.in_doubt
            && content.author == self.options.member
            && content.sequence == in_doubt.own_batch.content.sequence
        {
            self.in_doubt = None;
        }
        ready.has_listed |= self.peers.assume_running(content.author);

        // The order of the rows decides the election: of several claims for a term, all members accept only the first.
        if let Some(claim) = content.claim
            && claim.term == self.cursor.term + 1
        {
            self.cursor.term = claim.term;
            self.cursor.leader = claim.leader;
            if let Some(leader) = claim.leader {
                ready.has_listed |= self.peers.assume_running(leader);
            }
        }

        self.cursor.place = place;
        self.cursor.bytes += row_bytes as u64 + ROW_OVERHEAD;
        if !content.is_bookkeeping {
            self.cursor.observable = place;
        }

        ready.rows.push(CommittedRow {
            cursor: self.cursor,
            entries: content.entries,
        });
    }

    /// Requeues the batch of a failed exchange once it is known not to be in the journal. Called after each response.
    fn resolve_in_doubt(&mut self) {
        let Some(in_doubt) = &mut self.in_doubt else {
            return;
        };

        // The first response after the failure only proves that the batch can't be appended any more. That response may
        // have read the head before the batch was committed, so only the second response says how far to read.
        in_doubt.resolution = match in_doubt.resolution {
            Resolution::Open => Resolution::Fenced,
            Resolution::Fenced => Resolution::ReadUpTo(self.end_position),
            // A server that has lost rows may never reach the position.
            Resolution::ReadUpTo(position) => Resolution::ReadUpTo(position.min(self.end_position)),
        };

        // `commit_row` would have cleared `in_doubt` if the batch were among the rows up to `position`.
        if let Resolution::ReadUpTo(position) = in_doubt.resolution
            && position <= self.cursor.place.position
            && let Some(InDoubt { own_batch, .. }) = self.in_doubt.take()
        {
            self.outbox.put_back(own_batch.content.entries);
        }
    }

    /// Handles a response that lacks the next row although the journal extends that far. After [`MAX_MISSES`] such
    /// responses, falls back to a snapshot, or fails if no snapshot covers the row.
    fn record_missed_row(&mut self) -> Result<(), JournalFault> {
        self.next_row_misses += 1;
        if self.next_row_misses < MAX_MISSES {
            return Ok(());
        }

        self.needs_snapshot = self.has_snapshot_ahead();
        if self.needs_snapshot {
            Ok(())
        } else {
            let position = self.cursor.place.position + 1;
            Err(JournalFault::DamagedRow { position })
        }
    }

    fn has_snapshot_ahead(&self) -> bool {
        self.snapshot
            .as_ref()
            .is_some_and(|snapshot| snapshot.place.position > self.cursor.place.position)
    }
}
