//! An agent that must not miss a task, however long it is cut off from the store.
//!
//! ```text
//! cargo run -p stentor-client --example agent -- 127.0.0.1:2379
//! stentorctl put /task/17/logs rotate
//! ```

use stentor_client::{Client, KeyRange, Result, Update};

/// Reports the existing tasks, and then each new or withdrawn one.
pub(crate) async fn run(client: &Client, mut report: impl FnMut(String)) -> Result<()> {
    let mut tasks = client.follow(KeyRange::prefix("/task/17/"));
    while let Some(update) = tasks.next().await {
        match update? {
            Update::Put(task) => report(format!("start {}", task.key().escape_ascii())),
            Update::Delete(task) => report(format!("stop {}", task.key().escape_ascii())),
            // Tasks that came and went during a gap are lost; all others follow. `--history-retention` avoids that.
            Update::Gap(gap) => report(gap.to_string()),
            Update::Synced(_) => {}
        }
    }
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
#[allow(dead_code, reason = "a test includes this file for the rest of it")]
async fn main() -> Result<()> {
    let endpoints = std::env::args()
        .nth(1)
        .unwrap_or_else(|| "127.0.0.1:2379".to_owned());
    let client = Client::connect(endpoints.split(',')).await?;
    run(&client, |line| println!("{line}")).await
}
