//! A simulated member: a log on disk, a store that is persisted occasionally, and the replica's outputs.
//!
//! A received store is persisted before the replica processes the message. It replaces the current store when the
//! replica requests this, after resetting the log. After a restart, the member uses the received store if the log was
//! already reset to its position, and drops it otherwise.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use stentor_harness::disk::FaultyDisk;
use stentor_raft::log::{self, HardState, Log, LogPosition};
use stentor_raft::{
    CommittedEntry, Membership, Outputs, RaftStatus, Replica, ReplicaError, ReplicaMessage,
    ReplicaOptions,
};

use crate::io::Io;
use crate::losses::Loss;

/// The applied state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Store {
    pub applied: LogPosition,
    pub chain: u64,
    pub membership: Membership,
    /// Removed members, which never return.
    pub removed: BTreeSet<u64>,
}

/// An output of a replica.
#[derive(Debug)]
pub(crate) enum Effect {
    Send(Vec<ReplicaMessage>),
    Commit(Vec<CommittedEntry>),
    MayRead(u64, u64),
    RoleChanged(RaftStatus),
    Install(LogPosition, Membership),
}

impl Effect {
    /// Returns bytes that identify the effect.
    pub(crate) fn trace(&self) -> Vec<u8> {
        let numbers = match self {
            Effect::Send(messages) => messages
                .iter()
                .flat_map(|m| [1, m.to(), m.term()])
                .collect(),
            Effect::Commit(entries) => entries
                .iter()
                .flat_map(|e| [2, e.position.term, e.position.index])
                .collect(),
            Effect::MayRead(round, index) => vec![3, *round, *index],
            Effect::RoleChanged(status) => vec![
                4,
                status.term,
                status.leader.unwrap_or(0),
                status.role as u64,
            ],
            Effect::Install(position, _) => vec![5, position.term, position.index],
        };
        numbers.into_iter().flat_map(u64::to_be_bytes).collect()
    }
}

/// Result of advancing a replica.
pub(crate) enum Outcome {
    Well,
    /// The member crashed at this output.
    Crashed(&'static str),
    Failed(ReplicaError),
}

pub(crate) struct Member {
    pub id: u64,
    pub disk: FaultyDisk,
    log_options: log::LogOptions,
    limits: Limits,
    pub store: Store,
    pub persisted: Store,
    /// Received stores that are persisted, but not in use.
    pub received: Vec<Store>,
    pub replica: Option<Replica>,
    pub io: Io,
    /// Committed entries that were not applied yet.
    pub queue: VecDeque<CommittedEntry>,
    /// Number of times that the member was started.
    pub incarnation: u64,
    pub down_until: u64,
    pub paused_until: u64,
    /// True if the replica has to be advanced.
    pub dirty: bool,
    /// If set, the member crashes after half this many outputs: before the next output if the number is even, after it
    /// if odd.
    pub crash_after: Option<u32>,
    /// Terms by index, as of the last check of the log.
    pub checked_terms: BTreeMap<u64, u64>,
    /// Last persisted hard state, which must survive restarts.
    pub kept: HardState,
    /// Tick in which the member applied its own removal.
    pub removed_at: Option<u64>,
    /// True if the member was removed and shut down permanently.
    pub retired: bool,
    /// Last log position before a failed write that stopped the member.
    pub failed: Option<LogPosition>,
    /// Set while the member waits for a minimum vote position.
    pub loss: Option<Loss>,
    pub min_vote_position: LogPosition,
    /// True if the log had not reached the minimum vote position when it was last checked.
    pub is_below_min_vote_position: bool,
}

/// Random limits for all members of a run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub heartbeat_ticks: usize,
    pub max_message_bytes: u64,
    pub max_inflight_messages: usize,
    pub max_inflight_bytes: u64,
    pub max_uncommitted_bytes: u64,
    pub max_committed_bytes: u64,
}

/// Situations reached by a start.
#[derive(Debug, Default)]
pub(crate) struct Started {
    pub failed_opening: bool,
    pub switched: bool,
    pub dropped: bool,
}

impl Member {
    pub(crate) fn new(id: u64, store: Store, limits: Limits, random: &mut SmallRng) -> Member {
        let disk = FaultyDisk::new();
        let log_options = log::LogOptions {
            segment_bytes: [4 << 10, 8 << 10, 64 << 10][random.random_range(0..3)],
            cached_bytes: [0, 600, 1 << 20][random.random_range(0..3)],
            preallocation_bytes: [512, 4 << 10][random.random_range(0..2)],
            keeps_purged: false,
        };
        Log::create(Arc::new(disk.clone()), store.applied, log_options).unwrap();

        Member {
            id,
            disk,
            log_options,
            limits,
            persisted: store.clone(),
            store,
            received: Vec::new(),
            replica: None,
            io: Io::new(random),
            queue: VecDeque::new(),
            incarnation: 0,
            down_until: 0,
            paused_until: 0,
            dirty: false,
            crash_after: None,
            checked_terms: BTreeMap::new(),
            kept: HardState::default(),
            removed_at: None,
            retired: false,
            failed: None,
            loss: None,
            min_vote_position: LogPosition::default(),
            is_below_min_vote_position: false,
        }
    }

    /// Returns false from the loss of its disk until the member is repaired.
    pub(crate) fn is_intact(&self) -> bool {
        self.loss.is_none() && !self.is_below_min_vote_position
    }

    pub(crate) fn is_saving(&self) -> bool {
        self.replica.as_ref().is_some_and(Replica::is_saving)
    }

    /// Starts the member from its persisted state.
    pub(crate) fn start(&mut self, random: &mut SmallRng) -> Result<Started, ReplicaError> {
        let mut started = Started::default();
        let log = self.open_log(random, &mut started)?;

        for received in std::mem::take(&mut self.received) {
            if received.applied == log.start()
                && self.persisted.applied.index < received.applied.index
            {
                self.persisted = received;
                started.switched = true;
            } else {
                started.dropped = true;
            }
        }
        self.store = self.persisted.clone();

        let limits = self.limits;
        let options = ReplicaOptions {
            heartbeat_ticks: limits.heartbeat_ticks,
            max_message_bytes: limits.max_message_bytes,
            max_inflight_messages: limits.max_inflight_messages,
            max_inflight_bytes: limits.max_inflight_bytes,
            max_uncommitted_bytes: limits.max_uncommitted_bytes,
            max_committed_bytes: limits.max_committed_bytes,
            min_vote_position: self.min_vote_position,
            ..ReplicaOptions::new(self.id, self.store.applied, self.store.membership.clone())
        };

        let mut own = SmallRng::seed_from_u64(random.random());
        self.replica = Some(Replica::new(log, options, Box::new(move || own.random()))?);
        self.incarnation += 1;
        self.dirty = true;
        Ok(started)
    }

    /// Opens the log. Sometimes a sync fails during a first attempt, and the power fails after it.
    fn open_log(&self, random: &mut SmallRng, started: &mut Started) -> Result<Log, ReplicaError> {
        self.disk.clear_faults();
        if random.random_ratio(1, 8) {
            self.disk
                .fail_sync(random.random_range(0..3), std::io::ErrorKind::Other);
            let opened = Log::open(Arc::new(self.disk.clone()), self.log_options);
            self.disk.clear_faults();
            if let Ok(Some(log)) = opened {
                return Ok(log);
            }

            started.failed_opening = true;
            self.disk.crash(&mut || random.random());
        }

        let log = Log::open(Arc::new(self.disk.clone()), self.log_options)?;
        Ok(log.expect("the log is gone"))
    }

    /// Crashes the process, or the machine if `power` is given.
    pub(crate) fn crash(&mut self, power: Option<&mut SmallRng>) {
        self.replica = None;
        self.io.jobs.clear();
        self.queue.clear();
        self.crash_after = None;
        self.disk.clear_faults();
        self.store = self.persisted.clone();
        if let Some(random) = power {
            self.disk.crash(&mut || random.random());
        }
    }

    /// Advances the replica and returns its outputs.
    pub(crate) fn advance(&mut self) -> (Vec<Effect>, Outcome) {
        self.dirty = false;
        let Some(replica) = &mut self.replica else {
            return (Vec::new(), Outcome::Well);
        };
        let mut collected = Collected {
            effects: Vec::new(),
            left: self.crash_after,
            crashed: None,
            disk: self.disk.clone(),
        };
        let result = self.io.advance(replica, &mut collected);
        self.dirty = !self.io.jobs.is_empty();
        if self.crash_after.is_some() {
            self.crash_after = collected.left;
        }
        let outcome = match (collected.crashed, result) {
            (Some(before), _) => Outcome::Crashed(before),
            (None, Err(error)) => Outcome::Failed(error),
            (None, Ok(())) => Outcome::Well,
        };
        (collected.effects, outcome)
    }
}

struct Collected {
    effects: Vec<Effect>,
    left: Option<u32>,
    crashed: Option<&'static str>,
    disk: FaultyDisk,
}

impl Collected {
    fn take(&mut self, name: &'static str, effect: Effect) {
        if self.crashed.is_some() {
            return;
        }
        match self.left {
            Some(left @ 0..=1) => {
                self.crashed = Some(if left == 0 {
                    name
                } else {
                    "crash after an output"
                });
                self.effects.extend((left == 1).then_some(effect));
                // Prevent all further writes.
                self.disk.fail_write(0, std::io::ErrorKind::Other);
            }
            left => {
                self.left = left.map(|left| left - 2);
                self.effects.push(effect);
            }
        }
    }
}

impl Outputs for Collected {
    fn send(&mut self, messages: Vec<ReplicaMessage>) {
        self.take("crash before a message", Effect::Send(messages));
    }
    fn commit(&mut self, entries: Vec<CommittedEntry>) {
        self.take("crash before entries", Effect::Commit(entries));
    }
    fn may_read(&mut self, round: u64, index: u64) {
        self.take(
            "crash before a read response",
            Effect::MayRead(round, index),
        );
    }
    fn status_changed(&mut self, status: RaftStatus) {
        self.take("crash before a role change", Effect::RoleChanged(status));
    }
    fn install(&mut self, position: LogPosition, membership: &Membership) {
        self.take(
            "crash before an installation",
            Effect::Install(position, membership.clone()),
        );
    }
}
