use std::sync::{Arc, OnceLock};

use super::{DamageSignal, EngineError};

/// The reason why an engine refuses writes. Clones share it.
#[derive(Clone, Default)]
pub(super) struct WriteFailure {
    first: Arc<OnceLock<EngineError>>,
    pub(super) damage: DamageSignal,
}

impl WriteFailure {
    /// Refuses writes from now on, and signals damage. Returns true for the first error, which is kept as the cause.
    pub(super) fn set(&self, error: &EngineError) -> bool {
        self.damage.raise(&error.clone().into());
        self.first.set(error.clone()).is_ok()
    }

    /// Fails if writes are refused. Corruption is still reported as [`EngineError::Corrupt`], because a restart won't
    /// fix it.
    pub(super) fn check(&self) -> Result<(), EngineError> {
        match self.first.get() {
            None => Ok(()),
            Some(error @ EngineError::Corrupt(_)) => Err(error.clone()),
            Some(error) => Err(EngineError::Failed(error.to_string())),
        }
    }
}
