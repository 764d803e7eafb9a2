use stentor_mvcc::{Deferred, Encoder, Error};
use stentor_proto::etcdserverpb::{DeleteRangeResponse, PutResponse, ResponseHeader, TxnResponse};
use stentor_proto::storagepb::{LineageRecord, MemberRecord};
use stentor_proto::{EtcdError, Revision};

use crate::Alarm;

/// The result of a log entry: an answer, or the reason why it was refused without any effect.
pub type Outcome = Result<Answer, EtcdError>;

/// The answer to a log entry. Headers contain only the revision; the server fills in the other fields.
///
/// Key-value pairs that only the answer needs are read later; see [`Deferred`].
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Answer {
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
    /// Response to a membership change: all members.
    Members(Vec<MemberRecord>),
    /// Response to a change of users, roles or authentication: the store's revision.
    Auth(Revision),
    /// Response to changes of the source: the store's revision.
    Relayed(Revision),
    /// Response to the beginning of a lineage: the lineage afterwards.
    Lineage(LineageRecord),
    /// The entry had no effect, because it was valid only in an earlier term.
    Nothing,
}

impl Answer {
    /// Reads the missing pairs and returns the complete answer.
    ///
    /// # Errors
    /// Returns an error if the storage engine fails.
    pub fn read(self) -> Result<Answer, Error> {
        Ok(match self {
            Answer::Put(response) => Answer::Put(response.read()?.into()),
            Answer::DeleteRange(response) => Answer::DeleteRange(response.read()?.into()),
            Answer::Txn(response) => Answer::Txn(response.read()?.into()),
            other => other,
        })
    }

    /// Prepares to encode the answer to a put, a delete or a transaction; see [`Deferred::encode`].
    ///
    /// # Errors
    /// Returns [`Error::Bug`] for the answer to any other operation.
    pub fn encode(self, header: &ResponseHeader) -> Result<Encoder, Error> {
        match self {
            Answer::Put(response) => Ok(response.encode(header)),
            Answer::DeleteRange(response) => Ok(response.encode(header)),
            Answer::Txn(response) => Ok(response.encode(header)),
            other => Err(Error::bug(format!("there is no message for {other:?}"))),
        }
    }
}
