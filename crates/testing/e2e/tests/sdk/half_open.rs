//! The client leaves a connection that has stalled. This waits for pings in real time.

use anyhow::Result;
use stentor_harness::programs::{self, Release};

use super::process::Fixture;
use crate::common::ends::half_open;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_leave_half_open_connections_to_stentor() -> Result<()> {
    half_open(Fixture::start(programs::stentor()).await?).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_leave_half_open_connections_to_etcd() -> Result<()> {
    let Some(release) = Release::newest_or_skip() else {
        return Ok(());
    };
    half_open(Fixture::start(&release.etcd).await?).await
}
