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

use self::outbox::Outbox;
pub use self::peers::Peer;
use self::peers::Peers;
use crate::format::{Claim, Content, MemberStatus};
use crate::prefix::follows;
use crate::{
    Append, Disagreement, Disagreements, Exchange, Fault, Label, Place, Response, Snapshot, verify,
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

/// Number of exchanges per election timeout that an idle member makes while it has peers.
const HEARTBEATS_PER_TIMEOUT: u32 = 4;

/// Settings of a member.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Id of the member. It must be random, and new for each [`Protocol`].
    pub member: u64,
    /// Time for which a leader may be silent before another member takes over.
    pub election_timeout: Duration,
    /// Polling interval while peers are appending, in case their hints don't arrive.
    pub heartbeat_interval: Duration,
    /// Returns true if no client can observe an entry, so that it is no loss if the database drops it.
    pub is_bookkeeping: fn(&Bytes) -> bool,
}

/// The state of a journal after a row. It is the same on all members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cursor {
    /// Place of the row.
    pub place: Place,
    /// Place of the last row that clients could observe, that is, one with more than
    /// [bookkeeping](Options::is_bookkeeping).
    pub observable: Place,
    /// Term of the row's entries.
    pub term: u64,
    /// Leader of that term.
    pub leader: Option<u64>,
    /// Size of all rows so far, in bytes.
    pub bytes: u64,
}

impl Default for Cursor {
    fn default() -> Cursor {
        Cursor {
            place: Place::default(),
            observable: Place::default(),
            term: 1,
            leader: None,
            bytes: 0,
        }
    }
}

/// A row that may be applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committed {
    /// State after the row. Store it atomically with the effects of the entries.
    pub cursor: Cursor,
    /// The entries, which may be none.
    pub entries: Vec<Bytes>,
}

/// What the caller must act on after an exchange.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ready {
    /// The next rows to apply.
    pub rows: Vec<Committed>,
    /// The counterpart of Raft's read index: no member had applied a later row when the exchange began. It is `None`
    /// while the members verify a new server.
    pub read_position: Option<u64>,
    /// True if the result of [`Protocol::peers`] may have changed.
    pub has_listed: bool,
}

/// The exchange in flight.
#[derive(Debug)]
struct InFlight {
    began: Duration,
    reads_rows: bool,
    lists_members: bool,
    batch: Option<OwnBatch>,
}

/// A batch that this member has tried to append.
#[derive(Debug)]
struct OwnBatch {
    content: Content,
    digest: u64,
    bytes: usize,
}

/// A batch whose exchange has failed, so that it may or may not be in the journal. It is sent again only once it is
/// certain that the first attempt will never take effect.
#[derive(Debug)]
struct InDoubt {
    own: OwnBatch,
    resolution: Resolution,
}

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
struct Retry {
    at: Duration,
    pause: Duration,
}

/// The state machine of one member. Times are durations since any fixed moment of a monotonic clock.
///
/// The caller makes one exchange at a time: at [`due_at`](Protocol::due_at) it calls [`begin`](Protocol::begin), and
/// then [`finish`](Protocol::finish) or [`fail`](Protocol::fail).
#[derive(Debug)]
pub struct Protocol {
    options: Options,
    label: Label,
    cursor: Cursor,
    /// Position and snapshot of the head in the last response.
    end: u64,
    snapshot: Option<Snapshot>,
    /// The open disagreements when the members were last listed.
    disagreements: Vec<Disagreement>,
    /// Position in the last hint since the last exchange began.
    hinted: u64,
    /// True if the last exchange returned rows of peers. More may follow, and hints may not work.
    expects_rows: bool,
    is_paused: bool,
    needs_snapshot: bool,
    has_caught_up: bool,
    misses: u32,
    /// True once the journal was found to lack the cursor's place. Further exchanges only determine whether the missing
    /// rows were observable.
    has_diverged: bool,

    sequence: u64,
    in_flight: Option<InFlight>,
    last_began: Duration,
    /// Set if the last exchange has failed.
    retry: Option<Retry>,
    /// Set while appends fail. Other exchanges may still work, for example if the database is full.
    append_retry: Option<Retry>,
    /// True if the last exchange has shown that the journal has the place of the cursor.
    is_verified: bool,
    /// Time at which this member has lost contact with the database, unless an exchange fully succeeds before. It is
    /// `None` while there is no contact.
    contact_deadline: Option<Duration>,
    /// The last status, without its payload.
    status: MemberStatus,
    peers: Peers,

    outbox: Outbox,
    in_doubt: Option<InDoubt>,
    /// Position of this member's last row.
    appended: u64,
    /// The term that this member has claimed in a row which it hasn't read yet, or 0.
    claimed: u64,
    /// The last term in which this member lost contact with the database while it was the leader.
    lost_contact_in: u64,
    /// The claim with which this leader transfers its leadership.
    transfer: Option<Claim>,
    is_leaving: bool,
}

impl Protocol {
    /// Creates a member that has applied the journal `label` up to `cursor`.
    pub fn new(options: Options, label: Label, cursor: Cursor) -> Protocol {
        Protocol {
            options,
            label,
            cursor,
            end: 0,
            snapshot: None,
            disagreements: Vec::new(),
            hinted: 0,
            expects_rows: false,
            is_paused: false,
            needs_snapshot: false,
            has_caught_up: false,
            misses: 0,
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
            appended: 0,
            claimed: 0,
            lost_contact_in: 0,
            transfer: None,
            is_leaving: false,
        }
    }

    /// Returns the label of the journal.
    pub fn label(&self) -> Label {
        self.label
    }

    /// Returns the state after the last row that [`Protocol::finish`] has returned.
    pub fn cursor(&self) -> Cursor {
        self.cursor
    }

    /// Returns the number of rows that are known to follow the cursor.
    pub fn rows_behind(&self) -> u64 {
        self.end.saturating_sub(self.cursor.place.position)
    }

    /// Returns the newest snapshot that this member knows.
    pub fn snapshot(&self) -> Option<&Snapshot> {
        self.snapshot.as_ref()
    }

    /// Returns the disagreements that wait for an operator. They are updated together with [`Protocol::peers`].
    pub fn disagreements(&self) -> &[Disagreement] {
        &self.disagreements
    }

    /// Returns true until an exchange has found this member's rows in the journal. Before that, they may stem from a
    /// copy of the database, so [`Fault::Lost`] doesn't prove a loss.
    pub fn is_starting(&self) -> bool {
        self.status.beats == 0
    }

    /// Returns the leader of the cursor's term, if it is known to be active. A leader that has lost contact with the
    /// database needs a new term, since clients couldn't renew their leases meanwhile.
    pub fn leader(&self) -> Option<u64> {
        let works = |leader: &u64| match *leader == self.options.member {
            true => self.lost_contact_in != self.cursor.term,
            false => self.peers.is_active(*leader),
        };
        self.cursor
            .leader
            .filter(works)
            .filter(|_| self.has_caught_up && self.contact_deadline.is_some())
    }

    /// Returns the other members by id.
    pub fn peers(&self) -> BTreeMap<u64, Peer> {
        self.peers.describe(self.contact_deadline.is_some())
    }

    /// Returns whether the next exchange can append, and has room for another entry.
    pub fn takes_entries(&self) -> bool {
        self.may_append() && self.outbox.has_room()
    }

    /// Adds an entry to the next batch. It is appended at most once, and until then it is retried after failures.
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
            && self.appended <= self.cursor.place.position;
        is_settled && !self.has_batch()
    }

    /// Records a [hint](crate::Database::hints).
    pub fn hint(&mut self, position: u64) {
        self.hinted = self.hinted.max(position);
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
    pub fn skip_to(&mut self, cursor: Cursor) {
        debug_assert!(
            self.in_flight.is_none(),
            "the response would be compared with the wrong place"
        );
        // The batch may be among the skipped rows.
        self.in_doubt = None;
        self.cursor = cursor;
        self.hinted = u64::MAX;
        self.misses = 0;
        self.needs_snapshot = false;
        self.has_caught_up = false;
        self.is_verified = false;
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
            self.lost_contact_in = self.cursor.term;
        }
        has_lost_contact
    }

    /// Returns when the next exchange should begin. `has_reads` says that linearizable reads wait for a [read
    /// position](Ready::read_position).
    pub fn due_at(&self, has_reads: bool) -> Duration {
        if let Some(retry) = self.retry {
            return retry.at;
        }
        let Some(heartbeat_at) = self.peers.listed_at.map(|at| at + self.interval()) else {
            return Duration::ZERO;
        };
        let is_trusted = self.peers.trusted_server().is_some();
        let must_read = self.end.max(self.hinted) > self.cursor.place.position
            || (has_reads && is_trusted)
            || self.in_doubt.is_some();
        if must_read && self.reads_rows() {
            Duration::ZERO
        } else if self.may_append() && self.has_batch() {
            self.append_retry
                .map_or(Duration::ZERO, |retry| retry.at.min(heartbeat_at))
        } else if self.expects_rows || !is_trusted {
            heartbeat_at.min(self.last_began + self.options.heartbeat_interval)
        } else {
            heartbeat_at
        }
    }

    /// Returns true if the last exchange has failed, or if the last append has failed and is still to be retried.
    pub fn is_failing(&self) -> bool {
        self.retry.is_some() || self.append_retry.is_some()
    }

    fn has_batch(&self) -> bool {
        !self.outbox.is_empty() || self.claim().is_some()
    }

    /// Returns the time between the exchanges of an idle member. It is longer for a member without peers, once its
    /// status has announced a longer timeout.
    fn interval(&self) -> Duration {
        let timeout = self.options.election_timeout;
        let is_announced = u128::from(self.status.timeout_ms) > timeout.as_millis();
        if self.peers.is_empty() && is_announced {
            timeout
        } else {
            timeout / HEARTBEATS_PER_TIMEOUT
        }
    }

    fn reads_rows(&self) -> bool {
        !self.is_paused && !self.needs_snapshot
    }

    fn may_append(&self) -> bool {
        // A member appends only after rows that it has verified. On a new server, its own check isn't enough: if it
        // lagged, it would reuse the revisions of lost rows that a peer has already served.
        self.is_verified
            && self.reads_rows()
            && self.in_doubt.is_none()
            && self.peers.trusted_server().is_some()
    }

    /// Returns the claim for the next batch, if there is one to make.
    fn claim(&self) -> Option<Claim> {
        let own = self.options.member;
        let term = self.cursor.term + 1;
        // A member that is behind doesn't know the current term, so its claim might have no effect.
        if !self.has_caught_up || self.claimed >= term {
            return None;
        }
        let candidate = Some(own).filter(|_| !self.status.declines_leadership);
        match self.cursor.leader {
            Some(leader) if leader == own => {
                let must_end = self.is_leaving || self.lost_contact_in == self.cursor.term;
                let transfer = self.transfer.filter(|claim| claim.term == term);
                transfer.or(must_end.then_some(Claim {
                    term,
                    leader: candidate,
                }))
            }
            Some(leader) if self.peers.is_active(leader) => None,
            _ => candidate.map(|_| Claim {
                term,
                leader: candidate,
            }),
        }
    }

    /// Begins an exchange. The other members receive `payload` as [`Peer::payload`].
    pub fn begin(&mut self, now: Duration, payload: Bytes) -> Exchange {
        self.tick(now);
        let Options {
            member,
            election_timeout,
            ..
        } = self.options;
        // Even an exchange that only reads writes a new sequence number. Its confirmed commit proves that what it read
        // is durable, and that the server isn't a deposed primary.
        self.sequence += 1;
        let server = self.peers.trusted_server();
        let appends = self.may_append() && self.append_retry.is_none_or(|retry| retry.at <= now);
        let (append, batch) = server
            .filter(|_| appends)
            .and_then(|server| self.batch(server))
            .unzip();
        let is_heartbeat_due = self
            .peers
            .listed_at
            .is_none_or(|at| now >= at + election_timeout / HEARTBEATS_PER_TIMEOUT);
        let reads_rows = self.reads_rows() || self.has_diverged;
        let after = if self.has_diverged {
            self.cursor.observable
        } else {
            self.cursor.place
        };
        let lists_members = is_heartbeat_due || server.is_none();
        self.in_flight = Some(InFlight {
            began: now,
            reads_rows,
            lists_members,
            batch,
        });
        self.last_began = now;
        self.hinted = 0;
        self.contact_deadline = self
            .contact_deadline
            .map(|at| at.min(now + election_timeout));
        let timeout = if self.peers.is_empty() {
            2 * election_timeout
        } else {
            election_timeout
        };
        self.status.timeout_ms = timeout.as_millis() as u64;
        Exchange {
            member,
            sequence: self.sequence,
            status: MemberStatus {
                payload,
                ..self.status.clone()
            }
            .encode_to_vec()
            .into(),
            append,
            after: after.position,
            max_rows: if reads_rows { MAX_ROWS } else { 0 },
            // The failure may have been a timeout on a slow network.
            max_bytes: if self.retry.is_some() {
                MAX_READ_BYTES / 16
            } else {
                MAX_READ_BYTES
            },
            lists_members,
        }
    }

    fn batch(&mut self, server: u64) -> Option<(Append, OwnBatch)> {
        let claim = self.claim();
        let entries = self.outbox.take();
        if claim.is_none() && entries.is_empty() {
            return None;
        }
        let is_bookkeeping = entries.iter().all(self.options.is_bookkeeping);
        let content = Content {
            author: self.options.member,
            sequence: self.sequence,
            claim,
            entries,
            is_bookkeeping,
        };
        let batch = content.to_batch();
        let own = OwnBatch {
            content,
            digest: batch.digest,
            bytes: batch.data.len(),
        };
        Some((
            Append {
                server,
                batch,
                notifies_peers: !self.peers.is_empty(),
            },
            own,
        ))
    }

    /// Ends the exchange after it has failed or timed out.
    pub fn fail(&mut self, now: Duration) {
        self.tick(now);
        if let Some(InFlight {
            batch: Some(own), ..
        }) = self.in_flight.take()
        {
            // The batch may have been appended, or still be on its way. Sending it again now could apply it twice.
            self.in_doubt = Some(InDoubt {
                own,
                resolution: Resolution::Open,
            });
            self.append_retry = Some(self.back_off(self.append_retry, now));
        }
        self.retry = Some(self.back_off(self.retry, now));
        self.is_verified = false;
    }

    fn back_off(&self, last: Option<Retry>, now: Duration) -> Retry {
        // The first failure is often just a connection that the other side has closed.
        let pause = last.map_or(Duration::ZERO, |last| {
            (2 * last.pause).max(self.options.heartbeat_interval)
        });
        let pause = pause.min(self.options.election_timeout / 2);
        Retry {
            at: now + pause,
            pause,
        }
    }

    /// Ends the exchange with its response.
    ///
    /// # Errors
    /// Returns a [`Fault`] if the member must stop.
    pub fn finish(&mut self, now: Duration, response: Response) -> Result<Ready, Fault> {
        // Check for lost contact before this response extends the deadline. Otherwise a leader would keep its term
        // after an outage, and expire the leases that clients couldn't renew.
        self.tick(now);
        let Some(in_flight) = self.in_flight.take() else {
            return Ok(Ready::default());
        };
        // Verify before using any part of the response: it may come from another journal, or from one that has lost
        // rows.
        let start = self.cursor.place;
        let was_verified = match verify(self.label, start, &response) {
            Err(Fault::Lost { .. }) => return self.diverge(now, &response),
            _ if self.has_diverged => return self.diverge(now, &response),
            verified => verified?,
        };
        let Response {
            server,
            head,
            has_appended,
            rows,
            heartbeats,
        } = response;
        self.retry = None;
        self.end = head.end.position;
        self.snapshot = head.snapshot;
        // A database that was restored from a backup may have an older snapshot, and then has the rows after it.
        self.needs_snapshot &=
            (start.position == 0 && self.snapshot.is_some()) || self.has_snapshot_ahead();
        // Record the server before the heartbeats and the read position. Otherwise the first response of a new server
        // would release linearizable reads before any peer has verified it.
        self.peers.record_server(server);
        if in_flight.lists_members {
            self.peers.listed(heartbeats, in_flight.began..now);
            self.disagreements = Disagreements::from_bytes(&head.disagreements)?.open;
        }
        let read_position = self.peers.trusted_server().map(|_| self.end);
        let mut ready = Ready {
            read_position,
            has_listed: in_flight.lists_members,
            ..Ready::default()
        };
        for row in &rows {
            if follows(self.cursor.place, row) != Some(true) {
                break;
            }
            self.commit(row.place, Content::of(row)?, row.data.len(), &mut ready);
        }
        self.expects_rows = !ready.rows.is_empty();
        match in_flight.batch {
            Some(own) if has_appended => {
                self.appended = self.end;
                self.claimed = own.content.claim.map_or(self.claimed, |claim| claim.term);
                // If earlier rows are still unread, this member's row is read after them instead.
                if self.cursor.place.next(own.digest) == head.end {
                    self.commit(head.end, own.content, own.bytes, &mut ready);
                }
            }
            Some(own) => self.outbox.put_back(own.content.entries),
            None => {}
        }
        // The database may have lost this member's row before anyone read it.
        self.appended = self.appended.min(self.end);
        if self.appended <= self.cursor.place.position {
            self.claimed = 0;
        }
        // This comes after the rows, since one of them may be the batch in doubt.
        self.resolve_in_doubt();
        if has_appended || (self.in_doubt.is_none() && !self.has_batch()) {
            self.append_retry = None;
        }
        self.is_verified = was_verified || self.cursor.place != start;
        if self.is_verified && !self.needs_snapshot {
            // Set this only here: peers take it as proof that the server has every row that this member has applied.
            self.status.beats += 1;
            self.status.verified_server = Some(server);
            self.misses = 0;
            self.has_caught_up |= self.rows_behind() == 0;
            // Contact counts only if leases can be renewed, which needs both linearizable reads and appends.
            if read_position.is_some() && self.append_retry.is_none() {
                ready.has_listed |= self.contact_deadline.is_none();
                self.contact_deadline = Some(now + self.interval() + self.options.election_timeout);
            }
        } else if in_flight.reads_rows {
            self.missed_row()?;
        }
        Ok(ready)
    }

    /// Decides whether a journal that lacks the cursor's place has lost anything that clients could observe. Returns an
    /// empty result if that takes another exchange, which reads the row after the last observable one.
    fn diverge(&mut self, now: Duration, response: &Response) -> Result<Ready, Fault> {
        let Cursor {
            place, observable, ..
        } = self.cursor;
        if verify(self.label, observable, response)? {
            return Err(Fault::Diverged);
        }
        self.misses = if self.has_diverged {
            self.misses + 1
        } else {
            0
        };
        if self.misses >= MAX_MISSES {
            // That row is trimmed or damaged, so nothing proves that the journal is complete.
            let label = Label::from_bytes(&response.head.label)?;
            return Err(Fault::Lost {
                label,
                known: place.position,
                end: response.head.end.position,
            });
        }
        self.has_diverged = true;
        self.needs_snapshot = false;
        // Treat the exchange as failed, so that the member neither appends nor reports the server as verified.
        self.fail(now);
        Ok(Ready::default())
    }

    /// Moves the cursor past the next row.
    fn commit(&mut self, place: Place, content: Content, bytes: usize, ready: &mut Ready) {
        let Content {
            author,
            sequence,
            claim,
            entries,
            is_bookkeeping,
        } = content;
        let own = self.options.member;
        self.in_doubt
            .take_if(|in_doubt| author == own && sequence == in_doubt.own.content.sequence);
        ready.has_listed |= self.peers.mentioned(author);
        // The order of the rows decides the election: of several claims for a term, all members accept only the first.
        if let Some(Claim { term, leader }) =
            claim.filter(|claim| claim.term == self.cursor.term + 1)
        {
            self.cursor.term = term;
            self.cursor.leader = leader;
            ready.has_listed |= leader.is_some_and(|leader| self.peers.mentioned(leader));
        }
        if !is_bookkeeping {
            self.cursor.observable = place;
        }
        (self.cursor.place, self.cursor.bytes) =
            (place, self.cursor.bytes + bytes as u64 + ROW_OVERHEAD);
        ready.rows.push(Committed {
            cursor: self.cursor,
            entries,
        });
    }

    /// Requeues the batch of a failed exchange once it is known not to be in the journal. Called after each response.
    fn resolve_in_doubt(&mut self) {
        let Some(in_doubt) = &mut self.in_doubt else {
            return;
        };
        // The first response only proves that the batch can't be appended any more. Its head may be older than the
        // batch, so only the second one says how far to read.
        in_doubt.resolution = match in_doubt.resolution {
            Resolution::Open => Resolution::Fenced,
            Resolution::Fenced => Resolution::ReadUpTo(self.end),
            // A server that has lost rows may never reach the position.
            Resolution::ReadUpTo(position) => Resolution::ReadUpTo(position.min(self.end)),
        };
        let is_read = |in_doubt: &mut InDoubt| matches!(in_doubt.resolution, Resolution::ReadUpTo(at) if at <= self.cursor.place.position);
        if let Some(InDoubt { own, .. }) = self.in_doubt.take_if(is_read) {
            self.outbox.put_back(own.content.entries);
        }
    }

    /// Handles a response that lacks the next row, although the head is past it.
    fn missed_row(&mut self) -> Result<(), Fault> {
        let position = self.cursor.place.position + 1;
        self.misses += 1;
        if self.misses < MAX_MISSES {
            return Ok(());
        }
        self.needs_snapshot = self.has_snapshot_ahead();
        if self.needs_snapshot {
            Ok(())
        } else {
            Err(Fault::DamagedRow { position })
        }
    }

    fn has_snapshot_ahead(&self) -> bool {
        self.snapshot
            .as_ref()
            .is_some_and(|snapshot| snapshot.place.position > self.cursor.place.position)
    }
}
