//! Reloads certificates, keys and revocation lists when their files change, and applies them to open connections.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use stentor_conventions::tls::Verifier;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::sleep;

use super::error::TlsError;
use super::material::{TlsFile, TlsMaterial};
use super::revocable::{OpenConnections, Revocable};
use crate::tls_config::TlsConfig;

/// Time between two readings of the files on behalf of the open connections.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The settings `T` of rustls for one side of a connection.
pub(super) struct Settings<T> {
    pub(super) rustls: Arc<T>,
    /// The verifier in those settings, or `None` if the other side's certificate isn't verified.
    pub(super) verifier: Option<Arc<Verifier>>,
}

type Build<T> = fn(&TlsConfig, &TlsMaterial) -> Result<Settings<T>, TlsError>;

/// Settings that are derived from files, and rebuilt when they change.
pub(super) struct Reloading<T> {
    config: TlsConfig,
    build: Build<T>,
    loaded: Mutex<Loaded<T>>,
    connections: OpenConnections,
    /// The task that checks the open connections. It begins with the first of them, and ends after this value.
    checker: Mutex<Option<JoinHandle<()>>>,
}

struct Loaded<T> {
    /// Last valid contents.
    material: TlsMaterial,
    settings: Arc<Settings<T>>,
    /// Reasons why newer contents are invalid, each of which is logged once.
    errors: Vec<String>,
}

impl<T: Send + Sync + 'static> Reloading<T> {
    /// Reads the files.
    ///
    /// # Errors
    /// Fails if a file can't be read or has invalid contents.
    pub(super) fn load(config: &TlsConfig, build: Build<T>) -> Result<Reloading<T>, TlsError> {
        let material = TlsMaterial::read(config)?;
        let settings = Arc::new(build(config, &material)?);

        let loaded = Mutex::new(Loaded {
            material,
            settings,
            errors: Vec::new(),
        });
        Ok(Reloading {
            config: config.clone(),
            build,
            loaded,
            connections: OpenConnections::default(),
            checker: Mutex::default(),
        })
    }

    /// Returns the settings for the current files, or for their last valid contents if they are invalid now.
    pub(super) async fn current(self: &Arc<Self>) -> Arc<Settings<T>> {
        let this = Arc::clone(self);
        match spawn_blocking(move || this.reload()).await {
            Ok(settings) => settings,
            // The runtime is shutting down.
            Err(error) => {
                tracing::debug!(%error, "certificates not read again");
                Arc::clone(&self.loaded.lock().settings)
            }
        }
    }

    /// Keeps a stream open only while `chain` is trusted. The handshake has accepted that chain with `settings`.
    pub(super) fn supervise<S>(
        self: &Arc<Self>,
        stream: S,
        chain: Vec<CertificateDer<'static>>,
        settings: &Settings<T>,
    ) -> Revocable<S> {
        let stream = Revocable::new(stream, chain);
        let Some(verifier) = &settings.verifier else {
            return stream;
        };
        self.connections.add(&stream, Arc::clone(verifier));

        // A task has finished if the runtime of an earlier connection was shut down.
        let mut checker = self.checker.lock();
        if checker.as_ref().is_none_or(JoinHandle::is_finished) {
            *checker = Some(tokio::spawn(Self::check_connections(Arc::downgrade(self))));
        }
        stream
    }

    async fn check_connections(this: Weak<Self>) {
        loop {
            sleep(CHECK_INTERVAL).await;
            let Some(this) = this.upgrade() else {
                return;
            };

            let checked = spawn_blocking(move || {
                if let Some(verifier) = &this.reload().verifier {
                    this.connections.close_untrusted(verifier);
                }
            });
            if let Err(error) = checked.await {
                tracing::debug!(%error, "open connections not checked");
            }
        }
    }

    /// Reads the files again, and returns the settings that apply now. Blocks on the disk.
    fn reload(&self) -> Arc<Settings<T>> {
        let certificates = TlsMaterial::read_without_crl(&self.config);
        let crl = TlsMaterial::read_crl(&self.config);

        // The two parts are taken separately, so that a broken certificate or key can't hold up a revocation.
        let mut loaded = self.loaded.lock();
        let results = [
            crl.and_then(|crl| self.use_crl(&mut loaded, crl)),
            certificates.and_then(|new| self.use_certificates(&mut loaded, new)),
        ];

        let errors: Vec<_> = results
            .into_iter()
            .filter_map(|result| Some(result.err()?.to_string()))
            .collect();
        for error in errors.iter().filter(|error| !loaded.errors.contains(error)) {
            tracing::warn!(%error, "invalid certificates; using the previous ones");
        }
        loaded.errors = errors;
        Arc::clone(&loaded.settings)
    }

    fn use_crl(&self, loaded: &mut Loaded<T>, crl: Option<TlsFile>) -> Result<(), TlsError> {
        if crl == loaded.material.crl {
            return Ok(());
        }
        if let (None, Some(previous)) = (&crl, &loaded.material.crl) {
            return Err(previous.unusable(
                "it has disappeared: put it back, or the next start forgets the revocations",
            ));
        }

        let mut material = loaded.material.clone();
        material.crl = crl;
        self.rebuild(loaded, material)
    }

    fn use_certificates(
        &self,
        loaded: &mut Loaded<T>,
        mut material: TlsMaterial,
    ) -> Result<(), TlsError> {
        material.crl.clone_from(&loaded.material.crl);
        if material == loaded.material {
            return Ok(());
        }
        self.rebuild(loaded, material)
    }

    fn rebuild(&self, loaded: &mut Loaded<T>, material: TlsMaterial) -> Result<(), TlsError> {
        loaded.settings = Arc::new((self.build)(&self.config, &material)?);
        loaded.material = material;
        tracing::info!("reloaded certificates");
        Ok(())
    }
}
