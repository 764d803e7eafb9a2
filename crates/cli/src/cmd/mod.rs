//! The commands, and the arguments and connections that several of them share.

mod alarm;
mod auth;
mod cert;
mod check;
mod compaction;
mod completion;
mod config;
mod coordination;
mod defrag;
mod del;
mod doctor;
mod endpoint;
mod etcdutl;
mod exec;
mod freeze;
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
mod render;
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

pub(crate) use self::coordination::{SUPERVISOR_ARGUMENT, run_supervisor};
pub(crate) use self::watch::{GUARD_ARGUMENT, run_guard};
use crate::failure::{CliFailure, Result, text};
use crate::session::Session;
use crate::{escape, go};

/// gRPC status code of a method that the server doesn't implement.
const UNIMPLEMENTED: i32 = 12;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum CtlCommand {
    Get(get::GetArgs),
    Ls(ls::LsArgs),
    Put(put::PutArgs),
    Del(del::DelArgs),
    Txn(txn::TxnArgs),
    Watch(watch::WatchArgs),
    Export(config::export::ExportArgs),
    Apply(config::apply::ApplyArgs),
    Edit(config::edit::EditArgs),
    Render(render::RenderArgs),
    History(history::list::HistoryArgs),
    Diff(history::diff::DiffArgs),
    Undo(history::undo::UndoArgs),
    RestoreKeys(history::restore_keys::RestoreKeysArgs),
    Search(search::SearchArgs),
    Top(top::TopArgs),
    Watchers(watchers::WatchersArgs),
    #[command(subcommand)]
    Relay(relay::RelayCommand),
    #[command(alias = "compact")]
    Compaction(compaction::CompactionArgs),
    #[command(subcommand)]
    Lease(lease::LeaseCommand),
    Lock(coordination::lock::LockArgs),
    Elect(coordination::elect::ElectArgs),
    Status(doctor::status::StatusArgs),
    Endpoint(endpoint::EndpointArgs),
    Doctor(doctor::DoctorArgs),
    #[command(subcommand)]
    Member(member::MemberCommand),
    MoveLeader(move_leader::MoveLeaderArgs),
    #[command(subcommand)]
    Snapshot(snapshot::SnapshotCommand),
    Freeze(freeze::FreezeArgs),
    Unfreeze(freeze::UnfreezeArgs),
    MakeMirror(mirror::MirrorArgs),
    #[command(subcommand)]
    Log(log::LogCommand),
    Defrag(defrag::DefragArgs),
    #[command(hide = true)]
    Migrate(etcdutl::MigrateArgs),
    #[command(subcommand)]
    Alarm(alarm::AlarmCommand),
    #[command(subcommand)]
    Auth(auth::AuthCommand),
    #[command(subcommand)]
    User(user::UserCommand),
    #[command(subcommand)]
    Role(role::RoleCommand),
    Cert(cert::CertArgs),
    #[command(subcommand)]
    Check(check::CheckCommand),
    /// Print the version
    Version {
        #[arg(hide = true)]
        ignored: Vec<String>,
    },
    /// Show the global flags
    #[command(hide = true)]
    Options,
    Completion(completion::CompletionArgs),
}

impl CtlCommand {
    /// Returns whether the command only works with files.
    pub(crate) fn is_offline(&self) -> bool {
        match self {
            CtlCommand::Cert(_) | CtlCommand::Log(_) | CtlCommand::Migrate(_) => true,
            CtlCommand::Defrag(args) => args.data_dir.is_some(),
            CtlCommand::Snapshot(args) => args.is_offline(),
            _ => false,
        }
    }
}

/// Executes a command.
pub(crate) async fn run(command: CtlCommand, session: &Session) -> Result<()> {
    let advice = permission_advice(&command);
    let mut result = start(command, session).await;
    let Err(CliFailure {
        message: Some(message),
        ..
    }) = &mut result
    else {
        return result;
    };

    if let Some(advice) = advice
        && message.contains(EtcdError::PermissionDenied.text())
    {
        let user = escape::shell(session.user().unwrap_or("NAME").as_bytes());
        let list_command = session.command_line(&format!("user get {user} --detail"));
        *message += &format!("\n{advice} To see your permissions:\n  {list_command}");
    }

    health::explain_timeout(session, message).await;
    result
}

/// Starts a command. Each has its own box, since one future that contains them all is very slow to optimise.
fn start(command: CtlCommand, session: &Session) -> LocalBoxFuture<'_, Result<()>> {
    match command {
        CtlCommand::Get(args) => Box::pin(args.run(session)),
        CtlCommand::Ls(args) => Box::pin(args.run(session)),
        CtlCommand::Put(args) => Box::pin(args.run(session)),
        CtlCommand::Del(args) => Box::pin(args.run(session)),
        CtlCommand::Txn(args) => Box::pin(args.run(session)),
        CtlCommand::Watch(args) => Box::pin(args.run(session)),
        CtlCommand::Export(args) => Box::pin(args.run(session)),
        CtlCommand::Apply(args) => Box::pin(args.run(session)),
        CtlCommand::Edit(args) => Box::pin(args.run(session)),
        CtlCommand::Render(args) => Box::pin(args.run(session)),
        CtlCommand::History(args) => Box::pin(args.run(session)),
        CtlCommand::Diff(args) => Box::pin(args.run(session)),
        CtlCommand::Undo(args) => Box::pin(args.run(session)),
        CtlCommand::RestoreKeys(args) => Box::pin(args.run(session)),
        CtlCommand::Search(args) => Box::pin(args.run(session)),
        CtlCommand::Top(args) => Box::pin(args.run(session)),
        CtlCommand::Watchers(args) => Box::pin(args.run(session)),
        CtlCommand::Relay(args) => Box::pin(args.run(session)),
        CtlCommand::Compaction(args) => Box::pin(args.run(session)),
        CtlCommand::Lease(args) => Box::pin(args.run(session)),
        CtlCommand::Lock(args) => Box::pin(args.run(session)),
        CtlCommand::Elect(args) => Box::pin(args.run(session)),
        CtlCommand::Status(args) => Box::pin(args.run(session)),
        CtlCommand::Endpoint(args) => Box::pin(args.run(session)),
        CtlCommand::Doctor(args) => Box::pin(args.run(session)),
        CtlCommand::Log(args) => Box::pin(async { args.run() }),
        CtlCommand::Member(args) => Box::pin(args.run(session)),
        CtlCommand::MoveLeader(args) => Box::pin(args.run(session)),
        CtlCommand::Snapshot(args) => Box::pin(args.run(session)),
        CtlCommand::Freeze(args) => Box::pin(args.run(session)),
        CtlCommand::Unfreeze(args) => Box::pin(args.run(session)),
        CtlCommand::MakeMirror(args) => Box::pin(args.run(session)),
        CtlCommand::Defrag(args) => Box::pin(args.run(session)),
        CtlCommand::Migrate(args) => Box::pin(async { args.run() }),
        CtlCommand::Alarm(args) => Box::pin(args.run(session)),
        CtlCommand::Auth(args) => Box::pin(args.run(session)),
        CtlCommand::User(args) => Box::pin(args.run(session)),
        CtlCommand::Role(args) => Box::pin(args.run(session)),
        CtlCommand::Cert(args) => Box::pin(async { args.run() }),
        CtlCommand::Check(args) => Box::pin(args.run(session)),
        CtlCommand::Options | CtlCommand::Version { .. } | CtlCommand::Completion(_) => {
            unreachable!("runs without a session")
        }
    }
}

/// Returns the advice to append to a "permission denied" error. Commands that etcdctl has get none, so that their
/// messages stay the same as etcdctl's.
fn permission_advice(command: &CtlCommand) -> Option<&'static str> {
    Some(match command {
        CtlCommand::Ls(_)
        | CtlCommand::Export(_)
        | CtlCommand::Render(_)
        | CtlCommand::History(_)
        | CtlCommand::Diff(_) => {
            "This needs permission to read the whole range. Name a key or a prefix that you may read."
        }
        CtlCommand::Apply(_) | CtlCommand::Undo(_) | CtlCommand::RestoreKeys(_) => {
            "This needs permission to read the whole range, and to write the keys that differ. Name a key or a prefix \
             for which you have both."
        }
        CtlCommand::Top(_)
        | CtlCommand::Watchers(_)
        | CtlCommand::Freeze(_)
        | CtlCommand::Unfreeze(_) => "This needs a user with the role root.",
        _ => return None,
    })
}

/// Converts the error of a call that only Stentor supports. Uses `message` if the server doesn't implement the call.
fn only_stentor(error: Error, message: &str) -> CliFailure {
    match error {
        Error::Server {
            code: UNIMPLEMENTED,
            ..
        } => CliFailure::unsupported(message),
        other => other.into(),
    }
}

/// Returns the bytes of an argument, which may be invalid UTF-8.
fn bytes(argument: &OsStr) -> Bytes {
    Bytes::copy_from_slice(argument.as_encoded_bytes())
}

// The prefix of a command that never takes a single key. People write `/app/`, `--prefix /app/` and `/app/ --prefix`.
#[derive(Debug, clap::Args)]
struct PrefixArgs {
    /// Limit the list to the keys with this prefix
    #[arg(id = "PREFIX")]
    argument: Option<OsString>,
    // This is a `Vec` because `like_go` lets a single-valued flag consume the next argument even if that is a flag.
    #[arg(long, hide = true, num_args = 0..=1)]
    prefix: Vec<OsString>,
}

impl PrefixArgs {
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
fn only_argument(arguments: Vec<String>, command: &str, argument_name: &str) -> Result<String> {
    match <[String; 1]>::try_from(arguments) {
        Ok([only]) => Ok(only),
        Err(_) => Err(CliFailure::args(format!(
            "{command} command requires {argument_name} as its argument"
        ))),
    }
}

/// Fails if there are more than `count` arguments. etcdctl ignores the others, and so does something else than was meant.
fn refuse_surplus(arguments: &[OsString], count: usize, advice: &str) -> Result<()> {
    match arguments.get(count) {
        Some(surplus) => Err(CliFailure::args(format!(
            "unexpected argument {}: {advice}",
            go::quote(surplus.as_encoded_bytes())
        ))),
        None => Ok(()),
    }
}

/// Fails if an argument that a command ignores is an address, since the command would act on other servers instead.
/// Other words pass, because scripts for etcdctl contain ones like the `true` in `--cluster true`.
fn refuse_stray_endpoints(ignored: &[String]) -> Result<()> {
    match ignored.iter().find(|argument| argument.contains(':')) {
        Some(address) => Err(CliFailure::args(format!(
            "unexpected argument {}: name the servers with --endpoints, separated by commas",
            go::quote(address)
        ))),
        None => Ok(()),
    }
}

/// Fails with etcdctl's `message` if a command that takes no arguments has any.
fn refuse_arguments(arguments: &[String], message: &str) -> Result<()> {
    if arguments.is_empty() {
        Ok(())
    } else {
        Err(CliFailure::args(message))
    }
}

/// Parses a hexadecimal lease id. `qualifier` goes into the error message, whose wording in etcdctl varies by command.
fn lease_id(text: &str, qualifier: &str) -> Result<i64> {
    go::parse_int(text, 16).map_err(|cause| {
        CliFailure::args(format!(
            "bad lease ID {qualifier}({cause}), expecting ID in Hex"
        ))
    })
}

/// Parses a consistency level: `l` (linearizable) or `s` (serializable).
fn linearizable(consistency: &str) -> Result<bool> {
    match consistency {
        "l" => Ok(true),
        "s" => Ok(false),
        other => Err(CliFailure::unsupported(format!(
            "unknown consistency flag {}",
            go::quote(other)
        ))),
    }
}

/// Returns the range selected by a key, an optional range end, `--prefix` and `--from-key`.
fn key_range(key: Bytes, end: Option<Bytes>, prefix: bool, from_key: bool) -> Result<KeyInterval> {
    if prefix && from_key {
        return Err(CliFailure::args(
            "`--prefix` and `--from-key` cannot be set at the same time, choose one",
        ));
    }

    match end {
        Some(_) if prefix || from_key => Err(CliFailure::args(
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
const PREFIX_FLAG_HINT: &str =
    "This concerns only that one key. To include the keys that begin with it, add --prefix.";

/// Returns whether a request is for a single key that looks like a prefix.
fn may_need_prefix_flag(key: &[u8], range_end: &[u8]) -> bool {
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

/// Fails if any flag that conflicts with `flag` was given. `others` pairs each such flag with whether it was given.
fn refuse_conflicts(flag: &str, others: &[(&str, bool)]) -> Result<()> {
    match others.iter().find(|(_, given)| *given) {
        Some((other, _)) => Err(CliFailure::args(format!(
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
            CliFailure::error(format!(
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

/// Returns an endpoint's local member list, which needs no quorum. Returns `None` on failure or after `time_limit`.
async fn known_members(session: &Session, time_limit: Duration) -> Option<Vec<Member>> {
    let list_members = async {
        let client = session.connect_once(&session.endpoints).await?;
        let request = MemberListRequest {
            linearizable: false,
        };
        client.call(request).await
    };

    match tokio::time::timeout(time_limit, list_members).await {
        Ok(Ok(list)) => Some(list.members),
        Ok(Err(_)) | Err(_) => None,
    }
}

/// On a terminal, suggests `--cluster` if the cluster has more members than the endpoints that were given.
async fn mention_other_members(session: &Session) {
    if crate::print::is_output_terminal()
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

/// Like [`connect_to_endpoint`], but reports an unreachable server as [`Session::connect`] does.
async fn connect_one(session: &Session, endpoint: &str) -> raw::Result<Client> {
    connect_to_endpoint(session, endpoint)
        .await
        .map_err(crate::session::unreachable_as_timeout)
}

/// Connects to exactly this endpoint. A learner rejects logins, so for a learner this logs in through another endpoint.
async fn connect_to_endpoint(session: &Session, endpoint: &str) -> raw::Result<Client> {
    let endpoint = [endpoint.to_owned()];
    match session.connect_with_retries(&endpoint).await {
        Err(Error::Etcd(EtcdError::NotSupportedForLearner)) => {
            let voter = session.connect_with_retries(&session.endpoints).await?;
            session.connect_with_login_of(&voter, &endpoint).await
        }
        connected => connected,
    }
}
