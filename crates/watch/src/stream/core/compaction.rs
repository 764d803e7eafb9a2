//! Gathers the facts about a watcher whose cursor is below the compacted revision, and does what [`decide`] says.
//!
//! However the watcher was overtaken, it is unsynced by the time that it needs the missing history, and is decided on at
//! the start of each of its turns. Whatever needs the disk is a [`Read`](crate::engine::Read) of bounded size.

use std::mem;

use stentor_mvcc::Missed;
use stentor_mvcc::history::Archived;
use stentor_proto::{KeyInterval, Revision};

use super::Core;
use crate::catch_up::Way;
use crate::engine::{CompactedStart, HistoryView, Outbox};
use crate::history::net_changes::Page;
use crate::history::origin::Origin;
use crate::integrity::InternalError;
use crate::overtaken::{Ask, Facts, Findings, Outcome, decide};
use crate::read::{Request, Survey};
use crate::stream::{SharedStream, Stop, remote};
use crate::watcher::{Options, SyncState, WatcherKey};

/// Number of keys that a stream checks on its own thread, which takes microseconds. A survey checks more.
const FEW_KEYS: usize = 256;

/// How far an unsynced watcher has come in passing compacted revisions.
#[derive(Default)]
pub(in crate::stream) struct Overtaken {
    findings: Findings,
    is_counted: bool,
    /// Set from the beginning of a gap to its end.
    pub(super) page: Option<Box<Page>>,
    /// Revisions below this one aren't served merely because they are in memory.
    memory_from: Revision,
}

impl Core {
    /// Decides on a new watcher as far as memory allows, so that a certain cancellation directly follows the confirmation.
    pub(super) fn decide_start(
        &self,
        range: &KeyInterval,
        options: Options,
        from: Revision,
        compacted: Option<Revision>,
    ) -> Outcome {
        let is_in_history = match &self.remote {
            // A copy is incomplete until its first compaction.
            Some(remote) if !remote.is_copied(range) || compacted.is_none() => {
                return Outcome::AskSource(Ask::AsRequested);
            }
            Some(_) => remote::is_in_copy(from, compacted),
            None => Some(from) >= compacted,
        };
        if is_in_history {
            return Outcome::Events(Origin::History);
        }

        let mut facts = self.facts(&*self.hub.history.view(), range, options, from);
        if self.hub.options.compacted_start == CompactedStart::Cancel {
            facts.missed = Some(Missed::Unknown);
            facts.archived = Archived::Nothing;
        }
        decide(&facts)
    }

    /// Keeps what a watcher gets below `compacted` from depending on what happens to be cached.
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

    /// Begins the turn of an unsynced watcher. Returns where its next events are, or `None` if the turn is over.
    pub(super) fn begin_turn(
        &mut self,
        shared: &SharedStream,
        key: WatcherKey,
        out: &mut dyn Outbox,
    ) -> Result<Option<Origin>, Stop> {
        if self.is_in_gap(key) {
            self.continue_gap(key, out)?;
            return Ok(None);
        }
        let Some(facts) = self.facts_of(key)? else {
            return Ok(Some(Origin::History));
        };

        let watcher = self.watchers.existing_mut(key)?;
        let id = watcher.id;
        match decide(&facts) {
            Outcome::Skip => {
                watcher.from = facts.end;
                self.unsynced.retry_turn(key);
                self.count_survival(key, Origin::History);
            }
            Outcome::Events(Origin::History) => return Ok(Some(Origin::History)),
            Outcome::Events(origin) => {
                // Its chunks will be in memory, but previous values and large responses still have to be read there.
                self.bypass_memory(key, facts.from, Some(facts.end));
                self.count_survival(key, origin);
                return Ok(Some(origin));
            }
            Outcome::NetChanges => return Err(self.read_page(key, None)?.into()),
            Outcome::Compacted => {
                let newest = self.tip.compacted.unwrap_or_default();
                self.cancel_compacted(shared, id, facts.end.max(newest));
            }
            Outcome::Survey => {
                let range = watcher.span.range();
                return Err(self.read_survey(key, range, facts.from));
            }
            Outcome::AwaitArchive => self.unsynced.park(key, facts.archived),
            Outcome::AskSource(ask) => self.make_remote(shared, key, facts.from, facts.from, ask),
        }
        Ok(None)
    }

    /// Returns the facts about an unsynced watcher, or `None` if it isn't overtaken.
    fn facts_of(&mut self, key: WatcherKey) -> Result<Option<Facts>, InternalError> {
        let history = self.hub.history.view();
        let watcher = self.watchers.existing_mut(key)?;
        if Some(watcher.from) >= history.compacted() {
            return Ok(None);
        }

        let from = watcher.from;
        let options = watcher.options;
        let span = watcher.span.clone();
        let mut facts = self.facts(&*history, &span.range(), options, from);

        let overtaken = self.unsynced.overtaken(key);
        if let Some(overtaken) = overtaken {
            overtaken.findings.complete(&mut facts);
        }
        facts.is_in_memory = facts.missed != Some(Missed::Nothing)
            && overtaken.is_none_or(|overtaken| from >= overtaken.memory_from)
            && self.chunks.in_memory(from, Some(&span)).is_some();
        Ok(Some(facts))
    }

    /// Returns the facts that need neither the disk nor an earlier turn.
    fn facts(
        &self,
        history: &dyn HistoryView,
        range: &KeyInterval,
        options: Options,
        from: Revision,
    ) -> Facts {
        let store = history.store();
        Facts {
            options,
            from,
            end: history.compacted().unwrap_or_default(),
            floor: store.map_or(Revision::MAX, |view| view.reach().floor),
            missed: store.map_or(Some(Missed::Unknown), |view| {
                view.glance(range, from, FEW_KEYS)
            }),
            archived: self.hub.archived(),
            is_in_memory: false,
            has_source: self.remote.is_some(),
        }
    }

    /// Counts a watcher once, however many turns it takes.
    fn count_survival(&mut self, key: WatcherKey, origin: Origin) {
        let Some(overtaken) = self.unsynced.overtaken_mut(key) else {
            return;
        };
        if mem::replace(&mut overtaken.is_counted, true) {
            return;
        }

        let totals = &self.hub.totals;
        match origin {
            Origin::History => totals.survived_quiet.add(1),
            Origin::Kept { .. } | Origin::Remains => totals.survived_kept.add(1),
            Origin::Archive { .. } => totals.survived_archive.add(1),
        }
    }

    fn read_survey(&mut self, watcher: WatcherKey, range: KeyInterval, from: Revision) -> Stop {
        let overtaken = self.unsynced.overtaken(watcher);
        let begun = match overtaken.map(|overtaken| &overtaken.findings.survey) {
            Some(Some(Survey::Unfinished(gap))) => Some(gap.clone()),
            _ => None,
        };
        self.unsynced.retry_turn(watcher);
        self.chunks
            .read(Request::Survey {
                watcher,
                range,
                from,
                begun,
            })
            .into()
    }

    pub(super) fn survey_done(&mut self, key: WatcherKey, survey: Survey) {
        // The watcher may have been cancelled during the read.
        let Some(overtaken) = self.unsynced.overtaken_mut(key) else {
            return;
        };
        // The cursor must not move during a survey.
        overtaken.memory_from = survey.end();
        overtaken.findings.survey = Some(survey);

        // A way that suited history says nothing about other origins.
        self.unsynced.set_way(key, Way::Undecided);
        // A survey of many reads must not hold up the synced watchers.
        self.fairness.unsynced_first = false;
    }

    /// Forgets what was known about a watcher, because a read has found its events gone.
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
        let from = watcher.from;
        let Some(overtaken) = self.unsynced.overtaken_mut(key) else {
            return Ok(());
        };
        if let Some(page) = &overtaken.page {
            // The rest would describe another revision than the changes that were sent.
            let end = page.rest.end();
            self.cancel_compacted(shared, id, compacted.max(end));
            return Ok(());
        }

        overtaken.findings.read_failed(from, compacted);
        overtaken.memory_from = compacted;
        Ok(())
    }
}
