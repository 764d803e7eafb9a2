//! Each kind of damage to each kind of file, on a single node and on one member of three, after SIGTERM and SIGKILL.
//!
//! The default is a sample with each file on both kinds of members. The full tier tests all cells, and checks the table
//! of their outcomes in the documentation.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context as _, Result, bail, ensure};
use stentor_harness::assert_current;
use stentor_harness::process::{READY, Server};
use stentor_mvcc::engine::rocksdb::{Options, RocksDbEngine};
use stentor_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use stentor_proto::etcdserverpb::{CompactionRequest, DefragmentRequest, HashKvRequest, kv_client::KvClient};
use stentor_proto::historypb::Moment;
use stentor_proto::historypb::moment::At;
use stentor_state::Store;
use tokio::time::sleep;

use super::files::{self, HARMS, Harm, PARTS, Part};
use super::{POLL_INTERVAL, QUICK, SCRUBBED, STENTOR, Written, connect, failure, replace, salvage, set_aside};
use crate::harness::{TIMEOUT, quick_or_full};
use crate::history::value_at;

const FLAGS: [&str; 3] = [QUICK[0], QUICK[1], "--history-retention=1h"];

/// The circumstances of the damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Lane {
    members: usize,
    is_killed: bool,
}

/// The allowed reactions of a member to damaged files. Anything else fails the test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// Serves all acknowledged writes without help.
    Serves,
    /// Moves its files aside, and then serves all acknowledged writes.
    Repairs,
    /// Exits, and `stentor salvage` recovers all keys.
    SalvagesAll,
    /// Exits, and `stentor salvage` recovers an earlier state.
    SalvagesPart,
    /// Exits, and `stentor salvage` says that only a backup helps.
    NeedsBackup,
}

/// The outcomes by row, column and lane.
type Outcomes = BTreeMap<(usize, usize, Lane), Outcome>;

/// A cluster whose first member is damaged again and again. The others keep running.
struct Subject {
    lane: Lane,
    servers: Vec<Server>,
    written: Written,
    /// All states of the keys since the member was last known to be intact.
    states: Vec<Written>,
    /// A compacted revision, and the value that `k0` had then.
    archived: (i64, String),
}

impl Subject {
    async fn start(lane: Lane) -> Subject {
        let servers = Server::start_cluster(Path::new(STENTOR), lane.members, &FLAGS).unwrap();
        let mut subject =
            Subject { lane, servers, written: Written::default(), states: Vec::new(), archived: (0, String::new()) };
        subject.write().await;
        subject
    }

    async fn put(&mut self, key: usize) -> i64 {
        let revision = self.written.put(&self.servers[0], key).await;
        self.states.push(self.written.clone());
        revision
    }

    /// Writes such that the archive, the tables and the log each have something that the others lack.
    async fn write(&mut self) {
        let (channel, due) = (connect(&self.servers[0]), Instant::now() + TIMEOUT);
        // A new archive may begin only after the first of these compactions.
        loop {
            let old = self.put(0).await;
            self.archived = (old, self.written.0["k0"].0.clone());
            self.put(0).await;
            let revision = self.put(1).await;
            KvClient::new(channel.clone()).compact(CompactionRequest { revision, physical: true }).await.unwrap();
            if self.read_archive().await.is_some() {
                break;
            }
            assert!(Instant::now() < due, "it keeps no history:\n{}", self.servers[0].log_tail());
        }
        MaintenanceClient::new(channel).defragment(DefragmentRequest {}).await.unwrap();
        for key in 2..10 {
            self.put(key).await;
        }
    }

    async fn read_archive(&self) -> Option<String> {
        let at = Some(Moment { at: Some(At::Revision(self.archived.0)) });
        value_at(connect(&self.servers[0]), "k0", at).await.ok()
    }

    /// Stops a member, adds the files that only larger or older members have, and returns a copy of its directory.
    async fn preserve(&mut self, member: usize, name: &str, store_number: u64) -> PathBuf {
        let server = &mut self.servers[member];
        assert!(server.stop().await.unwrap().success(), "{}", server.log_tail());
        files::rename_store(&server.data_dir(), store_number);
        let engine = RocksDbEngine::open(files::store(&server.data_dir()), &Options::replayed()).unwrap();
        Store::open_shared(Arc::new(engine), Default::default()).unwrap().mvcc().checkpoint_index().unwrap();
        replace(&server.path(name), &server.data_dir());
        server.path(name)
    }

    /// Tests one cell. `from` has the data directories of another member and of another cluster.
    async fn test(&mut self, part: Part, harm: Harm, from: &[PathBuf; 2]) -> Result<Outcome> {
        let data_dir = self.servers[0].data_dir();
        let mut older = None;
        if harm == Harm::Older || matches!(part, Part::IndexCheckpoint | Part::Present) {
            self.write().await;
            older = Some(self.preserve(0, "older", 10).await);
            files::rename_store(&data_dir, 11);
            self.servers[0].restart()?;
        }
        self.write().await;
        match self.lane.is_killed {
            true => self.servers[0].kill(),
            false => ensure!(self.servers[0].stop().await?.success(), "it has not stopped in order"),
        }
        let intact = self.servers[0].path("intact");
        replace(&intact, &data_dir);
        match harm {
            Harm::Older => part.replace(&data_dir, &older.context("there is an older copy")?),
            Harm::OtherMember => part.replace(&data_dir, &from[0]),
            Harm::OtherCluster => part.replace(&data_dir, &from[1]),
            _ => part.damage(&data_dir, harm),
        }
        self.servers[0].spawn()?;
        match self.serves().await? {
            true if set_aside(&self.servers[0]).is_empty() => Ok(Outcome::Serves),
            true => Ok(Outcome::Repairs),
            false if self.lane.members == 1 => self.follow_advice().await,
            false => bail!("it has ended"),
        }
    }

    /// Checks every answer of the member, until it has shown all of its data. Returns false if it ends before.
    async fn serves(&mut self) -> Result<bool> {
        let due = Instant::now() + TIMEOUT;
        let hash = async |server: &Server, revision| {
            let answer = MaintenanceClient::new(connect(server)).hash_kv(HashKvRequest { revision }).await;
            answer.ok().map(|answer| (answer.get_ref().hash, answer.get_ref().compact_revision))
        };
        while let Some(found) = Written::read(&mut self.servers[0]).await? {
            ensure!(found == self.written, "it serves {found:?} instead of {:?}", self.written);
            // The archive is no backup: it may be lost, but must not be wrong.
            let old = self.read_archive().await;
            ensure!(old.iter().all(|old| *old == self.archived.1), "it has {old:?} instead of {:?}", self.archived);
            let revision = self.written.revision();
            let is_scrubbed = self.servers[0].logged(SCRUBBED) > 0;
            if let Some(own) = hash(&self.servers[0], revision).await.filter(|_| is_scrubbed) {
                for other in &self.servers[1..] {
                    let theirs = hash(other, revision).await;
                    ensure!(theirs.is_none_or(|theirs| theirs == own), "its hash is {own:?} instead of {theirs:?}");
                }
                return Ok(true);
            }
            ensure!(Instant::now() < due, "it can't read its history, but keeps running");
            sleep(POLL_INTERVAL).await;
        }
        Ok(false)
    }

    /// Salvages the data of a single node that has refused to run.
    async fn follow_advice(&mut self) -> Result<Outcome> {
        let server = &mut self.servers[0];
        let advice = failure(server).await?;
        ensure!(set_aside(server).is_empty(), "it has moved its only copy");
        if let Err(error) = salvage(&advice) {
            ensure!(error.to_string().contains("backup") && advice.contains("stentor salvage"), "{error}");
            return Ok(Outcome::NeedsBackup);
        }
        server.spawn()?;
        let found = Written::read(server).await?.context("it doesn't run after the salvage")?;
        ensure!(found.0.is_empty() || self.states.contains(&found), "it has salvaged {found:?}, which never existed");
        // This checks that no revision is used again.
        self.written.clone().put(server, 0).await;
        Ok(if found == self.written { Outcome::SalvagesAll } else { Outcome::SalvagesPart })
    }

    /// Removes all effects of the damage, so that the next cell starts with an intact member.
    fn reset(&mut self, outcome: Option<Outcome>) {
        let server = &mut self.servers[0];
        if outcome != Some(Outcome::Repairs) {
            server.kill();
            fs::remove_dir_all(server.data_dir()).unwrap();
            if self.lane.members == 1 {
                replace(&server.data_dir(), &server.path("intact"));
            }
            server.spawn().unwrap();
        }
        server.wait_for_log(READY).unwrap();
        set_aside(server).iter().for_each(|folder| fs::remove_dir_all(folder).unwrap());
    }
}

/// Returns the rows and columns to test.
fn cells(lane: Lane) -> Vec<(usize, usize)> {
    let columns = || (0..HARMS.len()).filter(move |column| lane.members > 1 || HARMS[*column].0 != Harm::OtherMember);
    let all = (0..PARTS.len()).flat_map(|row| columns().map(move |column| (row, column)));
    // Two lanes share the rows, and each goes through all columns.
    let rows = (usize::from(lane.is_killed)..PARTS.len()).step_by(2);
    quick_or_full(rows.zip(columns().cycle().skip(lane.members)).collect(), all.collect())
}

/// Tests the cells of a lane. Returns their outcomes, and a report of those that have failed.
async fn run(lane: Lane, other_cluster: &Path) -> (Outcomes, String) {
    let mut subject = Subject::start(lane).await;
    let mut from = [PathBuf::new(), other_cluster.to_path_buf()];
    if lane.members > 1 {
        // The copy must have the newest writes.
        subject.written.put(&subject.servers[1], 0).await;
        subject.written.clone().is_served_by(&mut subject.servers[1]).await;
        value_at(connect(&subject.servers[1]), "k0", None).await.unwrap();
        from[0] = subject.preserve(1, "copy", 20).await;
        subject.servers[1].restart().unwrap();
    }
    let (mut outcomes, mut report) = (Outcomes::new(), String::new());
    for (row, column) in cells(lane) {
        let (part, harm) = (PARTS[row].0, HARMS[column].0);
        let outcome = subject.test(part, harm, &from).await;
        println!("{lane:?}, {part:?}, {harm:?}: {outcome:?}");
        match &outcome {
            Ok(outcome) => drop(outcomes.insert((row, column, lane), *outcome)),
            Err(error) => {
                writeln!(report, "{lane:?}, {part:?}, {harm:?}: {error}\n{}\n", subject.servers[0].log_tail()).unwrap()
            }
        }
        subject.reset(outcome.ok());
    }
    (outcomes, report)
}

#[tokio::test]
async fn no_damage_leads_to_a_wrong_answer() {
    let mut stranger = Subject::start(Lane { members: 1, is_killed: false }).await;
    let other_cluster = &stranger.preserve(0, "copy", 30).await;
    let (mut outcomes, mut report) = (Outcomes::new(), String::new());
    std::thread::scope(|scope| {
        let lanes = [(1, false), (1, true), (3, false), (3, true)].map(|(members, is_killed)| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            scope.spawn(move || runtime.block_on(run(Lane { members, is_killed }, other_cluster)))
        });
        for (more, failures) in lanes.into_iter().map(|lane| lane.join().unwrap()) {
            outcomes.extend(more);
            report += &failures;
        }
    });
    assert!(report.is_empty(), "{report}");
    if quick_or_full(false, true) {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/damage.md");
        let text = fs::read_to_string(&path).unwrap();
        let introduction = text.split("\n## ").next().unwrap();
        let tables = [("One member of three", 3), ("A single node", 1)].map(|(title, n)| table(title, n, &outcomes));
        assert_current(&path, &format!("{introduction}{}", tables.concat()));
    }
}

fn table(title: &str, members: usize, outcomes: &Outcomes) -> String {
    let word = |outcome: &Outcome| match outcome {
        Outcome::Serves => "serves",
        Outcome::Repairs => "repairs",
        Outcome::SalvagesAll => "exits: all",
        Outcome::SalvagesPart => "exits: part",
        Outcome::NeedsBackup => "exits: backup",
    };
    let head = HARMS.map(|(_, name)| name).join(" | ");
    let mut text = format!("\n## {title}\n\n| file | {head} |\n|---|{}\n", "---|".repeat(HARMS.len()));
    for (row, (_, name)) in PARTS.iter().enumerate() {
        write!(text, "| {name} |").unwrap();
        for column in 0..HARMS.len() {
            let outcome = |is_killed| outcomes.get(&(row, column, Lane { members, is_killed })).map_or("-", word);
            let mut words = vec![outcome(false), outcome(true)];
            words.dedup();
            write!(text, " {} |", words.join(" / ")).unwrap();
        }
        text.push('\n');
    }
    text
}
