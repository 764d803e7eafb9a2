//! An agent that must not miss a task, however long it is cut off from the store, and whenever it is killed.
//!
//! ```text
//! cargo run -p stentor-client --example agent -- 127.0.0.1:2379 state
//! stentorctl put /task/17/logs rotate
//! ```
//!
//! A running task is a file in `state/tasks`. To survive power failures too, sync those before saving the position.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use stentor_client::{Client, KeyRange, KeyValue, Position, Update};

const PREFIX: &str = "/task/17/";

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Keeps the tasks in a directory equal to those in the store.
pub(crate) async fn run(client: &Client, dir: &Path, report: impl Fn(String)) -> Result {
    let tasks = dir.join("tasks");
    fs::create_dir_all(&tasks)?;

    // During a reset, the running tasks that haven't been listed yet. Those that remain at `Synced` were deleted.
    let mut stale = BTreeSet::new();
    let mut updates = client.follow(KeyRange::prefix(PREFIX)).resume(load(dir)?);
    while let Some(update) = updates.next().await {
        match update? {
            Update::Reset(reset) => {
                report(reset.to_string());
                save(dir, &reset.position)?;
                stale = running(&tasks)?;
            }
            Update::Put(task) => {
                let Some(name) = name(&task) else { continue };
                stale.remove(name);
                fs::write(tasks.join(name), task.value())?;
                report(format!("start {name}"));
            }
            Update::Delete(task) => {
                let Some(name) = name(&task) else { continue };
                stop(&tasks, name, &report)?;
            }
            // Tasks that came and went during a gap never start. `--history-retention` avoids that.
            Update::Gap(gap) => report(gap.to_string()),
            Update::Synced(position) => {
                while let Some(name) = stale.pop_first() {
                    stop(&tasks, &name, &report)?;
                }
                save(dir, &position)?;
            }
        }

        if let Some(position) = updates.checkpoint() {
            save(dir, position)?;
        }
    }
    Ok(())
}

/// Returns the name of a task, if it is safe as the name of a file.
fn name(task: &KeyValue) -> Option<&str> {
    let name = task.key_str()?.strip_prefix(PREFIX)?;
    let is_plain = name
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "_-".contains(c));
    let has_valid_length = (1..=255).contains(&name.len());
    (is_plain && has_valid_length).then_some(name)
}

fn running(tasks: &Path) -> Result<BTreeSet<String>> {
    fs::read_dir(tasks)?
        .map(|file| Ok(file?.file_name().to_string_lossy().into_owned()))
        .collect()
}

/// Stops a task. After a crash or a gap, the task may not be running.
fn stop(tasks: &Path, name: &str, report: impl Fn(String)) -> Result {
    let file = tasks.join(name);
    if fs::exists(&file)? {
        fs::remove_file(file)?;
        report(format!("stop {name}"));
    }
    Ok(())
}

fn load(dir: &Path) -> Result<Option<Position>> {
    let file = dir.join("position");
    if !fs::exists(&file)? {
        return Ok(None);
    }
    Ok(Some(fs::read_to_string(file)?.parse()?))
}

/// Replaces the position atomically.
fn save(dir: &Path, position: &Position) -> Result {
    let new = dir.join("position.new");
    fs::write(&new, position.to_string())?;
    Ok(fs::rename(new, dir.join("position"))?)
}

#[tokio::main(flavor = "current_thread")]
#[allow(dead_code, reason = "a test includes this file for the rest of it")]
async fn main() -> Result {
    let args: Vec<_> = std::env::args().collect();
    let [_, endpoints, dir] = &args[..] else {
        return Err("usage: agent ENDPOINTS DIR".into());
    };

    // Unlike `connect`, this succeeds while the store is down.
    let client = Client::builder(endpoints.split(',')).build()?;
    run(&client, Path::new(dir), |line| println!("{line}")).await
}
