//! Reloads certificates and keys when their files change.

use std::sync::Arc;

use parking_lot::Mutex;

use super::error::TlsError;
use super::material::TlsMaterial;
use crate::tls_config::TlsConfig;

/// Value that is derived from files, and rebuilt when they change.
pub(super) struct Reloading<T> {
    config: Arc<TlsConfig>,
    build: fn(&TlsConfig, &TlsMaterial) -> Result<T, TlsError>,
    loaded: Mutex<Loaded<T>>,
}

struct Loaded<T> {
    /// Last valid contents.
    material: TlsMaterial,
    value: Arc<T>,
    /// Reason why newer contents are invalid, which is logged once.
    last_error: Option<String>,
}

impl<T: Send + Sync + 'static> Reloading<T> {
    /// Reads the files.
    ///
    /// # Errors
    /// Fails if a file can't be read or has invalid contents.
    pub(super) fn load(
        config: &TlsConfig,
        build: fn(&TlsConfig, &TlsMaterial) -> Result<T, TlsError>,
    ) -> Result<Reloading<T>, TlsError> {
        let material = TlsMaterial::read(config)?;
        let value = Arc::new(build(config, &material)?);

        let loaded = Mutex::new(Loaded {
            material,
            value,
            last_error: None,
        });
        Ok(Reloading {
            config: Arc::new(config.clone()),
            build,
            loaded,
        })
    }

    /// Returns the value for the current files, or for their last valid contents if they are invalid now.
    pub(super) async fn current(&self) -> Arc<T> {
        let config = Arc::clone(&self.config);
        match tokio::task::spawn_blocking(move || TlsMaterial::read(&config)).await {
            Ok(read) => self.renew(read),
            // The runtime is shutting down.
            Err(error) => tracing::debug!(%error, "certificates not read again"),
        }

        Arc::clone(&self.loaded.lock().value)
    }

    fn renew(&self, material: Result<TlsMaterial, TlsError>) {
        let mut loaded = self.loaded.lock();
        let renewed = material.and_then(|material| self.rebuild_if_changed(&mut loaded, material));

        let new_error = renewed.err().map(|error| error.to_string());
        if let Some(error) = &new_error
            && new_error != loaded.last_error
        {
            tracing::warn!(%error, "invalid certificates; using the previous ones");
        }
        loaded.last_error = new_error;
    }

    fn rebuild_if_changed(
        &self,
        loaded: &mut Loaded<T>,
        material: TlsMaterial,
    ) -> Result<(), TlsError> {
        if material != loaded.material {
            loaded.value = Arc::new((self.build)(&self.config, &material)?);
            loaded.material = material;
            tracing::info!("reloaded certificates");
        }
        Ok(())
    }
}
