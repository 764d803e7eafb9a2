//! Processes with damaged files. Each serves the right data, repairs itself, or refuses with advice that works.

mod advice;
mod auto;
mod beginnings;
mod copies;
mod files;
mod founding;
mod manifest;
mod repair;
mod runbooks;
mod stores;
mod table;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fmt, fs};

use anyhow::{Result, bail, ensure};
use rand::SeedableRng as _;
use rand::distr::{Alphanumeric, SampleString as _};
use rand::rngs::StdRng;
use stentor_harness::process::Server;
use stentor_proto::etcdserverpb::RangeRequest;
use stentor_proto::etcdserverpb::kv_client::KvClient;
use tokio::time::{sleep, timeout};
use tonic::transport::{Channel, Endpoint};

use super::{log, stentor};
use crate::harness::{TIMEOUT, prefixed, put, revision};

/// Short timeouts, since a repair waits for several of them.
const QUICK: [&str; 2] = ["--heartbeat-interval=20", "--election-timeout=400"];

/// Log message of a member that has read its whole store.
const SCRUBBED: &str = "scrubbed the store and found no damage";

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The acknowledged value and revision of each key.
#[derive(Clone, Default, PartialEq, Eq)]
struct Written(BTreeMap<String, (String, i64)>);

impl fmt::Debug for Written {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0
            .iter()
            .try_for_each(|(key, (value, revision))| write!(f, "{key}@{revision}={value:.16} "))
    }
}

impl Written {
    /// Writes a value that no key has had before, and returns its revision.
    async fn put(&mut self, server: &Server, key: usize) -> i64 {
        let value = format!(
            "k{key} at port {} after revision {}",
            server.port,
            self.revision()
        );
        self.put_value(server, key, value).await
    }

    /// Writes a value that fills a block of a table and can't be compressed, and returns it.
    async fn put_block(&mut self, server: &Server, key: usize) -> String {
        let value =
            Alphanumeric.sample_string(&mut StdRng::seed_from_u64(self.revision() as u64), 9 << 10);
        self.put_value(server, key, value.clone()).await;
        value
    }

    async fn put_value(&mut self, server: &Server, key: usize, value: String) -> i64 {
        let key = format!("k{key}");
        let due = Instant::now() + TIMEOUT;

        loop {
            match KvClient::new(connect(server))
                .put(put(&key, value.clone()))
                .await
            {
                Ok(response) => {
                    let revision = revision(response.into_inner().header);
                    assert!(
                        revision > self.revision(),
                        "revision {revision} is used again:\n{}",
                        server.log_tail()
                    );
                    self.0.insert(key, (value, revision));
                    return revision;
                }
                Err(error) => assert!(Instant::now() < due, "{error}:\n{}", server.log_tail()),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Writes ten keys.
    async fn to(server: &Server) -> Written {
        let mut written = Written::default();
        for key in 0..10 {
            written.put(server, key).await;
        }
        written
    }

    fn revision(&self) -> i64 {
        self.0
            .values()
            .map(|(_, revision)| *revision)
            .max()
            .unwrap_or(0)
    }

    /// Returns the first response that a server gives from its own store, or `None` if it ends before.
    async fn read(server: &mut Server) -> Result<Option<Written>> {
        let due = Instant::now() + TIMEOUT;
        while server.exit_status()?.is_none() {
            let mut kv = KvClient::new(connect(server));
            let request = RangeRequest {
                serializable: true,
                ..prefixed("k")
            };
            if let Ok(Ok(response)) = timeout(TIMEOUT, kv.range(request)).await {
                let mut found = Written::default();
                for pair in response.into_inner().kvs {
                    let key = String::from_utf8_lossy(&pair.key).into_owned();
                    let value = String::from_utf8_lossy(&pair.value).into_owned();
                    found.0.insert(key, (value, pair.mod_revision));
                }
                return Ok(Some(found));
            }

            ensure!(Instant::now() < due, "it neither serves nor ends");
            sleep(POLL_INTERVAL).await;
        }
        Ok(None)
    }

    /// Checks that the first response of a server has exactly these keys.
    async fn is_served_by(&self, server: &mut Server) {
        assert_eq!(
            Written::read(server).await.unwrap().as_ref(),
            Some(self),
            "{}",
            server.log_tail()
        );
    }
}

fn connect(server: &Server) -> Channel {
    Endpoint::try_from(server.endpoint())
        .unwrap()
        .connect_lazy()
}

pub(super) fn start_three() -> Vec<Server> {
    Server::start_cluster(stentor(), 3, &QUICK).unwrap()
}

/// Returns the folders with the files that repairs have moved aside.
fn set_aside(server: &Server) -> Vec<PathBuf> {
    files::named(&server.data_dir(), |name| name.starts_with("damaged."))
}

/// Copies a directory to a path that doesn't exist.
pub(super) fn copy(from: &Path, to: &Path) {
    assert!(
        Command::new("cp")
            .arg("-a")
            .arg(from)
            .arg(to)
            .status()
            .unwrap()
            .success()
    );
}

/// Replaces a directory by a copy of another one.
fn replace(directory: &Path, by: &Path) {
    if directory.exists() {
        fs::remove_dir_all(directory).unwrap();
    }
    copy(by, directory);
}

/// Waits until a server has failed. Returns the error and the advice in its last line.
async fn failure(server: &mut Server) -> Result<String> {
    let status = server.ended().await?;
    match log(server)
        .iter()
        .rfind(|line| line["msg"] == "server failed" && line["level"] == "error")
    {
        Some(line) if status.code() == Some(1) => Ok(["error", "help"]
            .map(|field| line[field].as_str().unwrap_or_default())
            .join("\n")),
        _ => bail!("it has ended with {status}, and without an explanation"),
    }
}

/// Starts a server that must refuse to run, and returns its explanation.
pub(super) async fn refusal(server: &mut Server) -> String {
    server.spawn().unwrap();
    failure(server)
        .await
        .unwrap_or_else(|error| panic!("{error}:\n{}", server.log_tail()))
}

/// Runs the command `stentor salvage` of some advice, for a server without users. Returns its output, as an error if it fails.
fn salvage(server: &Server, advice: &str) -> Result<String> {
    let Some(arguments) = advice
        .split('`')
        .find_map(|part| part.strip_prefix("stentor salvage "))
    else {
        bail!("the advice doesn't name the command: {advice}");
    };

    let mut shell = Command::new("sh");
    shell.envs(
        server
            .command()
            .get_envs()
            .filter_map(|(name, value)| Some((name, value?))),
    );
    let output = shell
        .arg("-c")
        .arg(format!("\"$0\" salvage {arguments} --accept-auth-off"))
        .arg(stentor())
        .output()?;

    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?)
}
