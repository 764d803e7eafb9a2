//! A minimal application of a store: it applies a log of operations, and keeps a table of leases as its extension.

use std::collections::BTreeSet;

use stentor_mvcc::engine::{Engine, Family};
use stentor_mvcc::{Deferred, Error, Extension, Group, LeaseId, LogPosition};
use stentor_proto::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, TxnRequest, TxnResponse,
};
use stentor_proto::{EtcdError, Revision};

pub(crate) type Store = stentor_mvcc::Store<Leases>;

/// Prefix of the keys of lease records.
pub(crate) const LEASE_PREFIX: &[u8] = b"lease/";

/// The ids of the granted leases.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Leases(pub BTreeSet<i64>);

impl Leases {
    /// Returns the records for a snapshot.
    pub(crate) fn records(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        self.0
            .iter()
            .map(|id| (lease_key(*id), Vec::new()))
            .collect()
    }
}

fn lease_key(id: i64) -> Vec<u8> {
    [LEASE_PREFIX, &id.to_be_bytes()].concat()
}

impl Extension for Leases {
    fn load(engine: &dyn Engine) -> Result<Leases, Error> {
        let mut ids = BTreeSet::new();
        for record in engine.scan(Family::Meta, &[], None)? {
            if let Some(id) = record?.0.strip_prefix(LEASE_PREFIX) {
                ids.insert(i64::from_be_bytes(id.try_into().unwrap()));
            }
        }
        Ok(Leases(ids))
    }

    fn has_lease(&self, lease: LeaseId) -> bool {
        self.0.contains(&lease.get())
    }
}

#[derive(Clone, Debug)]
pub(crate) enum Op {
    Put(PutRequest),
    DeleteRange(DeleteRangeRequest),
    Txn(TxnRequest),
    Compact(i64),
    Grant(i64),
    Revoke(i64),
}

/// An entry of the log.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub time_unix_ms: u64,
    pub op: Op,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Applied {
    Put(Deferred<PutResponse>),
    DeleteRange(Deferred<DeleteRangeResponse>),
    Txn(Deferred<TxnResponse>),
    Compact(Revision),
    Grant,
    /// The newest revision, and the number of deleted keys.
    Revoke((Revision, u64)),
}

pub(crate) type Outcome = Result<Applied, EtcdError>;

/// Applies entries as the next group of the log. The reads for their responses are still outstanding.
pub(crate) fn apply(store: &Store, entries: &[Entry]) -> Result<Vec<Outcome>, Error> {
    store.write(|group| {
        group.applied = LogPosition {
            term: 1,
            index: group.applied.index + entries.len() as u64,
        };
        let outcome = |entry| match evaluate(group, entry) {
            Err(Error::Refused(refusal)) => Ok(Err(refusal)),
            other => other.map(Ok),
        };
        entries.iter().map(outcome).collect()
    })
}

fn evaluate(group: &mut Group<'_, Leases>, entry: &Entry) -> Result<Applied, Error> {
    group.begin(entry.time_unix_ms, stentor_mvcc::Responses::Awaited);
    match &entry.op {
        Op::Put(request) => group.put(request).map(Applied::Put),
        Op::DeleteRange(request) => group.delete_range(request).map(Applied::DeleteRange),
        Op::Txn(request) => group.txn(request).map(Applied::Txn),
        Op::Compact(revision) => group
            .compact(Revision::new(*revision).ok_or(EtcdError::Compacted)?)
            .map(Applied::Compact),
        Op::Grant(id) => {
            group.extension.0.insert(*id);
            group.put_record(lease_key(*id), "");
            Ok(Applied::Grant)
        }
        Op::Revoke(id) => {
            group.extension.0.remove(id);
            group.delete_record(lease_key(*id));
            group
                .delete_attached(LeaseId::new(*id).unwrap())
                .map(Applied::Revoke)
        }
    }
}

/// Completes the responses.
pub(crate) fn read(outcomes: Vec<Outcome>) -> Result<Vec<Outcome>, Error> {
    let read = |outcome| {
        Ok(match outcome {
            Ok(Applied::Put(response)) => Ok(Applied::Put(response.read()?.into())),
            Ok(Applied::DeleteRange(response)) => Ok(Applied::DeleteRange(response.read()?.into())),
            Ok(Applied::Txn(response)) => Ok(Applied::Txn(response.read()?.into())),
            complete => complete,
        })
    };
    outcomes.into_iter().map(read).collect()
}
