//! Gathers the facts about a watcher whose cursor is below the compacted revision, and does what [`decide`] says.
//!
//! Such an *overtaken* watcher is always unsynced by the time it needs the missing history. The decision is made again
//! at the start of each of its turns. All disk access is a [`HistoryRead`](crate::engine::HistoryRead) of bounded size.

use std::mem;

use stentor_mvcc::Missed;
use stentor_mvcc::history::Archived;
use stentor_proto::{KeyInterval, Revision};

use super::Core;
use crate::catch_up::ReadStrategy;
use crate::engine::{CompactedStart, HistoryView, Outbox};
use crate::history::net_changes::NetChangesPage;
use crate::history::origin::EventOrigin;
use crate::integrity::InternalError;
use crate::overtaken::{GapDecision, GapFacts, GapFindings, SourceQuery, decide};
use crate::read::{ReadRequest, Survey, SurveyRequest};
use crate::stream::{SharedStream, Stop, remote};
use crate::watcher::{StartPosition, SyncState, WatcherKey, WatcherOptions};

/// Number of keys that a stream checks on its own thread, which takes microseconds. A wider range needs a [`Survey`].
const MAX_INLINE_KEYS: usize = 256;

/// State of an unsynced watcher whose cursor is, or was, below the compacted revision.
#[derive(Default)]
pub(in crate::stream) struct Overtaken {
    findings: GapFindings,
    /// True once the watcher was counted in the metrics; see [`Core::count_survival`].
    is_counted: bool,
    /// The current page, while the watcher is receiving net changes.
    pub(super) page: Option<Box<NetChangesPage>>,
    /// Below this revision, [`GapFacts::is_in_memory`] is false even if a chunk is cached.
    memory_from: Revision,
}

impl Core {
    /// Decides how to serve a new watcher, without reading the disk. If it is certain to be cancelled, the cancellation
    /// can then directly follow the confirmation.
    pub(super) fn decide_start(
        &self,
        range: &KeyInterval,
        options: WatcherOptions,
        from: Revision,
        compacted: Option<Revision>,
    ) -> GapDecision {
        let is_in_history = match &self.remote {
            // Only the source has keys that the relay doesn't copy. And until its first compaction, the copy is
            // incomplete.
            Some(remote) if !remote.is_copied(range) || compacted.is_none() => {
                return GapDecision::AskSource(SourceQuery::AsRequested);
            }
            Some(_) => remote::is_in_copy(from, compacted),
            None => Some(from) >= compacted,
        };
        if is_in_history {
            return GapDecision::Events(EventOrigin::History);
        }

        let mut facts = self.facts_from_memory(&*self.hub.history.view(), range, options, from);
        if self.hub.options.compacted_start == CompactedStart::Cancel {
            // Behave like etcd: ignore everything that is known about the compacted revisions.
            facts.missed = Some(Missed::Unknown);
            facts.archived = Archived::Nothing;
        }
        decide(&facts)
    }

    /// Makes [`decide`] ignore cached chunks below `compacted` for a watcher at `from`, so that its outcome doesn't
    /// depend on the state of the caches.
    pub(super) fn bypass_memory(
        &mut self,
        key: WatcherKey,
        from: Revision,
        compacted: Option<Revision>,
    ) {
        if let Some(compacted) = compacted
            && from < compacted
            && let Some(overtaken) = self.unsynced.overtaken_mut(key)
        {
            overtaken.memory_from = overtaken.memory_from.max(compacted);
        }
    }

    /// Records that the source has compacted the revision `from` too.
    pub(super) fn source_refused(&mut self, key: WatcherKey, from: Revision) {
        if let Some(overtaken) = self.unsynced.overtaken_mut(key) {
            overtaken.findings.refused_at = Some(from);
        }
    }

    /// Begins the turn of an unsynced watcher, and handles the case that compaction has overtaken it.
    ///
    /// Returns where to read its next events, or `None` if this call has used up the turn. [`Stop::Read`] means that a
    /// read must run first.
    pub(super) fn begin_turn(
        &mut self,
        shared: &SharedStream,
        key: WatcherKey,
        out: &mut dyn Outbox,
    ) -> Result<Option<EventOrigin>, Stop> {
        if self.is_in_gap(key) {
            self.continue_gap(key, out)?;
            return Ok(None);
        }
        let Some(facts) = self.facts_if_overtaken(key)? else {
            return Ok(Some(EventOrigin::History));
        };

        let watcher = self.watchers.existing_mut(key)?;
        let id = watcher.id;
        match decide(&facts) {
            GapDecision::Skip => {
                watcher.advance_to(facts.end)?;
                self.unsynced.retry_turn(key);
                self.count_survival(key, EventOrigin::History);
            }
            GapDecision::Events(EventOrigin::History) => return Ok(Some(EventOrigin::History)),
            GapDecision::Events(origin) => {
                // Chunks read from `origin` get cached. That must not switch later turns to `History`, since previous
                // values and large responses must still come from `origin`.
                self.bypass_memory(key, facts.from, Some(facts.end));
                self.count_survival(key, origin);
                return Ok(Some(origin));
            }
            GapDecision::NetChanges => return Err(self.read_page(key, None)?.into()),
            GapDecision::Compacted => {
                let newest_compacted = self.tip.compacted.unwrap_or_default();
                self.cancel_compacted(shared, id, facts.end.max(newest_compacted));
            }
            GapDecision::Survey => {
                let range = watcher.span.range();
                return Err(self.read_survey(key, range, facts.from));
            }
            GapDecision::AwaitArchive => self.unsynced.park(key, facts.archived),
            GapDecision::AskSource(query) => {
                self.make_remote(shared, key, StartPosition::at(facts.from), query)
            }
        }
        Ok(None)
    }

    /// Returns the input of [`decide`] for an unsynced watcher, or `None` if its cursor isn't below the compacted
    /// revision.
    fn facts_if_overtaken(&mut self, key: WatcherKey) -> Result<Option<GapFacts>, InternalError> {
        let history = self.hub.history.view();
        let watcher = self.watchers.existing_mut(key)?;
        if Some(watcher.from()) >= history.compacted() {
            return Ok(None);
        }

        let from = watcher.from();
        let options = watcher.options;
        let span = watcher.span.clone();
        let mut facts = self.facts_from_memory(&*history, &span.range(), options, from);

        let overtaken = self.unsynced.overtaken(key);
        if let Some(overtaken) = overtaken {
            overtaken.findings.apply_to(&mut facts);
        }

        let may_use_memory = overtaken.is_none_or(|overtaken| from >= overtaken.memory_from);
        facts.is_in_memory = facts.missed != Some(Missed::Nothing)
            && may_use_memory
            && self.held_history.in_memory(from, Some(&span)).is_some();
        Ok(Some(facts))
    }

    /// Returns the facts that are known without reading the disk, and without the [`GapFindings`] of earlier turns.
    fn facts_from_memory(
        &self,
        history: &dyn HistoryView,
        range: &KeyInterval,
        options: WatcherOptions,
        from: Revision,
    ) -> GapFacts {
        let store = history.store();
        GapFacts {
            options,
            from,
            end: history.compacted().unwrap_or_default(),
            oldest_known_revision: store
                .map_or(Revision::MAX, |view| view.reach().oldest_known_revision),
            missed: match store {
                Some(view) => view.glance(range, from, MAX_INLINE_KEYS),
                None => Some(Missed::Unknown),
            },
            archived: self.hub.archived(),
            is_in_memory: false,
            has_source: self.remote.is_some(),
        }
    }

    /// Counts a watcher in the metrics as having survived a compaction. Counts it only once, however many turns it
    /// takes.
    fn count_survival(&mut self, key: WatcherKey, origin: EventOrigin) {
        let Some(overtaken) = self.unsynced.overtaken_mut(key) else {
            return;
        };
        if mem::replace(&mut overtaken.is_counted, true) {
            return;
        }

        let totals = &self.hub.totals;
        match origin {
            EventOrigin::History => totals.survived_quiet.add(1),
            EventOrigin::Kept { .. } | EventOrigin::Remains => totals.survived_kept.add(1),
            EventOrigin::Archive { .. } => totals.survived_archive.add(1),
        }
    }

    /// Returns the read that begins or continues a survey. The watcher keeps its turn.
    fn read_survey(&mut self, watcher: WatcherKey, range: KeyInterval, from: Revision) -> Stop {
        let overtaken = self.unsynced.overtaken(watcher);
        let unfinished = match overtaken.map(|overtaken| &overtaken.findings.survey) {
            Some(Some(Survey::Unfinished(gap))) => Some(gap.clone()),
            _ => None,
        };
        let request = ReadRequest::Survey(SurveyRequest {
            watcher,
            range,
            from,
            unfinished,
        });

        self.unsynced.retry_turn(watcher);
        Stop::Read(self.held_history.read(request))
    }

    pub(super) fn survey_done(&mut self, key: WatcherKey, survey: Survey) {
        // The watcher may have been cancelled during the read.
        let Some(overtaken) = self.unsynced.overtaken_mut(key) else {
            return;
        };

        // The survey applies to the current cursor. Events from cached chunks would advance the cursor, so don't use
        // them.
        overtaken.memory_from = survey.end();
        overtaken.findings.survey = Some(survey);

        // The choice between lookup and scan was made for uncompacted history, and may not suit another origin.
        self.unsynced.set_strategy(key, ReadStrategy::Undecided);
        // A survey of many reads must not hold up the synced watchers.
        self.fairness.end_unsynced_turn();
    }

    /// Handles a read that failed as compacted: makes the watcher unsynced and discards its survey, so that its next
    /// turn decides again.
    pub(super) fn decide_again(
        &mut self,
        shared: &SharedStream,
        key: WatcherKey,
    ) -> Result<(), InternalError> {
        let compacted = self.hub.history.view().compacted().unwrap_or_default();
        if self.watchers.existing_mut(key)?.state == SyncState::Victim {
            self.fall_behind(
                key,
                self.synced.batch_from(),
                self.synced.behind_since_unix_ms(),
            )?;
        }

        let watcher = self.watchers.existing_mut(key)?;
        let id = watcher.id;
        let from = watcher.from();
        let Some(overtaken) = self.unsynced.overtaken_mut(key) else {
            return Ok(());
        };

        if let Some(page) = &overtaken.page {
            // Some net changes were sent already, and the rest would now describe a different revision. So the watcher
            // can't continue.
            let end = page.rest.end();
            self.cancel_compacted(shared, id, compacted.max(end));
            return Ok(());
        }

        overtaken.findings.read_failed(from, compacted);
        overtaken.memory_from = compacted;
        Ok(())
    }
}
