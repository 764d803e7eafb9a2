//! A simple model of the store: the changes that each write makes.

use std::time::Duration;

use stentor_checks::log::{Log, Pair, Published};
use stentor_proto::KeyInterval;
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};

#[derive(Clone, Debug)]
pub(crate) enum Write {
    Put(String, String),
    Delete(String, String),
}

/// Adds the changes of one transaction to the log.
pub(crate) fn apply(log: &mut Log, writes: &[Write]) {
    let revision = log.revision + 1;
    let mut pairs = log.pairs().clone();
    let mut changes = Vec::new();

    for write in writes {
        match write {
            Write::Put(key, value) => {
                let (created, version) = pairs
                    .get(key)
                    .map_or((revision, 1), |old| (old.created, old.version + 1));
                let pair = Pair {
                    value: value.clone().into(),
                    created,
                    modified: revision,
                    version,
                    lease: 0,
                };

                pairs.insert(key.clone(), pair.clone());
                changes.push(Published {
                    revision,
                    key: key.clone(),
                    after: Some(pair),
                });
            }
            Write::Delete(key, end) => {
                let range = KeyInterval::from_wire(key.clone().into(), end.clone().into());
                let gone = pairs.keys().filter(|key| range.contains(key.as_bytes()));
                changes.extend(gone.map(|key| Published {
                    revision,
                    key: key.clone(),
                    after: None,
                }));
                pairs.retain(|key, _| !range.contains(key.as_bytes()));
            }
        }
    }

    if !changes.is_empty() {
        log.publish(revision, &changes, Duration::ZERO).unwrap();
    }
}

/// Converts the writes to a transaction.
pub(crate) fn txn_of(writes: &[Write]) -> TxnRequest {
    let success = writes.iter().map(|write| {
        let request = match write {
            Write::Put(key, value) => Request::RequestPut(PutRequest {
                key: key.clone().into(),
                value: value.clone().into(),
                ..PutRequest::default()
            }),
            Write::Delete(key, end) => Request::RequestDeleteRange(DeleteRangeRequest {
                key: key.clone().into(),
                range_end: end.clone().into(),
                ..DeleteRangeRequest::default()
            }),
        };
        RequestOp {
            request: Some(request),
        }
    });
    TxnRequest {
        success: success.collect(),
        ..TxnRequest::default()
    }
}
