//! Reloads certificates and keys when their files change.

use std::sync::Arc;

use parking_lot::Mutex;

use super::error::TlsError;
use super::material::Material;
use crate::tls_config::TlsConfig;

/// Value that is derived from files, and rebuilt when they change.
pub(super) struct Reloading<T> {
    config: Arc<TlsConfig>,
    make: fn(&TlsConfig, &Material) -> Result<T, TlsError>,
    loaded: Mutex<Loaded<T>>,
}

struct Loaded<T> {
    /// Last valid contents.
    material: Material,
    made: Arc<T>,
    /// Reason why newer contents are invalid, which is logged once.
    fault: Option<String>,
}

impl<T: Send + Sync + 'static> Reloading<T> {
    /// Reads the files.
    ///
    /// # Errors
    /// Fails if a file can't be read or has invalid contents.
    pub(super) fn load(
        config: &TlsConfig,
        make: fn(&TlsConfig, &Material) -> Result<T, TlsError>,
    ) -> Result<Reloading<T>, TlsError> {
        let material = Material::read(config)?;
        let made = Arc::new(make(config, &material)?);
        let loaded = Mutex::new(Loaded {
            material,
            made,
            fault: None,
        });
        Ok(Reloading {
            config: Arc::new(config.clone()),
            make,
            loaded,
        })
    }

    /// Returns the value for the current files, or for their last valid contents if they are invalid now.
    pub(super) async fn current(&self) -> Arc<T> {
        let config = Arc::clone(&self.config);
        match tokio::task::spawn_blocking(move || Material::read(&config)).await {
            Ok(read) => self.renew(read),
            // The runtime is shutting down.
            Err(error) => tracing::debug!(%error, "certificates not read again"),
        }
        Arc::clone(&self.loaded.lock().made)
    }

    fn renew(&self, read: Result<Material, TlsError>) {
        let mut loaded = self.loaded.lock();
        let renewed = read.and_then(|material| {
            if material != loaded.material {
                loaded.made = Arc::new((self.make)(&self.config, &material)?);
                loaded.material = material;
                tracing::info!("reloaded certificates");
            }
            Ok(())
        });
        let fault = renewed.err().map(|error| error.to_string());
        if let Some(error) = &fault
            && fault != loaded.fault
        {
            tracing::warn!(%error, "invalid certificates; using the previous ones");
        }
        loaded.fault = fault;
    }
}
