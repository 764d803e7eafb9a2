//! Reports when this member's certificates expire, as a metric, and logs a warning in time to replace them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use jiff::Timestamp;
use rustls::pki_types::CertificateDer;
use tokio::time::sleep;
use tracing::{error, warn};

use super::material::TlsFile;
use super::rules;
use crate::metrics::TransportMetrics;
use crate::tls_config::{OwnCertificate, TlsConfig};

const HOUR: Duration = Duration::from_secs(60 * 60);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// Time before the expiry of a certificate at which a warning is logged.
pub(super) const WARNING_TIME: Duration = Duration::from_secs(30 * DAY.as_secs());

/// Updates the expiry metric every hour, and logs a warning every day for certificates that expire soon. Reads the
/// files each time, since they may have been replaced. Never returns.
pub async fn watch_expiry(configs: Vec<TlsConfig>, metrics: Arc<TransportMetrics>) {
    loop {
        for hour in 0..24 {
            let configs = configs.clone();
            // Fails only when the runtime shuts down.
            let expiries_by_file = tokio::task::spawn_blocking(move || read(&configs))
                .await
                .unwrap_or_default();

            for (file, expires_at) in expiries_by_file {
                let seconds = expires_at
                    .duration_since(UNIX_EPOCH)
                    .map_or(0, |expires_at| expires_at.as_secs());
                metrics.set_certificate_expiry(&file, seconds);
                if hour == 0 {
                    warn_if_soon(&file, expires_at);
                }
            }

            sleep(HOUR).await;
        }
    }
}

/// Returns when each file with this member's certificates or trusted CAs expires; `None` if it can't be read. Blocks.
///
/// A chain expires with its earliest certificate, and a list of CAs with its latest.
pub fn read_expiries(configs: &[TlsConfig]) -> BTreeMap<PathBuf, Option<SystemTime>> {
    let mut by_file = BTreeMap::new();
    for file in configs.iter().flat_map(|config| &config.trusted_ca) {
        by_file.insert(file.clone(), expiries(file).max());
    }
    for file in own_files(configs) {
        by_file.insert(file.clone(), expiries(file).min());
    }
    by_file
}

/// Reads the certificates presented by this member. Skips unreadable files, which every handshake reports.
fn read(configs: &[TlsConfig]) -> Vec<(PathBuf, SystemTime)> {
    own_files(configs)
        .filter_map(|file| Some((file.clone(), expiries(file).min()?)))
        .collect()
}

/// Returns the files of this member's certificates, without generated ones, which are renewed automatically.
fn own_files(configs: &[TlsConfig]) -> impl Iterator<Item = &PathBuf> {
    let mut files = BTreeSet::new();
    for config in configs {
        if let OwnCertificate::Files(pair) = &config.certificate {
            files.insert(&pair.certificate);
        }
        files.extend(config.as_client.iter().map(|pair| &pair.certificate));
    }
    files.into_iter()
}

/// Returns when each certificate in a file expires.
fn expiries(file: &Path) -> impl Iterator<Item = SystemTime> {
    let found = TlsFile::read(file)
        .and_then(|file| file.certificates())
        .unwrap_or_default();
    found
        .into_iter()
        .filter_map(|certificate| expiry(&certificate))
}

/// Returns when a certificate expires, or `None` if it is invalid.
pub(super) fn expiry(certificate: &CertificateDer<'_>) -> Option<SystemTime> {
    let parsed = rules::parse(certificate).ok()?;
    let seconds = parsed.validity().not_after.timestamp();
    UNIX_EPOCH.checked_add(Duration::from_secs(seconds.try_into().ok()?))
}

fn warn_if_soon(file: &Path, expiry: SystemTime) {
    let file = file.display();
    let at = Timestamp::try_from(expiry)
        .map(|at| at.to_string())
        .unwrap_or_default();

    match expiry.duration_since(SystemTime::now()) {
        Err(_) => {
            error!(%file, expired_at = at, "the certificate of this member has expired: replace it")
        }
        Ok(left) if left < WARNING_TIME => {
            let days = left.as_secs() / DAY.as_secs();
            warn!(%file, expires_at = at, days_left = days, "the certificate of this member expires soon: replace it");
        }
        Ok(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use super::super::tests::handshakes::own;
    use super::*;
    use crate::tests::{metrics, text};
    use crate::tls_config::FilePair;

    /// A certificate that expires on the first of January of a year, PEM.
    fn certificate(year: i32) -> String {
        let mut params = CertificateParams::new(["localhost".to_owned()]).unwrap();
        params.not_after = date_time_ymd(year, 1, 1);
        params
            .self_signed(&KeyPair::generate().unwrap())
            .unwrap()
            .pem()
    }

    fn settings(file: &Path) -> Vec<TlsConfig> {
        let files = FilePair {
            certificate: file.into(),
            key: file.into(),
        };
        vec![TlsConfig {
            certificate: OwnCertificate::Files(files),
            ..own(file)
        }]
    }

    #[test]
    fn the_first_certificate_of_a_chain_to_expire_counts() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("chain.pem");
        std::fs::write(&file, [certificate(2040), certificate(2035)].concat()).unwrap();
        let at = UNIX_EPOCH + Duration::from_secs(2_051_222_400);
        assert_eq!(read(&settings(&file)), [(file.clone(), at)]);

        std::fs::write(&file, "none").unwrap();
        assert_eq!(read(&settings(&file)), []);
    }

    #[tokio::test(start_paused = true)]
    async fn the_metric_follows_a_replaced_certificate() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("server.pem");
        let (registry, metrics) = metrics();
        std::fs::write(&file, certificate(2035)).unwrap();
        let watching = tokio::spawn(watch_expiry(settings(&file), metrics.clone()));

        for (year, seconds) in [(2035, 2_051_222_400_u64), (2040, 2_208_988_800)] {
            std::fs::write(&file, certificate(year)).unwrap();
            sleep(HOUR * 2).await;

            let name = "stentor_certificate_expiry_timestamp_seconds";
            let line = format!("{name}{{file=\"{}\"}} {seconds}\n", file.display());
            let text = text(&registry);
            assert!(text.contains(&line), "no {line} in {text}");
        }
        watching.abort();
    }
}
