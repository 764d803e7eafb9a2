//! The logs of all lineages of a run.
//!
//! Each lineage must begin above every revision of the earlier ones, so a revision identifies its lineage. One that
//! breaks this rule is refused when it begins, or collides with the changes that an earlier one has published.

use crate::history::Pairs;
use crate::log::Log;

/// The data with which a lineage must begin.
#[derive(Clone, Copy, Debug)]
pub enum Origin {
    /// The state at this revision, as in a backup.
    At(i64),
    /// The state at this revision or a later one, as in a journal that has lost commits.
    Since(i64),
    /// The state at this revision, with later changes that may never have been committed, as in the log of a member.
    Beyond(i64),
}

/// The logs of all lineages, numbered in the order of their beginnings.
#[derive(Debug)]
pub struct Lineages(Vec<Log>);

impl Default for Lineages {
    fn default() -> Lineages {
        Lineages(vec![Log::new()])
    }
}

impl From<Log> for Lineages {
    fn from(first: Log) -> Lineages {
        Lineages(vec![first])
    }
}

impl Lineages {
    /// The logs. There is at least one.
    pub fn logs(&self) -> &[Log] {
        &self.0
    }

    /// Returns the log of the lineage that has begun last.
    pub fn newest(&self) -> &Log {
        &self.0[self.0.len() - 1]
    }

    /// Returns the number of the lineage that has a revision, or would have it if it continued.
    pub fn number(&self, revision: i64) -> usize {
        // A lineage that outlives a mistaken fork may skip above the revisions of that fork.
        let last_jump = |number: &usize| {
            let log = &self.0[*number];
            let targets = log.skips.iter().map(|skip| skip.end).chain([log.base]);
            targets.filter(|target| *target <= revision).max()
        };
        let begun = (0..self.0.len()).filter(|number| last_jump(number).is_some());
        begun.max_by_key(last_jump).unwrap_or_default()
    }

    /// Returns the log of [that lineage](Lineages::number).
    pub fn of(&self, revision: i64) -> &Log {
        &self.0[self.number(revision)]
    }

    /// Like [`Lineages::of`], for changing the log.
    pub fn of_mut(&mut self, revision: i64) -> &mut Log {
        let number = self.number(revision);
        &mut self.0[number]
    }

    /// Begins a lineage that has these pairs at the revision `base`, and no history before it.
    ///
    /// # Errors
    /// An earlier lineage has reached `base`, or the pairs don't come from `origin`.
    pub fn begin(&mut self, origin: Origin, base: i64, pairs: Pairs) -> Result<(), String> {
        let newest = self.of(i64::MAX).revision;
        if base <= newest {
            return Err(format!(
                "a lineage begins at revision {base}, but an earlier one has reached {newest}"
            ));
        }
        let is_right = self.is_from(origin, &pairs);
        let mut log = Log::with_pairs(base, pairs);
        log.compactions.insert(base);
        self.0.push(log);
        if is_right {
            Ok(())
        } else {
            Err(format!(
                "the lineage at revision {base} lacks the data of {origin:?}"
            ))
        }
    }

    fn is_from(&self, origin: Origin, pairs: &Pairs) -> bool {
        let (Origin::At(revision) | Origin::Since(revision) | Origin::Beyond(revision)) = origin;
        let log = self.of(revision);
        let mut state = log.pairs_at(revision);
        match origin {
            Origin::At(_) => state == *pairs,
            Origin::Since(_) => {
                let is_first = state == *pairs;
                is_first
                    || log
                        .revisions()
                        .filter(|later| *later > revision)
                        .any(|later| {
                            log.at(later)
                                .iter()
                                .for_each(|change| change.apply(&mut state));
                            state == *pairs
                        })
            }
            Origin::Beyond(_) => pairs
                .iter()
                .all(|(key, pair)| pair.modified > revision || state.get(key) == Some(pair)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::history::{ClientRequest, ClientResponse, History};
    use crate::log::tests::{log, put};

    #[test]
    fn a_lineage_must_begin_above_all_earlier_ones() {
        let mut lineages = Lineages::from(log());
        assert!(lineages.begin(Origin::At(3), 4, log().pairs_at(3)).is_err());
        assert_eq!(
            lineages.begin(Origin::At(3), 100, log().pairs_at(3)),
            Ok(())
        );
        assert!(
            lineages
                .begin(Origin::At(2), 99, log().pairs_at(2))
                .is_err()
        );
        assert_eq!(
            [0, 99, 100, 101].map(|revision| lineages.number(revision)),
            [0, 0, 1, 1]
        );
    }

    #[test]
    fn a_lineage_must_begin_with_the_data_of_its_origin() {
        let is_valid = |origin, at| {
            Lineages::from(log())
                .begin(origin, 100, log().pairs_at(at))
                .is_ok()
        };
        assert_eq!(
            [2, 3, 4].map(|at| is_valid(Origin::At(3), at)),
            [false, true, false]
        );
        assert_eq!(
            [2, 3, 4].map(|at| is_valid(Origin::Since(3), at)),
            [false, true, true]
        );
        assert_eq!(
            [2, 3, 4].map(|at| is_valid(Origin::Beyond(3), at)),
            [false, true, true]
        );
    }

    #[test]
    fn a_write_takes_effect_in_one_lineage_only() {
        let mut history = History::default();
        let at = history.record_request(
            "w".to_owned(),
            ClientRequest::Put {
                key: "a".to_owned(),
                value: "0.".into(),
                lease: 0,
            },
        );
        history.record_response(at, 2, ClientResponse::Done);
        let mut lineages = Lineages::default();
        lineages
            .of_mut(2)
            .publish(2, &[put(2, "a", "0.", 2, 1)], Duration::ZERO)
            .unwrap();
        lineages.begin(Origin::At(1), 100, Pairs::new()).unwrap();
        assert_eq!(history.check_lineages(lineages.logs()).wrong, [""; 0]);
        lineages
            .of_mut(101)
            .publish(101, &[put(101, "a", "0.", 101, 1)], Duration::ZERO)
            .unwrap();
        assert_eq!(history.check_lineages(lineages.logs()).wrong.len(), 1);
    }
}
