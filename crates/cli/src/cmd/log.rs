//! `log dump`: prints the log of a member, so that programs can check what was persisted.

use std::fs::{self, File};
use std::io::{BufWriter, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use prost::Message as _;
#[cfg(unix)]
use rustix::fs::{FlockOperation, fcntl_lock};
#[cfg(unix)]
use rustix::io::Errno;
use serde::Serialize;
use serde_json::Value;
use stentor_conventions::layout::{LOG, MEMBER};
use stentor_proto::LogPosition;
use stentor_proto::json::schema::MessageId;
use stentor_proto::json::to_json;
use stentor_proto::log_entry::{LogEntryError, split};
use stentor_proto::storagepb::LogEntry;
use stentor_raft::log::{LogError, RaftLogEntry, ReadError, ReadOnlyLog, SystemDisk};
use stentor_raft::{MembershipChange, Payload, ReplicaError};

use crate::failure::{CliFailure, Exit, Result, io_text};
use crate::json;

/// Inspect the log of a stopped member
#[derive(Debug, clap::Subcommand)]
#[command(after_help = "\
Examples:
  stentorctl log dump --data-dir default.etcd
  stentorctl log dump --data-dir default.etcd --wal-dir /fast/log | jq -r 'select(.type == \"put\") | .request.key'")]
pub(crate) enum LogCommand {
    /// Print each log entry as a line of JSON, without modifying the log
    Dump(Dump),
}

#[derive(Debug, clap::Args)]
pub(crate) struct Dump {
    /// Data directory of the member
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Directory of the log, if the member uses --wal-dir
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
}

/// Prefix of store directories.
const STORE_PREFIX: &str = "store";
/// Name of the file that is locked while a store is open.
const LOCK_FILE: &str = "LOCK";
/// Number of bytes of entries to read at a time.
const READ_BYTES: u64 = 4 << 20;
/// Name of the protobuf message in each entry.
const LOG_ENTRY: &str = "stentor.storage.v1.LogEntry";
/// Type of an entry without a request.
const EMPTY: &str = "empty";

impl LogCommand {
    pub(crate) fn run(self) -> Result<()> {
        let LogCommand::Dump(Dump { data_dir, wal_dir }) = self;
        let member_dir = data_dir.join(MEMBER);
        // Hold the locks until the dump ends. A server that started meanwhile would append to the log and delete old
        // segments.
        let _locked = lock(&member_dir)?;

        let path = wal_dir.unwrap_or_else(|| member_dir.join(LOG));
        print_log(&path, &member_dir).map_err(|error| match error {
            DumpError::Out(error) if error.kind() == ErrorKind::BrokenPipe => {
                CliFailure::silent(Exit::Error)
            }
            error => CliFailure::error(format!("cannot dump {}: {error}", path.display())),
        })
    }
}

/// Prints the entries of the log in `path`, and a summary to standard error.
fn print_log(path: &Path, member_dir: &Path) -> Result<(), DumpError> {
    if !path.is_dir() {
        return Err(DumpError::NoLog);
    }
    let disk = Arc::new(SystemDisk::read_only(path, member_dir));
    let log = ReadOnlyLog::open(disk)?.ok_or(DumpError::NoLog)?;

    let mut out = BufWriter::new(std::io::stdout().lock());
    dump(&log, &mut out)?;
    out.flush()?;

    eprintln!("{}", summary(&log));
    Ok(())
}

/// Reason why a log can't be dumped.
#[derive(Debug, thiserror::Error)]
enum DumpError {
    /// The directory contains no log.
    #[error("there is no log: if the server uses --wal-dir, pass the same flag here")]
    NoLog,
    /// The log can't be opened.
    #[error(transparent)]
    Open(#[from] LogError),
    /// The log can't be read to the end.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The log contains an unreadable membership change.
    #[error(transparent)]
    Change(#[from] ReplicaError),
    /// The log contains an unreadable entry.
    #[error("entry {index}: {cause}")]
    Entry {
        /// Index of the entry.
        index: u64,
        /// Description of the problem.
        cause: LogEntryError,
    },
    /// Standard output is closed.
    #[error("cannot write: {0}")]
    Out(#[from] std::io::Error),
}

impl DumpError {
    fn malformed(index: u64, error: &dyn std::error::Error) -> DumpError {
        DumpError::Entry {
            index,
            cause: LogEntryError::Malformed(error.to_string()),
        }
    }
}

/// Locks the stores in `member_dir`, so that no server can start there until the returned files are dropped. Fails if a
/// server is running.
fn lock(member_dir: &Path) -> Result<Vec<File>> {
    let mut locks = Vec::new();
    for entry in fs::read_dir(member_dir).map_err(|error| unreadable(member_dir, &error))? {
        let lock_file = entry.and_then(|entry| open_lock_file(&entry));
        let Some(file) = lock_file.map_err(|error| unreadable(member_dir, &error))? else {
            continue;
        };

        // No server runs on Windows.
        #[cfg(windows)]
        locks.push(file);
        #[cfg(unix)]
        match fcntl_lock(&file, FlockOperation::NonBlockingLockShared) {
            Ok(()) => locks.push(file),
            Err(Errno::AGAIN | Errno::ACCESS) => {
                let path = member_dir.display();
                let text = format!(
                    "{path} is in use by a running server: stop it, or dump a copy of its directories"
                );
                return Err(CliFailure::error(text));
            }
            Err(errno) => return Err(unreadable(member_dir, &errno.into())),
        }
    }

    if locks.is_empty() {
        let text = format!(
            "{} has no store of a member that uses Raft",
            member_dir.display()
        );
        return Err(CliFailure::error(text));
    }
    Ok(locks)
}

/// Opens the lock file of a store directory. Returns `None` if `entry` isn't a store.
fn open_lock_file(entry: &fs::DirEntry) -> std::io::Result<Option<File>> {
    if !entry
        .file_name()
        .to_string_lossy()
        .starts_with(STORE_PREFIX)
    {
        return Ok(None);
    }

    match File::open(entry.path().join(LOCK_FILE)) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Ok(None)
        }
        file => file.map(Some),
    }
}

fn unreadable(path: &Path, error: &std::io::Error) -> CliFailure {
    CliFailure::error(format!(
        "cannot read {}: {}",
        path.display(),
        io_text(error)
    ))
}

fn dump(log: &ReadOnlyLog, out: &mut impl Write) -> Result<(), DumpError> {
    let Some(schema) = MessageId::named(LOG_ENTRY) else {
        unreachable!("{LOG_ENTRY} is part of the protocol")
    };

    for span in log.spans() {
        let mut next_index = span.first();
        while next_index <= span.last() {
            for entry in log.entries(span, next_index, READ_BYTES)? {
                next_index = entry.position.index + 1;
                write!(out, "{}", line(entry, span.commit(), schema)?)?;
            }
        }
    }
    Ok(())
}

/// Returns the summary for standard error.
fn summary(log: &ReadOnlyLog) -> String {
    let spans: Vec<_> = log
        .spans()
        .iter()
        .map(|span| format!("{} to {}", span.first(), span.last()))
        .collect();
    let mut text = if spans.is_empty() {
        let next_index = log.log().last().index + 1;
        format!("no entries; the next one is {next_index}")
    } else {
        format!("entries {}", spans.join(", "))
    };

    text += &format!(
        "; committed up to at least {}",
        log.log().hard_state().commit
    );
    if let Some((file, offset)) = log.torn() {
        text += &format!("; the log ends with an incomplete append: {file}, byte {offset}");
    }
    text
}

/// An entry as it is printed, without its request.
#[derive(Serialize)]
struct DumpedEntry {
    index: u64,
    term: u64,
    /// May be false for the newest committed entries, since the stored commit index can lag.
    committed: bool,
    r#type: &'static str,
    #[serde(flatten)]
    proposal: Option<DumpedProposal>,
    #[serde(skip_serializing_if = "json::is_empty")]
    raft_change: Option<Value>,
}

#[derive(Serialize)]
struct DumpedProposal {
    #[serde(skip_serializing_if = "json::is_empty")]
    no_effect: bool,
    proposed_by: String,
    proposal: String,
    time_unix_ms: u64,
    #[serde(skip_serializing_if = "json::is_empty")]
    user: String,
}

/// Formats an entry as a line of JSON.
fn line(entry: RaftLogEntry, commit_index: u64, schema: MessageId) -> Result<String, DumpError> {
    let LogPosition { index, term } = entry.position;
    let (change, data) = match Payload::of(entry)? {
        Payload::NoOp => (None, None),
        Payload::Entry(data) => (None, Some(data)),
        Payload::Change(change, data) if data.is_empty() => (Some(change), None),
        Payload::Change(change, data) => (Some(change), Some(data)),
    };

    let raft_change = change.map(raft_change);
    let mut line = DumpedEntry {
        index,
        term,
        committed: index <= commit_index,
        r#type: EMPTY,
        proposal: None,
        raft_change,
    };
    let Some(data) = data else {
        return Ok(json::line(line));
    };

    let (id, encoded_entry) = split(data).map_err(|cause| DumpError::Entry { index, cause })?;
    let decoded = LogEntry::decode(encoded_entry.clone())
        .map_err(|error| DumpError::malformed(index, &error))?;
    line.proposal = Some(DumpedProposal {
        no_effect: decoded.only_in_term != 0 && decoded.only_in_term != term,
        proposed_by: format!("{:x}", id.member_id),
        proposal: id.number.to_string(),
        time_unix_ms: decoded.time_unix_ms,
        user: decoded.user,
    });

    let operation = to_json::convert_oneof(schema, &encoded_entry)
        .map_err(|error| DumpError::malformed(index, &error))?;
    let Some((kind, request)) = operation else {
        return Ok(json::line(line));
    };
    line.r#type = kind;

    // The request is already JSON, in the gateway's format, so splice it in as the last field.
    let mut text = json::line(line);
    text.insert_str(
        text.len() - "}\n".len(),
        &format!(r#","request":{}"#, String::from_utf8_lossy(&request)),
    );
    Ok(text)
}

fn raft_change(change: MembershipChange) -> Value {
    let kind = match change {
        MembershipChange::AddVoter(_) => "add_voter",
        MembershipChange::AddLearner(_) => "add_learner",
        MembershipChange::Remove(_) => "remove",
    };
    serde_json::json!({ kind: format!("{:x}", change.id()) })
}

#[cfg(test)]
mod tests;
