//! Errors as gRPC statuses, for clients and other members.

use std::io::ErrorKind;

use stentor_mvcc::Error;
use stentor_mvcc::engine::EngineError;
use stentor_proto::EtcdError;
use stentor_raft::ReplicaError;
use stentor_raft::log::LogError;
use tonic::Status;
use tracing::error;

use crate::error::{Halt, ProposeError};
use crate::integrity::Integrity;

impl From<ProposeError> for Status {
    fn from(error: ProposeError) -> Status {
        match error {
            ProposeError::Etcd(error) => error.into(),
            ProposeError::NeedsVersion { .. }
            | ProposeError::OverLimit(_)
            | ProposeError::MembersComeAndGo => Status::failed_precondition(error.to_string()),
            // The outcome of a write is unknown, and another member may still work.
            ProposeError::Halted(Halt::Journal(_) | Halt::Internal(_)) => EtcdError::Stopped.into(),
            ProposeError::Halted(halt) if halt.is_internal() => EtcdError::Stopped.into(),
            ProposeError::Halted(Halt::Store(error)) => store_status(error),
            ProposeError::Halted(Halt::Log(error)) => log_status(&error),
            ProposeError::Halted(Halt::Entry(error)) => Status::data_loss(error.to_string()),
            ProposeError::Halted(Halt::Damaged(_)) => {
                Status::new(Integrity::REFUSAL.0, Integrity::REFUSAL.1)
            }
            ProposeError::Internal(_) => internal(error),
        }
    }
}

/// Returns the status for an error of the store.
pub fn store_status(error: Error) -> Status {
    match error {
        Error::Refused(error) => error.into(),
        Error::Engine(EngineError::Full(_) | EngineError::TooManyFiles(_)) => {
            Status::resource_exhausted(error.to_string())
        }
        error if error.is_damage() => {
            error!(%error, "can't read stored data");
            Status::data_loss(error.to_string())
        }
        // A retry would fail in the same way, so the operator has to act.
        error => internal(error),
    }
}

/// Returns the status for a failure that the caller can do nothing about.
pub(crate) fn internal(error: impl ToString) -> Status {
    Status::internal(error.to_string())
}

/// Returns the status for a log that can't continue.
fn log_status(error: &ReplicaError) -> Status {
    match error {
        ReplicaError::Stalled(_) => Status::resource_exhausted(error.to_string()),
        ReplicaError::Log(LogError::Io { source, .. })
            if source.kind() == ErrorKind::StorageFull =>
        {
            Status::resource_exhausted(error.to_string())
        }
        ReplicaError::Log(LogError::Corrupt { .. }) | ReplicaError::StoreOutsideLog { .. } => {
            Status::data_loss(error.to_string())
        }
        // A retry would fail in the same way, so the operator has to act.
        error => internal(error),
    }
}
