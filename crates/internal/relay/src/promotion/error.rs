use std::path::PathBuf;

use stentor_client::raw;
use stentor_node::ProposeError;
use stentor_proto::EtcdError;
use tonic::Status;

use crate::verify::VerifyError;

/// Reason why a relay was not promoted.
#[derive(Debug, thiserror::Error)]
pub(super) enum PromoteError {
    #[error("this relay keeps its copy in memory: start one with --data-dir, and promote that")]
    InMemory,
    #[error("this relay has only the keys with --prefix: start one without it, and promote that")]
    Prefix,
    #[error("the copy is incomplete or far behind: check `stentorctl relay status`, and try again")]
    Behind,
    #[error("another promotion is in progress, or is being undone: check `stentorctl relay status`")]
    Busy,
    #[error("the copy needs {used} bytes, but the quota is {quota}: restart with a higher --quota-backend-bytes")]
    Quota { used: u64, quota: u64 },
    #[error("this relay has raised an alarm, so it would refuse writes: see its log")]
    OwnAlarm,
    #[error("the source doesn't answer ({0}): if it is down for good, use --force")]
    Unreachable(stentor_client::Error),
    #[error(
        "the source still answers the member {0}: promote through that member, or try again if the source has just failed"
    )]
    SourceAnswers(String),
    #[error("the source is a relay itself: promote that one first")]
    SourceIsRelay,
    #[error(
        "the source has a CORRUPT alarm for the member {0:x}, so it is damaged or another relay has taken over: \
         find out which before you disarm it"
    )]
    SourceAlarm(u64),
    #[error("--source-user needs the role root for a promotion: run `stentorctl user grant-role USER root`")]
    SourceUser,
    #[error(
        "the copy differs from the source in {0}: if the source has lost data, keep this relay's --data-dir, which may \
         have all that is left of it. To take over the source's data, promote a new relay"
    )]
    Differs(String),
    #[error("the source was changed during the promotion ({0}): try again")]
    Changed(&'static str),
    #[error("the promotion took too long and was aborted: try again")]
    TooSlow,
    #[error(
        "the source may require authentication, and only it has the users and roles: copy a backup of it to {} on this \
         member, or create an empty file there to continue without authentication",
        .0.display()
    )]
    BackupNeeded(PathBuf),
    #[error("the TTL for unknown leases must be at least one second")]
    LeaseTtl,
    #[error("can't read users and roles from the snapshot: {0}")]
    Snapshot(Box<dyn std::error::Error + Send + Sync>),
    #[error("the result is unknown ({0}): check `stentorctl relay status`")]
    Unknown(ProposeError),
    #[error("a call to the source failed: {0}")]
    Call(raw::Error),
    #[error("a call to the source failed: {0}")]
    Client(#[from] stentor_client::Error),
    #[error("the local store failed: {0}")]
    Store(#[from] stentor_mvcc::Error),
    #[error("the relay's own cluster failed: {0}")]
    Local(#[from] ProposeError),
    /// The caller is not an administrator of the source.
    #[error(transparent)]
    Caller(Status),
}

impl From<raw::Error> for PromoteError {
    fn from(error: raw::Error) -> PromoteError {
        match error {
            raw::Error::Etcd(EtcdError::PermissionDenied | EtcdError::UserEmpty) => PromoteError::SourceUser,
            error => PromoteError::Call(error),
        }
    }
}

impl From<VerifyError> for PromoteError {
    fn from(error: VerifyError) -> PromoteError {
        match error {
            VerifyError::Differs(what) => PromoteError::Differs(what),
            VerifyError::Source(error) => error.into(),
            VerifyError::Store(error) => error.into(),
        }
    }
}

impl From<PromoteError> for Status {
    fn from(error: PromoteError) -> Status {
        match error {
            PromoteError::Caller(status) => status,
            PromoteError::Unknown(_) => Status::unknown(error.to_string()),
            _ => Status::failed_precondition(format!("not promoted: {error}")),
        }
    }
}
