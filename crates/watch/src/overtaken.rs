//! Decides what a watcher from below the compacted revision gets, whether it is new, catching up, or was stalled.
//!
//! 1. Exactly its events, if they are all to be had.
//! 2. Otherwise the net changes, if it has asked for them.
//! 3. Otherwise it is cancelled.

use stentor_mvcc::Missed;
use stentor_mvcc::history::Archived;
use stentor_proto::Revision;

use crate::history::origin::Origin;
use crate::read::Survey;
use crate::watcher::Options;

/// What is known about a watcher and its *gap*: the compacted revisions that it has yet to pass.
#[derive(Clone)]
pub(crate) struct Facts {
    pub(crate) options: Options,
    /// The gap is from `from` to before `end`.
    pub(crate) from: Revision,
    pub(crate) end: Revision,
    /// The last break in history. Earlier revisions may belong to another lineage.
    pub(crate) floor: Revision,
    /// What has changed in the gap; `None` until the disk was read.
    pub(crate) missed: Option<Missed>,
    pub(crate) archived: Archived,
    /// True if the watcher was running before the compaction, and its next revision is still in memory.
    pub(crate) is_in_memory: bool,
    /// True if the store is a copy, and its source hasn't refused this gap.
    pub(crate) has_source: bool,
}

/// The next step for a watcher. After it, the stream decides again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The gap has no events.
    Skip,
    Events(Origin),
    NetChanges,
    Compacted,
    /// Undecided until [`Facts::missed`] is known.
    Survey,
    /// Undecided until [`Facts::archived`] changes.
    AwaitArchive,
    /// The source may have more history.
    AskSource(Ask),
}

/// What a copy asks of its source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ask {
    /// Whatever the watcher has asked for.
    AsRequested,
    /// Only events. If they are compacted, the copy has the net changes.
    EventsOnly,
}

/// Returns the best outcome that the facts allow, and the cheapest way to it.
pub(crate) fn decide(facts: &Facts) -> Outcome {
    let kept = Outcome::Events(Origin::Kept { end: facts.end });
    let missed = match facts.missed {
        Some(Missed::Nothing) => return Outcome::Skip,
        _ if facts.is_in_memory => return Outcome::Events(Origin::History),
        None => return Outcome::Survey,
        Some(Missed::Creations) => return kept,
        Some(Missed::Puts) if !facts.options.prev_kv() => return kept,
        Some(missed) => missed,
    };

    match &facts.archived {
        // The archive continues across a restore, but a watcher must notice it.
        _ if facts.from < facts.floor => {}
        Archived::Revisions(revisions) if revisions.contains(&facts.from) => {
            let end = revisions.end.min(facts.end);
            return Outcome::Events(Origin::Archive { end });
        }
        Archived::Revisions(revisions) if facts.from < revisions.start => {}
        Archived::Revisions(_) | Archived::Unknown => return Outcome::AwaitArchive,
        Archived::Nothing => {}
    }

    let gets_net_changes = facts.options.net_changes() && missed != Missed::Unknown;
    match (facts.has_source, gets_net_changes) {
        (true, true) => Outcome::AskSource(Ask::EventsOnly),
        (true, false) => Outcome::AskSource(Ask::AsRequested),
        (false, true) => Outcome::NetChanges,
        (false, false) => Outcome::Compacted,
    }
}

/// What the earlier turns of a watcher have found out.
#[derive(Default)]
pub(crate) struct Findings {
    pub(crate) survey: Option<Survey>,
    /// The cursor at which the source had no events either.
    pub(crate) refused_at: Option<Revision>,
    failures: Failures,
}

/// Reads that found their events gone, while neither the cursor nor the compacted revision has moved.
#[derive(Default)]
struct Failures {
    from: Revision,
    compacted: Revision,
    count: u8,
}

impl Findings {
    /// Records that a read has found the events at `from` gone.
    pub(crate) fn read_failed(&mut self, from: Revision, compacted: Revision) {
        if (self.failures.from, self.failures.compacted) != (from, compacted) {
            self.failures = Failures {
                from,
                compacted,
                count: 0,
            };
        }
        self.failures.count = self.failures.count.saturating_add(1);
        self.survey = None;
    }

    /// Adds the findings that still hold.
    pub(crate) fn complete(&self, facts: &mut Facts) {
        facts.has_source &= self.refused_at != Some(facts.from);

        if let Some(Survey::Finished { missed, from, end }) = self.survey
            && facts.missed.is_none()
            && facts.from < end
        {
            let surveyed = Facts {
                missed: Some(missed),
                end,
                ..facts.clone()
            };
            // A watcher that has moved on may have left the lost changes behind. It gets less than its events only after
            // another survey.
            if from == facts.from || matches!(decide(&surveyed), Outcome::Events(_)) {
                *facts = surveyed;
            }
        }

        // The first failure may be a race. Further ones rule out one way after the other, so that the attempts end.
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
    fn having(missed: Missed) -> Facts {
        Facts {
            options: Options::default(),
            from: revision(10),
            end: revision(20),
            floor: revision(2),
            missed: Some(missed),
            archived: Archived::Nothing,
            is_in_memory: false,
            has_source: false,
        }
    }

    /// Like [`having`], but the watcher has asked for previous values and for net changes.
    fn asking(missed: Missed) -> Facts {
        let request = WatchCreateRequest {
            prev_kv: true,
            net_changes: true,
            ..Default::default()
        };
        Facts {
            options: Options::of(&request),
            ..having(missed)
        }
    }

    fn archived(start: i64, end: i64) -> Archived {
        Archived::Revisions(revision(start)..revision(end))
    }

    #[test]
    fn events_come_before_net_changes_which_only_those_get_who_ask() {
        let kept = Outcome::Events(Origin::Kept { end: revision(20) });
        for (missed, ordinary, asked) in [
            (Missed::Nothing, Outcome::Skip, Outcome::Skip),
            (Missed::Creations, kept, kept),
            (Missed::Puts, kept, Outcome::NetChanges),
            (Missed::LastChanges, Outcome::Compacted, Outcome::NetChanges),
            (Missed::Unknown, Outcome::Compacted, Outcome::Compacted),
        ] {
            assert_eq!(decide(&having(missed)), ordinary, "{missed:?}");
            assert_eq!(decide(&asking(missed)), asked, "{missed:?}");
        }
    }

    #[test]
    fn the_disk_is_read_only_if_memory_does_not_help() {
        let mut facts = having(Missed::Unknown);
        facts.missed = None;
        assert_eq!(decide(&facts), Outcome::Survey);

        facts.is_in_memory = true;
        assert_eq!(decide(&facts), Outcome::Events(Origin::History));
    }

    #[test]
    fn the_archive_serves_what_it_has_and_is_awaited_for_what_it_will_have() {
        for (archived, expected) in [
            (
                archived(10, 30),
                Outcome::Events(Origin::Archive { end: revision(20) }),
            ),
            (
                archived(5, 11),
                Outcome::Events(Origin::Archive { end: revision(11) }),
            ),
            (archived(5, 10), Outcome::AwaitArchive),
            (archived(10, 10), Outcome::AwaitArchive),
            (Archived::Unknown, Outcome::AwaitArchive),
            (archived(11, 20), Outcome::NetChanges),
        ] {
            let facts = Facts {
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
        facts.floor = revision(10);
        assert_eq!(
            decide(&facts),
            Outcome::Events(Origin::Archive { end: revision(20) })
        );

        facts.floor = revision(11);
        assert_eq!(decide(&facts), Outcome::Compacted);
    }

    #[test]
    fn a_copy_asks_its_source_for_what_it_lacks() {
        for (mut facts, expected) in [
            (having(Missed::Nothing), Outcome::Skip),
            (
                having(Missed::LastChanges),
                Outcome::AskSource(Ask::AsRequested),
            ),
            (
                asking(Missed::LastChanges),
                Outcome::AskSource(Ask::EventsOnly),
            ),
            (
                asking(Missed::Unknown),
                Outcome::AskSource(Ask::AsRequested),
            ),
        ] {
            facts.has_source = true;
            assert_eq!(decide(&facts), expected, "{:?}", facts.missed);
        }
    }

    fn decide_with(findings: &Findings, mut facts: Facts) -> Outcome {
        findings.complete(&mut facts);
        decide(&facts)
    }

    #[test]
    fn a_survey_holds_until_its_end_but_a_loss_only_at_its_start() {
        let kept = Outcome::Events(Origin::Kept { end: revision(15) });
        for (missed, cursor, glanced, expected) in [
            (Missed::Puts, 10, None, kept),
            (Missed::Puts, 14, None, kept),
            (Missed::Puts, 15, None, Outcome::Survey),
            (Missed::Puts, 14, Some(Missed::Nothing), Outcome::Skip),
            (Missed::LastChanges, 10, None, Outcome::Compacted),
            (Missed::LastChanges, 11, None, Outcome::Survey),
        ] {
            let survey = Some(Survey::Finished {
                missed,
                from: revision(10),
                end: revision(15),
            });
            let findings = Findings {
                survey,
                ..Findings::default()
            };
            let facts = Facts {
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
        let facts = Facts {
            has_source: true,
            ..asking(Missed::LastChanges)
        };
        for (refused, expected) in [
            (10, Outcome::NetChanges),
            (5, Outcome::AskSource(Ask::EventsOnly)),
        ] {
            let findings = Findings {
                refused_at: Some(revision(refused)),
                ..Findings::default()
            };
            assert_eq!(decide_with(&findings, facts.clone()), expected);
        }
    }

    #[test]
    fn reads_that_keep_failing_rule_out_one_way_after_another() {
        let facts = Facts {
            archived: archived(2, 20),
            ..asking(Missed::LastChanges)
        };
        let events = Outcome::Events(Origin::Archive { end: revision(20) });
        let mut findings = Findings::default();

        for (compacted, expected) in [
            (19, events),
            (20, events),
            (20, Outcome::NetChanges),
            (20, Outcome::Compacted),
        ] {
            findings.read_failed(facts.from, revision(compacted));
            assert_eq!(decide_with(&findings, facts.clone()), expected);
        }

        let later = Facts {
            from: revision(11),
            ..facts
        };
        assert_eq!(decide_with(&findings, later), events);
    }
}
