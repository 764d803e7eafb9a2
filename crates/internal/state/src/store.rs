use std::ops::Deref;
use std::sync::Arc;

use stentor_mvcc::engine::Engine;
use stentor_mvcc::internal::{ResponseGuard, work};
use stentor_mvcc::{Error, LogPosition, Options};
use stentor_proto::etcdserverpb::CompactionRequest;
use stentor_proto::storagepb::{LogEntry, log_entry::Op};
use stentor_proto::{EtcdError, Revision};

use crate::apply::evaluate;
use crate::tables::ApplyGroup;
use crate::{ApplyOutcome, ApplyResponse, Caller, StateView, Tables, version};

/// Bytes after which a group is closed: those of its entries, and those that it writes. A burst of large writes then
/// doesn't hold up small ones, and small entries with large effects don't exhaust the memory.
pub const MAX_GROUP_BYTES: usize = 1 << 20;

/// A log entry for [`StateStore::apply_and_respond`], with whatever the caller needs to respond to it.
pub trait ApplyInput {
    /// Returns the entry.
    fn entry(&self) -> &LogEntry;

    /// Returns whether a caller waits for the response.
    fn is_awaited(&self) -> bool;

    /// Returns the entry's position if its group may end with it, and leave the later entries for another one.
    fn possible_end(&self) -> Option<LogPosition> {
        None
    }

    /// Receives the [running checksum](stentor_mvcc::View::checksum) after this entry. It is valid once the group is
    /// committed.
    fn set_checksum(&mut self, _checksum: u64) {}

    /// Receives the [work](stentor_mvcc::internal::work) of evaluating this entry.
    fn set_work(&mut self, _work: u64) {}
}

impl ApplyInput for &LogEntry {
    fn entry(&self) -> &LogEntry {
        self
    }

    fn is_awaited(&self) -> bool {
        true
    }
}

/// The state machine of a member, which applies log entries.
///
/// Dereferences to the underlying [`stentor_mvcc::Store`], for its maintenance: compaction, checkpoints and sizes.
/// Entries are applied one after the other. Reads use a [`StateView`] and never wait for writes. All methods can be
/// called from any thread. Methods that write or read from disk block.
pub struct StateStore {
    mvcc: Arc<stentor_mvcc::Store<Tables>>,
    /// Highest cluster version at which entries are applied.
    supported_version: u32,
}

impl Deref for StateStore {
    type Target = stentor_mvcc::Store<Tables>;

    fn deref(&self) -> &stentor_mvcc::Store<Tables> {
        &self.mvcc
    }
}

impl StateStore {
    /// Opens the store in an engine, or creates one at revision 1 if the engine is empty.
    ///
    /// # Errors
    /// Fails if the storage engine fails, if records are corrupt or contradict each other, or if a newer version has
    /// written them.
    pub fn open(engine: impl Engine, options: Options) -> Result<StateStore, Error> {
        StateStore::open_shared(Arc::new(engine), options)
    }

    /// Like [`StateStore::open`], for a shared engine.
    ///
    /// # Errors
    /// Returns the errors of [`StateStore::open`].
    pub fn open_shared(engine: Arc<dyn Engine>, options: Options) -> Result<StateStore, Error> {
        StateStore::open_supporting(engine, options, version::SUPPORTED)
    }

    /// Like [`StateStore::open_shared`], for a member that supports another cluster version than
    /// [`version::SUPPORTED`].
    ///
    /// # Errors
    /// Returns the errors of [`StateStore::open`].
    pub fn open_supporting(
        engine: Arc<dyn Engine>,
        options: Options,
        supported_version: u32,
    ) -> Result<StateStore, Error> {
        // Check the version first, since the records of a newer version may look damaged.
        version::check(version::of(&*engine)?, supported_version)?;

        Ok(StateStore {
            mvcc: Arc::new(stentor_mvcc::Store::open_with(engine, options)?),
            supported_version,
        })
    }

    /// Returns the underlying store, for example to observe its changes. Write to it only by applying entries.
    pub fn mvcc(&self) -> &Arc<stentor_mvcc::Store<Tables>> {
        &self.mvcc
    }

    /// Returns a view of the current state.
    pub fn view(&self) -> StateView {
        StateView::new(self.mvcc.published())
    }

    /// Returns a number that changes whenever the permissions or the credentials of the caller do.
    pub fn access_revision(&self, caller: &Caller) -> u64 {
        self.mvcc
            .peek(|published| published.extension.auth.access_revision(caller))
    }

    /// Returns the [cluster version](version). Faster than [`StateView::version`] of a new view.
    pub fn version(&self) -> u32 {
        self.mvcc.peek(|published| published.extension.version)
    }

    /// Returns the id of the epoch in which a revision was created, or 0 if that is unknown.
    pub fn epoch_of(&self, revision: Revision) -> u64 {
        self.mvcc.peek(|published| {
            if revision > published.view.revision() {
                return 0;
            }
            published.extension.epoch_of(revision)
        })
    }

    /// Applies log entries in order, as one group: in a single batch with a single sync (if the store is responsible
    /// for durability), published together. `last` is the position of the last entry.
    ///
    /// Entries must have been checked with [`stentor_mvcc::check`]; they are applied without further validation.
    ///
    /// # Errors
    /// Returns an error if the store can't apply entries; the group then has no visible effect. Also returns an error
    /// if the group was applied, but a response can't be read. A refused entry is an outcome, not an error.
    pub fn apply(
        &self,
        entries: &[LogEntry],
        last: LogPosition,
    ) -> Result<Vec<ApplyOutcome>, Error> {
        let outcomes = self.apply_and_respond(entries, last, |outcomes| outcomes)?;

        let mut completed = Vec::with_capacity(outcomes.len());
        for (_, outcome) in outcomes {
            completed.push(match outcome {
                Ok(response) => Ok(response.read()?),
                Err(refusal) => Err(refusal),
            });
        }
        Ok(completed)
    }

    /// Like [`StateStore::apply`], but passes each input with its outcome to `respond`, and only then calls
    /// [`Observer::responded`](stentor_mvcc::Observer::responded). `respond` must not write to the store.
    ///
    /// Key-value pairs that only the responses need are not read here, where they would delay other writes. The caller
    /// reads them later.
    ///
    /// If the group has written [`MAX_GROUP_BYTES`], it ends [as soon as it may](ApplyInput::possible_end). The remaining
    /// inputs then get no outcome.
    ///
    /// An entry that fails with [`Error::BugInRequest`] is refused with [`EtcdError::Internal`]. Otherwise it would stop
    /// all members, and again after each restart.
    ///
    /// # Errors
    /// Passes an error to `respond` if the store can't apply entries. The group then has no visible effect.
    pub fn apply_and_respond<I: ApplyInput, T>(
        &self,
        inputs: impl IntoIterator<Item = I>,
        last: LogPosition,
        respond: impl FnOnce(Result<Vec<(I, ApplyOutcome)>, Error>) -> T,
    ) -> T {
        let _responding = ResponseGuard::new(&self.mvcc);
        let mut inputs = inputs.into_iter();
        let mut outcomes = Vec::new();

        // A failed entry may have changed the group. Starting over spares all other entries the cost of a savepoint.
        loop {
            let written = self.mvcc.write(|group| {
                group.applied = last;
                self.apply_again(group, &mut outcomes)?;

                for mut input in inputs.by_ref() {
                    let end = input.possible_end();
                    match self.apply_input(group, &mut input) {
                        Ok(outcome) => outcomes.push((input, outcome)),
                        Err(error) => {
                            outcomes.push((input, Err(EtcdError::Internal)));
                            return Err(error);
                        }
                    }

                    if let Some(end) = end
                        && group.written_bytes() >= MAX_GROUP_BYTES as u64
                    {
                        group.applied = end;
                        break;
                    }
                }
                Ok(())
            });

            if !matches!(written, Err(Error::BugInRequest { .. })) {
                return respond(written.map(|()| outcomes));
            }
        }
    }

    /// Evaluates the entries of a discarded group again, except for those that have failed.
    fn apply_again(
        &self,
        group: &mut ApplyGroup<'_>,
        outcomes: &mut [(impl ApplyInput, ApplyOutcome)],
    ) -> Result<(), Error> {
        for (input, outcome) in outcomes {
            if matches!(outcome, Err(EtcdError::Internal)) {
                input.set_checksum(group.checksum());
                continue;
            }

            *outcome = match self.apply_input(group, input) {
                // It has worked before, so other members may not fail.
                Err(Error::BugInRequest { detail }) => return Err(Error::Bug { detail }),
                applied => applied?,
            };
        }
        Ok(())
    }

    /// Evaluates one entry of a group, and reports its work and the checksum after it to the input.
    #[inline]
    fn apply_input(
        &self,
        group: &mut ApplyGroup<'_>,
        input: &mut impl ApplyInput,
    ) -> Result<ApplyOutcome, Error> {
        let (outcome, work) = work::measure(|| evaluate(group, &*input));
        let outcome = outcome?;
        input.set_work(work);

        // The entry may have raised the cluster version. That version exceeds this member's only if
        // the member was downgraded meanwhile.
        version::check(group.extension.version, self.supported_version)?;

        input.set_checksum(group.checksum());
        Ok(outcome)
    }

    /// Applies one operation without a log, at the next log position. Needs no permissions.
    ///
    /// # Errors
    /// Returns the reason why the operation was refused, or an error if the store can't apply entries. If the operation
    /// was applied, but pairs of the response can't be read, it returns an error as well.
    pub fn execute(&self, op: Op) -> Result<ApplyResponse, Error> {
        let entry = LogEntry {
            time_unix_ms: self.mvcc.now(),
            by_member: true,
            op: Some(op),
            ..LogEntry::default()
        };

        let responding = ResponseGuard::new(&self.mvcc);
        let outcome = self.mvcc.write(|group| {
            group.applied.index += 1;
            evaluate(group, &&entry)
        });
        drop(responding);

        outcome??.read()
    }

    /// Compacts history without a log; see [`StateStore::execute`].
    ///
    /// # Errors
    /// Returns the errors of [`StateStore::execute`].
    pub fn compact(&self, revision: Revision) -> Result<(), Error> {
        let request = CompactionRequest {
            revision: revision.get(),
            ..CompactionRequest::default()
        };
        self.execute(Op::Compact(request)).map(drop)
    }
}
