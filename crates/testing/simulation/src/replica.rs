//! Records what a member applies, and compares it with the other members.

use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Weak};

use stentor_checks::lineages::Origin;
use stentor_checks::log::{Log, Pair, Published};
use stentor_checks::perform::pairs;
use stentor_mvcc::{Commit, Observer, Record};
use stentor_proto::etcdserverpb::RangeRequest;
use stentor_proto::{KeyInterval, Revision};
use stentor_state::{StateStore, StateView};

use crate::world::{SimulatedWorld, WorldState, now};

/// Follows the store of one process.
pub(crate) struct ReplicaChecker {
    world: SimulatedWorld,
    number: usize,
    store: Weak<StateStore>,
    /// The last applied revision.
    last: AtomicI64,
}

impl ReplicaChecker {
    /// Follows a store from its current revision, until the result is dropped.
    pub(crate) fn follow(
        world: &SimulatedWorld,
        number: usize,
        store: &Arc<StateStore>,
    ) -> Arc<ReplicaChecker> {
        let last = AtomicI64::new(store.view().revision().get());
        let checker = Arc::new(ReplicaChecker {
            world: world.clone(),
            number,
            store: Arc::downgrade(store),
            last,
        });
        store.observe(&checker);
        checker.check(WorldState::check_start);
        checker
    }

    fn check(&self, check: impl FnOnce(&mut WorldState, &StateView) -> Result<(), String>) {
        let Some(store) = self.store.upgrade() else {
            return;
        };
        let view = store.view();
        let mut state = self.world.lock();
        if state.reuses_revisions {
            return;
        }
        // Until then, the store may have revisions that no lineage has committed, and which no client may see.
        if view.awaits_lineage() {
            return;
        }
        if let Err(error) = check(&mut state, &view) {
            state.report(format!("m{}: {error}", self.number));
        }
        if let Some(compacted) = view.compacted().map(Revision::get) {
            state
                .lineages
                .of_mut(compacted)
                .compactions
                .insert(compacted);
        }
    }
}

impl Observer for ReplicaChecker {
    fn committed(&self, commit: &Commit) {
        let last = self.last.swap(commit.revision.get(), Ordering::Relaxed);
        self.check(|state, view| state.check_commit(self.number, last, commit, view));
    }
}

impl WorldState {
    /// Returns the log of a store's lineage, which may not have the store's last skip yet.
    fn log_of(&self, view: &StateView) -> &Log {
        let has_entered = |log: &&Log| {
            Revision::new(log.base)
                .is_some_and(|base| base <= view.revision() && !view.skips().contains(base))
        };
        let logs = self.lineages.logs();
        logs.iter().rfind(has_entered).unwrap_or(&logs[0])
    }

    /// Records the entries that were committed before a crash, and applied during startup.
    fn check_start(&mut self, view: &StateView) -> Result<(), String> {
        let published = self.log_of(view).revision;
        let Some(from) = Revision::new(published + 1).filter(|from| *from <= view.revision())
        else {
            return Ok(());
        };
        if view.compacted() > Some(from) {
            return self.begin_lineage(view.revision().get(), view);
        }
        let records = view
            .history(from, view.revision())
            .map_err(|error| error.to_string())?;
        let records = records
            .collect::<Result<Vec<_>, _>>()
            .map_err(|error| error.to_string())?;
        self.publish_after(published, &records, view)
    }

    fn check_commit(
        &mut self,
        host: usize,
        last: i64,
        commit: &Commit,
        view: &StateView,
    ) -> Result<(), String> {
        let revision = commit.revision.get();
        if revision < last {
            return Err(format!(
                "its revision has decreased from {last} to {revision}"
            ));
        }
        if commit.is_replacement {
            self.reached.stores_received += 1;
            self.trace_event(
                now(),
                format_args!("m{host} has received a store at {revision}"),
            );
            return Ok(());
        }

        // A lease may expire in the same group of entries that begins a lineage.
        let newest = self.log_of(view).revision.max(last + 1);
        if let Some(base) = commit.compacted
            && base.get() > newest
        {
            if let Some((Origin::Since(_), _)) = self.next_lineage {
                self.publish_before(base, commit, view)?;
            }
            self.begin_lineage(base.get(), view)?;
        }

        // Changes before a lineage were either published in their own, or never committed.
        let last = last.max(self.log_of(view).base);
        self.publish_after(last, &commit.records, view)
    }

    /// Records the changes and the skips that have taken a store from the revision `last` to that of its view.
    fn publish_after(
        &mut self,
        mut last: i64,
        records: &[Record],
        view: &StateView,
    ) -> Result<(), String> {
        let base = self.lineages.of(last).base;
        for records in records.chunk_by(|a, b| a.id.revision == b.id.revision) {
            let next = records[0].id.revision.get();
            if next <= base {
                continue;
            }

            last = self.publish_skips(last, view)?;
            if next != last + 1 {
                return Err(format!("revision {next} was applied after {last}"));
            }
            self.publish(records, view)?;
            last = next;
        }

        let last = self.publish_skips(last, view)?;
        if view.revision().get() != last {
            return Err(format!(
                "it has jumped from revision {last} to {}",
                view.revision()
            ));
        }
        Ok(())
    }

    /// Records the skips that directly follow a revision, and returns the revision to which they lead.
    fn publish_skips(&mut self, mut last: i64, view: &StateView) -> Result<i64, String> {
        let from = Revision::new(last).unwrap_or_default();
        for skip in view.epochs_from(from).skips {
            if skip.after == last {
                let log = self.lineages.of_mut(last);
                self.reached.skips += u64::from(skip.to > log.revision);
                log.skip(skip.after..skip.to, now())?;
                last = skip.to;
            }
        }
        Ok(last)
    }

    /// Records the changes that precede a new lineage in the same group of entries. Running members
    /// append to a journal until it is reopened, so nobody may have applied their last rows yet.
    fn publish_before(
        &mut self,
        base: Revision,
        commit: &Commit,
        view: &StateView,
    ) -> Result<(), String> {
        let unpublished = self.lineages.of(base.get()).revision + 1..base.get();
        for records in commit
            .records
            .chunk_by(|a, b| a.id.revision == b.id.revision)
        {
            if unpublished.contains(&records[0].id.revision.get()) {
                self.publish_skips(self.lineages.of(base.get()).revision, view)?;
                self.publish(records, view)?;
            }
        }
        Ok(())
    }

    /// Records the changes of one revision, and checks its time.
    fn publish(&mut self, records: &[Record], view: &StateView) -> Result<(), String> {
        let Some(first) = records.first() else {
            return Ok(());
        };
        let revision = first.id.revision.get();
        let time = first.time_unix_ms;

        let changes = records
            .iter()
            .map(published)
            .collect::<Result<Vec<_>, _>>()?;
        self.lineages
            .of_mut(revision)
            .publish(revision, &changes, now())?;

        let known = *self.times.entry(revision).or_insert(time);
        if known != time {
            return Err(format!(
                "revision {revision} has the time {time}, but {known} on another member"
            ));
        }

        let has_jumped = view
            .clock_jumps()
            .iter()
            .any(|jump| jump.revision == revision - 1);
        match self.times.get(&(revision - 1)) {
            Some(before) if time < *before && !has_jumped => Err(format!(
                "revision {revision} has the time {time}, which is before {before}"
            )),
            _ => Ok(()),
        }
    }

    /// Records a lineage that begins with this state.
    fn begin_lineage(&mut self, base: i64, view: &StateView) -> Result<(), String> {
        let (origin, is_stray) = self
            .next_lineage
            .take()
            .ok_or_else(|| format!("a lineage that nobody asked for begins at {base}"))?;
        let (key, range_end) = KeyInterval::all().to_wire();
        let all = view.range(&RangeRequest {
            key,
            range_end,
            revision: base,
            ..RangeRequest::default()
        });
        let pairs = pairs(&all.map_err(|error| error.to_string())?.kvs)
            .map_err(|error| error.to_string())?;
        self.trace_event(now(), format_args!("a lineage begins at revision {base}"));
        self.lineages.begin(origin, base, pairs)?;
        if !is_stray {
            self.in_use = base;
        }
        Ok(())
    }
}

fn published(record: &Record) -> Result<Published, String> {
    let pair = record.pair().map_err(|error| error.to_string())?;
    let key = String::from_utf8(pair.key.to_vec()).map_err(|error| error.to_string())?;
    let after = (!record.is_delete()).then(|| Pair::from(&pair));
    Ok(Published {
        revision: record.id.revision.get(),
        key,
        after,
    })
}
