//! Each kind of damage to each kind of file: on a single node, and on one or two members of three. All logs are truncated.
//!
//! The default is a sample. The full tier tests all cells, and checks the table of their outcomes in the documentation.

use std::collections::{BTreeMap, BTreeSet};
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
use stentor_proto::etcdserverpb::{
    CompactionRequest, DefragmentRequest, HashKvRequest, kv_client::KvClient,
};
use stentor_proto::historypb::Moment;
use stentor_proto::historypb::moment::At;
use stentor_state::StateStore;
use tokio::time::sleep;

use super::files::{self, HARMS, Harm, PARTS, Part};
use super::{
    POLL_INTERVAL, QUICK, SCRUBBED, Written, connect, failure, replace, salvage, set_aside, stentor,
};
use crate::harness::history::value_at;
use crate::harness::{TIMEOUT, quick_or_full};
use crate::preload;

const FLAGS: [&str; 3] = [QUICK[0], QUICK[1], "--history-retention=1h"];

/// Number of keys. The first ten change all the time, and each of the others fills a block of a table.
const KEYS: usize = 50;

/// The circumstances of the damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Lane {
    members: usize,
    damaged: usize,
    is_killed: bool,
}

/// The title of each table, its number of members, and how many of them are damaged.
const TABLES: [(&str, usize, usize); 3] = [
    ("One member of three", 3, 1),
    ("Two members of three", 3, 2),
    ("A single node", 1, 1),
];

/// The allowed reactions to damaged files, from the smallest to the largest. Anything else fails the test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    /// Serves all acknowledged writes without help.
    Serves,
    /// Does so after it has received a store, and votes meanwhile.
    ReplacesStore,
    /// Does so after it has moved all its files aside.
    Rejoins,
    /// Waits for a majority that doesn't come. The intact member has all keys.
    Waits,
    /// Exits, and `stentor salvage` saves the newest values of this number of keys.
    Exits(usize),
}

/// The outcomes by row, column and lane.
type Outcomes = BTreeMap<(usize, usize, Lane), Outcome>;

/// A cluster whose first members are damaged again and again. The others keep running.
struct Subject {
    lane: Lane,
    servers: Vec<Server>,
    written: Written,
    /// All acknowledged values, with their revisions.
    values: BTreeSet<(String, i64)>,
    /// A compacted revision, and the value that `k0` had then.
    archived: (i64, String),
}

/// Data directories whose files can take the place of a member's own.
struct ForeignDirectories {
    /// Empty for a cluster of one member.
    other_member: PathBuf,
    other_cluster: PathBuf,
}

impl Subject {
    async fn start(lane: Lane) -> Subject {
        let mut servers = Server::new_cluster(stentor(), lane.members, &FLAGS).unwrap();
        preload::add_to(&mut servers);
        Server::start_all(&mut servers).unwrap();

        let mut written = Written::default();
        for key in 10..KEYS {
            written.put_block(&servers[0], key).await;
        }

        for server in &mut servers {
            assert!(server.stop().await.unwrap().success());
            files::truncate_log(&server.data_dir());
        }
        Server::start_all(&mut servers).unwrap();

        let values = written.0.values().cloned().collect();
        let mut subject = Subject {
            lane,
            servers,
            written,
            values,
            archived: (0, String::new()),
        };
        subject.write().await;
        subject
    }

    async fn put(&mut self, key: usize) -> i64 {
        let revision = self.written.put(&self.servers[0], key).await;
        self.values
            .insert(self.written.0[&format!("k{key}")].clone());
        revision
    }

    /// Writes such that the archive, the tables and the log each have something that the others lack.
    async fn write(&mut self) {
        let channel = connect(&self.servers[0]);
        let due = Instant::now() + TIMEOUT;

        // A new archive may begin only after the first of these compactions.
        loop {
            let old = self.put(0).await;
            self.archived = (old, self.written.0["k0"].0.clone());
            self.put(0).await;
            let revision = self.put(1).await;
            let compaction = CompactionRequest {
                revision,
                physical: true,
            };
            let mut is_archived = KvClient::new(channel.clone())
                .compact(compaction)
                .await
                .is_ok();

            for member in 0..self.lane.members {
                is_archived &= self.read_archive(member).await.is_some();
            }
            if is_archived {
                break;
            }
            assert!(
                Instant::now() < due,
                "it keeps no history:\n{}",
                self.servers[0].log_tail()
            );
        }

        for server in &self.servers[..self.lane.damaged] {
            MaintenanceClient::new(connect(server))
                .defragment(DefragmentRequest {})
                .await
                .unwrap();
        }
        for key in 2..10 {
            self.put(key).await;
        }

        // After a linearizable read, a member has all writes.
        for server in &self.servers {
            while value_at(connect(server), "k0", None).await.is_err() {
                assert!(
                    Instant::now() < due,
                    "it doesn't catch up:\n{}",
                    server.log_tail()
                );
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    async fn read_archive(&self, member: usize) -> Option<String> {
        let at = Some(Moment {
            at: Some(At::Revision(self.archived.0)),
        });
        value_at(connect(&self.servers[member]), "k0", at)
            .await
            .ok()
    }

    /// Stops a member, adds the files that only larger or older members have, and returns a copy of its directory.
    async fn preserve(&mut self, member: usize, name: &str, store_number: u64) -> PathBuf {
        let server = &mut self.servers[member];
        assert!(
            server.stop().await.unwrap().success(),
            "{}",
            server.log_tail()
        );
        files::rename_store(&server.data_dir(), store_number);
        let engine =
            RocksDbEngine::open(files::store(&server.data_dir()), &Options::replayed()).unwrap();
        StateStore::open_shared(Arc::new(engine), Default::default())
            .unwrap()
            .mvcc()
            .checkpoint_index()
            .unwrap();
        replace(&server.path(name), &server.data_dir());
        server.path(name)
    }

    /// Tests one cell.
    async fn test(&mut self, part: Part, harm: Harm, from: &ForeignDirectories) -> Result<Outcome> {
        let damaged = 0..self.lane.damaged;
        if harm == Harm::Older || matches!(part, Part::IndexCheckpoint | Part::Present) {
            self.write().await;
            for member in damaged.clone() {
                self.preserve(member, "older", 10).await;
                files::rename_store(&self.servers[member].data_dir(), 11);
                self.servers[member].restart()?;
            }
        }

        self.write().await;
        for server in &mut self.servers[damaged.clone()] {
            if self.lane.is_killed {
                server.kill();
            } else {
                ensure!(
                    server.stop().await?.success(),
                    "it has not stopped in order"
                );
            }

            let data_dir = server.data_dir();
            replace(&server.path("intact"), &data_dir);
            match harm {
                Harm::Older => part.replace(&data_dir, &server.path("older")),
                Harm::OtherMember => part.replace(&data_dir, &from.other_member),
                Harm::OtherCluster => part.replace(&data_dir, &from.other_cluster),
                _ => part.damage(&data_dir, harm),
            }
        }

        for server in &mut self.servers[damaged.clone()] {
            server.spawn()?;
        }
        if self.lane.damaged > 1 && self.lacks_majority().await? {
            ensure!(
                Written::read(&mut self.servers[2]).await?.as_ref() == Some(&self.written),
                "keys are lost"
            );
            return Ok(Outcome::Waits);
        }

        let mut outcome = Outcome::Serves;
        for member in damaged {
            if !self.serves(member).await? {
                if self.lane.members == 1 {
                    return self.follow_advice().await;
                }
                bail!("it has ended");
            }
            outcome = outcome.max(reaction(&self.servers[member]));
        }
        if self.lane.members > 1 {
            self.put(2).await;
        }
        Ok(outcome)
    }

    /// Waits until one of two damaged members is ready, or both wait for a leader that needs one of them.
    async fn lacks_majority(&self) -> Result<bool> {
        let damaged = &self.servers[..2];
        let due = Instant::now() + TIMEOUT;
        while damaged.iter().all(|server| server.logged(READY) == 0) {
            if damaged.iter().all(|server| {
                server.logged("can't rejoin") > 0 && server.logged(r#""keeps_log":false"#) > 0
            }) {
                return Ok(true);
            }
            ensure!(Instant::now() < due, "they neither serve nor wait");
            sleep(POLL_INTERVAL).await;
        }
        Ok(false)
    }

    /// Checks every response of a member, until it has shown all of its data. Returns false if it ends before.
    async fn serves(&mut self, member: usize) -> Result<bool> {
        let due = Instant::now() + TIMEOUT;
        while let Some(found) = Written::read(&mut self.servers[member]).await? {
            ensure!(
                found == self.written,
                "it serves {found:?} instead of {:?}",
                self.written
            );

            // The archive is no backup: it may be lost, but must not be wrong.
            let old = self.read_archive(member).await;
            ensure!(
                old.iter().all(|old| *old == self.archived.1),
                "it has {old:?} instead of {:?}",
                self.archived
            );

            let revision = self.written.revision();
            let is_scrubbed = self.servers[member].logged(SCRUBBED) > 0;
            if let Some(own) = hash(&self.servers[member], revision).await
                && is_scrubbed
            {
                for other in &self.servers[self.lane.damaged..] {
                    let theirs = hash(other, revision).await;
                    ensure!(
                        theirs.is_none_or(|theirs| theirs == own),
                        "its hash is {own:?} instead of {theirs:?}"
                    );
                }
                return Ok(true);
            }

            ensure!(
                Instant::now() < due,
                "it can't read its history, but keeps running"
            );
            sleep(POLL_INTERVAL).await;
        }
        Ok(false)
    }

    /// Salvages the data of a single node that has refused to run.
    async fn follow_advice(&mut self) -> Result<Outcome> {
        let server = &mut self.servers[0];
        let advice = failure(server).await?;
        ensure!(set_aside(server).is_empty(), "it has moved its only copy");

        let report = match salvage(server, &advice) {
            Err(error) if error.to_string().contains("Restore a backup") => {
                return Ok(Outcome::Exits(0));
            }
            report => report?,
        };

        server.spawn()?;
        let found = Written::read(server)
            .await?
            .context("it doesn't run after the salvage")?;
        ensure!(
            found.0.values().all(|pair| self.values.contains(pair)),
            "it has invented some of {found:?}: {report}"
        );

        let lost: Vec<_> = self
            .written
            .0
            .iter()
            .filter(|(key, pair)| found.0.get(*key) != Some(pair))
            .collect();
        for (key, (_, revision)) in &lost {
            let is_reported = report.contains(&format!(": {key}\n"))
                || (*revision > found.revision() && report.contains("later writes are lost"))
                || (!found.0.contains_key(*key) && report.contains("revisions may be missing"));
            ensure!(is_reported, "the loss of {key} is not reported: {report}");
        }

        // This checks that no revision is used again.
        self.written.clone().put(server, 0).await;
        Ok(Outcome::Exits(KEYS - lost.len()))
    }

    /// Removes all effects of the damage, so that the next cell starts with intact members.
    fn reset(&mut self, outcome: Outcome) {
        let damaged = &mut self.servers[..self.lane.damaged];
        if self.lane.members == 1 || outcome == Outcome::Waits {
            for server in &mut *damaged {
                server.kill();
                replace(&server.data_dir(), &server.path("intact"));
            }
            return Server::start_all(damaged).unwrap();
        }
        for server in damaged {
            if reaction(server) != Outcome::Rejoins {
                server.kill();
                fs::remove_dir_all(server.data_dir()).unwrap();
                server.restart().unwrap();
            }
            for folder in &set_aside(server) {
                fs::remove_dir_all(folder).unwrap();
            }
        }
    }
}

/// Returns the hash of a member's history and its compacted revision, or `None` if the call fails.
async fn hash(server: &Server, revision: i64) -> Option<(u32, i64)> {
    let response = MaintenanceClient::new(connect(server))
        .hash_kv(HashKvRequest { revision })
        .await;
    let response = response.ok()?.into_inner();
    Some((response.hash, response.compact_revision))
}

/// Returns what a member has done in order to serve.
fn reaction(server: &Server) -> Outcome {
    match server.logged("repairing this member") {
        0 => Outcome::Serves,
        _ if server.logged("moved the damaged data") == 0 => Outcome::ReplacesStore,
        _ => Outcome::Rejoins,
    }
}

/// Returns the rows and columns to test.
fn cells(lane: Lane) -> Vec<(usize, usize)> {
    let applies = move |column: &usize| match HARMS[*column].0 {
        Harm::OtherMember => lane.members > 1,
        Harm::Unreadable => preload::WORKS,
        _ => true,
    };
    let columns = || (0..HARMS.len()).filter(applies);
    let all = (0..PARTS.len()).flat_map(|row| columns().map(move |column| (row, column)));
    // Two lanes share the rows, and each goes through the columns.
    let rows = (usize::from(lane.is_killed)..PARTS.len()).step_by(2 * lane.damaged);
    quick_or_full(
        rows.zip(columns().cycle().skip(lane.members)).collect(),
        all.collect(),
    )
}

/// Starts the cluster of a lane, and copies the data directory of its third member, if it has one.
async fn start_lane(lane: Lane, other_cluster: &Path) -> (Subject, ForeignDirectories) {
    let mut subject = Subject::start(lane).await;

    let mut foreign = ForeignDirectories {
        other_member: PathBuf::new(),
        other_cluster: other_cluster.to_path_buf(),
    };
    if lane.members > 1 {
        foreign.other_member = subject.preserve(2, "copy", 20).await;
        subject.servers[2].restart().unwrap();
    }
    (subject, foreign)
}

/// Tests the cells of a lane. Returns their outcomes, and a report of those that have failed.
async fn run(lane: Lane, other_cluster: &Path) -> (Outcomes, String) {
    let (mut subject, mut from) = start_lane(lane, other_cluster).await;
    let mut outcomes = Outcomes::new();
    let mut report = String::new();

    for (row, column) in cells(lane) {
        let part = PARTS[row].0;
        let harm = HARMS[column].0;
        let outcome = subject.test(part, harm, &from).await;
        println!("{lane:?}, {part:?}, {harm:?}: {outcome:?}");
        match outcome {
            Ok(outcome) => {
                outcomes.insert((row, column, lane), outcome);
                subject.reset(outcome);
            }
            Err(error) => {
                writeln!(
                    report,
                    "{lane:?}, {part:?}, {harm:?}: {error}\n{}\n",
                    subject.servers[0].log_tail()
                )
                .unwrap();
                (subject, from) = start_lane(lane, other_cluster).await;
            }
        }
    }
    (outcomes, report)
}

#[tokio::test]
async fn no_damage_leads_to_a_wrong_response() {
    let mut stranger = Subject::start(Lane {
        members: 1,
        damaged: 1,
        is_killed: false,
    })
    .await;
    let other_cluster = &stranger.preserve(0, "copy", 30).await;

    let mut outcomes = Outcomes::new();
    let mut report = String::new();
    std::thread::scope(|scope| {
        let lanes = [
            (1, 1, false),
            (1, 1, true),
            (3, 1, false),
            (3, 1, true),
            (3, 2, true),
        ]
        .map(|(members, damaged, is_killed)| {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            let lane = Lane {
                members,
                damaged,
                is_killed,
            };
            scope.spawn(move || runtime.block_on(run(lane, other_cluster)))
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
        let tables =
            TABLES.map(|(title, members, damaged)| table(title, members, damaged, &outcomes));
        assert_current(&path, &format!("{introduction}{}", tables.concat()));
    }
}

/// Returns the text for an outcome in a cell of the documented tables.
fn describe(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Serves => "up".to_owned(),
        Outcome::ReplacesStore => "up, new store".to_owned(),
        Outcome::Rejoins => "up, rejoins".to_owned(),
        Outcome::Waits => format!("down, {KEYS}"),
        Outcome::Exits(saved) => format!("down, {saved}"),
    }
}

fn table(title: &str, members: usize, damaged: usize, outcomes: &Outcomes) -> String {
    let head = HARMS.map(|(_, name)| name).join(" | ");
    let mut text = format!(
        "\n## {title}\n\n| file | {head} |\n|---|{}\n",
        "---|".repeat(HARMS.len())
    );

    for (row, (_, name)) in PARTS.iter().enumerate() {
        write!(text, "| {name} |").unwrap();
        for column in 0..HARMS.len() {
            let mut words = Vec::new();
            for is_killed in [false, true] {
                let lane = Lane {
                    members,
                    damaged,
                    is_killed,
                };
                if let Some(outcome) = outcomes.get(&(row, column, lane)) {
                    words.push(describe(outcome));
                }
            }
            words.dedup();

            if words.is_empty() {
                text.push_str(" - |");
            } else {
                write!(text, " {} |", words.join(" / ")).unwrap();
            }
        }
        text.push('\n');
    }
    text
}
