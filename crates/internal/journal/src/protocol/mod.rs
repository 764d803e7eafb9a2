//! The state machine of one member.
//!
//! - `others.rs`: who is alive, and who vouches for a new server.
//! - `outbox.rs`: entries that wait for a batch.

mod others;
mod outbox;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;

pub use self::others::Other;
use self::others::Others;
use self::outbox::Outbox;
use crate::format::{Claim, Content, Note};
use crate::prefix::follows;
use crate::{Append, Exchange, Fault, Label, Place, Reply, Snapshot, verify};

/// Maximum number of rows that one exchange reads.
const MAX_ROWS: u32 = 1_024;

/// Number of bytes after which an exchange reads no further row.
const MAX_READ_BYTES: u32 = 4 << 20;

/// Bytes that a row occupies in the database in addition to its data, roughly.
const ROW_OVERHEAD: u64 = 128;

/// Number of exchanges in a row that must fail to read the next row before it counts as damaged. One may miss it by chance.
const MAX_MISSES: u32 = 3;

/// Exchanges per election timeout of an idle member that isn't alone.
const BEATS_PER_TIMEOUT: u32 = 4;

/// Settings of a member.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Id of the member. It must be random, and new for each [`Protocol`].
    pub member: u64,
    /// Time for which a leader may be silent before another member takes over.
    pub election_timeout: Duration,
    /// Time between two exchanges while others append and no hints arrive.
    pub heartbeat: Duration,
    /// Returns true if no client can observe an entry, so that it is no loss if the database drops it.
    pub is_bookkeeping: fn(&Bytes) -> bool,
}

/// The state of a journal after a row. It is the same on all members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cursor {
    /// Place of the row.
    pub place: Place,
    /// Place of the last row that had more than [bookkeeping](Options::is_bookkeeping).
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
        Cursor { place: Place::default(), observable: Place::default(), term: 1, leader: None, bytes: 0 }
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

/// Result of an exchange.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct News {
    /// The next rows.
    pub rows: Vec<Committed>,
    /// A position that includes every row which any member had applied when the exchange began. `None` while members
    /// vouch for a new server.
    pub horizon: Option<u64>,
    /// True if [`Protocol::others`] may have changed.
    pub has_listed: bool,
}

/// The exchange that is under way.
#[derive(Debug)]
struct Sent {
    began: Duration,
    reads_rows: bool,
    lists_members: bool,
    batch: Option<Own>,
}

/// A batch of this member.
#[derive(Debug)]
struct Own {
    content: Content,
    digest: u64,
    bytes: usize,
}

/// A batch whose exchange has failed. It is sent again only when it is certain that it will never be in the journal.
#[derive(Debug)]
struct Unknown {
    own: Own,
    doubt: Doubt,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Doubt {
    /// The batch may still be appended.
    Open,
    /// A later turn was confirmed. That exchange may have read the head before it waited for the batch.
    Closed,
    /// The batch is in a row up to this position, or in none.
    At(u64),
}

/// The next attempt after failures.
#[derive(Clone, Copy, Debug)]
struct Retry {
    at: Duration,
    pause: Duration,
}

/// The state machine of one member. Times are durations since any fixed moment of a monotonic clock.
///
/// The caller makes one exchange at a time: at [`due_at`](Protocol::due_at) it calls [`begin`](Protocol::begin), and then
/// [`finish`](Protocol::finish) or [`fail`](Protocol::fail).
#[derive(Debug)]
pub struct Protocol {
    options: Options,
    label: Label,
    cursor: Cursor,
    /// Position and snapshot of the head in the last reply.
    end: u64,
    snapshot: Option<Snapshot>,
    /// Position in the last hint since the last exchange began.
    hinted: u64,
    /// True if the last exchange has brought rows of others. More may follow, and hints may not work.
    expects_rows: bool,
    is_paused: bool,
    needs_snapshot: bool,
    has_caught_up: bool,
    misses: u32,
    /// True once the journal was found to lack the place of the cursor. The member then only finds out what it lacks.
    has_diverged: bool,

    turn: u64,
    sent: Option<Sent>,
    last_began: Duration,
    /// Set if the last exchange has failed.
    retry: Option<Retry>,
    /// Set while appends fail. Other exchanges may still work, for example if the database is full.
    append_retry: Option<Retry>,
    /// True if the last exchange has shown that the journal has the place of the cursor.
    is_verified: bool,
    /// Time at which this member is out of touch unless an exchange shows that all works; `None` if it is out of touch.
    lapses_at: Option<Duration>,
    /// The last note, without its payload.
    note: Note,
    others: Others,

    outbox: Outbox,
    unknown: Option<Unknown>,
    /// Position of this member's last row.
    appended: u64,
    /// The term that this member has claimed in a row which it hasn't read yet, or 0.
    claimed: u64,
    /// The last term in which this member was out of touch while it led.
    lapsed: u64,
    /// The claim with which this leader passes on its office.
    succession: Option<Claim>,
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
            hinted: 0,
            expects_rows: false,
            is_paused: false,
            needs_snapshot: false,
            has_caught_up: false,
            misses: 0,
            has_diverged: false,
            turn: 0,
            sent: None,
            last_began: Duration::ZERO,
            retry: None,
            append_retry: None,
            is_verified: false,
            lapses_at: None,
            note: Note::default(),
            others: Others::new(options.member, options.election_timeout),
            outbox: Outbox::default(),
            unknown: None,
            appended: 0,
            claimed: 0,
            lapsed: 0,
            succession: None,
            is_leaving: false,
        }
    }

    /// Returns the label of the journal.
    pub fn label(&self) -> Label {
        self.label
    }

    /// Returns the state after the last row that was handed out.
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

    /// Returns the leader of the cursor's term, if it is known to work. A leader that was out of touch with the database
    /// needs a new term, since clients couldn't renew their leases meanwhile.
    pub fn leader(&self) -> Option<u64> {
        let works = |leader: &u64| match *leader == self.options.member {
            true => self.lapsed != self.cursor.term,
            false => self.others.is_active(*leader),
        };
        self.cursor.leader.filter(works).filter(|_| self.has_caught_up && self.lapses_at.is_some())
    }

    /// Returns the other members by id.
    pub fn others(&self) -> BTreeMap<u64, Other> {
        self.others.describe(self.lapses_at.is_some())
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

    /// Passes on the leadership, if this member has it.
    pub fn transfer_leadership(&mut self, to: u64) {
        if self.cursor.leader == Some(self.options.member) {
            self.succession = Some(Claim { term: self.cursor.term + 1, leader: Some(to) });
        }
    }

    /// Keeps this member from claiming the leadership from now on.
    pub fn decline_leadership(&mut self) {
        self.note.declines_leadership = true;
    }

    /// Declines the leadership, and resigns if this member has it.
    pub fn leave(&mut self) {
        self.decline_leadership();
        self.is_leaving = true;
    }

    /// Returns true if all that this member had to append was appended and handed out.
    pub fn is_idle(&self) -> bool {
        let is_settled = self.sent.is_none() && self.unknown.is_none() && self.appended <= self.cursor.place.position;
        is_settled && !self.has_batch()
    }

    /// Records a [hint](crate::Database::hints).
    pub fn hint(&mut self, position: u64) {
        self.hinted = self.hinted.max(position);
    }

    /// Stops or resumes reading and appending rows, depending on whether the caller can take more. A member that pauses
    /// for long falls silent.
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

    /// Continues after a snapshot that the caller has loaded. No exchange may be under way.
    pub fn skip_to(&mut self, cursor: Cursor) {
        debug_assert!(self.sent.is_none(), "the reply would be compared with the wrong place");
        // The batch may be among the skipped rows.
        self.unknown = None;
        self.cursor = cursor;
        self.hinted = u64::MAX;
        self.misses = 0;
        self.needs_snapshot = false;
        self.has_caught_up = false;
        self.is_verified = false;
    }

    /// Returns when [`Protocol::tick`] must be called, even if an exchange is under way.
    pub fn lapses_at(&self) -> Option<Duration> {
        self.lapses_at
    }

    /// Lets time pass. Returns true if this member has lost touch, which changes the leader and the others.
    pub fn tick(&mut self, now: Duration) -> bool {
        let has_lapsed = self.lapses_at.take_if(|at| *at <= now).is_some();
        if has_lapsed && self.cursor.leader == Some(self.options.member) {
            self.lapsed = self.cursor.term;
        }
        has_lapsed
    }

    /// Returns when the next exchange should begin. `has_reads` says that the caller waits for a [horizon](News::horizon).
    pub fn due_at(&self, has_reads: bool) -> Duration {
        if let Some(retry) = self.retry {
            return retry.at;
        }
        let Some(beat) = self.others.listed_at.map(|at| at + self.interval()) else { return Duration::ZERO };
        let is_trusted = self.others.trusted_server().is_some();
        let must_read = self.end.max(self.hinted) > self.cursor.place.position
            || (has_reads && is_trusted)
            || self.unknown.is_some();
        if must_read && self.reads_rows() {
            Duration::ZERO
        } else if self.may_append() && self.has_batch() {
            self.append_retry.map_or(Duration::ZERO, |retry| retry.at.min(beat))
        } else if self.expects_rows || !is_trusted {
            beat.min(self.last_began + self.options.heartbeat)
        } else {
            beat
        }
    }

    /// Returns true if the last exchange has failed, or the last append while there still is something to append.
    pub fn is_failing(&self) -> bool {
        self.retry.is_some() || self.append_retry.is_some()
    }

    fn has_batch(&self) -> bool {
        !self.outbox.is_empty() || self.claim().is_some()
    }

    /// Returns the time between the exchanges of an idle member. It is longer if nobody waits for them.
    fn interval(&self) -> Duration {
        let timeout = self.options.election_timeout;
        let is_announced = u128::from(self.note.patience_ms) > timeout.as_millis();
        if self.others.is_empty() && is_announced { timeout } else { timeout / BEATS_PER_TIMEOUT }
    }

    fn reads_rows(&self) -> bool {
        !self.is_paused && !self.needs_snapshot
    }

    fn may_append(&self) -> bool {
        // A row must not follow a past that its author hasn't checked. On a new server, this member's own check isn't
        // enough: if it has lagged, it would reuse the revisions of lost rows that another member has served.
        self.is_verified && self.reads_rows() && self.unknown.is_none() && self.others.trusted_server().is_some()
    }

    /// Returns the claim that belongs into the next batch.
    fn claim(&self) -> Option<Claim> {
        let own = self.options.member;
        let term = self.cursor.term + 1;
        // A member that is behind doesn't know the current term, so its claim might have no effect.
        if !self.has_caught_up || self.claimed >= term {
            return None;
        }
        let candidate = Some(own).filter(|_| !self.note.declines_leadership);
        match self.cursor.leader {
            Some(leader) if leader == own => {
                let must_end = self.is_leaving || self.lapsed == self.cursor.term;
                let succession = self.succession.filter(|claim| claim.term == term);
                succession.or(must_end.then_some(Claim { term, leader: candidate }))
            }
            Some(leader) if self.others.is_active(leader) => None,
            _ => candidate.map(|_| Claim { term, leader: candidate }),
        }
    }

    /// Begins an exchange. The other members receive `payload` as [`Other::payload`].
    pub fn begin(&mut self, now: Duration, payload: Bytes) -> Exchange {
        self.tick(now);
        let Options { member, election_timeout, .. } = self.options;
        // Even an exchange that only reads stores a new turn. Its confirmed commit proves that what it has read is
        // durable, and that the server is no deposed primary.
        self.turn += 1;
        let server = self.others.trusted_server();
        let appends = self.may_append() && self.append_retry.is_none_or(|retry| retry.at <= now);
        let (append, batch) = server.filter(|_| appends).and_then(|server| self.batch(server)).unzip();
        let is_beat = self.others.listed_at.is_none_or(|at| now >= at + election_timeout / BEATS_PER_TIMEOUT);
        let reads_rows = self.reads_rows() || self.has_diverged;
        let after = if self.has_diverged { self.cursor.observable } else { self.cursor.place };
        let lists_members = is_beat || server.is_none();
        self.sent = Some(Sent { began: now, reads_rows, lists_members, batch });
        self.last_began = now;
        self.hinted = 0;
        self.lapses_at = self.lapses_at.map(|at| at.min(now + election_timeout));
        let patience = if self.others.is_empty() { 2 * election_timeout } else { election_timeout };
        self.note.patience_ms = patience.as_millis() as u64;
        Exchange {
            member,
            turn: self.turn,
            note: Note { payload, ..self.note.clone() }.encode_to_vec().into(),
            append,
            after: after.position,
            max_rows: if reads_rows { MAX_ROWS } else { 0 },
            // The failure may have been a timeout on a slow network.
            max_bytes: if self.retry.is_some() { MAX_READ_BYTES / 16 } else { MAX_READ_BYTES },
            lists_members,
        }
    }

    fn batch(&mut self, server: u64) -> Option<(Append, Own)> {
        let claim = self.claim();
        let entries = self.outbox.take();
        if claim.is_none() && entries.is_empty() {
            return None;
        }
        let is_bookkeeping = entries.iter().all(self.options.is_bookkeeping);
        let content = Content { author: self.options.member, turn: self.turn, claim, entries, is_bookkeeping };
        let batch = content.to_batch();
        let own = Own { content, digest: batch.digest, bytes: batch.data.len() };
        Some((Append { server, batch, wakes_others: !self.others.is_empty() }, own))
    }

    /// Ends the exchange without a reply.
    pub fn fail(&mut self, now: Duration) {
        self.tick(now);
        if let Some(Sent { batch: Some(own), .. }) = self.sent.take() {
            // The batch may have been appended, or still be on its way. Sending it again now could apply it twice.
            self.unknown = Some(Unknown { own, doubt: Doubt::Open });
            self.append_retry = Some(self.back_off(self.append_retry, now));
        }
        self.retry = Some(self.back_off(self.retry, now));
        self.is_verified = false;
    }

    fn back_off(&self, last: Option<Retry>, now: Duration) -> Retry {
        // The first failure is often just a connection that the other side has closed.
        let pause = last.map_or(Duration::ZERO, |last| (2 * last.pause).max(self.options.heartbeat));
        let pause = pause.min(self.options.election_timeout / 2);
        Retry { at: now + pause, pause }
    }

    /// Ends the exchange with its reply.
    ///
    /// # Errors
    /// Returns a [`Fault`] if the member must stop.
    pub fn finish(&mut self, now: Duration, reply: Reply) -> Result<News, Fault> {
        // Notice a lapse before the reply hides it. Otherwise a leader would keep its term after an outage, and expire
        // the leases that clients couldn't renew.
        self.tick(now);
        let Some(sent) = self.sent.take() else { return Ok(News::default()) };
        // Verify before using any part of the reply: it may come from another journal, or from one that has lost rows.
        let start = self.cursor.place;
        let was_verified = match verify(self.label, start, &reply) {
            Err(Fault::Lost { .. }) => return self.diverge(now, &reply),
            _ if self.has_diverged => return self.diverge(now, &reply),
            verified => verified?,
        };
        let Reply { server, head, has_appended, rows, present } = reply;
        self.retry = None;
        self.end = head.end.position;
        self.snapshot = head.snapshot;
        // A restored backup has older snapshots, and the rows after them.
        self.needs_snapshot &= (start.position == 0 && self.snapshot.is_some()) || self.has_snapshot_ahead();
        // Note the server before the presences and the horizon. Otherwise the first reply of a new server would release
        // linearizable reads before anybody has vouched for it.
        self.others.answered_by(server);
        if sent.lists_members {
            self.others.listed(present, sent.began..now);
        }
        let horizon = self.others.trusted_server().map(|_| self.end);
        let mut news = News { horizon, has_listed: sent.lists_members, ..News::default() };
        for row in &rows {
            if follows(self.cursor.place, row) != Some(true) {
                break;
            }
            self.commit(row.place, Content::of(row)?, row.data.len(), &mut news);
        }
        self.expects_rows = !news.rows.is_empty();
        match sent.batch {
            Some(own) if has_appended => {
                self.appended = self.end;
                self.claimed = own.content.claim.map_or(self.claimed, |claim| claim.term);
                // Otherwise the row is read later, after those that precede it.
                if self.cursor.place.next(own.digest) == head.end {
                    self.commit(head.end, own.content, own.bytes, &mut news);
                }
            }
            Some(own) => self.outbox.put_back(own.content.entries),
            None => {}
        }
        // The own row may have been lost before anyone has read it.
        self.appended = self.appended.min(self.end);
        if self.appended <= self.cursor.place.position {
            self.claimed = 0;
        }
        // This comes after the rows, since one of them may be the batch in doubt.
        self.settle_unknown();
        if has_appended || (self.unknown.is_none() && !self.has_batch()) {
            self.append_retry = None;
        }
        self.is_verified = was_verified || self.cursor.place != start;
        if self.is_verified && !self.needs_snapshot {
            // Vouch only here: the others take it as proof that this server has every row that this member has applied.
            self.note.beats += 1;
            self.note.vouches_for = Some(server);
            self.misses = 0;
            self.has_caught_up |= self.rows_behind() == 0;
            // Renewals of leases need both a horizon and appends.
            if horizon.is_some() && self.append_retry.is_none() {
                news.has_listed |= self.lapses_at.is_none();
                self.lapses_at = Some(now + self.interval() + self.options.election_timeout);
            }
        } else if sent.reads_rows {
            self.missed_row()?;
        }
        Ok(news)
    }

    /// Decides whether a journal without the place of the cursor has lost anything that clients could observe. Returns
    /// no news if that takes another exchange, which reads the row after the last observable one.
    fn diverge(&mut self, now: Duration, reply: &Reply) -> Result<News, Fault> {
        let Cursor { place, observable, .. } = self.cursor;
        if verify(self.label, observable, reply)? {
            return Err(Fault::Diverged);
        }
        self.misses = if self.has_diverged { self.misses + 1 } else { 0 };
        if self.misses >= MAX_MISSES {
            // That row is trimmed or damaged, so nothing proves that the journal is complete.
            let label = Label::from_bytes(&reply.head.label)?;
            return Err(Fault::Lost { label, known: place.position, end: reply.head.end.position });
        }
        self.has_diverged = true;
        self.needs_snapshot = false;
        // Like a failed exchange, this one lets the member neither append nor vouch for the server.
        self.fail(now);
        Ok(News::default())
    }

    /// Moves the cursor past the next row.
    fn commit(&mut self, place: Place, content: Content, bytes: usize, news: &mut News) {
        let Content { author, turn, claim, entries, is_bookkeeping } = content;
        let own = self.options.member;
        self.unknown.take_if(|unknown| author == own && turn == unknown.own.content.turn);
        news.has_listed |= self.others.mentioned(author);
        // The order of the rows decides the election: of several claims for a term, all members accept only the first.
        if let Some(Claim { term, leader }) = claim.filter(|claim| claim.term == self.cursor.term + 1) {
            self.cursor.term = term;
            self.cursor.leader = leader;
            news.has_listed |= leader.is_some_and(|leader| self.others.mentioned(leader));
        }
        if !is_bookkeeping {
            self.cursor.observable = place;
        }
        (self.cursor.place, self.cursor.bytes) = (place, self.cursor.bytes + bytes as u64 + ROW_OVERHEAD);
        news.rows.push(Committed { cursor: self.cursor, entries });
    }

    /// Takes back the batch of a failed exchange once it is known not to be in the journal. Called after each reply.
    fn settle_unknown(&mut self) {
        let Some(unknown) = &mut self.unknown else { return };
        // The first reply only proves that the batch can't be appended any more. Its head may be older than the batch,
        // so only the second one says how far to read.
        unknown.doubt = match unknown.doubt {
            Doubt::Open => Doubt::Closed,
            Doubt::Closed => Doubt::At(self.end),
            // A server that has lost rows may never reach the position.
            Doubt::At(position) => Doubt::At(position.min(self.end)),
        };
        let is_read =
            |unknown: &mut Unknown| matches!(unknown.doubt, Doubt::At(at) if at <= self.cursor.place.position);
        if let Some(Unknown { own, .. }) = self.unknown.take_if(is_read) {
            self.outbox.put_back(own.content.entries);
        }
    }

    /// Decides what it means that the next row exists, but wasn't read.
    fn missed_row(&mut self) -> Result<(), Fault> {
        let position = self.cursor.place.position + 1;
        self.misses += 1;
        if self.misses < MAX_MISSES {
            return Ok(());
        }
        self.needs_snapshot = self.has_snapshot_ahead();
        if self.needs_snapshot { Ok(()) } else { Err(Fault::DamagedRow { position }) }
    }

    fn has_snapshot_ahead(&self) -> bool {
        self.snapshot.as_ref().is_some_and(|snapshot| snapshot.place.position > self.cursor.place.position)
    }
}
