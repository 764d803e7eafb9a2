//! Decides how to serve an *overtaken* watcher: one whose cursor is below the compacted revision, whether it is new,
//! catching up, or was stalled. It gets:
//!
//! 1. Exactly its events, if all of them are still available.
//! 2. Otherwise the net changes, if it has asked for them.
//! 3. Otherwise it is cancelled.

use stentor_mvcc::Missed;
use stentor_mvcc::history::Archived;
use stentor_proto::Revision;

use crate::history::origin::EventOrigin;
use crate::read::Survey;
use crate::watcher::WatcherOptions;

/// What is known about a watcher and its *gap*: the compacted revisions that it has yet to pass.
#[derive(Clone)]
pub(crate) struct GapFacts {
    pub(crate) options: WatcherOptions,
    /// The gap consists of the revisions `from..end`.
    pub(crate) from: Revision,
    pub(crate) end: Revision,
    /// The last break in history. Earlier revisions may belong to another lineage.
    pub(crate) oldest_known_revision: Revision,
    /// What changed in the gap; `None` until a [`Survey`] has read that from disk.
    pub(crate) missed: Option<Missed>,
    pub(crate) archived: Archived,
    /// True if the watcher was running before the compaction, and its next revision is still in memory.
    pub(crate) is_in_memory: bool,
    /// True if the store is a copy, and its source hasn't refused this gap.
    pub(crate) has_source: bool,
}

/// The next step for a watcher. After it, the stream decides again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GapDecision {
    /// The gap has no events.
    Skip,
    /// All events can still be read from this origin.
    Events(EventOrigin),
    /// Some events are lost. The watcher gets the last change of each key instead.
    NetChanges,
    /// The watcher is cancelled.
    Compacted,
    /// A [`Survey`] must first determine [`GapFacts::missed`].
    Survey,
    /// The archive may have the events soon. The watcher waits until [`GapFacts::archived`] changes.
    AwaitArchive,
    /// The source may have more history.
    AskSource(SourceQuery),
}

/// What a relay requests from its source for a watcher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SourceQuery {
    /// Events, or net changes if the watcher asked for them.
    AsRequested,
    /// Only events. If the source has compacted them, the relay serves the net changes from its own copy.
    EventsOnly,
}

/// Returns the best service that the facts allow, from the cheapest origin.
pub(crate) fn decide(facts: &GapFacts) -> GapDecision {
    // 1. The store itself. Compaction keeps the newest put of each key, but not the pair that it replaced.
    let kept_events = GapDecision::Events(EventOrigin::Kept { end: facts.end });
    let missed = match facts.missed {
        Some(Missed::Nothing) => return GapDecision::Skip,
        _ if facts.is_in_memory => return GapDecision::Events(EventOrigin::History),
        None => return GapDecision::Survey,
        Some(Missed::Creations) => return kept_events,
        Some(Missed::Puts) if !facts.options.prev_kv() => return kept_events,
        Some(missed) => missed,
    };

    // 2. The archive. If it may yet reach `from`, wait for it.
    match &facts.archived {
        // The gap spans a break in history, such as a restore. The archive would hide that from the watcher.
        _ if facts.from < facts.oldest_known_revision => {}
        Archived::Revisions(revisions) if revisions.contains(&facts.from) => {
            let end = revisions.end.min(facts.end);
            return GapDecision::Events(EventOrigin::Archive { end });
        }
        Archived::Revisions(revisions) if facts.from < revisions.start => {}
        Archived::Revisions(_) | Archived::Unknown => return GapDecision::AwaitArchive,
        Archived::Nothing => {}
    }

    // 3. The source of a relay, net changes, or cancellation.
    let gets_net_changes = facts.options.net_changes() && missed != Missed::Unknown;
    match (facts.has_source, gets_net_changes) {
        (true, true) => GapDecision::AskSource(SourceQuery::EventsOnly),
        (true, false) => GapDecision::AskSource(SourceQuery::AsRequested),
        (false, true) => GapDecision::NetChanges,
        (false, false) => GapDecision::Compacted,
    }
}

/// What earlier turns of a watcher learned about its gap.
#[derive(Default)]
pub(crate) struct GapFindings {
    pub(crate) survey: Option<Survey>,
    /// The cursor at which the relay's source also answered "compacted".
    pub(crate) refused_at: Option<Revision>,
    failures: FailedReads,
}

/// Counts the reads that failed as compacted at one cursor and compacted revision.
#[derive(Default)]
struct FailedReads {
    from: Revision,
    compacted: Revision,
    count: u8,
}

impl GapFindings {
    /// Records that a read of the events at `from` failed as compacted.
    pub(crate) fn read_failed(&mut self, from: Revision, compacted: Revision) {
        if (self.failures.from, self.failures.compacted) != (from, compacted) {
            self.failures = FailedReads {
                from,
                compacted,
                count: 0,
            };
        }

        self.failures.count = self.failures.count.saturating_add(1);
        self.survey = None;
    }

    /// Updates `facts` with the findings that still apply.
    pub(crate) fn apply_to(&self, facts: &mut GapFacts) {
        facts.has_source &= self.refused_at != Some(facts.from);

        if let Some(Survey::Finished { missed, from, end }) = self.survey
            && facts.missed.is_none()
            && facts.from < end
        {
            let surveyed = GapFacts {
                missed: Some(missed),
                end,
                ..facts.clone()
            };
            // If the cursor has advanced since the survey, the lost changes may now lie behind it. So use an outdated
            // survey only if it yields all events, and otherwise let a new survey decide.
            if from == facts.from || matches!(decide(&surveyed), GapDecision::Events(_)) {
                *facts = surveyed;
            }
        }

        // One failed read may be a race, and is simply retried. The second rules out the archive and the third the
        // store, so that the retries end.
        if self.failures.from == facts.from {
            if self.failures.count >= 2 {
                facts.archived = Archived::Nothing;
            }
            if self.failures.count >= 3 {
                facts.missed = Some(Missed::Unknown);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use stentor_proto::etcdserverpb::WatchCreateRequest;

    use super::*;

    fn revision(number: i64) -> Revision {
        Revision::new(number).unwrap()
    }

    /// Returns an ordinary watcher with the gap from 10 to before 20.
    fn having(missed: Missed) -> GapFacts {
        GapFacts {
            options: WatcherOptions::default(),
            from: revision(10),
            end: revision(20),
            oldest_known_revision: revision(2),
            missed: Some(missed),
            archived: Archived::Nothing,
            is_in_memory: false,
            has_source: false,
        }
    }

    /// Like [`having`], but the watcher has asked for previous values and for net changes.
    fn asking(missed: Missed) -> GapFacts {
        let request = WatchCreateRequest {
            prev_kv: true,
            net_changes: true,
            ..Default::default()
        };
        GapFacts {
            options: WatcherOptions::of(&request),
            ..having(missed)
        }
    }

    fn archived(start: i64, end: i64) -> Archived {
        Archived::Revisions(revision(start)..revision(end))
    }

    #[test]
    fn events_come_before_net_changes_which_only_those_get_who_ask() {
        let kept = GapDecision::Events(EventOrigin::Kept { end: revision(20) });
        for (missed, ordinary, asked) in [
            (Missed::Nothing, GapDecision::Skip, GapDecision::Skip),
            (Missed::Creations, kept, kept),
            (Missed::Puts, kept, GapDecision::NetChanges),
            (
                Missed::LastChanges,
                GapDecision::Compacted,
                GapDecision::NetChanges,
            ),
            (
                Missed::Unknown,
                GapDecision::Compacted,
                GapDecision::Compacted,
            ),
        ] {
            assert_eq!(decide(&having(missed)), ordinary, "{missed:?}");
            assert_eq!(decide(&asking(missed)), asked, "{missed:?}");
        }
    }

    #[test]
    fn the_disk_is_read_only_if_memory_does_not_help() {
        let mut facts = having(Missed::Unknown);
        facts.missed = None;
        assert_eq!(decide(&facts), GapDecision::Survey);

        facts.is_in_memory = true;
        assert_eq!(decide(&facts), GapDecision::Events(EventOrigin::History));
    }

    #[test]
    fn the_archive_serves_what_it_has_and_is_awaited_for_what_it_will_have() {
        for (archived, expected) in [
            (
                archived(10, 30),
                GapDecision::Events(EventOrigin::Archive { end: revision(20) }),
            ),
            (
                archived(5, 11),
                GapDecision::Events(EventOrigin::Archive { end: revision(11) }),
            ),
            (archived(5, 10), GapDecision::AwaitArchive),
            (archived(10, 10), GapDecision::AwaitArchive),
            (Archived::Unknown, GapDecision::AwaitArchive),
            (archived(11, 20), GapDecision::NetChanges),
        ] {
            let facts = GapFacts {
                archived,
                ..asking(Missed::LastChanges)
            };
            assert_eq!(decide(&facts), expected, "{:?}", facts.archived);
        }
    }

    #[test]
    fn the_archive_serves_only_one_lineage() {
        let mut facts = having(Missed::Unknown);
        facts.archived = archived(1, 20);
        facts.oldest_known_revision = revision(10);
        assert_eq!(
            decide(&facts),
            GapDecision::Events(EventOrigin::Archive { end: revision(20) })
        );

        facts.oldest_known_revision = revision(11);
        assert_eq!(decide(&facts), GapDecision::Compacted);
    }

    #[test]
    fn a_copy_asks_its_source_for_what_it_lacks() {
        for (mut facts, expected) in [
            (having(Missed::Nothing), GapDecision::Skip),
            (
                having(Missed::LastChanges),
                GapDecision::AskSource(SourceQuery::AsRequested),
            ),
            (
                asking(Missed::LastChanges),
                GapDecision::AskSource(SourceQuery::EventsOnly),
            ),
            (
                asking(Missed::Unknown),
                GapDecision::AskSource(SourceQuery::AsRequested),
            ),
        ] {
            facts.has_source = true;
            assert_eq!(decide(&facts), expected, "{:?}", facts.missed);
        }
    }

    fn decide_with(findings: &GapFindings, mut facts: GapFacts) -> GapDecision {
        findings.apply_to(&mut facts);
        decide(&facts)
    }

    #[test]
    fn a_survey_holds_until_its_end_but_a_loss_only_at_its_start() {
        let kept = GapDecision::Events(EventOrigin::Kept { end: revision(15) });
        for (missed, cursor, glanced, expected) in [
            (Missed::Puts, 10, None, kept),
            (Missed::Puts, 14, None, kept),
            (Missed::Puts, 15, None, GapDecision::Survey),
            (Missed::Puts, 14, Some(Missed::Nothing), GapDecision::Skip),
            (Missed::LastChanges, 10, None, GapDecision::Compacted),
            (Missed::LastChanges, 11, None, GapDecision::Survey),
        ] {
            let survey = Some(Survey::Finished {
                missed,
                from: revision(10),
                end: revision(15),
            });
            let findings = GapFindings {
                survey,
                ..GapFindings::default()
            };
            let facts = GapFacts {
                from: revision(cursor),
                missed: glanced,
                ..having(missed)
            };
            assert_eq!(
                decide_with(&findings, facts),
                expected,
                "{missed:?} at {cursor}"
            );
        }
    }

    #[test]
    fn a_source_is_asked_once_for_each_gap() {
        let facts = GapFacts {
            has_source: true,
            ..asking(Missed::LastChanges)
        };
        for (refused, expected) in [
            (10, GapDecision::NetChanges),
            (5, GapDecision::AskSource(SourceQuery::EventsOnly)),
        ] {
            let findings = GapFindings {
                refused_at: Some(revision(refused)),
                ..GapFindings::default()
            };
            assert_eq!(decide_with(&findings, facts.clone()), expected);
        }
    }

    #[test]
    fn reads_that_keep_failing_rule_out_one_way_after_another() {
        let facts = GapFacts {
            archived: archived(2, 20),
            ..asking(Missed::LastChanges)
        };
        let events = GapDecision::Events(EventOrigin::Archive { end: revision(20) });
        let mut findings = GapFindings::default();

        for (compacted, expected) in [
            (19, events),
            (20, events),
            (20, GapDecision::NetChanges),
            (20, GapDecision::Compacted),
        ] {
            findings.read_failed(facts.from, revision(compacted));
            assert_eq!(decide_with(&findings, facts.clone()), expected);
        }

        let later = GapFacts {
            from: revision(11),
            ..facts
        };
        assert_eq!(decide_with(&findings, later), events);
    }
}
