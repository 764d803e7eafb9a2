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
use stentor_proto::LogPosition;
use stentor_proto::json::schema::MessageId;
use stentor_proto::json::to_json;
use stentor_proto::layout::{LOG, MEMBER};
use stentor_proto::log_entry::{LogEntryError, split};
use stentor_proto::storagepb::LogEntry;
use stentor_raft::log::{Entry, LogError, ReadError, ReadOnlyLog, SystemDisk};
use stentor_raft::{Change, Payload, ReplicaError};

use crate::failure::{Exit, Failure, Result, io_text};
use crate::json;

/// Inspect the log of a stopped member
#[derive(Debug, clap::Subcommand)]
#[command(after_help = "\
Examples:
  stentorctl log dump --data-dir default.etcd
  stentorctl log dump --data-dir default.etcd --wal-dir /fast/log | jq -r 'select(.type == \"put\") | .request.key'")]
pub(crate) enum Command {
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
const STORE: &str = "store";
/// Name of the file that is locked while a store is open.
const LOCK: &str = "LOCK";
/// Number of bytes of entries to read at a time.
const READ_BYTES: u64 = 4 << 20;
/// Name of the protobuf message in each entry.
const LOG_ENTRY: &str = "stentor.storage.v1.LogEntry";
/// Type of an entry without a request.
const EMPTY: &str = "empty";

impl Command {
    pub(crate) fn run(self) -> Result<()> {
        let Command::Dump(Dump { data_dir, wal_dir }) = self;
        let member = data_dir.join(MEMBER);
        // Held until the end: a server that started meanwhile would append to the log and delete its old segments.
        let _locked = lock(&member)?;
        let path = wal_dir.unwrap_or_else(|| member.join(LOG));
        let failed =
            |error: DumpError| Failure::error(format!("cannot dump {}: {error}", path.display()));
        if !path.is_dir() {
            return Err(failed(DumpError::NoLog));
        }
        let reading = ReadOnlyLog::open(Arc::new(SystemDisk::read_only(&path, &member)));
        let reading = reading
            .map_err(|error| failed(error.into()))?
            .ok_or_else(|| failed(DumpError::NoLog))?;
        let mut out = BufWriter::new(std::io::stdout().lock());
        match dump(&reading, &mut out).and_then(|()| Ok(out.flush()?)) {
            Err(DumpError::Out(error)) if error.kind() == ErrorKind::BrokenPipe => {
                return Err(Failure::silent(Exit::Error));
            }
            result => result.map_err(failed)?,
        }
        eprintln!("{}", summary(&reading));
        Ok(())
    }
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

/// Locks the stores in the folder `member`, so that no server can use it until the files are dropped. Fails if a server is
/// running.
fn lock(member: &Path) -> Result<Vec<File>> {
    let failed = |error| {
        Failure::error(format!(
            "cannot read {}: {}",
            member.display(),
            io_text(&error)
        ))
    };
    let mut held = Vec::new();
    for entry in fs::read_dir(member).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        if !entry.file_name().to_string_lossy().starts_with(STORE) {
            continue;
        }
        let file = match File::open(entry.path().join(LOCK)) {
            Err(error)
                if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) =>
            {
                continue;
            }
            file => file.map_err(failed)?,
        };
        // No server runs on Windows.
        #[cfg(windows)]
        held.push(file);
        #[cfg(unix)]
        match fcntl_lock(&file, FlockOperation::NonBlockingLockShared) {
            Ok(()) => held.push(file),
            Err(Errno::AGAIN | Errno::ACCESS) => {
                let path = member.display();
                let text = format!(
                    "{path} is in use by a running server: stop it, or dump a copy of its directories"
                );
                return Err(Failure::error(text));
            }
            Err(errno) => return Err(failed(errno.into())),
        }
    }
    if held.is_empty() {
        let text = format!(
            "{} has no store of a member that uses Raft",
            member.display()
        );
        return Err(Failure::error(text));
    }
    Ok(held)
}

fn dump(reading: &ReadOnlyLog, out: &mut impl Write) -> Result<(), DumpError> {
    let Some(message) = MessageId::named(LOG_ENTRY) else {
        unreachable!("{LOG_ENTRY} is part of the protocol")
    };
    for span in reading.spans() {
        let mut next = span.first();
        while next <= span.last() {
            for entry in reading.entries(span, next, READ_BYTES)? {
                next = entry.position.index + 1;
                write!(out, "{}", line(entry, span.commit(), message)?)?;
            }
        }
    }
    Ok(())
}

/// Returns the summary for standard error.
fn summary(reading: &ReadOnlyLog) -> String {
    let spans: Vec<_> = reading
        .spans()
        .iter()
        .map(|span| format!("{} to {}", span.first(), span.last()))
        .collect();
    let mut text = match spans.is_empty() {
        true => format!(
            "no entries; the next one is {}",
            reading.log().last().index + 1
        ),
        false => format!("entries {}", spans.join(", ")),
    };
    text += &format!(
        "; committed up to at least {}",
        reading.log().hard_state().commit
    );
    if let Some((file, offset)) = reading.torn() {
        text += &format!("; the log ends with an incomplete append: {file}, byte {offset}");
    }
    text
}

/// An entry as it is printed, without its request.
#[derive(Serialize)]
struct Line {
    index: u64,
    term: u64,
    /// The newest entries may be committed without a record of it.
    committed: bool,
    r#type: &'static str,
    #[serde(flatten)]
    proposal: Option<Proposal>,
    #[serde(skip_serializing_if = "json::is_empty")]
    raft_change: Option<Value>,
}

#[derive(Serialize)]
struct Proposal {
    #[serde(skip_serializing_if = "json::is_empty")]
    no_effect: bool,
    proposed_by: String,
    proposal: String,
    time_unix_ms: u64,
    #[serde(skip_serializing_if = "json::is_empty")]
    user: String,
}

/// Formats an entry.
fn line(entry: Entry, commit: u64, message: MessageId) -> Result<String, DumpError> {
    let LogPosition { index, term } = entry.position;
    let (change, data) = match Payload::of(entry)? {
        Payload::NoOp => (None, None),
        Payload::Entry(data) => (None, Some(data)),
        Payload::Change(change, beside) => (
            Some(change),
            Some(beside).filter(|beside| !beside.is_empty()),
        ),
    };
    let raft_change = change.map(raft_change);
    let mut line = Line {
        index,
        term,
        committed: index <= commit,
        r#type: EMPTY,
        proposal: None,
        raft_change,
    };
    let Some(data) = data else {
        return Ok(json::line(line));
    };
    let unreadable = |cause| DumpError::Entry { index, cause };
    let malformed =
        |error: &dyn std::error::Error| unreadable(LogEntryError::Malformed(error.to_string()));
    let (id, rest) = split(data).map_err(unreadable)?;
    let decoded = LogEntry::decode(rest.clone()).map_err(|error| malformed(&error))?;
    line.proposal = Some(Proposal {
        no_effect: decoded.only_in_term != 0 && decoded.only_in_term != term,
        proposed_by: format!("{:x}", id.member_id),
        proposal: id.number.to_string(),
        time_unix_ms: decoded.time_unix_ms,
        user: decoded.user,
    });
    let Some((kind, request)) =
        to_json::convert_oneof(message, &rest).map_err(|error| malformed(&error))?
    else {
        return Ok(json::line(line));
    };
    line.r#type = kind;
    // The request is JSON already, in the format of the gateway. It becomes the last field.
    let mut text = json::line(line);
    text.insert_str(
        text.len() - "}\n".len(),
        &format!(r#","request":{}"#, String::from_utf8_lossy(&request)),
    );
    Ok(text)
}

fn raft_change(change: Change) -> Value {
    let kind = match change {
        Change::AddVoter(_) => "add_voter",
        Change::AddLearner(_) => "add_learner",
        Change::Remove(_) => "remove",
    };
    serde_json::json!({ kind: format!("{:x}", change.id()) })
}

#[cfg(test)]
mod tests;
