//! Creates watchers with a start key of one megabyte.

use std::future::pending;
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use stentor_proto::etcdserverpb::WatchCreateRequest;
use tokio::time::sleep;

use super::super::super::stream;
use super::{Done, Target, Targets};
use crate::client::Client;

const TASKS: usize = 4;
/// Number of watchers per task, each on its own stream.
const WATCHERS: usize = 500;
const KEY: usize = 1_000_000;
/// Pause after a refused request.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

pub(super) async fn run(targets: Targets) -> Result<()> {
    let key = Bytes::from(vec![b'w'; KEY]);
    let attack = |target: Target, done: Done| {
        let create = WatchCreateRequest { key: key.clone(), range_end: "x".into(), ..WatchCreateRequest::default() };
        async move {
            let client = Client::lazy(&target.endpoint)?;
            let mut open = Vec::new();
            while open.len() < WATCHERS {
                match stream::open(&client, create.clone(), false).await {
                    Ok(mut stream) => {
                        // The server has processed the request once it responds, even if it refuses the watcher.
                        let _ = stream.message().await;
                        open.push(stream);
                        done.one();
                    }
                    Err(_) => sleep(RETRY_INTERVAL).await,
                }
            }
            pending().await
        }
    };
    targets.attack_leader(TASKS, attack).await
}
