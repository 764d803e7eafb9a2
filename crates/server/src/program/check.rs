//! `stentor --check-config`: finds what would stop or hurt the server, without listening or writing anything.

use std::error::Error;
use std::fmt::Write as _;
use std::io::ErrorKind;
use std::path::Path;
use std::process::ExitCode;

use rustix::fs::{Access, access};
use stentor_proto::layout::MEMBER;
use stentor_transport::Url;
use stentor_transport::tls::{self, TlsError};
use stentor_transport::tls_config::{Allowed, OwnCertificate, TlsConfig};

use super::output::{complain, print};
use crate::config::cert_dir::{MEMBER_NAME, is_certified};
use crate::config::{Config, JournalConfig, LogOutput};
use crate::data_dir::{Cache, Contents, CopyDir};
use crate::lifecycle::relay;

type Checked = Result<(), Box<dyn Error>>;

/// Prints the main settings, and all problems and warnings. Returns status 1 if there is a problem.
pub(super) fn run(config: &Config, mut warnings: Vec<String>) -> ExitCode {
    let results = [
        addresses(config),
        client_tls(config, &mut warnings),
        peer_tls(config, &mut warnings),
        data(config, &mut warnings),
        directories(config, &mut warnings),
        log_files(config, &mut warnings),
        source(config),
        config
            .journal
            .iter()
            .try_for_each(JournalConfig::check_files)
            .map_err(Into::into),
    ];
    let mut problems: Vec<_> = results
        .into_iter()
        .filter_map(Result::err)
        .map(|error| error.to_string())
        .collect();
    // Clients and members often share their files.
    problems.dedup();
    warnings.sort();
    warnings.dedup();
    print(&summary(config));
    warnings
        .iter()
        .for_each(|warning| complain(format!("warning: {warning}")));
    problems.iter().for_each(complain);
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

/// Returns the settings that may have been derived from others, as in the configuration file.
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
        ("listen-client-urls", &config.listen_client_urls),
        ("advertise-client-urls", &config.node.advertise_client_urls),
        ("listen-peer-urls", &config.listen_peer_urls),
        (
            "initial-advertise-peer-urls",
            &config.node.initial_advertise_peer_urls,
        ),
    ] {
        if config.journal.is_some() && urls.is_empty() {
            continue;
        }
        let _ = writeln!(
            text,
            "{flag}: {}",
            urls.iter().map(Url::as_str).collect::<Vec<_>>().join(",")
        );
    }
    text
}

/// Checks that no two listeners need the same socket. The URLs of one flag may share one.
fn addresses(config: &Config) -> Checked {
    // A single member does without the default peer URL if it is taken.
    let needs_peers = config.needs_peer_sockets || config.node.initial_cluster.len() > 1;
    let mut earlier: Vec<(&str, &Url)> = Vec::new();
    for (flag, urls) in [
        ("listen-client-urls", &config.listen_client_urls[..]),
        (
            "listen-client-http-urls",
            &config.listen_client_http_urls[..],
        ),
        ("listen-metrics-urls", &config.listen_metrics_urls[..]),
        (
            "listen-peer-urls",
            if needs_peers {
                &config.listen_peer_urls[..]
            } else {
                &[]
            },
        ),
    ] {
        for url in urls {
            let is_shared =
                |other_flag: &str, other: &Url| other_flag == flag && url.is_same_socket(other);
            if let Some((of, other)) = earlier
                .iter()
                .find(|(of, other)| url.overlaps(other) && !is_shared(of, other))
            {
                return Err(format!(
                    "{other} of --{of} and {url} of --{flag} can't use the same address"
                )
                .into());
            }
            earlier.push((flag, url));
        }
    }
    Ok(())
}

fn client_tls(config: &Config, warnings: &mut Vec<String>) -> Checked {
    let Some(settings) = &config.client_tls else {
        return Ok(());
    };
    certificates(settings, &config.node.advertise_client_urls, warnings)
}

fn peer_tls(config: &Config, warnings: &mut Vec<String>) -> Checked {
    let Some(settings) = &config.peer_tls else {
        return Ok(());
    };
    certificates(settings, &config.node.initial_advertise_peer_urls, warnings)?;
    let connects = config.node.initial_cluster.len() > 1
        && config
            .node
            .initial_cluster
            .values()
            .flatten()
            .any(Url::is_secure);
    if connects
        && settings.trusted_ca.is_none()
        && matches!(settings.certificate, OwnCertificate::Files(_))
    {
        return Err(TlsError::NoAuthority.into());
    }
    match tls::check_as_member(settings) {
        // With --cert-dir, all members have the same CA and rules. Otherwise theirs may differ.
        Err(error) if settings.allowed == Allowed::CommonNames(vec![MEMBER_NAME.into()]) => {
            return Err(error.into());
        }
        Err(error) => warnings.push(error.to_string()),
        Ok(()) => {}
    }
    Ok(())
}

fn certificates(settings: &TlsConfig, advertised: &[Url], warnings: &mut Vec<String>) -> Checked {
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
fn data(config: &Config, warnings: &mut Vec<String>) -> Checked {
    if config.node.is_in_memory {
        return Ok(());
    }
    if std::fs::read_dir(config.data_dir.join(MEMBER))
        .is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
    {
        warnings.push(format!(
            "{} was not checked, because this user can't read it",
            config.data_dir.display()
        ));
        return Ok(());
    }
    match config
        .relay
        .as_ref()
        .and_then(|relay| relay.directory.as_ref())
    {
        Some(directory) => CopyDir::check(directory)?,
        None if config.journal.is_some() => Cache::check(&config.data_dir)?,
        None => drop(Contents::of(&config.data_dir, &config.wal_dir)?),
    }
    Ok(())
}

/// Checks that the directories exist or can be created.
fn directories(config: &Config, warnings: &mut Vec<String>) -> Checked {
    let data = [&config.data_dir, &config.wal_dir]
        .into_iter()
        .filter(|_| !config.node.is_in_memory);
    for directory in data.chain(
        config
            .snapshots
            .as_ref()
            .map(|snapshots| &snapshots.directory),
    ) {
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

/// This is only a warning, since the server may run as another user, or systemd may create its directories.
fn warn_unless_writable(path: &Path, warnings: &mut Vec<String>) {
    if let Err(error) = access(path, Access::WRITE_OK) {
        warnings.push(format!(
            "this user can't write to {}: {error}",
            path.display()
        ));
    }
}

fn log_files(config: &Config, warnings: &mut Vec<String>) -> Checked {
    let outputs = config.log.outputs.iter().filter_map(|output| match output {
        LogOutput::File(path) => Some(path),
        _ => None,
    });
    for file in outputs.chain(config.audit.as_ref().map(|audit| &audit.path)) {
        let directory = stentor_proto::durable::parent(file);
        if file.is_dir() || !directory.is_dir() {
            return Err(format!(
                "can't write to {}: it must be a file in an existing directory",
                file.display()
            )
            .into());
        }
        warn_unless_writable(if file.exists() { file } else { directory }, warnings);
    }
    Ok(())
}

/// Checks the endpoints and the files with which a relay connects to its source.
fn source(config: &Config) -> Checked {
    let Some(settings) = &config.relay else {
        return Ok(());
    };
    if let Some((_, file)) = &settings.user {
        std::fs::read(file).map_err(|error| format!("can't read {}: {error}", file.display()))?;
    }
    // The runtime never runs, so the client doesn't connect.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let _entered = runtime.enter();
    relay::source(settings)?;
    Ok(())
}
