//! The commands of the program, and how they are read from its arguments and its environment.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;

use super::args::{self, Asked};
use super::bootstrap::{self, KnowsMembers};
use super::error::{ConfigError, usage};
use super::journal::{self, JournalConfig};
use super::values::Values;
use super::{Config, build, cert_dir, demo, file, flags, help, logging, relay, secrets};
use crate::version;

/// State of authentication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuthState {
    /// Clients must log in.
    On,
    /// Every client may do everything.
    Off,
}

impl AuthState {
    /// Returns the flag with which `stentor salvage` accepts this state.
    pub(crate) fn flag(self) -> &'static str {
        match self {
            AuthState::On => "--accept-auth-on",
            AuthState::Off => "--accept-auth-off",
        }
    }
}

/// Action to take after parsing the command line.
#[derive(Debug)]
pub enum Command {
    /// Run the server.
    Run {
        /// Settings of the server.
        config: Box<Config>,
        /// Warnings to log first, one line each.
        warnings: Vec<String>,
    },
    /// Check the settings and the files that they name, and exit.
    Check {
        /// Settings of the server.
        config: Box<Config>,
        /// Warnings about them, one line each.
        warnings: Vec<String>,
    },
    /// Salvage the data directory, and exit.
    Salvage {
        /// Settings of the server that uses the directory.
        config: Box<Config>,
        /// Salvage it even if its cluster has other voters.
        is_forced: bool,
        /// The state of authentication that the operator accepts, if changes of it may be lost.
        accepted: Option<AuthState>,
    },
    /// Run a throw-away server with the data of an imaginary shop.
    Demo {
        /// Loopback address to listen on, or `None` for the default.
        listen: Option<SocketAddr>,
    },
    /// Manage the clusters in a database, and exit.
    Journal {
        /// The command to run.
        command: JournalCommand,
        /// The database, and the name of the cluster.
        journal: JournalConfig,
    },
    /// Print this text and exit with status 0.
    Print(String),
}

/// The commands of `stentor journal`.
#[derive(Debug, PartialEq, Eq)]
pub enum JournalCommand {
    /// Create an empty cluster, unless it exists.
    Create,
    /// Print the clusters.
    List,
    /// Create a cluster from a snapshot or a cache.
    Restore {
        /// The data directory with a snapshot to restore, or with a cache.
        from: PathBuf,
    },
    /// Declare that a cache has run on a copy of the database.
    DeclareForeign {
        /// Id of the cache.
        cache: u64,
    },
    /// Delete a cluster.
    Delete {
        /// If false, only print what would be deleted.
        is_forced: bool,
    },
}

/// Reads the configuration from the arguments after the program's name, the environment, and the configuration file if
/// one is given. Checks it as for a member that has no data yet.
///
/// # Errors
/// Returns a [`ConfigError`] with a message of one line and the exit status.
pub fn load(
    args: impl IntoIterator<Item = OsString>,
    env: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<Command, ConfigError> {
    load_with(args, env, |_, _| false)
}

/// Like [`load`], but accepts outdated flags for the first start if the data `knows_members`.
pub(crate) fn load_with(
    args: impl IntoIterator<Item = OsString>,
    env: impl IntoIterator<Item = (OsString, OsString)>,
    knows_members: KnowsMembers,
) -> Result<Command, ConfigError> {
    let args = args
        .into_iter()
        .map(|arg| {
            arg.into_string()
                .map_err(|arg| usage!("argument {arg:?} is not UTF-8"))
        })
        .collect::<Result<Vec<_>, _>>();
    // Variables of other programs may not be valid text, but those for this server must be.
    let env: Vec<_> = env
        .into_iter()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect();
    args.and_then(|args| parse(args, &env, knows_members))
        .map_err(ConfigError::without_secrets)
}

fn parse(
    mut args: Vec<String>,
    env: &[(String, String)],
    knows_members: KnowsMembers,
) -> Result<Command, ConfigError> {
    if args.first().is_some_and(|first| first == "demo") {
        return demo::read(&args[1..]);
    }
    let is_command = |first: &String| ["relay", "salvage", "journal"].contains(&first.as_str());
    let command = if args.first().is_some_and(is_command) {
        args.remove(0)
    } else {
        String::new()
    };
    let is_relay = command == "relay";
    let is_salvage = command == "salvage";
    let is_journal = command == "journal";
    let verb = args
        .first()
        .is_some_and(|verb| is_journal && !verb.starts_with('-'))
        .then(|| args.remove(0));
    let cache = args
        .first()
        .is_some_and(|cache| verb.as_deref() == Some("declare-foreign") && !cache.starts_with('-'))
        .then(|| args.remove(0));
    // These options are not in the table of flags, so that neither a variable nor a file can set them.
    let is_forced = (is_salvage || verb.as_deref() == Some("delete"))
        && args
            .extract_if(.., |arg| arg == "--force" || arg == "-force")
            .count()
            > 0;
    let is_given = |state: &AuthState| is_salvage && args.iter().any(|arg| arg == state.flag());
    let accepted = [AuthState::On, AuthState::Off].into_iter().find(is_given);
    args.retain(|arg| accepted.is_none_or(|state| *arg != state.flag()));
    let args = &args[..];

    let mut by_flag = Values::default();
    let is_check = match args::read_args(args, &mut by_flag)? {
        Asked::Version => return Ok(Command::Print(version::text())),
        Asked::Help if is_salvage => return Ok(Command::Print(help::SALVAGE.to_owned())),
        Asked::Help if is_journal => return Ok(Command::Print(help::JOURNAL.to_owned())),
        Asked::Help => return Ok(Command::Print(help::text())),
        asked => asked == Asked::Check,
    };
    let variable = |wanted: &str| {
        env.iter()
            .find(|(name, _)| name == wanted)
            .map(|(_, value)| value.clone())
    };
    let path = if by_flag.is_given("config-file") {
        by_flag.text("config-file").to_owned()
    } else {
        ["STENTOR_CONFIG_FILE", "ETCD_CONFIG_FILE"]
            .into_iter()
            .filter_map(variable)
            .find(|path| !path.is_empty())
            .unwrap_or_default()
    };
    let mut values = Values::default();
    let mut warnings;
    if path.is_empty() {
        warnings = args::read_env(env, &[args::ETCD, args::STENTOR], &mut values)?;
        // The arguments are read again, since they take precedence over the environment.
        args::read_args(args, &mut values)?;
    } else {
        warnings = file::read_file(&path, &mut values)?;
        // etcd ignores flags if there is a file, so they may be leftovers. `STENTOR_` variables can't be.
        warnings.extend(args::read_env(env, &[args::STENTOR], &mut values)?);
        if is_journal {
            args::read_args(args, &mut values)?;
        } else if let Some(name) = by_flag.names().find(|name| name.starts_with("journal")) {
            // The member would serve another cluster than the operator expects.
            let variable = args::variable(name, args::STENTOR);
            return Err(usage!(
                "--{name} can't be combined with a configuration file: set it there, or use {variable}"
            ));
        }
        warnings.extend(by_flag.names().filter(|name| *name != "config-file").map(|name| {
            let variable = args::variable(name, args::STENTOR);
            format!("--{name} is ignored, because there is a configuration file: set it there, or use {variable}")
        }));
    }
    journal::check_flags(&values, is_relay)?;
    cert_dir::derive(&mut values)?;
    if !path.is_empty() {
        // On the command line, etcd requires this flag with --listen-client-urls, but not in a file.
        values.derive(
            "advertise-client-urls",
            flags::default("advertise-client-urls"),
        );
    }
    bootstrap::relax_if_done(&mut values, knows_members, &mut warnings);
    let config = relay::relay(&values, is_relay, build::build(&values, &mut warnings)?)?;
    let config = journal::journal(&values, &variable, config)?;
    if is_journal && !is_check {
        return journal_command(
            verb.as_deref(),
            cache.as_deref(),
            is_forced,
            &by_flag,
            config,
        );
    }
    if is_salvage && config.journal.is_some() {
        return Err(usage!(
            "a member on a journal has only a cache, which it replaces if it is damaged: start the member"
        ));
    }
    let config = Box::new(Config {
        log: logging::read(&values, &mut warnings)?,
        ..config
    });
    if secrets::hide(by_flag.text("journal")) != by_flag.text("journal") {
        warnings.push(
            "other users can see the password in --journal: use PGPASSFILE or STENTOR_JOURNAL"
                .into(),
        );
    }
    let warnings = warnings
        .iter()
        .map(|warning| secrets::hide(warning))
        .collect();
    Ok(match (is_check, is_salvage) {
        (true, _) => Command::Check { config, warnings },
        (false, true) => Command::Salvage {
            config,
            is_forced,
            accepted,
        },
        (false, false) => Command::Run { config, warnings },
    })
}

/// Returns the command `stentor journal VERB`.
fn journal_command(
    verb: Option<&str>,
    cache: Option<&str>,
    is_forced: bool,
    by_flag: &Values,
    config: Config,
) -> Result<Command, ConfigError> {
    // A variable or a file may name the cluster or the cache of a running member, which is rarely what is meant.
    let command = match verb {
        Some("create") => JournalCommand::Create,
        Some("list") => JournalCommand::List,
        Some("restore") if by_flag.has("data-dir") => JournalCommand::Restore {
            from: config.data_dir,
        },
        Some("restore") => {
            return Err(usage!(
                "`stentor journal restore` needs the flag --data-dir, with what to restore"
            ));
        }
        Some("declare-foreign") => {
            let Some(Ok(cache)) = cache.map(|cache| u64::from_str_radix(cache, 16)) else {
                return Err(usage!(
                    "`stentor journal declare-foreign` must be followed by the id of a cache, which `stentor journal list` prints"
                ));
            };
            JournalCommand::DeclareForeign { cache }
        }
        Some("delete") if by_flag.is_given("journal-cluster") => {
            JournalCommand::Delete { is_forced }
        }
        Some("delete") => {
            return Err(usage!(
                "`stentor journal delete` needs the flag --journal-cluster"
            ));
        }
        _ => {
            return Err(usage!(
                "`stentor journal` needs one of the commands create, list, restore, declare-foreign and delete (--help explains them)"
            ));
        }
    };
    match config.journal {
        Some(journal) => Ok(Command::Journal { command, journal }),
        None => Err(usage!(
            "`stentor journal` needs the database: set --journal"
        )),
    }
}
