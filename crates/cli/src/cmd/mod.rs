//! One module per command.

pub(crate) mod alarm;
pub(crate) mod auth;
pub(crate) mod cert;
pub(crate) mod check;
pub(crate) mod compaction;
pub(crate) mod completion;
pub(crate) mod defrag;
pub(crate) mod del;
pub(crate) mod diff;
pub(crate) mod doctor;
pub(crate) mod elect;
pub(crate) mod endpoint;
pub(crate) mod exec;
pub(crate) mod get;
mod get_at;
mod health;
pub(crate) mod history;
pub(crate) mod lease;
pub(crate) mod lease_holder;
pub(crate) mod lock;
pub(crate) mod log;
pub(crate) mod ls;
pub(crate) mod make_mirror;
pub(crate) mod member;
pub(crate) mod mirror;
pub(crate) mod move_leader;
pub(crate) mod put;
pub(crate) mod relay;
pub(crate) mod restore_keys;
pub(crate) mod role;
pub(crate) mod search;
mod selection;
pub(crate) mod snapshot;
pub(crate) mod top;
pub(crate) mod txn;
pub(crate) mod txn_grammar;
pub(crate) mod undo;
pub(crate) mod user;
pub(crate) mod version;
pub(crate) mod watch;
pub(crate) mod watch_interactive;
mod watch_since;
pub(crate) mod watcher;
pub(crate) mod watchers;

use std::ffi::{OsStr, OsString};

use bytes::Bytes;
use futures::future::LocalBoxFuture;
use stentor_client::raw::{Client, Error};
use stentor_proto::etcdserverpb::MemberListRequest;
use stentor_proto::{EtcdError, KeyRange, RangeEnd};

use crate::args::Command;
use crate::failure::{Failure, Result};
use crate::session::Session;
use crate::{escape, go};

/// gRPC status code of a method that the server doesn't implement.
const UNIMPLEMENTED: i32 = 12;

/// Executes a command. Each has its own box, since one future that contains them all is very slow to optimise.
pub(crate) fn run(command: Command, session: &Session) -> LocalBoxFuture<'_, Result<()>> {
    match command {
        Command::Get(args) => Box::pin(args.run(session)),
        Command::Ls(args) => explain_denial(Box::pin(args.run(session)), READS, session),
        Command::Put(args) => Box::pin(args.run(session)),
        Command::Del(args) => Box::pin(args.run(session)),
        Command::Txn(args) => Box::pin(args.run(session)),
        Command::Watch(args) => Box::pin(args.run(session)),
        Command::History(args) => explain_denial(Box::pin(args.run(session)), READS, session),
        Command::Diff(args) => explain_denial(Box::pin(args.run(session)), READS, session),
        Command::Undo(args) => explain_denial(Box::pin(args.run(session)), RESTORES, session),
        Command::RestoreKeys(args) => explain_denial(Box::pin(args.run(session)), RESTORES, session),
        Command::Search(args) => Box::pin(args.run(session)),
        Command::Top(args) => explain_denial(Box::pin(args.run(session)), NEEDS_ROOT, session),
        Command::Watchers(args) => explain_denial(Box::pin(args.run(session)), NEEDS_ROOT, session),
        Command::Relay(args) => Box::pin(args.run(session)),
        Command::Compaction(args) => Box::pin(args.run(session)),
        Command::Lease(args) => Box::pin(args.run(session)),
        Command::Lock(args) => Box::pin(args.run(session)),
        Command::Elect(args) => Box::pin(args.run(session)),
        Command::Status(args) => Box::pin(args.run(session)),
        Command::Endpoint(args) => Box::pin(args.run(session)),
        Command::Doctor(args) => Box::pin(args.run(session)),
        Command::Log(args) => Box::pin(async { args.run() }),
        Command::Member(args) => Box::pin(args.run(session)),
        Command::MoveLeader(args) => Box::pin(args.run(session)),
        Command::Snapshot(args) => Box::pin(args.run(session)),
        Command::MakeMirror(args) => Box::pin(args.run(session)),
        Command::Defrag(args) => Box::pin(args.run(session)),
        Command::Alarm(args) => Box::pin(args.run(session)),
        Command::Auth(args) => Box::pin(args.run(session)),
        Command::User(args) => Box::pin(args.run(session)),
        Command::Role(args) => Box::pin(args.run(session)),
        Command::Cert(args) => Box::pin(async { args.run() }),
        Command::Options => Box::pin(async { crate::args::show_options() }),
        Command::Check(args) => Box::pin(args.run(session)),
        Command::Version(_) => Box::pin(async { version::run() }),
        Command::Completion(args) => Box::pin(async { args.run() }),
    }
}

const READS: &str = "This needs permission to read the whole range. Name a key or a prefix that you may read.";
const RESTORES: &str = "This needs permission to read the whole range, and to write the keys that differ. Name a key or \
                        a prefix for which you have both.";
const NEEDS_ROOT: &str = "This needs a user with the role root.";

/// Adds advice if the server denies permission. Only for commands that etcdctl lacks, since it changes the message.
fn explain_denial<'a>(
    command: LocalBoxFuture<'a, Result<()>>,
    advice: &'static str,
    session: &'a Session,
) -> LocalBoxFuture<'a, Result<()>> {
    Box::pin(async move {
        let mut result = command.await;
        if let Err(Failure { message: Some(message), .. }) = &mut result
            && message.contains(EtcdError::PermissionDenied.text())
        {
            let user = escape::shell(session.user().unwrap_or("NAME").as_bytes());
            let list = session.command(&format!("user get {user} --detail"));
            *message += &format!("\n{advice} To see your permissions:\n  {list}");
        }
        result
    })
}

/// Returns the bytes of an argument, which may be invalid UTF-8.
fn bytes(argument: &OsStr) -> Bytes {
    Bytes::copy_from_slice(argument.as_encoded_bytes())
}

// The prefix of a command that never takes a single key. People write `/app/`, `--prefix /app/` and `/app/ --prefix`.
#[derive(Debug, clap::Args)]
struct Within {
    /// Show only what concerns the keys with this prefix
    #[arg(id = "PREFIX")]
    argument: Option<OsString>,
    // A list, since other flags take the next argument as their value even if it is a flag.
    #[arg(long, hide = true, num_args = 0..=1)]
    prefix: Vec<OsString>,
}

impl Within {
    /// Returns the prefix, which is empty for all keys.
    fn prefix(&self) -> Bytes {
        self.argument.as_ref().or(self.prefix.last()).map(|prefix| bytes(prefix)).unwrap_or_default()
    }
}

/// Returns the only argument of a command, such as the `user name` of `user add`.
fn only(arguments: Vec<String>, command: &str, what: &str) -> Result<String> {
    let only = <[String; 1]>::try_from(arguments);
    let [only] = only.map_err(|_| Failure::args(format!("{command} command requires {what} as its argument")))?;
    Ok(only)
}

/// Parses a lease id.
fn lease_id(text: &str, what: &str) -> Result<i64> {
    go::parse_int(text, 16).map_err(|cause| Failure::args(format!("bad lease ID {what}({cause}), expecting ID in Hex")))
}

/// Parses a member id.
fn member_id(text: &str) -> Result<u64> {
    go::parse_uint(text, 16).map_err(|cause| Failure::args(format!("bad member ID arg ({cause}), expecting ID in Hex")))
}

/// Parses a consistency level: `l` (linearizable) or `s` (serializable).
fn linearizable(consistency: &str) -> Result<bool> {
    match consistency {
        "l" => Ok(true),
        "s" => Ok(false),
        other => Err(Failure::new(
            crate::failure::Exit::BadFeature,
            format!("unknown consistency flag {}", go::quote(other.as_bytes())),
        )),
    }
}

/// Returns the range selected by a key, an optional range end, `--prefix` and `--from-key`.
fn key_range(key: Bytes, end: Option<Bytes>, prefix: bool, from_key: bool) -> Result<KeyRange> {
    if prefix && from_key {
        return Err(Failure::args("`--prefix` and `--from-key` cannot be set at the same time, choose one"));
    }
    match end {
        Some(_) if prefix || from_key => {
            Err(Failure::args("too many arguments, only accept one argument when `--prefix` or `--from-key` is set"))
        }
        Some(end) => Ok(KeyRange::from_wire(key, end)),
        None if prefix => Ok(KeyRange::prefix(key)),
        None if from_key && key.is_empty() => Ok(KeyRange::all()),
        None if from_key => Ok(KeyRange::from_key(key)),
        None => Ok(KeyRange::key(key)),
    }
}

/// Returns the range selected by a key and `--prefix`.
fn key_or_prefix(key: Bytes, prefix: bool) -> stentor_client::KeyRange {
    if prefix { stentor_client::KeyRange::prefix(key) } else { stentor_client::KeyRange::key(key) }
}

/// Advice for a user who has probably forgotten `--prefix`.
const ADD_PREFIX: &str = "This concerns only that one key. To include the keys that begin with it, add --prefix.";

/// Returns whether a request is for a single key that looks like a prefix.
fn lacks_prefix(key: &[u8], range_end: &[u8]) -> bool {
    range_end.is_empty() && key.ends_with(b"/")
}

/// Converts the range of a request to the client's type.
fn client_range(key: Bytes, range_end: Bytes) -> stentor_client::KeyRange {
    let range = KeyRange::from_wire(key, range_end);
    match range.end() {
        RangeEnd::Single => stentor_client::KeyRange::key(range.start()),
        RangeEnd::Before(end) => stentor_client::KeyRange::interval(range.start(), end),
        RangeEnd::Unbounded => stentor_client::KeyRange::from_key(range.start()),
    }
}

/// Fails if `flag` is combined with one of the `others`, each of which says whether it was given.
fn refuse_with(flag: &str, others: &[(&str, bool)]) -> Result<()> {
    match others.iter().find(|(_, given)| *given) {
        Some((other, _)) => Err(Failure::args(format!("`{flag}` and `{other}` cannot be set at the same time"))),
        None => Ok(()),
    }
}

/// Returns the endpoints to query individually: the given ones, or with `--cluster` the endpoints of all members.
async fn all_endpoints(session: &Session, cluster: bool) -> Result<Vec<String>> {
    if session.endpoints.is_empty() {
        return Err(Error::NoEndpoint.into());
    }
    if !cluster {
        return Ok(session.endpoints.clone());
    }
    let fetch = async {
        let client = session.connect_to(&session.endpoints).await?;
        client.call(MemberListRequest { linearizable: true }).await
    };
    let members = fetch.await.map_err(|e| {
        let cause = crate::failure::text(&e);
        Failure::new(
            crate::failure::Exit::Error,
            format!("failed to fetch endpoints from etcd cluster member list: {cause}"),
        )
    })?;
    Ok(members.members.into_iter().flat_map(|m| m.client_ur_ls).collect())
}

/// Tells a person if a command without `--cluster` has left out members.
async fn mention_other_members(session: &Session) {
    if !crate::print::is_for_people() {
        return;
    }
    let ask =
        async { session.connect_once(&session.endpoints).await?.call(MemberListRequest { linearizable: false }).await };
    if let Ok(Ok(list)) = tokio::time::timeout(std::time::Duration::from_secs(1), ask).await
        && list.members.len() > session.endpoints.len()
    {
        eprintln!("The cluster has {} members. --cluster includes all of them.", list.members.len());
    }
}

/// Like [`reach_one`], but reports an unreachable server as [`Session::connect_to`] does.
async fn connect_one(session: &Session, endpoint: &str) -> stentor_client::raw::Result<Client> {
    reach_one(session, endpoint).await.map_err(crate::session::as_timeout)
}

/// Connects to exactly this endpoint. If it is a learner, which refuses logins, logs in at another one.
async fn reach_one(session: &Session, endpoint: &str) -> stentor_client::raw::Result<Client> {
    let endpoint = [endpoint.to_owned()];
    match session.reach(&endpoint).await {
        Err(Error::Etcd(EtcdError::NotSupportedForLearner)) => {
            let voter = session.reach(&session.endpoints).await?;
            session.connect_with_login_of(&voter, &endpoint).await
        }
        connected => connected,
    }
}
