//! Runs the scenarios that every kind of cluster must pass with processes.

use std::path::Path;

use anyhow::{Context, Result};
use stentor_harness::cluster::scenarios;
use stentor_harness::process::{Processes, Server};

/// Versions before 3.5 need `--pre-vote` to keep their leader when an isolated member returns.
const FLAGS: [&str; 1] = ["--pre-vote"];

async fn writes_survive_the_loss_of_the_leader(binary: &Path) -> Result<()> {
    if !cfg!(target_os = "linux") {
        stentor_harness::skip("faults of links between processes need /proc");
        return Ok(());
    }
    let mut cluster = Processes::new(binary, 3, &FLAGS)?.with_network()?.start()?;
    scenarios::writes_survive_the_loss_of_the_leader(&mut cluster)
        .await
        .with_context(|| {
            let logs: Vec<_> = cluster.servers.iter().map(Server::log_tail).collect();
            format!("the logs of the members end with:\n{}", logs.join("\n\n"))
        })
}

with_each_server!(writes_survive_the_loss_of_the_leader);
