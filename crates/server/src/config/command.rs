//! The commands of the program, and how they are read from its arguments and its environment.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;

use super::args::{self, RequestedAction};
use super::bootstrap::{self, KnowsMembers};
use super::error::{ConfigError, usage};
use super::flags::Flag;
use super::journal::{self, JournalConfig};
use super::migrate::{MigrateArgs, MigrateCommand};
use super::relay::ServerRole;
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
pub enum ServerCommand {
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
    /// Allow the member to create an empty cluster, and exit.
    Init {
        /// Settings of the server that uses the directory.
        config: Box<Config>,
    },
    /// Salvage the data directory, and exit.
    Salvage {
        /// Settings of the server that uses the directory.
        config: Box<Config>,
        /// Salvage it even if its cluster has other voters.
        is_forced: bool,
        /// The state of authentication that the operator accepts, in case changes to authentication were lost.
        accepted: Option<AuthState>,
    },
    /// Take a step of the migration from etcd, and exit.
    Migrate {
        /// The step.
        command: MigrateCommand,
        /// Settings of the server that will take etcd's place.
        config: Box<Config>,
        /// Warnings about them, one line each.
        warnings: Vec<String>,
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
    /// Create a cluster from a snapshot or a local store.
    Restore {
        /// The data directory with a snapshot to restore, or with a local store.
        from: PathBuf,
    },
    /// Declare that a local store differs from the journal only because it was used with a copy of the database.
    DeclareForeign {
        /// Id of the local store.
        local_store: u64,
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
) -> Result<ServerCommand, ConfigError> {
    load_with(args, env, |_, _| false)
}

/// Like [`load`], but tolerates outdated bootstrap flags if `knows_members` finds a membership in the data.
pub(crate) fn load_with(
    args: impl IntoIterator<Item = OsString>,
    env: impl IntoIterator<Item = (OsString, OsString)>,
    knows_members: KnowsMembers,
) -> Result<ServerCommand, ConfigError> {
    let args = args
        .into_iter()
        .map(|arg| {
            arg.into_string()
                .map_err(|arg| usage!("argument {arg:?} is not UTF-8"))
        })
        .collect::<Result<Vec<_>, _>>();

    // A value is checked only when it is used, since the variables of other programs need not be text.
    let env: Vec<_> = env
        .into_iter()
        .map(|(name, value)| (name.to_string_lossy().into_owned(), value))
        .collect();

    args.and_then(|args| parse(args, &env, knows_members))
        .map_err(ConfigError::without_secrets)
}

/// The subcommand and its options. These aren't in the table of flags, so that no variable or file can set them.
enum ServerSubcommand {
    /// There is no subcommand, so a member runs.
    Member,
    Relay,
    Init,
    Salvage {
        is_forced: bool,
        accepted: Option<AuthState>,
    },
    Journal(JournalArgs),
    Migrate(MigrateArgs),
}

/// The arguments of `stentor journal`, before they are checked.
struct JournalArgs {
    verb: Option<String>,
    local_store: Option<String>,
    is_forced: bool,
}

impl ServerSubcommand {
    /// Removes the subcommand and its options from `args`.
    fn take(args: &mut Vec<String>) -> ServerSubcommand {
        match args.first().map(String::as_str) {
            Some("relay") => {
                args.remove(0);
                ServerSubcommand::Relay
            }
            Some("init") => {
                args.remove(0);
                ServerSubcommand::Init
            }
            Some("salvage") => {
                args.remove(0);
                ServerSubcommand::Salvage {
                    is_forced: take_force(args),
                    accepted: take_accepted_state(args),
                }
            }
            Some("journal") => {
                args.remove(0);
                ServerSubcommand::Journal(JournalArgs::take(args))
            }
            Some("migrate") => {
                args.remove(0);
                ServerSubcommand::Migrate(MigrateArgs::take(take_positional(args), args))
            }
            _ => ServerSubcommand::Member,
        }
    }

    /// Returns whether the command line may be that of a member, and so may have been written for etcd.
    fn may_have_flags_of_etcd(&self) -> bool {
        !matches!(self, ServerSubcommand::Relay | ServerSubcommand::Journal(_))
    }

    fn help(&self) -> String {
        match self {
            ServerSubcommand::Member => help::text(),
            ServerSubcommand::Relay => help::relay(),
            ServerSubcommand::Init => help::INIT.to_owned(),
            ServerSubcommand::Salvage { .. } => help::SALVAGE.to_owned(),
            ServerSubcommand::Journal(_) => help::JOURNAL.to_owned(),
            ServerSubcommand::Migrate(_) => help::MIGRATE.to_owned(),
        }
    }
}

impl JournalArgs {
    fn take(args: &mut Vec<String>) -> JournalArgs {
        let verb = take_positional(args);
        let local_store = match verb.as_deref() {
            Some("declare-foreign") => take_positional(args),
            _ => None,
        };
        let is_forced = verb.as_deref() == Some("delete") && take_force(args);

        JournalArgs {
            verb,
            local_store,
            is_forced,
        }
    }
}

/// Removes and returns the first argument, unless it is a flag.
fn take_positional(args: &mut Vec<String>) -> Option<String> {
    if args.first()?.starts_with('-') {
        return None;
    }
    Some(args.remove(0))
}

/// Removes `--force`, and returns whether it was there.
fn take_force(args: &mut Vec<String>) -> bool {
    let count_before = args.len();
    args.retain(|arg| arg != "--force" && arg != "-force");
    args.len() < count_before
}

/// Removes `--accept-auth-on` or `--accept-auth-off`. If both are given, one stays, and is later refused as unknown.
fn take_accepted_state(args: &mut Vec<String>) -> Option<AuthState> {
    let state = [AuthState::On, AuthState::Off]
        .into_iter()
        .find(|state| args.iter().any(|arg| arg == state.flag()))?;

    args.retain(|arg| arg != state.flag());
    Some(state)
}

/// Everything that the program was started with.
struct ProgramInput<'a> {
    subcommand: ServerSubcommand,
    /// The arguments without the subcommand.
    args: Vec<String>,
    /// The values given in `args`, without those from variables or the file.
    flag_values: Values,
    env: &'a [(String, OsString)],
}

fn parse(
    mut args: Vec<String>,
    env: &[(String, OsString)],
    knows_members: KnowsMembers,
) -> Result<ServerCommand, ConfigError> {
    if args.first().is_some_and(|first| first == "demo") {
        return demo::read(&args[1..]);
    }

    let subcommand = ServerSubcommand::take(&mut args);
    let mut flag_values = Values::default();
    let action = args::read_args(&args, &mut flag_values)?;
    match action {
        RequestedAction::Version => return Ok(ServerCommand::Print(version::text())),
        RequestedAction::Help => return Ok(ServerCommand::Print(subcommand.help())),
        RequestedAction::Run | RequestedAction::Check => {}
    }

    let input = ProgramInput {
        subcommand,
        args,
        flag_values,
        env,
    };
    let mut values = Values::default();
    let mut warnings = input.read_values(&mut values)?;
    let config = input.build_config(&mut values, knows_members, &mut warnings)?;

    match &input.subcommand {
        ServerSubcommand::Journal(journal_args) if action == RequestedAction::Run => {
            journal_command(journal_args, &input.flag_values, config)
        }
        ServerSubcommand::Init if config.journal.is_some() => Err(usage!(
            "a member on a journal never creates a cluster: use `stentor journal create`"
        )),
        ServerSubcommand::Salvage { .. } if config.journal.is_some() => Err(usage!(
            "a member on a journal has only a local store, which it replaces if it is damaged: start the member"
        )),
        ServerSubcommand::Migrate(_) if config.journal.is_some() => Err(usage!(
            "`stentor migrate` creates members that use Raft. To move into a journal, see docs/guides/postgresql.md"
        )),
        _ => input.server_command(action, &values, config, warnings),
    }
}

impl ProgramInput<'_> {
    fn variable(&self, wanted: &str) -> Option<OsString> {
        let (_, value) = self.env.iter().find(|(name, _)| name == wanted)?;
        Some(value.clone())
    }

    /// Returns the path of the configuration file, if there is one.
    fn config_file(&self) -> Result<Option<String>, ConfigError> {
        if self.flag_values.is_given(flags::CONFIG_FILE) {
            let path = self.flag_values.non_empty(flags::CONFIG_FILE);
            return Ok(path.map(str::to_owned));
        }

        for prefix in [args::STENTOR, args::ETCD] {
            let name = args::variable(flags::CONFIG_FILE, prefix);
            if let Some(path) = self.variable(&name)
                && !path.is_empty()
            {
                return args::variable_text(&name, &path).map(Some);
            }
        }
        Ok(None)
    }

    /// Reads all sources into `values`, from the lowest precedence to the highest. Returns the warnings.
    fn read_values(&self, values: &mut Values) -> Result<Vec<String>, ConfigError> {
        let Some(path) = self.config_file()? else {
            let warnings = args::read_env(self.env, &[args::ETCD, args::STENTOR], values)?;
            args::read_args(&self.args, values)?;
            return Ok(warnings);
        };

        // With a file, etcd ignores flags and `ETCD_` variables, so they may be outdated leftovers. Whatever can't be
        // left over from etcd applies.
        let mut warnings = file::read_file(&path, values)?;
        warnings.extend(args::read_env(self.env, &[args::STENTOR], values)?);

        for flag in self.flag_values.given_flags() {
            if flag == flags::CONFIG_FILE.untyped() {
                continue;
            }
            if flag.is_own() || !self.subcommand.may_have_flags_of_etcd() {
                let text = self.flag_values.unparsed(flag).to_owned();
                values.set(flag, text, "command line")?;
            } else {
                warnings.push(self.ignored_flag_warning(flag)?);
            }
        }
        Ok(warnings)
    }

    /// Returns the warning for a flag of etcd beside a configuration file, or an error if ignoring the flag would make
    /// the command change another directory than the operator has named, or drop protection that was meant for Stentor.
    fn ignored_flag_warning(&self, flag: Flag) -> Result<String, ConfigError> {
        let variable = args::variable(flag, args::STENTOR);
        let changes_directory = matches!(
            self.subcommand,
            ServerSubcommand::Init | ServerSubcommand::Salvage { .. }
        );
        let names_directory = [flags::DATA_DIR.name, flags::WAL_DIR.name].contains(&flag.name);

        // etcd refuses a command line with one of Stentor's own flags, so the others on it are no mere leftovers.
        let is_for_stentor = self.flag_values.given_flags().any(|given| given.is_own());
        let protects = [flags::SECURITY_SECTION, flags::AUTHENTICATION_SECTION]
            .iter()
            .any(|section| section.flags.contains(&flag));

        if (changes_directory && names_directory) || (is_for_stentor && protects) {
            return Err(usage!(
                "--{flag} can't be combined with a configuration file: set it there, or use {variable}"
            ));
        }
        Ok(format!(
            "--{flag} is ignored, because there is a configuration file: set it there, or use {variable}"
        ))
    }

    /// Derives the missing values, and validates all settings except for those of the logger.
    fn build_config(
        &self,
        values: &mut Values,
        knows_members: KnowsMembers,
        warnings: &mut Vec<String>,
    ) -> Result<Config, ConfigError> {
        let role = match self.subcommand {
            ServerSubcommand::Relay => ServerRole::Relay,
            _ => ServerRole::Member,
        };
        journal::check_flags(values, role)?;

        cert_dir::derive(values)?;
        if self.config_file()?.is_some() {
            // On the command line, etcd requires this flag with --listen-client-urls, but not in a file.
            let flag = flags::ADVERTISE_CLIENT_URLS;
            values.derive(flag, flag.default);
        }
        let knows_members: KnowsMembers = match self.subcommand {
            // etcd knows them.
            ServerSubcommand::Migrate(_) => |_, _| true,
            _ => knows_members,
        };
        bootstrap::relax_if_done(values, knows_members, warnings);

        let config = build::build(values, warnings)?;
        let config = relay::relay(values, role, config)?;
        journal::journal(values, &|name| self.variable(name), config)
    }

    /// Returns the command that runs, checks, salvages or migrates a server.
    fn server_command(
        &self,
        action: RequestedAction,
        values: &Values,
        mut config: Config,
        mut warnings: Vec<String>,
    ) -> Result<ServerCommand, ConfigError> {
        config.log = logging::read(values, &mut warnings)?;
        let config = Box::new(config);

        // `hide` changes a connection string only if it contains a password.
        let connection_string = self.flag_values.text(flags::JOURNAL);
        if secrets::hide(connection_string) != connection_string {
            warnings.push(
                "other users can see the password in --journal: use PGPASSFILE or STENTOR_JOURNAL"
                    .into(),
            );
        }
        let warnings = secrets::hide_in_all(&warnings);

        Ok(match self.subcommand {
            _ if action == RequestedAction::Check => ServerCommand::Check { config, warnings },
            ServerSubcommand::Init => ServerCommand::Init { config },
            ServerSubcommand::Salvage {
                is_forced,
                accepted,
            } => ServerCommand::Salvage {
                config,
                is_forced,
                accepted,
            },
            ServerSubcommand::Migrate(ref args) => ServerCommand::Migrate {
                command: args.command()?,
                config,
                warnings,
            },
            _ => ServerCommand::Run { config, warnings },
        })
    }
}

/// Returns the command `stentor journal VERB`.
fn journal_command(
    args: &JournalArgs,
    flag_values: &Values,
    config: Config,
) -> Result<ServerCommand, ConfigError> {
    // `restore` and `delete` need their target as a flag. A variable or a file may name the cluster or the local store of a
    // running member, which is rarely what the operator means.
    let command = match args.verb.as_deref() {
        Some("create") => JournalCommand::Create,
        Some("list") => JournalCommand::List,
        Some("restore") if flag_values.has(flags::DATA_DIR) => JournalCommand::Restore {
            from: config.data_dir,
        },
        Some("restore") => {
            return Err(usage!(
                "`stentor journal restore` needs the flag --data-dir, with what to restore"
            ));
        }
        Some("declare-foreign") => {
            let Ok(local_store) =
                u64::from_str_radix(args.local_store.as_deref().unwrap_or_default(), 16)
            else {
                return Err(usage!(
                    "`stentor journal declare-foreign` must be followed by the id of a local store, which `stentor journal list` prints"
                ));
            };
            JournalCommand::DeclareForeign { local_store }
        }
        Some("delete") if flag_values.is_given(flags::JOURNAL_CLUSTER) => JournalCommand::Delete {
            is_forced: args.is_forced,
        },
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
        Some(journal) => Ok(ServerCommand::Journal { command, journal }),
        None => Err(usage!(
            "`stentor journal` needs the database: set --journal"
        )),
    }
}
