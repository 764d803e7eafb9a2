//! `stentor --check-config`: finds what would stop or hurt the server, without listening or writing anything.

use std::error::Error;
use std::fmt::Write as _;
use std::io::ErrorKind;
use std::path::Path;
use std::process::ExitCode;

use rustix::fs::{Access, access};
use stentor_conventions::layout::MEMBER;
use stentor_transport::Url;
use stentor_transport::tls::{self, TlsError};
use stentor_transport::tls_config::{Allowed, OwnCertificate, TlsConfig};

use super::output::{complain, print};
use crate::config::cert_dir::{MEMBER_NAME, is_certified};
use crate::config::flags::{self, Flag, Urls};
use crate::config::{Config, LogOutput};
use crate::data_dir::{Contents, CopyDir, DataDir, LocalStoreDir};
use crate::lifecycle::relay;
use crate::migration::{Staging, check_start};

type CheckResult = Result<(), Box<dyn Error>>;

/// Prints the main settings, and all problems and warnings. Returns status 1 if there is a problem.
pub(super) fn run(config: &Config, mut warnings: Vec<String>) -> ExitCode {
    let mut problems = find_problems(config, &mut warnings);
    if let Err(error) = check_migration(config, &mut warnings) {
        problems.push(error.to_string());
    }

    print(&summary(config));
    for warning in &warnings {
        complain(format!("warning: {warning}"));
    }
    for problem in &problems {
        complain(problem);
    }

    if !problems.is_empty() {
        return ExitCode::FAILURE;
    }
    let remark = if warnings.is_empty() {
        ""
    } else {
        ", apart from the warnings"
    };
    print(&format!("The configuration is valid{remark}.\n"));
    ExitCode::SUCCESS
}

/// Returns what would stop the server, and adds what would hurt it to `warnings`.
pub(super) fn find_problems(config: &Config, warnings: &mut Vec<String>) -> Vec<String> {
    let results = [
        check_addresses(config),
        check_client_tls(config, warnings),
        check_peer_tls(config, warnings),
        check_data_dir(config, warnings),
        check_directories(config, warnings),
        check_log_files(config, warnings),
        check_relay_source(config),
        check_journal_files(config),
    ];
    let mut problems: Vec<_> = results
        .into_iter()
        .filter_map(Result::err)
        .map(|error| error.to_string())
        .collect();

    // Client and peer TLS often use the same files, which would be reported twice.
    problems.dedup();
    warnings.sort();
    warnings.dedup();
    problems
}

/// Formats the main settings, which may have been derived from others, in the syntax of the configuration file.
fn summary(config: &Config) -> String {
    let mut text = format!("name: {}\n", config.node.name);
    if let Some(journal) = &config.journal {
        let _ = writeln!(
            text,
            "journal: {}\njournal-cluster: {}",
            journal.address(),
            journal.cluster
        );
    }
    if !config.node.is_in_memory {
        let _ = writeln!(text, "data-dir: {}", config.data_dir.display());
    }

    for (flag, urls) in [
        (flags::LISTEN_CLIENT_URLS, &config.listen_client_urls),
        (
            flags::ADVERTISE_CLIENT_URLS,
            &config.node.advertise_client_urls,
        ),
        (flags::LISTEN_PEER_URLS, &config.listen_peer_urls),
        (
            flags::INITIAL_ADVERTISE_PEER_URLS,
            &config.node.initial_advertise_peer_urls,
        ),
    ] {
        if config.journal.is_some() && urls.is_empty() {
            continue;
        }
        let urls: Vec<_> = urls.iter().map(Url::as_str).collect();
        let _ = writeln!(text, "{flag}: {}", urls.join(","));
    }
    text
}

/// Checks that no two listeners need the same socket. The URLs of one flag may share one.
fn check_addresses(config: &Config) -> CheckResult {
    let listeners = required_listeners(config);

    for (index, (flag, url)) in listeners.iter().enumerate() {
        for (other_flag, other) in &listeners[..index] {
            let is_shared = other_flag.name == flag.name && url.is_same_socket(other);
            if url.overlaps(other) && !is_shared {
                return Err(format!(
                    "{other} of --{other_flag} and {url} of --{flag} can't use the same address"
                )
                .into());
            }
        }
    }
    Ok(())
}

/// Returns the URLs that the server must bind, each with its flag.
fn required_listeners(config: &Config) -> Vec<(Flag<Urls>, &Url)> {
    let mut by_flag = vec![
        (flags::LISTEN_CLIENT_URLS, &config.listen_client_urls),
        (
            flags::LISTEN_CLIENT_HTTP_URLS,
            &config.listen_client_http_urls,
        ),
        (flags::LISTEN_METRICS_URLS, &config.listen_metrics_urls),
    ];
    // A single member runs without the default peer URL if its port is taken.
    if config.needs_peer_sockets || config.node.initial_cluster.len() > 1 {
        by_flag.push((flags::LISTEN_PEER_URLS, &config.listen_peer_urls));
    }

    by_flag
        .into_iter()
        .flat_map(|(flag, urls)| urls.iter().map(move |url| (flag, url)))
        .collect()
}

fn check_journal_files(config: &Config) -> CheckResult {
    if let Some(journal) = &config.journal {
        journal.check_files()?;
    }
    Ok(())
}

fn check_client_tls(config: &Config, warnings: &mut Vec<String>) -> CheckResult {
    let Some(settings) = &config.client_tls else {
        return Ok(());
    };
    check_certificates(settings, &config.node.advertise_client_urls, warnings)
}

fn check_peer_tls(config: &Config, warnings: &mut Vec<String>) -> CheckResult {
    let Some(settings) = &config.peer_tls else {
        return Ok(());
    };
    check_certificates(settings, &config.node.initial_advertise_peer_urls, warnings)?;

    let connects_with_tls =
        config.node.initial_cluster.len() > 1 && config.initial_peer_urls().any(Url::is_secure);
    if connects_with_tls
        && settings.trusted_ca.is_none()
        && matches!(settings.certificate, OwnCertificate::Files(_))
    {
        return Err(TlsError::NoAuthority.into());
    }

    // Check whether a peer with the same settings would accept this member's certificate.
    match tls::check_as_member(settings) {
        // With --cert-dir, all members have the same CA and rules, so they would reject it too. Otherwise their rules
        // may differ.
        Err(error) if settings.allowed == Allowed::CommonNames(vec![MEMBER_NAME.into()]) => {
            return Err(error.into());
        }
        Err(error) => warnings.push(error.to_string()),
        Ok(()) => {}
    }
    Ok(())
}

fn check_certificates(
    settings: &TlsConfig,
    advertised: &[Url],
    warnings: &mut Vec<String>,
) -> CheckResult {
    tls::check_files(settings, warnings)?;

    let OwnCertificate::Files(files) = &settings.certificate else {
        return Ok(());
    };
    let hosts = tls::certified_hosts(&files.certificate)?;
    for url in advertised
        .iter()
        .filter(|url| url.is_secure() && url.socket().is_none())
    {
        // This is only a warning, since a proxy may serve that URL.
        if !is_certified(&hosts, url.host()) {
            warnings.push(format!(
                "{} is not valid for the advertised URL {url}",
                files.certificate.display()
            ));
        }
    }
    Ok(())
}

/// Checks that the data directory is neither etcd's nor that of a newer version or another kind of member.
fn check_data_dir(config: &Config, warnings: &mut Vec<String>) -> CheckResult {
    if config.node.is_in_memory {
        return Ok(());
    }

    if let Err(error) = std::fs::read_dir(config.data_dir.join(MEMBER))
        && error.kind() == ErrorKind::PermissionDenied
    {
        warnings.push(format!(
            "{} was not checked, because this user can't read it",
            config.data_dir.display()
        ));
        return Ok(());
    }

    if let Some(relay) = &config.relay
        && let Some(directory) = &relay.directory
    {
        CopyDir::check(directory)?;
    } else if config.journal.is_some() {
        LocalStoreDir::check(&config.data_dir)?;
    } else {
        DataDir::check(&config.data_dir, &config.wal_dir)?;
    }
    Ok(())
}

/// Checks a migration from etcd as the server's start does, if the data directory has one.
fn check_migration(config: &Config, warnings: &mut Vec<String>) -> CheckResult {
    // `check_data_dir` reports a directory that can't be read.
    if !Contents::of(&config.data_dir, &config.wal_dir).is_ok_and(|contents| contents.has_migration)
    {
        return Ok(());
    }

    match Staging::find_note(&config.data_dir)? {
        Some(note) if note.finish.is_some() => {
            check_start(config, &note, warnings)?;
        }
        // That is no mistake yet, since the operator checks the settings while etcd runs.
        _ => warnings.push(
            "the server won't start before `stentor migrate finish` or `import` has succeeded"
                .to_owned(),
        ),
    }
    Ok(())
}

/// Checks that the directories exist or can be created.
fn check_directories(config: &Config, warnings: &mut Vec<String>) -> CheckResult {
    let mut directories = Vec::new();
    if !config.node.is_in_memory {
        directories.extend([&config.data_dir, &config.wal_dir]);
    }
    if let Some(snapshots) = &config.snapshots {
        directories.push(&snapshots.directory);
    }

    for directory in directories {
        let existing = directory
            .ancestors()
            .find(|path| path.exists())
            .unwrap_or(Path::new("."));

        if !existing.is_dir() {
            return Err(format!(
                "can't use {}: {} is not a directory",
                directory.display(),
                existing.display()
            )
            .into());
        }

        warn_unless_writable(existing, warnings);
    }
    Ok(())
}

/// Warns if this user can't write to `path`. That isn't an error, since the server may run as another user, or systemd
/// may create its directories.
fn warn_unless_writable(path: &Path, warnings: &mut Vec<String>) {
    if let Err(error) = access(path, Access::WRITE_OK) {
        warnings.push(format!(
            "this user can't write to {}: {error}",
            path.display()
        ));
    }
}

fn check_log_files(config: &Config, warnings: &mut Vec<String>) -> CheckResult {
    let outputs = config.log.outputs.iter().filter_map(|output| match output {
        LogOutput::File(path) => Some(path),
        _ => None,
    });

    for file in outputs.chain(config.audit.as_ref().map(|audit| &audit.path)) {
        let directory = stentor_conventions::durable::parent(file);
        if file.is_dir() || !directory.is_dir() {
            return Err(format!(
                "can't write to {}: it must be a file in an existing directory",
                file.display()
            )
            .into());
        }

        let existing = if file.exists() { file } else { directory };
        warn_unless_writable(existing, warnings);
    }
    Ok(())
}

/// Checks the endpoints and the files with which a relay connects to its source.
fn check_relay_source(config: &Config) -> CheckResult {
    let Some(settings) = &config.relay else {
        return Ok(());
    };

    if let Some((_, file)) = &settings.user {
        stentor_conventions::password::read(file)
            .map_err(|error| format!("can't read {}: {error}", file.display()))?;
    }

    // The runtime never runs, so the client doesn't connect.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let _entered = runtime.enter();
    relay::source(settings)?;
    Ok(())
}
