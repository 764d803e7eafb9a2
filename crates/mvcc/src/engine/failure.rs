use std::sync::{Arc, OnceLock};

use super::{DamageSignal, EngineError};

/// The reason why an engine refuses writes. Clones share it.
#[derive(Clone, Default)]
pub(super) struct Failure {
    first: Arc<OnceLock<EngineError>>,
    pub(super) damage: DamageSignal,
}

impl Failure {
    /// Refuses writes from now on, and signals damage. Returns true for the first error, which is kept as the cause.
    pub(super) fn set(&self, error: &EngineError) -> bool {
        self.damage.raise(&error.clone().into());
        self.first.set(error.clone()).is_ok()
    }

    /// Fails if writes are refused. Damage keeps its kind, since a restart doesn't help against it.
    pub(super) fn check(&self) -> Result<(), EngineError> {
        match self.first.get() {
            None => Ok(()),
            Some(error @ EngineError::Corrupt(_)) => Err(error.clone()),
            Some(error) => Err(EngineError::Failed(error.to_string())),
        }
    }
}
