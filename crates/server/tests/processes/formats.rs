//! Files as the releases have written them, which every later build must read. `newer` tests the opposite direction.
//!
//! `STENTOR_UPDATE_FIXTURE=1` writes the fixtures of the current version first. Never change those of a released one.

#[cfg(feature = "postgres")]
mod journal;
mod newer;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use stentor_client::{Client, Follow, KeyRange, Position, Update};
use stentor_harness::auth;
use stentor_harness::process::{Running, Server, ctl_command, free_url, to_text};
use stentor_harness::programs;
use stentor_mvcc::engine::rocksdb::{Options, RocksDbEngine};
use stentor_proto::etcdserverpb::LeaseGrantRequest;
use stentor_proto::etcdserverpb::lease_client::LeaseClient;
use stentor_state::StateStore;
use stentor_state::version::SUPPORTED;

use super::{channel, http, kv, retry, stop, unstarted};
use crate::harness::get;

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/processes/formats");
/// The retained history must not expire while the fixtures are in use.
const FLAGS: &[&str] = &[
    "--bcrypt-cost=4",
    "--history-retention=36500d",
    "--heartbeat-interval=20",
    "--election-timeout=400",
];
const LEARNER_URL: &str = "http://127.0.0.1:1";
/// The files with the positions of the client, of `stentorctl` and of the HTTP stream.
const POSITIONS: [&str; 3] = ["client.position", "ctl.position", "http.position"];
const FOLLOW: &str = "watch --prefix a/ --follow --state ctl.position";

fn should_update() -> bool {
    std::env::var_os("STENTOR_UPDATE_FIXTURE").is_some()
}

fn fixture(kind: &str, version: u32) -> PathBuf {
    Path::new(FIXTURES).join(format!("{kind}-{version}.tar.gz"))
}

/// Runs a command. Returns its output, which is an error if it has failed.
fn run(command: &mut Command) -> Result<String, String> {
    let output = command.output().unwrap();
    if output.status.success() {
        Ok(to_text(&output.stdout))
    } else {
        Err(to_text(&output.stderr))
    }
}

/// Saves the data directory of a server, the positions, and other files beside them.
fn pack(server: &Server, fixture: &Path, other_files: &[&str]) {
    let mut tar = Command::new("tar");
    tar.current_dir(server.path(""));
    tar.args(["--owner=0", "--group=0", "--exclude=LOG*", "-czf"]);
    run(tar
        .arg(fixture)
        .arg("data")
        .args(POSITIONS)
        .args(other_files))
    .unwrap();
}

/// Creates a member for the fixtures of Raft. Since their cluster has a learner, the member can't start without its port
/// for peers, and another test may hold the default port.
fn raft_member() -> Server {
    let mut server = unstarted(FLAGS);
    let listen = format!("--listen-peer-urls={}", free_url());
    server.flags.push(listen);
    server
}

/// Returns a member with the files of a fixture of Raft, without starting it.
fn unpack(fixture: &Path) -> Server {
    with_files(raft_member(), fixture)
}

fn with_files(server: Server, fixture: &Path) -> Server {
    let mut tar = Command::new("tar");
    tar.current_dir(server.path(""));
    run(tar.args(["--no-same-owner", "-xzf"]).arg(fixture)).unwrap();
    server
}

/// Returns a command of `stentorctl` for the user `root`, in the directory of the server's files.
fn ctl_for(server: &Server, line: &str) -> Command {
    let mut command = ctl_command(programs::stentorctl());
    command.current_dir(server.path(""));
    command.args(["--endpoints", &server.endpoint(), "--user=root:root's"]);
    command.args(line.split(' '));
    command
}

fn ctl(server: &Server, line: &str) -> Result<String, String> {
    run(&mut ctl_for(server, line))
}

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in: {text}");
}

/// Returns a client of `alice`, whose role may use the prefix `a/`.
fn client(server: &Server) -> Client {
    let builder = Client::builder([server.endpoint()]);
    builder.credentials("alice", "alice's").build().unwrap()
}

/// Describes the updates before the next `Synced`, and returns its position too.
async fn until_synced(mut follow: Follow) -> (Vec<String>, Position) {
    let mut updates = Vec::new();
    loop {
        updates.push(match follow.next().await.unwrap().unwrap() {
            Update::Put(pair) => format!("put {}", pair.key_str().unwrap()),
            Update::Delete(pair) => format!("delete {}", pair.key_str().unwrap()),
            Update::Gap(_) => "gap".to_owned(),
            Update::Reset(_) => "reset".to_owned(),
            Update::Synced(position) => return (updates, position),
        });
    }
}

/// Returns the response to a long poll of the prefix `a/`.
async fn poll(server: &Server, start: &str) -> String {
    let token = auth::log_in(channel(server).await, "alice").await.0;
    let request =
        format!("GET /watch?prefix=a/&wait=true&{start} HTTP/1.0\r\nAuthorization: {token}");
    http(server.port, &request)
}

/// Writes users, a lease, and the revisions 2 to 7, of which those below 5 are compacted. Saves positions at revision 3.
async fn fill(server: &Server) {
    let lease = LeaseGrantRequest {
        id: 7,
        ttl: 9_000_000_000,
    };
    LeaseClient::new(channel(server).await)
        .lease_grant(lease)
        .await
        .unwrap();
    auth::set_up(channel(server).await).await;

    ctl(server, "put a/1 archived").unwrap();
    ctl(server, "put a/gone deleted").unwrap();
    save_positions(server).await;

    for line in [
        "del a/gone",
        "put a/1 old",
        "put a/1 new",
        "put a/2 leased --lease=7",
        "compact 5 --physical",
    ] {
        ctl(server, line).unwrap();
    }
}

/// Saves positions that identify the last event, which they do only after a replay.
async fn save_positions(server: &Server) {
    let response = poll(server, "rev=2").await;
    let id = response.lines().find_map(|line| line.strip_prefix("id: "));
    fs::write(server.path("http.position"), id.unwrap()).unwrap();

    let client = client(server);
    let start = Position::from(stentor_proto::Revision::FIRST);
    let (_, position) = until_synced(client.follow(KeyRange::prefix("a/")).resume(start)).await;
    fs::write(server.path("client.position"), position.to_string()).unwrap();

    let _watch = Running::start(&mut ctl_for(server, &format!("{FOLLOW} --rev=2")));
    retry(async || {
        let saved: Position = fs::read_to_string(server.path("ctl.position"))?.parse()?;
        anyhow::ensure!(saved.revision() == position.revision());
        Ok(())
    })
    .await;
}

fn open_engine(server: &Server) -> Arc<RocksDbEngine> {
    let path = server.member_dir().join("store");
    Arc::new(RocksDbEngine::open_existing(path, &Options::replayed()).unwrap())
}

fn open_store(server: &Server) -> StateStore {
    StateStore::open_shared(open_engine(server), Default::default()).unwrap()
}

/// Writes the data directory of a killed member, its snapshot, and a directory that is prepared to restore that.
async fn write_fixture(fixture: &Path) {
    let mut server = raft_member();
    server.restart().unwrap();
    fill(&server).await;
    ctl(
        &server,
        &format!("member add learner --learner --peer-urls={LEARNER_URL}"),
    )
    .unwrap();
    stop(&mut server).await;
    open_store(&server).checkpoint_index().unwrap();

    server.restart().unwrap();
    ctl(&server, "put a/3 logged").unwrap();
    ctl(&server, "snapshot save snapshot").unwrap();
    server.kill();

    ctl(
        &server,
        "snapshot restore snapshot --bump-revision=0 --data-dir=prepared",
    )
    .unwrap();
    pack(&server, fixture, &["snapshot", "prepared"]);

    // The fixture must make a start read the checkpoint, and replay the last write from the log.
    let store = open_store(&server);
    assert_eq!(store.view().revision().get(), 7);
    assert!(store.index_checkpoint().is_some());
}

/// Checks the keys, their history, the lease and the permissions.
async fn check_content(server: &Server) {
    kv(server)
        .await
        .range(get("a/1"))
        .await
        .expect_err("authentication is enabled");
    let alice = client(server);
    alice.get("z").await.expect_err("the role lacks this key");

    for (key, value, revision) in [
        ("a/1", "new", 6),
        ("a/2", "leased", 7),
        ("a/3", "logged", 8),
    ] {
        let pair = alice.get(key).await.unwrap().unwrap();
        assert_eq!(to_text(pair.value()), value);
        assert_eq!(pair.mod_revision().get(), revision);
    }

    assert_eq!(
        ctl(server, "get --prefix a/ --rev=5").unwrap(),
        "a/1\nold\n"
    );
    assert_contains(&ctl(server, "get a/1 --rev=4").unwrap_err(), "compacted");
    assert_contains(&ctl(server, "lease timetolive 7 --keys").unwrap(), "[a/2]");
    alice.put("b", "written").await.unwrap();
}

/// Checks that each kind of follower continues from its position with these updates.
async fn check_positions(server: &Server, expected: &[&str]) {
    let saved = fs::read_to_string(server.path("client.position")).unwrap();
    let position: Position = saved.parse().unwrap();
    let client = client(server);
    let (updates, _) = until_synced(client.follow(KeyRange::prefix("a/")).resume(position)).await;
    assert_eq!(updates, expected);

    let mut kinds: Vec<_> = expected
        .iter()
        .filter_map(|update| update.split(' ').next())
        .collect();
    kinds.push("synced");

    let saved = fs::read_to_string(server.path("http.position")).unwrap();
    let response = poll(server, &format!("position={saved}")).await;
    let events = response
        .lines()
        .filter_map(|line| line.strip_prefix("event: "));
    assert_eq!(
        Vec::from_iter(events.filter(|event| *event != "checkpoint")),
        kinds
    );

    let line = format!("{FOLLOW} -- printenv STENTOR_WATCH_EVENT");
    let printed = Running::start(&mut ctl_for(server, &line)).until("synced\n");
    let events = printed
        .lines()
        .filter(|line| ["reset", "gap", "put", "delete", "synced"].contains(line));
    assert_eq!(Vec::from_iter(events), kinds);
}

/// Checks a member that has started with its archive, from which followers get the compacted changes.
async fn check_with_archive(server: &Server) {
    check_content(server).await;
    let archived = retry(async || ctl(server, "get a/1 --at=2")).await;
    assert_eq!(archived, "a/1\narchived\n");
    check_positions(
        server,
        &["delete a/gone", "put a/1", "put a/1", "put a/2", "put a/3"],
    )
    .await;
}

/// Starts a member without an archive, so that only a tombstone tells followers of the compacted delete.
async fn check_without_archive(server: &mut Server) {
    server.flags.push("--history-retention=0".to_owned());
    server.restart().unwrap();
    check_content(server).await;
    check_positions(
        server,
        &[
            "gap",
            "delete a/gone",
            "put a/1",
            "put a/1",
            "put a/2",
            "put a/3",
        ],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn directories_snapshots_and_positions_of_all_versions_can_be_used() {
    if should_update() {
        write_fixture(&fixture("raft", SUPPORTED)).await;
    }

    for version in 1..=SUPPORTED {
        let fixture = fixture("raft", version);
        check_without_archive(&mut unpack(&fixture)).await;

        let mut server = unpack(&fixture);
        assert_contains(
            &ctl(&server, "log dump --data-dir=data").unwrap(),
            r#""type":"put""#,
        );
        server.restart().unwrap();
        check_with_archive(&server).await;
        assert_contains(&ctl(&server, "member list").unwrap(), LEARNER_URL);
        assert_eq!(server.logged(newer::REBUILDING), 0);

        ctl(&server, "snapshot export snapshot exported").unwrap();
        ctl(
            &server,
            "snapshot restore snapshot --bump-revision=0 --data-dir=restored",
        )
        .unwrap();
        for directory in ["prepared", "restored"] {
            server.set_data_dir(server.path(directory));
            server.restart().unwrap();
            check_content(&server).await;
        }
    }
}
