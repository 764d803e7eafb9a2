//! A real cluster of three `stentor` processes. The test program `processes` has many more such tests.

use std::path::Path;

use stentor_client::{Client, KeyRange};
use stentor_harness::cluster::Cluster as _;
use stentor_harness::process::{Processes, Server};
use tokio::time::timeout;

use crate::harness::TIMEOUT;

/// Kills each member in turn, so that the leader and the member that serves the watcher are both among the victims.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watcher_misses_nothing_when_members_are_killed() {
    let mut cluster = Processes::new(Path::new(env!("CARGO_BIN_EXE_stentor")), 3, &[])
        .unwrap()
        .start()
        .unwrap();
    let client = Client::builder(cluster.servers.iter().map(Server::endpoint))
        .connect()
        .await
        .unwrap();
    let mut events = client
        .watch(KeyRange::key("k"))
        .await
        .unwrap()
        .into_events();

    for victim in cluster.members() {
        let mut written = vec![cluster.put(victim, "k", "before").await.unwrap()];
        cluster[victim].kill();
        let leader = cluster.leader(&cluster.others(victim)).await.unwrap();
        for _ in 0..10 {
            written.push(cluster.put(leader, "k", "after").await.unwrap());
        }

        for revision in written {
            let event = timeout(TIMEOUT, events.next())
                .await
                .unwrap()
                .unwrap()
                .unwrap();
            assert_eq!(event.revision().get(), revision);
        }
        cluster[victim].restart().unwrap();
    }

    cluster.converge().await.unwrap();
}
