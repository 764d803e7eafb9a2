//! Test harness: a store next to its model.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use stentor_mvcc::engine::{Durability, Engine};
use stentor_mvcc::snapshot::{RecordAction, RestoreOptions, restore_with};
use stentor_mvcc::{
    Commit, CompactionStep, Hashed, Missed, Observer, Options, Published, Revision, check,
};
use stentor_proto::etcdserverpb::{RangeRequest, TxnRequest};
use stentor_proto::{EtcdError, KeyInterval};

use super::generate::Step;
use super::reached::Reached;
use super::{resolve, verify};
use crate::application::{self, Entry, LEASE_PREFIX, Leases, Op, Outcome, Store};
use crate::gaps;
use crate::model::{self, Model};
use crate::storage::TestStorage;

/// Maximum number of operations in a branch of a transaction.
pub(crate) const MAX_TXN_OPS: usize = 8;

/// Result of a check, with a description of the failure.
pub(crate) type Checked = Result<(), String>;

/// Fails the case unless a condition holds.
#[macro_export]
macro_rules! ensure {
    ($condition:expr, $($message:tt)+) => {
        if !$condition {
            return Err(format!($($message)+));
        }
    };
}

/// Records all reported commits.
#[derive(Default)]
pub(crate) struct Recorder(Mutex<Vec<Commit>>);

impl Observer for Recorder {
    fn committed(&self, commit: &Commit) {
        self.0.lock().push(commit.clone());
    }
}

/// A view with its expected content.
struct Held {
    published: Arc<Published<Leases>>,
    model: Model,
    epoch: u64,
    /// True if the store's engine was replaced since.
    replaced: bool,
}

pub(crate) struct Harness<P: TestStorage> {
    durability: Durability,
    kept_tombstone_bytes: usize,
    engine: Option<Arc<dyn Engine>>,
    store: Option<Store>,
    recorder: Arc<Recorder>,
    model: Model,
    /// The model after each group, with the position of its last entry.
    past: Vec<(u64, Model)>,
    /// Applied entries with their outcomes.
    log: Vec<(Entry, Outcome)>,
    /// Entries up to here survive a crash.
    durable: u64,
    held: VecDeque<Held>,
    /// Number of groups with a compaction since the store was opened.
    epoch: u64,
    /// True while reclaiming space is incomplete.
    working: bool,
    /// True if the store was reopened meanwhile.
    interrupted: bool,
    /// Revision of the last checkpoint, and the compacted revision at that time.
    checkpoint: Option<(i64, i64)>,
    pub reached: Reached,
    /// Declared last, so that everything open on it is closed first.
    storage: P,
    replaced_storage: Vec<P>,
}

impl<P: TestStorage> Harness<P> {
    pub(crate) fn new(
        storage: P,
        durability: Durability,
        kept_tombstone_bytes: usize,
    ) -> Result<Harness<P>, String> {
        let mut harness = Harness {
            storage,
            replaced_storage: Vec::new(),
            durability,
            kept_tombstone_bytes,
            engine: None,
            store: None,
            recorder: Arc::default(),
            model: Model::new(),
            past: vec![(0, Model::new())],
            log: Vec::new(),
            durable: 0,
            held: VecDeque::new(),
            epoch: 0,
            working: false,
            interrupted: false,
            checkpoint: None,
            reached: Reached::default(),
        };
        harness.open()?;
        Ok(harness)
    }

    fn store(&self) -> &Store {
        self.store.as_ref().expect("the store is open")
    }

    fn engine(&self) -> &dyn Engine {
        &**self.engine.as_ref().expect("the engine is open")
    }

    fn open(&mut self) -> Checked {
        let engine = self.storage.open();
        // A small cache, so that records are evicted.
        let mut options = Options::default();
        options.durability = self.durability;
        options.cache_bytes = 8 << 10;
        options.kept_tombstone_bytes = self.kept_tombstone_bytes;
        let store =
            Store::open_with(engine.clone(), options).map_err(|e| format!("opening: {e}"))?;
        self.recorder = Arc::default();
        store.observe(&self.recorder);
        self.engine = Some(engine);
        self.store = Some(store);
        self.epoch = 0;
        self.interrupted = self.working;
        Ok(())
    }

    fn close(&mut self) {
        self.held.clear();
        self.store = None;
        self.engine = None;
    }

    pub(crate) fn run(&mut self, step: &Step) -> Checked {
        self.step(step)?;
        self.check_gaps()
    }

    /// Compares the watchers that could start at compacted revisions with the model, which keeps all events.
    fn check_gaps(&mut self) -> Checked {
        let view = self.store().view();
        let reach = view.reach();
        let is_bounded = self.kept_tombstone_bytes < usize::MAX;
        ensure!(
            reach.oldest_known_revision.get() == 2
                && (is_bounded || reach.tombstones == reach.oldest_known_revision),
            "the store has only {reach:?}"
        );

        let history: Vec<_> = self
            .model
            .events
            .iter()
            .map(|event| event.pair.clone())
            .collect();
        let keys: BTreeSet<_> = history.iter().map(|pair| &pair.key).collect();
        let ranges = keys
            .into_iter()
            .flat_map(|key| [KeyInterval::key, KeyInterval::prefix].map(|of| of(key.clone())));

        for range in ranges.chain([KeyInterval::all(), KeyInterval::interval("aa", "c")]) {
            for from in 2..self.model.compacted {
                let missed = gaps::check(&view, &history, &range, model::revision(from), 300);
                self.reached.note(match missed {
                    Missed::Nothing if self.interrupted => "quiet gap after interrupted reclaiming",
                    Missed::Nothing => "quiet gap",
                    Missed::Creations => "gap with creations",
                    Missed::Puts => "gap with single puts",
                    Missed::LastChanges => "gap with last changes",
                    Missed::Unknown => "gap with deletes that have aged out",
                });
            }
        }
        Ok(())
    }

    fn step(&mut self, step: &Step) -> Checked {
        match step {
            Step::Group(ops) => self.group(ops),
            Step::Range(request) => self.range(request),
            Step::ReadTxn(request) => self.read_txn(request),
            Step::Hash(choice) => self.hash(*choice),
            Step::Hold => {
                let published = self.store().published();
                let model = self.model.clone();
                self.held.push_back(Held {
                    published,
                    model,
                    epoch: self.epoch,
                    replaced: false,
                });
                Ok(())
            }
            Step::Release => self.release(),
            Step::Verify => self.verify(),
            Step::Work(most) => self.compact_step(*most),
            Step::Flush => {
                self.store().flush().map_err(|e| e.to_string())?;
                self.durable = self.log.len() as u64;
                Ok(())
            }
            Step::WriteBack => {
                if self.storage.write_back() {
                    self.durable = self.log.len() as u64;
                }
                Ok(())
            }
            Step::Defragment => self.store().defragment().map_err(|e| e.to_string()),
            Step::Checkpoint => self.checkpoint(),
            Step::Replace => self.replace(),
            Step::Reopen => self.reopen(),
            Step::Crash { apply_again } => self.crash(*apply_again),
        }
    }

    fn group(&mut self, ops: &[Op]) -> Checked {
        let mut entries = Vec::new();
        let mut expected = Vec::new();
        for op in ops {
            let mut op = op.clone();
            resolve::op(&mut op, &self.model);
            if self.form(&op)?.is_err() {
                continue;
            }
            let entry = Entry {
                time_unix_ms: 1000 + (self.log.len() + entries.len()) as u64,
                op,
            };
            expected.push(self.expect(&entry));
            entries.push(entry);
        }
        let outcomes = apply(self.store(), &entries)?;
        ensure!(
            outcomes == expected,
            "the responses were {outcomes:#?}, not {expected:#?}"
        );
        self.log.extend(entries.into_iter().zip(expected));
        self.after_group()
    }

    /// Returns the model's outcome of an entry.
    fn expect(&mut self, entry: &Entry) -> Outcome {
        let before = self.model.clone();
        let outcome = self.model.apply(entry);
        self.reached
            .note_entry(entry, &outcome, &before, &self.model);
        outcome
    }

    /// Validates an operation with the store's checks and the model's, which must agree.
    fn form(&mut self, op: &Op) -> Result<Result<(), EtcdError>, String> {
        let (found, expected) = match op {
            Op::Put(r) => (check::put(r), model::check_put(r)),
            Op::DeleteRange(r) => (check::delete_range(r), model::check_key(&r.key)),
            Op::Txn(r) => (check::txn(r, MAX_TXN_OPS), model::check_txn(r, MAX_TXN_OPS)),
            _ => (Ok(()), Ok(())),
        };
        ensure!(
            found == expected,
            "the check of {op:?} says {found:?}, not {expected:?}"
        );
        if let Err(error) = found {
            self.reached.refused(error);
        }
        Ok(found)
    }

    /// Checks invariants after entries were applied.
    fn after_group(&mut self) -> Checked {
        let index = self.log.len() as u64;
        let (_, before) = self.past.last().expect("there is a beginning");
        let compacting = before.compacted != self.model.compacted;
        let events = &self.model.events[before.events.len()..];

        let commits = std::mem::take(&mut *self.recorder.0.lock());
        match &commits[..] {
            [] => ensure!(
                events.is_empty() && !compacting,
                "observers were not notified"
            ),
            [commit] => {
                verify::events(commit.records.iter(), events.iter())?;
                ensure!(
                    commit.revision.get() == self.model.revision(),
                    "notified of revision {}",
                    commit.revision
                );
                self.reached.note("observer notified");
            }
            _ => return Err("observers were notified twice".to_owned()),
        }

        let view = self.store().view();
        ensure!(
            view.revision().get() == self.model.revision(),
            "the store is at {}",
            view.revision()
        );
        ensure!(
            view.applied().index == index,
            "the store has applied {:?}, not {index}",
            view.applied()
        );
        verify::compacted(&view, &self.model)?;

        self.epoch += u64::from(compacting);
        if self.durability == Durability::Synced {
            self.durable = index;
        }
        if self.past.last().is_some_and(|(last, _)| *last < index) {
            self.past.push((index, self.model.clone()));
        }
        Ok(())
    }

    fn range(&mut self, request: &RangeRequest) -> Checked {
        let mut request = request.clone();
        resolve::range(&mut request, &self.model);
        let checked = check::range(&request);
        if let Err(error) = checked {
            let expected = if request.key.is_empty() {
                EtcdError::EmptyKey
            } else {
                EtcdError::InvalidSortOption
            };
            ensure!(
                error == expected,
                "the check of {request:?} says {error:?}, not {expected:?}"
            );
            self.reached.refused(error);
            return Ok(());
        }
        ensure!(
            !request.key.is_empty() && request.sort_order < 3,
            "{request:?} passed its check"
        );
        let expected = self.model.range(&request);
        self.reached.note_range(&request, &expected, &self.model);
        verify::range(&self.store().view(), &request, &expected)
    }

    fn read_txn(&mut self, request: &TxnRequest) -> Checked {
        let mut request = request.clone();
        resolve::txn(&mut request, &self.model);
        if self.form(&Op::Txn(request.clone()))?.is_err() {
            return Ok(());
        }
        let expected = self.model.read_only_txn(&request);
        let found = refusal(self.store().view().txn(&request))?;
        ensure!(
            found == expected,
            "{request:#?} returned {found:#?}, not {expected:#?}"
        );
        Ok(())
    }

    fn hash(&self, choice: i64) -> Checked {
        verify::hash(
            &self.store().view(),
            &self.model,
            resolve::revision(choice, &self.model),
        )
    }

    fn release(&mut self) -> Checked {
        let Some(held) = self.held.pop_front() else {
            return Ok(());
        };
        self.reached
            .note_if(held.epoch < self.epoch, "held view outlived a compaction");
        verify::all(&held.published, &held.model)
            .map_err(|e| format!("a view held since an earlier step: {e}"))
    }

    pub(crate) fn verify(&mut self) -> Checked {
        self.reached.note_compacted(&self.model);
        let published = self.store().published();
        verify::all(&published, &self.model)?;
        verify::on_disk(
            &published.view,
            self.engine(),
            &self.model,
            self.store().compaction_finished(),
        )
    }

    fn compact_step(&mut self, most: usize) -> Checked {
        let store = self.store();
        let pending = self.model.compacted > store.compaction_finished().get();
        let waiting = self
            .held
            .iter()
            .any(|held| held.epoch < self.epoch && !held.replaced);

        let step = store
            .compact_step(most)
            .map_err(|e| format!("compacting: {e}"))?;
        let saved = store.index_checkpoint().map(|r| r.get());

        match step {
            CompactionStep::Idle => ensure!(!pending, "there is space left to reclaim"),
            CompactionStep::Waiting => ensure!(pending && waiting, "nothing to wait for"),
            CompactionStep::Worked { scanned, .. } => {
                ensure!(pending && !waiting, "space is reclaimed too early");
                ensure!(scanned <= most, "{scanned} records were looked at");
            }
            CompactionStep::Finished(revision) => {
                ensure!(pending && !waiting, "space is reclaimed too early");
                ensure!(
                    revision.get() <= self.model.compacted,
                    "finished {revision}"
                );
                verify::on_disk(&store.view(), self.engine(), &self.model, revision)?;
                self.reached.note("reclaiming finished");
                let newer = revision.get() < self.model.compacted;
                self.reached
                    .note_if(newer, "newer compaction before the last was finished");
            }
        }

        self.check_renewed_checkpoint(saved)?;
        self.note_compaction_step(step);
        Ok(())
    }

    /// Checks that a step of reclaiming has replaced the checkpoint only if it had to. `saved` is its revision now.
    fn check_renewed_checkpoint(&mut self, saved: Option<i64>) -> Checked {
        if saved == self.checkpoint.map(|(at, _)| at) {
            return Ok(());
        }

        let is_overtaken = self
            .checkpoint
            .is_some_and(|(at, _)| self.model.compacted > at + 1);
        ensure!(
            is_overtaken && saved == Some(self.model.revision()),
            "the checkpoint is now at {saved:?}"
        );

        self.checkpoint = Some((self.model.revision(), self.model.compacted));
        self.durable = self.log.len() as u64;
        self.reached.note("checkpoint renewed by a compaction");
        Ok(())
    }

    fn note_compaction_step(&mut self, step: CompactionStep) {
        match step {
            CompactionStep::Waiting => self.reached.note("reclaiming waited for a view"),
            CompactionStep::Worked { .. } => {
                self.reached
                    .note_if(self.interrupted, "reclaiming resumed after reopening");
                self.reached.note_if(self.working, "reclaiming in parts");
                self.working = true;
                self.interrupted = false;
            }
            CompactionStep::Finished(_) => {
                self.working = false;
                self.interrupted = false;
            }
            CompactionStep::Idle => {}
        }
    }

    fn checkpoint(&mut self) -> Checked {
        self.store()
            .checkpoint_index()
            .map_err(|e| format!("writing a checkpoint: {e}"))?;
        self.checkpoint = Some((self.model.revision(), self.model.compacted));
        // A checkpoint makes everything durable first.
        self.durable = self.log.len() as u64;
        ensure!(
            self.store().index_checkpoint().map(|r| r.get()) == Some(self.model.revision()),
            "it is not used"
        );
        Ok(())
    }

    /// Compares the index of a reopened store with one that was opened without a checkpoint.
    fn check_checkpoint(&mut self) -> Checked {
        let used = self.store().index_checkpoint().map(|r| r.get());
        let usable = self.checkpoint.map(|(at, _)| at);
        ensure!(
            used == usable,
            "the checkpoint at {used:?} was used, not the one at {usable:?}"
        );
        self.reached.note_if(
            used.is_some_and(|at| self.model.compacted > at + 1),
            "checkpoint overtaken by a compaction",
        );
        let Some(used) = used else { return Ok(()) };
        verify::same_as_without_checkpoint(&self.store().view(), self.engine())?;
        self.reached.note("opened from a checkpoint");
        self.reached.note_if(
            used < self.model.revision(),
            "opened from a checkpoint and changes after it",
        );
        let trimmed = self
            .checkpoint
            .is_some_and(|(_, compacted)| compacted < self.model.compacted);
        self.reached.note_if(
            trimmed,
            "opened from a checkpoint, trimmed by a later compaction",
        );
        Ok(())
    }

    /// Replaces the store by a copy restored from a snapshot.
    fn replace(&mut self) -> Checked {
        let Published { view, extension } = &*self.store().published();
        let mut snapshot = self
            .store()
            .replica_snapshot("test", view, extension.records())
            .map_err(|e| e.to_string())?;
        let mut bytes = Vec::new();
        while let Some(chunk) = snapshot.next_chunk(777).map_err(|e| e.to_string())? {
            bytes.extend_from_slice(&chunk);
        }
        ensure!(
            snapshot.remaining_bytes() == 0,
            "{} bytes remain at the end",
            snapshot.remaining_bytes()
        );
        drop(snapshot);

        let storage = self.storage.another();
        let engine = storage.open();
        let options = RestoreOptions::default();
        restore_with(&mut &bytes[..], &*engine, &options, |key| {
            if key.starts_with(LEASE_PREFIX) {
                RecordAction::Restore
            } else {
                RecordAction::Refuse
            }
        })
        .map_err(|e| format!("restoring: {e}"))?;

        let less = self.store().compaction_finished().get() < self.model.compacted;
        self.reached
            .note_if(less, "snapshot omitted reclaimable changes");
        self.store()
            .replace(engine.clone())
            .map_err(|e| format!("replacing: {e}"))?;
        ensure!(
            self.store().view().checksum() == view.checksum(),
            "the snapshot has lost the checksum"
        );

        self.engine = Some(engine);
        self.checkpoint = Some((self.model.revision(), self.model.compacted));
        self.replaced_storage
            .push(std::mem::replace(&mut self.storage, storage));
        self.durable = self.log.len() as u64;
        self.working = false;
        self.interrupted = false;

        let commits = std::mem::take(&mut *self.recorder.0.lock());
        let revision = stentor_proto::Revision::new(self.model.revision());
        let right = commits.len() == 1
            && commits
                .iter()
                .all(|c| c.records.is_empty() && Some(c.revision) == revision);
        ensure!(right, "observers were notified of {commits:?}");

        self.reached.note("replaced by a snapshot");
        self.reached
            .note_if(!self.held.is_empty(), "replaced while a view was held");
        for held in &mut self.held {
            held.replaced = true;
        }
        self.verify()
    }

    fn reopen(&mut self) -> Checked {
        self.close();
        self.open()?;
        self.durable = self.log.len() as u64;
        self.reached.note("reopened");
        self.check_checkpoint()?;
        self.verify()
    }

    fn crash(&mut self, apply_again: bool) -> Checked {
        self.storage.crash();
        self.close();
        self.open()?;

        let index = self.store().view().applied().index;
        let before = self.log.len() as u64;
        ensure!(
            self.durable <= index && index <= before,
            "after a crash it has {index} of {before} entries"
        );
        self.reached.note(if index < before {
            "crash lost entries"
        } else {
            "crash lost nothing"
        });

        self.past.retain(|(at, _)| *at <= index);
        let lost = self.log.split_off(index as usize);
        let (at, model) = self.past.last().expect("there is a beginning");
        ensure!(*at == index, "a crash left part of a group: {index}");
        self.model = model.clone();
        self.durable = index;

        self.check_checkpoint()?;
        let outlived = index < before && self.store().index_checkpoint().is_some();
        self.reached
            .note_if(outlived, "checkpoint outlived a crash that lost entries");
        self.verify()?;

        if apply_again {
            for (entry, outcome) in lost {
                self.apply_again(entry, outcome)?;
            }
        }
        Ok(())
    }

    fn apply_again(&mut self, entry: Entry, outcome: Outcome) -> Checked {
        let again = apply(self.store(), std::slice::from_ref(&entry))?;
        ensure!(
            again == [outcome.clone()],
            "applied again it was {again:#?}, not {outcome:#?}"
        );
        let expected = self.model.apply(&entry);
        ensure!(
            outcome == expected,
            "applied again the model says {expected:#?}, not {outcome:#?}"
        );
        self.log.push((entry, outcome));
        self.reached.note("lost entries applied again");
        self.after_group()
    }

    /// Applies the same entries in different groups to another store, and reclaims space at different times. Its
    /// responses and its content must be the same.
    pub(crate) fn twin(&self, group: usize) -> Checked {
        let storage = crate::storage::Memory::new();
        let twin =
            Store::open_with(storage.open(), Options::default()).map_err(|e| e.to_string())?;
        for chunk in self.log.chunks(group) {
            let (entries, expected): (Vec<_>, Vec<_>) = chunk.iter().cloned().unzip();
            let outcomes = apply(&twin, &entries)?;
            ensure!(
                outcomes == expected,
                "in groups of {group} the responses were {outcomes:#?}, not {expected:#?}"
            );
            twin.finish_compactions().map_err(|e| e.to_string())?;
        }
        let view = self.store().view();
        let twin = twin.published();
        for at in self.model.compacted.max(1)..=self.model.revision() {
            let hashed = Hashed::History(Revision::new(at));
            let (ours, theirs) = (
                refusal(view.hash(hashed))?,
                refusal(twin.view.hash(hashed))?,
            );
            ensure!(
                ours == theirs,
                "a store with groups of {group} has the hash {theirs:?} at {at}, not {ours:?}"
            );
        }
        verify::leases(&twin, &self.model)
    }
}

fn apply(store: &Store, entries: &[Entry]) -> Result<Vec<Outcome>, String> {
    application::apply(store, entries)
        .and_then(application::read)
        .map_err(|e| format!("applying: {e}"))
}

/// Separates refusals from errors that must not happen here.
pub(crate) fn refusal<T>(
    result: Result<T, stentor_mvcc::Error>,
) -> Result<Result<T, EtcdError>, String> {
    match result {
        Ok(response) => Ok(Ok(response)),
        Err(stentor_mvcc::Error::Refused(error)) => Ok(Err(error)),
        Err(error) => Err(format!("the store failed: {error}")),
    }
}
