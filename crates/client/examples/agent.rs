//! An agent that must not miss a task, however long it is cut off from the store, and whenever it is killed.
//!
//! ```text
//! cargo run -p stentor-client --features tls-aws-lc --example agent state
//! stentorctl put /task/17/logs rotate
//! ```
//!
//! It takes its endpoints, certificates and user from the same variables as stentorctl, such as `ETCDCTL_ENDPOINTS` and
//! `ETCDCTL_CERT_DIR`.
//!
//! A running task is a file in `state/tasks`. To survive power failures too, sync those before saving the position.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;
use std::process::ExitCode;

use stentor_client::monitoring::ClientEvent;
use stentor_client::{Client, ClientBuilder, KeyRange, KeyValue, Position, Update};

const PREFIX: &str = "/task/17/";

// Only the agent's user may read its state. Even the position is as confidential as the keys and values.
const FILE_MODE: u32 = 0o600;
const DIRECTORY_MODE: u32 = 0o700;

/// The longest name of a file that common file systems allow.
const MAX_NAME_BYTES: usize = 255;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Keeps the tasks in a directory equal to those in the store.
pub(crate) async fn run(client: &Client, dir: &Path, report: impl Fn(String)) -> Result {
    make_private(dir)?;
    let tasks = dir.join("tasks");

    // During a reset, the running tasks that haven't been listed yet. Those that remain at `Synced` were deleted.
    let mut stale = BTreeSet::new();
    let mut updates = client.follow(KeyRange::prefix(PREFIX)).resume(load(dir)?);
    while let Some(update) = updates.next().await {
        let update = match update {
            Ok(update) => update,
            // The stream keeps trying after an error that an operator can fix, such as a missing permission. After any
            // other error, it ends.
            Err(error) => {
                eprintln!("{error:#}");
                continue;
            }
        };

        match update {
            Update::Reset(reset) => {
                report(reset.to_string());
                save(dir, &reset.position)?;
                stale = running(&tasks)?;
            }
            Update::Put(task) => {
                let Some(name) = name(&task) else { continue };
                stale.remove(&name);
                write(&tasks.join(&name), task.value())?;
                report(format!("start {name}"));
            }
            Update::Delete(task) => {
                let Some(name) = name(&task) else { continue };
                stop(&tasks, &name, &report)?;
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
    Err("the tasks can't be followed any more".into())
}

/// Returns the name of a task's file: its key without the prefix, with `%XX` for each byte that isn't safe there.
fn name(task: &KeyValue) -> Option<String> {
    let rest = task.key().strip_prefix(PREFIX.as_bytes())?;
    let mut name = String::new();
    for &byte in rest {
        // A leading dot would hide the file, or lead out of the directory.
        let is_inner_dot = byte == b'.' && !name.is_empty();
        if byte.is_ascii_alphanumeric() || b"_-".contains(&byte) || is_inner_dot {
            name.push(char::from(byte));
        } else {
            name.push_str(&format!("%{byte:02X}"));
        }
    }

    if name.is_empty() || name.len() > MAX_NAME_BYTES {
        eprintln!("skipping {PREFIX}{name:.100}: its name is empty or too long for a file");
        return None;
    }
    Some(name)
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
    write(&new, position.to_string().as_bytes())?;
    Ok(fs::rename(new, dir.join("position"))?)
}

/// Like `fs::write`, but creates a private file.
fn write(path: &Path, content: &[u8]) -> Result {
    let mut options = File::options();
    options
        .write(true)
        .create(true)
        .truncate(true)
        .mode(FILE_MODE);
    Ok(options.open(path)?.write_all(content)?)
}

/// Creates the directories, and restricts any state that exists already. An existing `dir` itself keeps its
/// permissions, since other programs may share it.
fn make_private(dir: &Path) -> Result {
    let tasks = dir.join("tasks");
    DirBuilder::new()
        .recursive(true)
        .mode(DIRECTORY_MODE)
        .create(&tasks)?;
    fs::set_permissions(&tasks, Permissions::from_mode(DIRECTORY_MODE))?;

    let mut files = vec![dir.join("position"), dir.join("position.new")];
    files.extend(running(&tasks)?.iter().map(|name| tasks.join(name)));
    for file in files {
        if fs::exists(&file)? {
            fs::set_permissions(file, Permissions::from_mode(FILE_MODE))?;
        }
    }
    Ok(())
}

async fn run_command_line() -> Result {
    let args: Vec<_> = std::env::args_os().collect();
    let [_, dir] = &args[..] else {
        return Err("usage: agent DIR".into());
    };

    let builder = ClientBuilder::from_env()?.on_event(|event| {
        if let ClientEvent::EndpointDown {
            endpoint, reason, ..
        } = event
        {
            eprintln!("{endpoint} is unavailable: {reason}");
        }
    });
    // Unlike `connect`, this succeeds while the store is down.
    let client = builder.build()?;
    run(&client, Path::new(dir), |line| println!("{line}")).await
}

#[tokio::main(flavor = "current_thread")]
#[allow(dead_code, reason = "a test includes this file for the rest of it")]
async fn main() -> ExitCode {
    match run_command_line().await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::FAILURE
        }
    }
}
