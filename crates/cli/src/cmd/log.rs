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
use stentor_json::schema::{MessageId, Schema};
use stentor_json::to_json;
use stentor_proto::FILE_DESCRIPTORS;
use stentor_proto::log_entry::{LogEntryError, split};
use stentor_proto::storagepb::LogEntry;
use stentor_raft::log::{Entry, LogError, ReadError, Reading, SystemDisk};
use stentor_raft::{Change, Payload, ReplicaError};

use crate::failure::{Exit, Failure, Result, io_text};
use crate::json::{Json, Object};

/// Inspect the log of a stopped member
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  stentorctl log dump --data-dir default.etcd
  stentorctl log dump --data-dir default.etcd --wal-dir /fast/log | jq -r 'select(.type == \"put\") | .request.key'")]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Print each log entry as a line of JSON, without modifying the log
    Dump(Dump),
}

#[derive(Debug, clap::Args)]
struct Dump {
    /// Data directory of the member
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Directory of the log, if the member uses --wal-dir
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
}

/// Name of the log directory within the data directory.
const LOG: &str = "log";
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

impl Args {
    pub(crate) fn run(self) -> Result<()> {
        let Command::Dump(dump) = self.command;
        dump.run()
    }
}

impl Dump {
    fn run(self) -> Result<()> {
        let _locked = lock(&self.data_dir)?;
        let path = self.wal_dir.unwrap_or_else(|| self.data_dir.join(LOG));
        let failed = |error: DumpError| Failure::new(Exit::Error, format!("cannot dump {}: {error}", path.display()));
        if !path.is_dir() {
            return Err(failed(DumpError::NoLog));
        }
        let reading = Reading::of(Arc::new(SystemDisk::read_only(&path, &self.data_dir)));
        let reading = reading.map_err(|error| failed(error.into()))?.ok_or_else(|| failed(DumpError::NoLog))?;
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

/// Locks the stores in a data directory, so that no server can use it until the files are dropped. Fails if a server is
/// running.
fn lock(data_dir: &Path) -> Result<Vec<File>> {
    let failed = |error: &std::io::Error| {
        Failure::new(Exit::Error, format!("cannot read {}: {}", data_dir.display(), io_text(error)))
    };
    let mut held = Vec::new();
    for entry in fs::read_dir(data_dir).map_err(|error| failed(&error))? {
        let entry = entry.map_err(|error| failed(&error))?;
        if !entry.file_name().to_string_lossy().starts_with(STORE) {
            continue;
        }
        let file = match File::open(entry.path().join(LOCK)) {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => continue,
            file => file.map_err(|error| failed(&error))?,
        };
        // No server runs on Windows.
        #[cfg(windows)]
        held.push(file);
        #[cfg(unix)]
        match fcntl_lock(&file, FlockOperation::NonBlockingLockShared) {
            Ok(()) => held.push(file),
            Err(Errno::AGAIN | Errno::ACCESS) => {
                let path = data_dir.display();
                let text = format!("{path} is in use by a running server: stop it, or dump a copy of its directories");
                return Err(Failure::new(Exit::Error, text));
            }
            Err(errno) => return Err(failed(&errno.into())),
        }
    }
    if held.is_empty() {
        let text = format!("{} is not the data directory of a server", data_dir.display());
        return Err(Failure::new(Exit::Error, text));
    }
    Ok(held)
}

fn dump(reading: &Reading, out: &mut impl Write) -> std::result::Result<(), DumpError> {
    let schema = Schema::new(FILE_DESCRIPTORS).map_err(std::io::Error::other)?;
    let message = schema.message_named(LOG_ENTRY);
    let message = message.ok_or_else(|| std::io::Error::other("this program has no description of log entries"))?;
    for span in reading.spans() {
        let mut next = span.first();
        while next <= span.last() {
            for entry in reading.entries(span, next, READ_BYTES)? {
                next = entry.position.index + 1;
                writeln!(out, "{}", line(entry, span.commit(), &schema, message)?)?;
            }
        }
    }
    Ok(())
}

/// Returns the summary for standard error.
fn summary(reading: &Reading) -> String {
    let spans: Vec<_> = reading.spans().iter().map(|span| format!("{} to {}", span.first(), span.last())).collect();
    let mut text = match spans.is_empty() {
        true => format!("no entries; the next one is {}", reading.next_index()),
        false => format!("entries {}", spans.join(", ")),
    };
    text += &format!("; committed up to at least {}", reading.hard_state().commit);
    if let Some((file, offset)) = reading.torn() {
        text += &format!("; the log ends with an incomplete append: {file}, byte {offset}");
    }
    text
}

/// Returns an entry as it is printed.
fn line(entry: Entry, commit: u64, schema: &Schema, message: MessageId) -> std::result::Result<Object, DumpError> {
    let position = entry.position;
    let (change, data) = match Payload::of(entry)? {
        Payload::Nothing => (None, None),
        Payload::Entry(data) => (None, Some(data)),
        Payload::Change(change, beside) => (Some(change), Some(beside).filter(|beside| !beside.is_empty())),
    };
    let change = change.map_or(Json::Null, raft_change);
    let line = Object::default()
        .with("index", Json::Uint(position.index))
        .with("term", Json::Uint(position.term))
        // The newest entries may be committed without a record of it.
        .with("committed", Json::Bool(position.index <= commit));
    let Some(data) = data else { return Ok(line.with("type", Json::str(EMPTY)).with_some("raft_change", change)) };
    let unreadable = |cause| DumpError::Entry { index: position.index, cause };
    let malformed = |error: &dyn std::error::Error| unreadable(LogEntryError::Malformed(error.to_string()));
    let (id, rest) = split(data).map_err(unreadable)?;
    let decoded = LogEntry::decode(rest.clone()).map_err(|error| malformed(&error))?;
    let (kind, request) = match to_json::convert_oneof(schema, message, &rest).map_err(|error| malformed(&error))? {
        Some((kind, json)) => (kind, Json::Raw(String::from_utf8(json).map_err(|error| malformed(&error))?)),
        None => (EMPTY, Json::Null),
    };
    Ok(line
        .with("type", Json::str(kind))
        .with_some("no_effect", Json::Bool(decoded.only_in_term != 0 && decoded.only_in_term != position.term))
        .with("proposed_by", Json::Str(format!("{:x}", id.member_id)))
        .with("proposal", Json::Str(id.number.to_string()))
        .with("time_unix_ms", Json::Uint(decoded.time_unix_ms))
        .with_some("user", Json::Str(decoded.user))
        .with_some("raft_change", change)
        .with_some("request", request))
}

fn raft_change(change: Change) -> Json {
    let kind = match change {
        Change::AddVoter(_) => "add_voter",
        Change::AddLearner(_) => "add_learner",
        Change::Remove(_) => "remove",
    };
    Object::default().with(kind, Json::Str(format!("{:x}", change.id()))).into()
}

#[cfg(test)]
mod tests;
