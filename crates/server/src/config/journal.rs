//! Settings of a member on a journal: `--journal` and `--journal-cluster`.

use std::ffi::OsString;
use std::fmt;
use std::sync::Arc;

use stentor_journal::Database;
#[cfg(feature = "postgres")]
use stentor_journal::postgres::{Postgres, PostgresSettings};

use super::Config;
use super::error::{ConfigError, usage};
use super::flags::{self, Flag};
use super::relay::ServerRole;
use super::values::Values;

/// Maximum length of a cluster's name, which leaves room for a Kubernetes namespace and name.
const MAX_NAME_BYTES: usize = 200;

/// Returns the value of an environment variable.
pub(super) type Variables<'a> = &'a dyn Fn(&str) -> Option<OsString>;

/// Settings of a member that keeps its log in a database, the journal, instead of using Raft. `Display` and `Debug`
/// omit the password.
#[derive(Clone)]
pub struct JournalConfig {
    /// Name of the cluster in the database.
    pub(crate) cluster: String,
    location: DatabaseLocation,
}

#[derive(Clone)]
enum DatabaseLocation {
    #[cfg(feature = "postgres")]
    Postgres {
        settings: Box<PostgresSettings>,
        accepts_no_fsync: bool,
    },
    Given(Arc<dyn Database>),
}

impl JournalConfig {
    /// Returns the database, which connects when it is used. Call this in the runtime that uses it.
    pub(crate) fn database(&self) -> Arc<dyn Database> {
        match &self.location {
            #[cfg(feature = "postgres")]
            DatabaseLocation::Postgres {
                settings,
                accepts_no_fsync,
            } => Arc::new(self.connect(settings, *accepts_no_fsync)),
            DatabaseLocation::Given(database) => database.clone(),
        }
    }

    /// Returns the concrete PostgreSQL client, which can also list and delete clusters.
    #[cfg(all(feature = "binary", feature = "postgres"))]
    pub(crate) fn postgres(&self) -> Option<Postgres> {
        let DatabaseLocation::Postgres {
            settings,
            accepts_no_fsync,
        } = &self.location
        else {
            return None;
        };
        Some(self.connect(settings, *accepts_no_fsync))
    }

    #[cfg(feature = "postgres")]
    fn connect(&self, settings: &PostgresSettings, accepts_no_fsync: bool) -> Postgres {
        Postgres::new(settings.clone(), &self.cluster).accept_no_fsync(accepts_no_fsync)
    }

    /// Checks the files that the connection string names.
    #[cfg(feature = "binary")]
    pub(crate) fn check_files(&self) -> Result<(), ConfigError> {
        match &self.location {
            #[cfg(feature = "postgres")]
            DatabaseLocation::Postgres { settings, .. } => settings
                .check_files()
                .map_err(|error| super::error::refused!("--journal: {error}")),
            DatabaseLocation::Given(_) => Ok(()),
        }
    }

    /// Returns the connection string without its password.
    pub(crate) fn address(&self) -> String {
        match &self.location {
            #[cfg(feature = "postgres")]
            DatabaseLocation::Postgres { settings, .. } => settings.to_string(),
            DatabaseLocation::Given(_) => "a database in this process".to_owned(),
        }
    }
}

impl fmt::Display for JournalConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (cluster {})", self.address(), self.cluster)
    }
}

impl fmt::Debug for JournalConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Config {
    /// Keeps the log in this database, like `--journal`. For tests and the simulation.
    pub fn use_database(&mut self, database: Arc<dyn Database>) {
        let cluster = flags::JOURNAL_CLUSTER.default.to_owned();
        self.use_journal(JournalConfig {
            cluster,
            location: DatabaseLocation::Given(database),
        });
    }

    fn use_journal(&mut self, journal: JournalConfig) {
        self.listen_peer_urls.clear();
        self.peer_tls = None;
        self.node.initial_advertise_peer_urls.clear();
        self.node.initial_cluster = [(self.node.name.clone(), Vec::new())].into();

        self.wal_dir = self.data_dir.clone();
        self.journal = Some(journal);
    }
}

/// Returns whether a flag concerns only Raft.
fn needs_raft(flag: Flag) -> bool {
    const RAFT_FLAGS: &[Flag] = &[
        flags::AUTO_REPAIR.untyped(),
        flags::DATA_GENERATION.untyped(),
        flags::INITIAL_ADVERTISE_PEER_URLS.untyped(),
        flags::INITIAL_CLUSTER.untyped(),
        flags::INITIAL_CLUSTER_STATE.untyped(),
        flags::INITIAL_CLUSTER_TOKEN.untyped(),
        flags::KEEP_LOG.untyped(),
        flags::LEARNER_SERVES.untyped(),
        flags::LISTEN_PEER_URLS.untyped(),
        flags::MAX_LEARNERS.untyped(),
        flags::MEMBER_ID.untyped(),
        flags::READ_ONLY_AFTER_DISK_FAILURE.untyped(),
        flags::SNAPSHOT_CATCHUP_ENTRIES.untyped(),
        flags::STRICT_RECONFIG_CHECK.untyped(),
        flags::WAL_DIR.untyped(),
    ];

    let is_peer_tls_flag = flag.name.starts_with("peer-");
    is_peer_tls_flag || RAFT_FLAGS.contains(&flag)
}

/// Refuses flags that contradict each other. Call this before any flag is derived.
pub(super) fn check_flags(values: &Values, role: ServerRole) -> Result<(), ConfigError> {
    if !values.is_given(flags::JOURNAL) {
        if values.is_given(flags::JOURNAL_CLUSTER) {
            return Err(usage!("--journal-cluster needs --journal"));
        }
        return Ok(());
    }

    if !values.has(flags::JOURNAL) {
        // An empty value is probably a template's mistake, and must not silently create a Raft cluster.
        return Err(usage!(
            "--journal is empty: set it to a URL such as postgres://USER@HOST/DATABASE, or remove it"
        ));
    }
    if role == ServerRole::Relay {
        return Err(usage!(
            "a relay has no journal: remove --journal, and name the members in --source"
        ));
    }

    let raft_flags: Vec<_> = values
        .given_flags()
        .filter(|&flag| needs_raft(flag) && values.has(flag))
        .map(|flag| flag.name)
        .collect();
    if !raft_flags.is_empty() {
        let flags = raft_flags.join(", --");
        return Err(usage!(
            "members on a journal have no peers and no log on disk: remove --{flags}"
        ));
    }
    Ok(())
}

/// Adapts the settings to `--journal`. Returns `config` unchanged without that flag.
pub(super) fn journal(
    values: &Values,
    variables: Variables<'_>,
    mut config: Config,
) -> Result<Config, ConfigError> {
    if !values.is_given(flags::JOURNAL) {
        return Ok(config);
    }

    let cluster = values.text(flags::JOURNAL_CLUSTER);
    let has_valid_characters = cluster
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "-_./".contains(c));
    if !has_valid_characters || !(1..=MAX_NAME_BYTES).contains(&cluster.len()) {
        return Err(usage!(
            "--journal-cluster must consist of 1 to {MAX_NAME_BYTES} letters, digits and the characters - _ . /"
        ));
    }

    let location = location(values, variables)?;
    config.use_journal(JournalConfig {
        cluster: cluster.to_owned(),
        location,
    });
    Ok(config)
}

#[cfg(feature = "postgres")]
fn location(values: &Values, variables: Variables<'_>) -> Result<DatabaseLocation, ConfigError> {
    let settings = PostgresSettings::parse(values.text(flags::JOURNAL), variables)
        .map_err(|error| usage!("--journal: {error}"))?;

    Ok(DatabaseLocation::Postgres {
        settings: Box::new(settings),
        accepts_no_fsync: values.bool(flags::UNSAFE_NO_FSYNC),
    })
}

#[cfg(not(feature = "postgres"))]
fn location(_: &Values, _: Variables<'_>) -> Result<DatabaseLocation, ConfigError> {
    Err(super::error::refused!(
        "--journal needs the feature `postgres` of stentor-server: enable it"
    ))
}

#[cfg(feature = "postgres")]
#[cfg(test)]
mod tests {
    use super::super::tests::{error, ok, run, run_file};
    use super::super::{JournalCommand, ServerCommand, load};

    const URL: &str = "postgres://u:hunter2@db/d";
    const JOURNAL: &str = "--journal=postgres://u:hunter2@db/d";

    #[test]
    fn a_journal_needs_no_other_flag() {
        let from_file = run_file(&format!("journal: {URL}"), &[], &[]);
        for (config, warnings) in [
            run(&[], &[("STENTOR_JOURNAL", URL)]).unwrap(),
            from_file.unwrap(),
        ] {
            assert!(
                config.listen_peer_urls.is_empty() && warnings.is_empty(),
                "{warnings:?}"
            );
            assert!(!format!("{config:?}").contains("hunter2"));
            assert_eq!(config.data_dir, ok(&[]).data_dir);
            assert!(
                config
                    .journal
                    .is_some_and(|journal| journal.cluster == "default")
            );
        }

        let config = ok(&[
            JOURNAL,
            "--data-dir=d",
            "--journal-cluster=team/a",
            "--initial-cluster=",
        ]);
        assert!(
            config
                .journal
                .is_some_and(|journal| journal.cluster == "team/a")
        );
        assert!(run(&[JOURNAL], &[]).unwrap().1[0].contains("other users"));
    }

    #[test]
    fn contradictions_are_refused() {
        for (args, says) in [
            (
                &[JOURNAL, "--initial-cluster-state=new", "--wal-dir=w"][..],
                "remove --initial-cluster-state, --wal-dir",
            ),
            (&[JOURNAL, "--peer-auto-tls"], "--peer-auto-tls"),
            (&[JOURNAL, "--journal-cluster="], "1 to 200"),
            (
                &["relay", "--source=a:1", JOURNAL],
                "a relay has no journal",
            ),
            (&["salvage", JOURNAL], "only a local store"),
            (&["--journal-cluster=a"], "needs --journal"),
            (&["--journal="], "is empty"),
            (&["journal", "restore", JOURNAL], "--data-dir"),
            (
                &["journal", "delete", JOURNAL, "--force"],
                "--journal-cluster",
            ),
            (
                &["journal", "declare-foreign", JOURNAL],
                "id of a local store",
            ),
            (&["journal", "list"], "--journal"),
            (&["journal", "drop", JOURNAL], "delete"),
        ] {
            let refused = error(args).to_string();
            assert!(refused.contains(says), "{args:?}: {refused}");
        }

        // If the flag were ignored, the member would begin a cluster of its own.
        let (config, _) = run_file("name: a", &[JOURNAL], &[]).unwrap();
        assert!(config.journal.is_some());
    }

    #[test]
    fn a_command_uses_the_cluster_on_its_command_line() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(
            &file,
            format!("journal: {URL}\njournal-cluster: production"),
        )
        .unwrap();
        let args = [
            "journal",
            "delete",
            "--journal-cluster=test",
            "--config-file",
            file.path().to_str().unwrap(),
        ];
        let Ok(ServerCommand::Journal {
            command, journal, ..
        }) = load(args.map(Into::into), [])
        else {
            panic!()
        };
        assert_eq!(
            (command, &*journal.cluster),
            (JournalCommand::Delete { is_forced: false }, "test")
        );
    }

    #[test]
    fn no_mistake_shows_the_password() {
        let mut messages = Vec::new();
        for args in [
            &[URL][..],
            &["--journal", "host=db", "password=hunter2"],
            &["--journal:postgres://u:hunter2@db/d"],
            &["--election-timeout", JOURNAL],
            &["--journal=postgres://u:hunter2@db:port/d"],
            &[JOURNAL, "--journal-cluster", URL],
            &["--config-file", JOURNAL],
        ] {
            messages.push(error(args).to_string());
        }
        messages.push(
            run_file("journal: \"host=db password = hunter2\nname: [", &[], &[])
                .unwrap_err()
                .to_string(),
        );
        messages.extend(run_file(&format!("journal {URL}: 1"), &[], &[]).unwrap().1);
        messages.push(format!(
            "{:?}",
            crate::Server::builder().journal("host=db password = hunter2")
        ));
        assert!(
            messages.iter().all(|message| !message.contains("hunter2")),
            "{messages:#?}"
        );
    }
}
