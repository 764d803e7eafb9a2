use stentor_mvcc::internal::TwoPassEncoder;
use stentor_mvcc::{Deferred, Error};
use stentor_proto::etcdserverpb::{DeleteRangeResponse, PutResponse, ResponseHeader, TxnResponse};
use stentor_proto::storagepb::{LineageRecord, MemberRecord};
use stentor_proto::{EtcdError, Revision};

use crate::Alarm;

/// The result of a log entry: a response, or the reason why it was refused without any effect.
pub type ApplyOutcome = Result<ApplyResponse, EtcdError>;

/// The response to a log entry. Headers contain only the revision; the server fills in the other fields.
///
/// Key-value pairs that only the response needs are read later; see [`Deferred`].
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum ApplyResponse {
    /// Response to a put.
    Put(Deferred<PutResponse>),
    /// Response to a delete.
    DeleteRange(Deferred<DeleteRangeResponse>),
    /// Response to a transaction.
    Txn(Deferred<TxnResponse>),
    /// Response to a compaction: the store's revision.
    Compact(Revision),
    /// Response to a lease grant: the store's revision.
    LeaseGrant(Revision),
    /// Response to revoking a lease.
    LeaseRevoke {
        /// The revision that deleted its keys, or the store's revision if it had none.
        revision: Revision,
        /// Number of deleted keys.
        deleted: u64,
    },
    /// Response to a checkpoint of leases.
    LeaseCheckpoint,
    /// Response to a change of alarms: the alarms that were raised or cleared.
    Alarm(Vec<Alarm>),
    /// Response to a change of the freeze.
    Freeze {
        /// Id of the freeze afterwards, if the cluster is frozen.
        id: Option<u64>,
        /// The store's revision.
        revision: Revision,
    },
    /// Response to a membership change: all members.
    Members(Vec<MemberRecord>),
    /// Response to a change of users, roles or authentication: the store's revision.
    Auth(Revision),
    /// Response to changes of the source: the store's revision.
    Relayed(Revision),
    /// Response to the beginning of a lineage: the lineage afterwards.
    Lineage(LineageRecord),
    /// The entry has no result: it only records internal state, or was valid only in an earlier term and had no effect.
    NoOp,
}

impl ApplyResponse {
    /// Reads the missing pairs and returns the complete response.
    ///
    /// # Errors
    /// Returns an error if the storage engine fails.
    pub fn read(self) -> Result<ApplyResponse, Error> {
        Ok(match self {
            ApplyResponse::Put(response) => ApplyResponse::Put(response.read()?.into()),
            ApplyResponse::DeleteRange(response) => {
                ApplyResponse::DeleteRange(response.read()?.into())
            }
            ApplyResponse::Txn(response) => ApplyResponse::Txn(response.read()?.into()),
            other => other,
        })
    }

    /// Prepares to encode the response to a put, a delete or a transaction.
    ///
    /// # Errors
    /// Returns [`Error::Bug`] for the response to any other operation.
    pub fn encode(self, header: &ResponseHeader) -> Result<TwoPassEncoder, Error> {
        match self {
            ApplyResponse::Put(response) => Ok(TwoPassEncoder::deferred(response, header)),
            ApplyResponse::DeleteRange(response) => Ok(TwoPassEncoder::deferred(response, header)),
            ApplyResponse::Txn(response) => Ok(TwoPassEncoder::deferred(response, header)),
            other => Err(Error::bug(format!("there is no message for {other:?}"))),
        }
    }
}
