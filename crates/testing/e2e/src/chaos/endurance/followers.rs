//! Programs that keep a copy of some keys with the client's `follow`, crash, sleep, and resume at a saved position.
//!
//! A crash drops the client and all else, except for what a program would have on its disk: the copy and the position.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use stentor_checks::history::Pairs;
use stentor_checks::log::{Log, Pair};
use stentor_checks::random::Random;
use stentor_client::{
    Client, ErrorKind, Follow, KeyRange, KeyValue, Position, Reset, Revision, Update,
};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use super::samples::Samples;
use crate::chaos::digest;
use crate::chaos::load::Shared;
use crate::chaos::testbed::{POLL_INTERVAL, TIMEOUT};
use crate::report::Report;

const CRASHES: &str = "crashes of following programs with unsaved updates";
const GAPS: &str = "gaps of following programs";
const RESETS: &str = "resets of following programs";
const EXACT_COPIES: &str = "exact copies of following programs";

/// Situations that a run must reach.
pub(super) const SITUATIONS: [&str; 4] = [CRASHES, GAPS, RESETS, EXACT_COPIES];

/// A program crashes after at most so many updates. A gap or a reset has more, so it is interrupted.
const MAX_UPDATES: u64 = 50;
const MIN_SLEEP: Duration = Duration::from_secs(2);

/// How long a program stays away after a crash.
#[derive(Clone, Copy, Debug)]
pub(super) enum Sleep {
    /// The program gets the events that it has missed.
    Brief,
    /// The events are compacted, so the program gets net changes.
    BeyondEvents,
    /// The tombstones have aged out too, so the program gets a reset.
    BeyondTombstones,
}

/// A program, with what survives its crashes.
pub(super) struct FollowingProgram {
    endpoints: Vec<String>,
    keys: Range<String>,
    sleep: Sleep,
    copy: Pairs,
    saved_position: Option<String>,
    pub(super) report: Report,
}

/// What a program loses in a crash.
struct Session {
    updates: Follow,
    /// The keys that the current reset hasn't put yet.
    stale_keys: BTreeSet<String>,
}

/// Lets a program run, crash and sleep until the round is over.
pub(super) async fn run(
    program: Arc<Mutex<FollowingProgram>>,
    shared: Arc<Shared>,
    samples: Arc<Samples>,
    mut random: Random,
) -> Result<()> {
    let mut program = program.lock().await;
    let name = program.name();
    while !shared.is_over() {
        if program.has_slept_enough(&samples)? {
            let ended = program.wake_up(&shared, &mut random).await;
            ended.context(name.clone())?;
        }
        sleep(MIN_SLEEP).await;
    }
    Ok(())
}

impl FollowingProgram {
    pub(super) fn new(
        endpoints: Vec<String>,
        keys: Range<String>,
        sleep: Sleep,
    ) -> FollowingProgram {
        FollowingProgram {
            endpoints,
            keys,
            sleep,
            copy: Pairs::new(),
            saved_position: None,
            report: Report::default(),
        }
    }

    pub(super) fn name(&self) -> String {
        format!("the following program with the sleep {:?}", self.sleep)
    }

    /// Resumes after the last write, and checks that the copy ends up with the content of the store.
    pub(super) async fn converge(&mut self, log: &Log) -> Result<()> {
        let mut session = self.resume()?;
        self.until_synced(&mut session).await?;
        check_copy(&self.copy, &self.keys, log, log.revision)
    }

    fn position(&self) -> Result<Option<Position>> {
        Ok(self.saved_position.as_deref().map(str::parse).transpose()?)
    }

    fn has_slept_enough(&self, samples: &Samples) -> Result<bool> {
        let column = match self.sleep {
            Sleep::Brief => return Ok(true),
            Sleep::BeyondEvents => "oldest_event",
            Sleep::BeyondTombstones => "oldest_tombstone",
        };
        let Some(position) = self.position()? else {
            return Ok(true);
        };

        // The first step may pass the position so narrowly that no change of these keys is lost.
        Ok(samples.steps_beyond(column, position.revision().get()) >= 2)
    }

    /// Crashes once while catching up, and once while changes arrive as they happen. Checks the copy in between.
    async fn wake_up(&mut self, shared: &Shared, random: &mut Random) -> Result<()> {
        let session = self.resume()?;
        self.crash_soon(session, random).await?;

        let mut session = self.resume()?;
        let revision = self.until_synced(&mut session).await?;
        while shared.lock().log.revision < revision {
            sleep(POLL_INTERVAL).await;
        }
        check_copy(&self.copy, &self.keys, &shared.lock().log, revision)?;
        self.report.add(EXACT_COPIES, 1);

        self.crash_soon(session, random).await
    }

    fn resume(&self) -> Result<Session> {
        let client = Client::builder(&self.endpoints)
            .credentials("root", "root's")
            .build()?;
        let range = KeyRange::interval(self.keys.start.clone(), self.keys.end.clone());
        Ok(Session {
            updates: client.follow(range).resume(self.position()?),
            stale_keys: BTreeSet::new(),
        })
    }

    async fn crash_soon(&mut self, mut session: Session, random: &mut Random) -> Result<()> {
        let mut synced_at = None;
        for _ in 0..random.between(1, MAX_UPDATES) {
            synced_at = self.apply_next(&mut session).await?;
        }
        self.report.add(CRASHES, usize::from(synced_at.is_none()));
        Ok(())
    }

    async fn until_synced(&mut self, session: &mut Session) -> Result<i64> {
        loop {
            if let Some(revision) = self.apply_next(session).await? {
                return Ok(revision);
            }
        }
    }

    /// Applies one update. Returns the revision of the copy if that is now in sync.
    async fn apply_next(&mut self, session: &mut Session) -> Result<Option<i64>> {
        let update = timeout(TIMEOUT, session.updates.next())
            .await
            .with_context(|| format!("no update for {TIMEOUT:?}"))?;

        match update.context("the updates have ended")?? {
            Update::Reset(reset) => {
                self.record_reset(&reset)?;
                self.saved_position = Some(reset.position.to_string());
                session.stale_keys = self.copy.keys().cloned().collect();
            }
            Update::Put(pair) => {
                let key = key_of(&pair)?;
                session.stale_keys.remove(key);
                self.copy.insert(key.to_owned(), digest_of(&pair));
            }
            Update::Delete(pair) => {
                self.copy.remove(key_of(&pair)?);
            }
            Update::Gap(_) => self.report.add(GAPS, 1),
            Update::Synced(position) => {
                while let Some(key) = session.stale_keys.pop_first() {
                    self.copy.remove(&key);
                }
                self.saved_position = Some(position.to_string());
                return Ok(Some(position.revision().get()));
            }
        }
        Ok(None)
    }

    /// Counts a reset. Only a compaction may cause one, since the store never changes its history.
    fn record_reset(&mut self, reset: &Reset) -> Result<()> {
        // The first start needs a reset, and so does a start after a crash during a reset.
        let saved_revision = self.position()?.map(|position| position.revision());
        if saved_revision.is_none_or(|revision| revision == Revision::ZERO) {
            return Ok(());
        }

        let cause = reset.cause.as_ref().map(|cause| cause.kind());
        ensure!(cause == Some(ErrorKind::Compacted), "a needless {reset}");
        self.report.add(RESETS, 1);
        Ok(())
    }
}

fn key_of(pair: &KeyValue) -> Result<&str> {
    pair.key_str().context("a key isn't text")
}

fn digest_of(pair: &KeyValue) -> Pair {
    let mut value = pair.value().clone();
    digest::value(&mut value);
    Pair {
        value,
        created: pair.create_revision().get(),
        modified: pair.mod_revision().get(),
        version: pair.version(),
        lease: pair.lease().map_or(0, |lease| lease.get()),
    }
}

/// Checks that a copy has exactly the pairs that its keys had at a recent revision.
fn check_copy(copy: &Pairs, keys: &Range<String>, log: &Log, revision: i64) -> Result<()> {
    // Undo the newest changes, since `Log::pairs_at` would hold up the load while it copies the whole store.
    let current = log.pairs().range(keys.clone());
    let mut expected: BTreeMap<_, _> = current.collect();
    let later = log.changes_from(revision + 1).iter();
    for change in later.rev().filter(|change| keys.contains(&change.key)) {
        match &change.before {
            Some(pair) => expected.insert(&change.key, pair),
            None => expected.remove(&change.key),
        };
    }

    for key in copy.keys().chain(expected.keys().copied()) {
        let found = copy.get(key);
        let wanted = expected.get(key).copied();
        ensure!(
            found == wanted,
            "{key:.40} is {found:?} at {revision}, but the history says {wanted:?}"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use stentor_checks::log::Published;

    use super::*;

    fn pair(modified: i64, version: u64) -> Pair {
        Pair {
            value: "1.".into(),
            created: 2,
            modified,
            version,
            lease: 0,
        }
    }

    #[test]
    fn a_copy_must_match_its_own_revision() {
        let mut log = Log::new();
        for (revision, after) in (2..).zip([Some(pair(2, 1)), Some(pair(3, 2)), None]) {
            let key = "a".to_owned();
            let change = Published {
                revision,
                key,
                after,
            };
            log.publish(revision, &[change], Duration::ZERO).unwrap();
        }

        let keys = "a".to_owned().."b".to_owned();
        for copied_at in 2..=4 {
            for revision in 2..=4 {
                let checked = check_copy(&log.pairs_at(copied_at), &keys, &log, revision);
                assert_eq!(checked.is_ok(), copied_at == revision, "{checked:?}");
            }
        }
    }
}
