//! The commands, and the arguments and connections that several of them share.

mod alarm;
mod auth;
mod cert;
mod check;
mod compaction;
mod completion;
mod coordination;
mod defrag;
mod del;
mod doctor;
mod endpoint;
mod exec;
mod get;
mod health;
mod history;
mod lease;
mod log;
mod ls;
mod member;
mod mirror;
mod move_leader;
mod put;
mod relay;
mod role;
mod search;
mod snapshot;
mod top;
mod txn;
mod user;
mod watch;
mod watchers;

use std::ffi::{OsStr, OsString};
use std::time::Duration;

use bytes::Bytes;
use futures::future::LocalBoxFuture;
use stentor_client::raw::{self, Client, Error, Unary};
use stentor_proto::etcdserverpb::{Member, MemberListRequest};
use stentor_proto::{EtcdError, KeyInterval, RangeEnd};

use crate::failure::{Failure, Result, text};
use crate::session::Session;
use crate::{escape, go};

/// gRPC status code of a method that the server doesn't implement.
const UNIMPLEMENTED: i32 = 12;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    Get(get::Args),
    Ls(ls::Args),
    Put(put::Args),
    Del(del::Args),
    Txn(txn::Args),
    Watch(watch::Args),
    History(history::list::Args),
    Diff(history::diff::Args),
    Undo(history::undo::Args),
    RestoreKeys(history::restore_keys::Args),
    Search(search::Args),
    Top(top::Args),
    Watchers(watchers::Args),
    #[command(subcommand)]
    Relay(relay::Command),
    #[command(alias = "compact")]
    Compaction(compaction::Args),
    #[command(subcommand)]
    Lease(lease::Command),
    Lock(coordination::lock::Args),
    Elect(coordination::elect::Args),
    Status(doctor::status::Args),
    Endpoint(endpoint::Args),
    Doctor(doctor::Args),
    #[command(subcommand)]
    Member(member::Command),
    MoveLeader(move_leader::Args),
    #[command(subcommand)]
    Snapshot(snapshot::Command),
    MakeMirror(mirror::Args),
    #[command(subcommand)]
    Log(log::Command),
    Defrag(defrag::Args),
    #[command(subcommand)]
    Alarm(alarm::Command),
    #[command(subcommand)]
    Auth(auth::Command),
    #[command(subcommand)]
    User(user::Command),
    #[command(subcommand)]
    Role(role::Command),
    Cert(cert::Args),
    #[command(subcommand)]
    Check(check::Command),
    /// Print the version
    Version {
        #[arg(hide = true)]
        ignored: Vec<String>,
    },
    /// Show the global flags
    #[command(hide = true)]
    Options,
    Completion(completion::Args),
}

impl Command {
    /// Returns whether the command only works with files.
    pub(crate) fn is_offline(&self) -> bool {
        match self {
            Command::Cert(_) | Command::Log(_) => true,
            Command::Snapshot(args) => args.is_offline(),
            _ => false,
        }
    }
}

/// Executes a command.
pub(crate) async fn run(command: Command, session: &Session) -> Result<()> {
    let advice = needed_permission(&command);
    let mut result = start(command, session).await;
    if let (
        Some(advice),
        Err(Failure {
            message: Some(message),
            ..
        }),
    ) = (advice, &mut result)
        && message.contains(EtcdError::PermissionDenied.text())
    {
        let user = escape::shell(session.user().unwrap_or("NAME").as_bytes());
        let list = session.command(&format!("user get {user} --detail"));
        *message += &format!("\n{advice} To see your permissions:\n  {list}");
    }
    if let Err(Failure {
        message: Some(message),
        ..
    }) = &result
    {
        health::explain_timeout(session, message).await;
    }
    result
}

/// Starts a command. Each has its own box, since one future that contains them all is very slow to optimise.
fn start(command: Command, session: &Session) -> LocalBoxFuture<'_, Result<()>> {
    match command {
        Command::Get(args) => Box::pin(args.run(session)),
        Command::Ls(args) => Box::pin(args.run(session)),
        Command::Put(args) => Box::pin(args.run(session)),
        Command::Del(args) => Box::pin(args.run(session)),
        Command::Txn(args) => Box::pin(args.run(session)),
        Command::Watch(args) => Box::pin(args.run(session)),
        Command::History(args) => Box::pin(args.run(session)),
        Command::Diff(args) => Box::pin(args.run(session)),
        Command::Undo(args) => Box::pin(args.run(session)),
        Command::RestoreKeys(args) => Box::pin(args.run(session)),
        Command::Search(args) => Box::pin(args.run(session)),
        Command::Top(args) => Box::pin(args.run(session)),
        Command::Watchers(args) => Box::pin(args.run(session)),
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
        Command::Check(args) => Box::pin(args.run(session)),
        Command::Options | Command::Version { .. } | Command::Completion(_) => {
            unreachable!("runs without a session")
        }
    }
}

/// Returns advice for the case that the server denies permission. Only for commands that etcdctl lacks, since it changes
/// the message.
fn needed_permission(command: &Command) -> Option<&'static str> {
    Some(match command {
        Command::Ls(_) | Command::History(_) | Command::Diff(_) => {
            "This needs permission to read the whole range. Name a key or a prefix that you may read."
        }
        Command::Undo(_) | Command::RestoreKeys(_) => {
            "This needs permission to read the whole range, and to write the keys that differ. Name a key or a prefix \
             for which you have both."
        }
        Command::Top(_) | Command::Watchers(_) => "This needs a user with the role root.",
        _ => return None,
    })
}

/// Converts the error of a call that only Stentor has. `message` is for other servers.
fn only_stentor(error: Error, message: &str) -> Failure {
    match error {
        Error::Server {
            code: UNIMPLEMENTED,
            ..
        } => Failure::unsupported(message),
        other => other.into(),
    }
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
        self.argument
            .as_ref()
            .or(self.prefix.last())
            .map(|prefix| bytes(prefix))
            .unwrap_or_default()
    }
}

/// Returns the only argument of a command, such as the `user name` of `user add`.
fn only(arguments: Vec<String>, command: &str, what: &str) -> Result<String> {
    let only = <[String; 1]>::try_from(arguments);
    let [only] = only
        .map_err(|_| Failure::args(format!("{command} command requires {what} as its argument")))?;
    Ok(only)
}

/// Fails with etcdctl's `message` if a command that takes no arguments has any.
fn refuse_arguments(arguments: &[String], message: &str) -> Result<()> {
    if arguments.is_empty() {
        Ok(())
    } else {
        Err(Failure::args(message))
    }
}

/// Parses a lease id.
fn lease_id(text: &str, what: &str) -> Result<i64> {
    go::parse_int(text, 16).map_err(|cause| {
        Failure::args(format!("bad lease ID {what}({cause}), expecting ID in Hex"))
    })
}

/// Parses a consistency level: `l` (linearizable) or `s` (serializable).
fn linearizable(consistency: &str) -> Result<bool> {
    match consistency {
        "l" => Ok(true),
        "s" => Ok(false),
        other => Err(Failure::unsupported(format!(
            "unknown consistency flag {}",
            go::quote(other)
        ))),
    }
}

/// Returns the range selected by a key, an optional range end, `--prefix` and `--from-key`.
fn key_range(key: Bytes, end: Option<Bytes>, prefix: bool, from_key: bool) -> Result<KeyInterval> {
    if prefix && from_key {
        return Err(Failure::args(
            "`--prefix` and `--from-key` cannot be set at the same time, choose one",
        ));
    }
    match end {
        Some(_) if prefix || from_key => Err(Failure::args(
            "too many arguments, only accept one argument when `--prefix` or `--from-key` is set",
        )),
        Some(end) => Ok(KeyInterval::from_wire(key, end)),
        None if prefix => Ok(KeyInterval::prefix(key)),
        None if from_key && key.is_empty() => Ok(KeyInterval::all()),
        None if from_key => Ok(KeyInterval::from_key(key)),
        None => Ok(KeyInterval::key(key)),
    }
}

/// Advice for a user who has probably forgotten `--prefix`.
const ADD_PREFIX: &str =
    "This concerns only that one key. To include the keys that begin with it, add --prefix.";

/// Returns whether a request is for a single key that looks like a prefix.
fn lacks_prefix(key: &[u8], range_end: &[u8]) -> bool {
    range_end.is_empty() && key.ends_with(b"/")
}

/// Converts the range of a request to the client's type.
fn client_range(key: Bytes, range_end: Bytes) -> stentor_client::KeyRange {
    let range = KeyInterval::from_wire(key, range_end);
    match range.end() {
        RangeEnd::Single => stentor_client::KeyRange::key(range.start()),
        RangeEnd::Before(end) => stentor_client::KeyRange::interval(range.start(), end),
        RangeEnd::Unbounded => stentor_client::KeyRange::from_key(range.start()),
    }
}

/// Fails if `flag` is combined with one of the `others`, each of which says whether it was given.
fn refuse_with(flag: &str, others: &[(&str, bool)]) -> Result<()> {
    match others.iter().find(|(_, given)| *given) {
        Some((other, _)) => Err(Failure::args(format!(
            "`{flag}` and `{other}` cannot be set at the same time"
        ))),
        None => Ok(()),
    }
}

/// Returns the endpoints to query individually: the given ones, or with `--cluster` the endpoints of all members.
async fn all_endpoints(session: &Session, cluster: bool) -> Result<Vec<String>> {
    let given = session.given_endpoints()?;
    if !cluster {
        return Ok(given.to_vec());
    }
    let list = session
        .call(MemberListRequest { linearizable: true })
        .await
        .map_err(|error| {
            Failure::error(format!(
                "failed to fetch endpoints from etcd cluster member list: {}",
                text(&error)
            ))
        })?;
    Ok(client_urls(list.members))
}

fn client_urls(members: Vec<Member>) -> Vec<String> {
    members
        .into_iter()
        .flat_map(|member| member.client_ur_ls)
        .collect()
}

/// Returns the members that a given endpoint knows by itself, if one responds within `limit`.
async fn known_members(session: &Session, limit: Duration) -> Option<Vec<Member>> {
    let ask = async {
        session
            .connect_once(&session.endpoints)
            .await?
            .call(MemberListRequest {
                linearizable: false,
            })
            .await
    };
    Some(tokio::time::timeout(limit, ask).await.ok()?.ok()?.members)
}

/// Tells a person if a command without `--cluster` has left out members.
async fn mention_other_members(session: &Session) {
    if crate::print::is_for_people()
        && let Some(members) = known_members(session, Duration::from_secs(1)).await
        && members.len() > session.endpoints.len()
    {
        eprintln!(
            "The cluster has {} members. --cluster includes all of them.",
            members.len()
        );
    }
}

/// Sends a request to exactly this endpoint.
async fn call_one<Q: Unary>(
    session: &Session,
    endpoint: &str,
    request: Q,
) -> raw::Result<Q::Response> {
    connect_one(session, endpoint).await?.call(request).await
}

/// Like [`reach_one`], but reports an unreachable server as [`Session::connect`] does.
async fn connect_one(session: &Session, endpoint: &str) -> raw::Result<Client> {
    reach_one(session, endpoint)
        .await
        .map_err(crate::session::as_timeout)
}

/// Connects to exactly this endpoint. If it is a learner, which refuses logins, logs in at another one.
async fn reach_one(session: &Session, endpoint: &str) -> raw::Result<Client> {
    let endpoint = [endpoint.to_owned()];
    match session.reach(&endpoint).await {
        Err(Error::Etcd(EtcdError::NotSupportedForLearner)) => {
            let voter = session.reach(&session.endpoints).await?;
            session.connect_with_login_of(&voter, &endpoint).await
        }
        connected => connected,
    }
}
