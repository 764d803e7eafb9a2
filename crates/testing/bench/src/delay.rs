//! Starts servers behind slow links and disks, and checks that their writes really wait for both.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use stentor_harness::process::Server;
use stentor_harness::process::delay::{DelayProgram, SlowDisks, SlowLink};
use stentor_proto::etcdserverpb::PutRequest;

use crate::database::{BenchDatabase, Frontend};
use crate::load::connection::Call;
use crate::target::{QUOTA, Target};

/// A delay of syncs that a slow machine can't be mistaken for, and that causes no election.
const OBVIOUS_DELAY: Duration = Duration::from_millis(200);

/// Servers with slow disks and a slow link.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct Delays {
    pub(crate) layout: Layout,
    pub(crate) round_trip: Duration,
    /// Added to the time of the real disk.
    pub(crate) sync: Duration,
}

/// The servers, and the place of the link. All other connections have no delay.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Layout {
    /// The link is between three members. The leader comes first.
    Cluster,
    /// Such a cluster with a log so short that a member that was down needs a snapshot.
    ShortLog,
    /// The link is between a member and its clients or relays.
    Single,
    /// Such a member with a memory budget of 512 MiB. etcd has no such setting.
    Small,
    /// The link is between a member and PostgreSQL. Only the database has a slow disk.
    Postgres,
}

impl Delays {
    pub(crate) async fn start(self, binary: &Path, is_stentor: bool) -> Result<Target> {
        let program = DelayProgram::compile()?;
        let link = SlowLink::open(&program, self.round_trip)?;
        let disks = SlowDisks::new(program)?;

        let flags: &[&str] = match self.layout {
            Layout::ShortLog => &[
                QUOTA,
                "--snapshot-count=100",
                "--snapshot-catchup-entries=100",
            ],
            Layout::Small if is_stentor => &[QUOTA, "--memory-bytes=512MiB"],
            _ => &[QUOTA],
        };

        let mut target = match self.layout {
            Layout::Cluster | Layout::ShortLog => {
                start_cluster(binary, flags, &link, &disks).await?
            }
            Layout::Single | Layout::Small => {
                let server =
                    Server::start_with(binary, flags, |server| server.wrapper = disks.wrapper())?;
                Target::of_servers(vec![server])?.behind(&link)
            }
            Layout::Postgres => {
                let database = BenchDatabase::start(binary, Frontend::Stentor)?;
                Target::of_database(database.behind(&link, &disks)?)?
            }
        };

        // A server might sync in a way that isn't intercepted, or find a way around the link.
        let put = Call::connect(target.endpoint(), "KV/Put").await?;
        for sync in [Duration::ZERO, OBVIOUS_DELAY, self.sync] {
            disks.set_delay(sync)?;
            expect_slow_put(&put, self.round_trip + sync).await?;
        }

        target.delays = Some((link, disks));
        Ok(target)
    }
}

async fn start_cluster(
    binary: &Path,
    flags: &[&str],
    link: &SlowLink,
    disks: &SlowDisks,
) -> Result<Target> {
    let mut servers = Server::new_cluster(binary, 3, flags)?;
    for server in &mut servers {
        server.wrapper = disks.wrapper();
        if let Some(peer) = &mut server.peer {
            peer.url = link.reroute(&peer.url);
            peer.cluster = link.reroute(&peer.cluster);
        }
    }
    Server::start_all(&mut servers)?;

    let mut target = Target::of_servers(servers)?;
    target.lead_first().await?;
    Ok(target)
}

async fn expect_slow_put(put: &Call, minimum: Duration) -> Result<()> {
    let request = PutRequest {
        key: "delayed".into(),
        ..Default::default()
    };
    let start = Instant::now();
    put.send::<()>(&request).await?;

    let elapsed = start.elapsed();
    ensure!(
        elapsed >= minimum,
        "the delays don't reach this server: a put took {elapsed:?}, but a sync and a round trip take {minimum:?}"
    );
    Ok(())
}
