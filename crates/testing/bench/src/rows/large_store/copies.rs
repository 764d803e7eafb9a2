//! Copies of a store: its files, a new member, and a restored backup.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use stentor_harness::process::{Peer, Server, Signal, free_url};
use stentor_proto::etcdserverpb::{
    HashKvRequest, HashKvResponse, MemberAddRequest, MemberAddResponse, MemberPromoteRequest,
    MemberRemoveRequest,
};
use tempfile::TempDir;

use super::ReadMode::{Linearizable, Serializable};
use super::{LargeStore, limited, run_tool, timed};
use crate::account;
use crate::load::connection::Call;
use crate::target::Target;

/// The hash of a store's history up to a revision, which every copy of the store must have too.
#[derive(Clone, Copy)]
pub(in crate::rows) struct HistoryHash {
    pub(in crate::rows) revision: i64,
    hash: u32,
}

impl HistoryHash {
    /// Asks a member for its hash.
    pub(in crate::rows) async fn of(member: &Target, revision: i64) -> Result<HistoryHash> {
        let call = Call::connect(member.endpoint(), "Maintenance/HashKV").await?;
        let HashKvResponse { hash, .. } = limited(call.send(&HashKvRequest { revision })).await?;
        Ok(HistoryHash { revision, hash })
    }

    /// Fails unless a member has this hash.
    pub(in crate::rows) async fn check(self, member: &Target) -> Result<()> {
        let HistoryHash { revision, hash } = self;
        let found = HistoryHash::of(member, revision).await?.hash;
        ensure!(
            found == hash,
            "the hash at revision {revision} is {found}, but the original's is {hash}"
        );
        Ok(())
    }
}

/// Copies a file or a directory into `directory`, syncs the copy, and returns how long that took.
pub(in crate::rows) async fn copy_into(source: &Path, directory: &Path) -> Result<Duration> {
    let mut command = Command::new("cp");
    command
        .args(["-R", "--reflink=never"])
        .args([source, directory]);

    let copy = async {
        run_tool(&mut command).await?;
        account::sync_file_system(directory)
    };
    Ok(timed(copy).await?.1)
}

/// Runs `work` while a server is paused, so that its files don't change.
pub(in crate::rows) async fn while_paused<T>(
    server: &Server,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    server.signal(Signal::STOP)?;
    let result = work.await;
    server.signal(Signal::CONT)?;
    result
}

/// A new member of a store's cluster.
pub(in crate::rows) struct Learner {
    id: u64,
    pub(in crate::rows) target: Target,
}

impl Learner {
    /// Adds a learner to the membership, without starting its server.
    pub(in crate::rows) async fn register(store: &LargeStore) -> Result<Learner> {
        let peer = Peer::alone("new", &free_url());
        let add = MemberAddRequest {
            peer_ur_ls: vec![peer.url.clone()],
            is_learner: true,
        };
        let added: MemberAddResponse = store
            .target
            .change_members("Cluster/MemberAdd", add)
            .await?;
        let id = added.member.context("no member was added")?.id;

        let leader = store.target.server()?;
        let leader_peer = leader.peer.as_ref().context("no peer URL")?;
        let cluster = format!("{},{}", leader_peer.cluster, peer.cluster);
        let mut server = similar_server(leader)?;
        server.flags.push("--initial-cluster-state=existing".into());
        server.peer = Some(Peer { cluster, ..peer });

        let target = Target::of_servers(vec![server])?;
        Ok(Learner { id, target })
    }

    /// Returns the time until the learner, which was just started, serves all keys and at least this revision.
    pub(in crate::rows) async fn time_until_serving(
        &self,
        store: &LargeStore,
        revision: i64,
    ) -> Result<Duration> {
        let ((), took) = timed(store.serving(&self.target, revision, Serializable)).await?;
        Ok(took)
    }

    /// Checks that it has the store's history, and removes it from the cluster.
    pub(in crate::rows) async fn check_and_remove(
        self,
        store: &LargeStore,
        original: HistoryHash,
    ) -> Result<()> {
        let Learner { id, target } = self;

        // A learner computes no hashes, so it is promoted first.
        store
            .target
            .change_members::<()>("Cluster/MemberPromote", MemberPromoteRequest { id })
            .await?;
        store
            .serving(&target, original.revision, Linearizable)
            .await?;
        original.check(&target).await?;

        store
            .target
            .change_members("Cluster/MemberRemove", MemberRemoveRequest { id })
            .await
    }
}

/// Returns a server without data that has the program, the wrapper and the flags of another one.
fn similar_server(other: &Server) -> Result<Server> {
    let mut server = Server::new(&other.binary, &[])?;
    server.wrapper.clone_from(&other.wrapper);
    server.flags.clone_from(&other.flags);
    Ok(server)
}

/// A snapshot file in a directory of its own, which is deleted when this is dropped.
pub(in crate::rows) struct SavedBackup {
    directory: TempDir,
    file: String,
    pub(in crate::rows) bytes: f64,
}

impl SavedBackup {
    /// Saves a snapshot with etcdctl or stentorctl.
    pub(in crate::rows) async fn save(store: &LargeStore, ctl: &Path) -> Result<SavedBackup> {
        let directory = tempfile::tempdir()?;
        let file = directory.path().join("snapshot").display().to_string();
        store.ctl(ctl, &["snapshot", "save", &file]).await?;

        let bytes = std::fs::metadata(&file)?.len() as f64;
        Ok(SavedBackup {
            directory,
            file,
            bytes,
        })
    }

    /// Deletes the store's server, and runs `snapshot restore` of etcdutl or stentorctl for a new one, which isn't
    /// started yet. The file is read from disk. Returns how long the tool took.
    pub(in crate::rows) async fn restore(
        self,
        store: &mut LargeStore,
        tool: &Path,
        flags: &[&str],
    ) -> Result<Duration> {
        let server = similar_server(store.target.server()?)?;
        let peer = server.peer.as_ref().context("no peer URL")?;
        let mut command = Command::new(tool);
        command
            .args(["snapshot", "restore", &self.file, "--data-dir"])
            .arg(server.data_dir())
            .args(["--name", &peer.name])
            .args(["--initial-cluster", &peer.cluster])
            .args(["--initial-advertise-peer-urls", &peer.url])
            .args(flags);

        store.target.replace_first(server)?;
        account::sync_file_system(self.directory.path())?;
        account::forget(self.directory.path())?;
        Ok(timed(run_tool(&mut command)).await?.1)
    }
}
