//! Settings of a member on a journal: `--journal` and `--journal-cluster`.

use std::fmt;
use std::sync::Arc;

use stentor_journal::Database;
#[cfg(feature = "postgres")]
use stentor_journal::postgres::{Postgres, Settings};

use super::Config;
use super::error::{ConfigError, usage};
use super::values::Values;

/// Maximum length of the name of a cluster. A namespace and a name of Kubernetes fit.
const MAX_NAME_BYTES: usize = 200;

/// Returns the value of an environment variable.
pub(super) type Variables<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Settings of a member on a journal. They are shown without the password.
#[derive(Clone)]
pub struct JournalConfig {
    /// Name of the cluster in the database.
    pub(crate) cluster: String,
    place: Place,
}

#[derive(Clone)]
enum Place {
    #[cfg(feature = "postgres")]
    Postgres {
        settings: Box<Settings>,
        accepts_no_fsync: bool,
    },
    Given(Arc<dyn Database>),
}

impl JournalConfig {
    /// Returns the database, which connects when it is used. Call this in the runtime that uses it.
    pub(crate) fn database(&self) -> Arc<dyn Database> {
        match &self.place {
            #[cfg(feature = "postgres")]
            Place::Postgres {
                settings,
                accepts_no_fsync,
            } => Arc::new(self.connect(settings, *accepts_no_fsync)),
            Place::Given(database) => database.clone(),
        }
    }

    /// Returns the database with the methods that concern all of its clusters.
    #[cfg(all(feature = "binary", feature = "postgres"))]
    pub(crate) fn postgres(&self) -> Option<Postgres> {
        let Place::Postgres {
            settings,
            accepts_no_fsync,
        } = &self.place
        else {
            return None;
        };
        Some(self.connect(settings, *accepts_no_fsync))
    }

    #[cfg(feature = "postgres")]
    fn connect(&self, settings: &Settings, accepts_no_fsync: bool) -> Postgres {
        Postgres::new(settings.clone(), &self.cluster).accept_no_fsync(accepts_no_fsync)
    }

    /// Checks the files that the connection string names.
    #[cfg(feature = "binary")]
    pub(crate) fn check_files(&self) -> Result<(), ConfigError> {
        match &self.place {
            #[cfg(feature = "postgres")]
            Place::Postgres { settings, .. } => settings
                .check_files()
                .map_err(|error| super::error::refused!("--journal: {error}")),
            Place::Given(_) => Ok(()),
        }
    }

    /// Returns the connection string without its password.
    pub(crate) fn address(&self) -> String {
        match &self.place {
            #[cfg(feature = "postgres")]
            Place::Postgres { settings, .. } => settings.to_string(),
            Place::Given(_) => "a database in this process".to_owned(),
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
        let cluster = super::flags::default("journal-cluster").to_owned();
        self.use_journal(JournalConfig {
            cluster,
            place: Place::Given(database),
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
fn needs_raft(flag: &str) -> bool {
    let others = [
        "initial-advertise-peer-urls",
        "listen-peer-urls",
        "max-learners",
        "snapshot-catchup-entries",
        "auto-repair",
        "keep-log",
        "learner-serves",
        "member-id",
        "read-only-after-disk-failure",
        "strict-reconfig-check",
        "wal-dir",
    ];
    flag.starts_with("initial-cluster") || flag.starts_with("peer-") || others.contains(&flag)
}

/// Refuses flags that contradict each other. Call this before any flag is derived.
pub(super) fn check_flags(values: &Values, is_relay: bool) -> Result<(), ConfigError> {
    if !values.is_given("journal") {
        return match values.is_given("journal-cluster") {
            true => Err(usage!("--journal-cluster needs --journal")),
            false => Ok(()),
        };
    }
    if !values.has("journal") {
        // If a template has left it empty, the member must not create a cluster with Raft.
        return Err(usage!(
            "--journal is empty: set it to a URL such as postgres://USER@HOST/DATABASE, or remove it"
        ));
    }
    if is_relay {
        return Err(usage!(
            "a relay has no journal: remove --journal, and name the members in --source"
        ));
    }
    let of_raft: Vec<_> = values
        .names()
        .filter(|flag| needs_raft(flag) && values.has(flag))
        .collect();
    if !of_raft.is_empty() {
        let flags = of_raft.join(", --");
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
    if !values.is_given("journal") {
        return Ok(config);
    }
    let cluster = values.text("journal-cluster");
    let is_plain = cluster
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "-_./".contains(c));
    if !is_plain || !(1..=MAX_NAME_BYTES).contains(&cluster.len()) {
        return Err(usage!(
            "--journal-cluster must consist of 1 to {MAX_NAME_BYTES} letters, digits and the characters - _ . /"
        ));
    }
    let place = place(values, variables)?;
    config.use_journal(JournalConfig {
        cluster: cluster.to_owned(),
        place,
    });
    Ok(config)
}

#[cfg(feature = "postgres")]
fn place(values: &Values, variables: Variables<'_>) -> Result<Place, ConfigError> {
    let settings = Settings::parse(values.text("journal"), variables);
    let settings = Box::new(settings.map_err(|error| usage!("--journal: {error}"))?);
    Ok(Place::Postgres {
        settings,
        accepts_no_fsync: values.bool("unsafe-no-fsync"),
    })
}

#[cfg(not(feature = "postgres"))]
fn place(_: &Values, _: Variables<'_>) -> Result<Place, ConfigError> {
    Err(super::error::refused!(
        "--journal needs the feature `postgres` of stentor-server: enable it"
    ))
}

#[cfg(feature = "postgres")]
#[cfg(test)]
mod tests {
    use super::super::tests::{error, ok, run, run_file};
    use super::super::{Command, JournalCommand, load};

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
            (&["salvage", JOURNAL], "only a cache"),
            (&["--journal-cluster=a"], "needs --journal"),
            (&["--journal="], "is empty"),
            (&["journal", "restore", JOURNAL], "--data-dir"),
            (
                &["journal", "delete", JOURNAL, "--force"],
                "--journal-cluster",
            ),
            (&["journal", "declare-foreign", JOURNAL], "id of a cache"),
            (&["journal", "list"], "--journal"),
            (&["journal", "drop", JOURNAL], "delete"),
        ] {
            let refused = error(args).to_string();
            assert!(refused.contains(says), "{args:?}: {refused}");
        }
        // The flag would be ignored, and the member would begin a cluster of its own.
        assert!(
            run_file("name: a", &[JOURNAL], &[])
                .unwrap_err()
                .to_string()
                .contains("STENTOR_JOURNAL")
        );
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
        let Ok(Command::Journal {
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
