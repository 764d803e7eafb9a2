//! Objects of a Kubernetes API server, and the transactions that write them.

use std::ops::RangeInclusive;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicI64, Ordering};

use stentor_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{Compare, PutRequest, RangeRequest, RequestOp, TxnRequest};

use crate::load::keys::{Keys, pseudo_random};
use crate::load::scan::UnaryResponse;
use crate::load::work::{Check, TEXT, value};

/// Bytes for values that don't compress.
static NOISE: LazyLock<Vec<u8>> = LazyLock::new(|| {
    (0..1 << 19)
        .flat_map(|n| pseudo_random(n).to_le_bytes())
        .collect()
});

/// The objects of a resource type, with the last revision of each one that the API server knows.
pub(crate) struct Objects {
    pub(crate) keys: Keys,
    sizes: RangeInclusive<usize>,
    /// The bytes from which values are taken.
    content: &'static [u8],
    revisions: Vec<AtomicI64>,
    /// First lease, and number of objects that share one. Without it, objects don't expire.
    leases: Option<(i64, u64)>,
}

impl Objects {
    /// Describes `count` objects, none of which exists yet. Values have between the given numbers of bytes.
    pub(crate) fn new(prefix: &str, count: u64, sizes: RangeInclusive<usize>) -> Objects {
        let keys = Keys::with_digits(prefix, count, 8);
        let revisions = (0..keys.count()).map(|_| AtomicI64::new(0)).collect();
        Objects {
            keys,
            sizes,
            content: TEXT.as_bytes(),
            revisions,
            leases: None,
        }
    }

    pub(crate) fn incompressible(self) -> Objects {
        Objects {
            content: &NOISE,
            ..self
        }
    }

    /// Attaches each object to a lease: the first `share` objects to `first`, the others to the following ids.
    pub(super) fn with_leases(self, first: i64, share: u64) -> Objects {
        Objects {
            leases: Some((first, share)),
            ..self
        }
    }

    fn revision(&self, index: u64) -> &AtomicI64 {
        &self.revisions[(index % self.keys.count()) as usize]
    }

    /// Returns a put of an object, whose value starts with the time `now`.
    pub(crate) fn put(&self, index: u64, now: u64) -> PutRequest {
        let random = pseudo_random(index) as usize;
        let size = self.sizes.start() + random % (self.sizes.end() - self.sizes.start() + 1);
        let value = value(self.content, size, random, now);
        let lease = self
            .leases
            .map_or(0, |(first, share)| first + (index / share).cast_signed());
        PutRequest {
            key: self.keys.get(index),
            value,
            lease,
            ..Default::default()
        }
    }

    /// Returns the transaction that creates an object, or replaces the revision that the API server knows. If there is
    /// another revision, the transaction returns it.
    pub(crate) fn write(&self, index: u64, now: u64) -> TxnRequest {
        let key = self.keys.get(index);
        let known_revision = self.revision(index).load(Ordering::Relaxed);
        let compare = Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key: key.clone(),
            target_union: Some(TargetUnion::ModRevision(known_revision)),
            ..Default::default()
        };

        let put = Request::RequestPut(self.put(index, now));
        let read = Request::RequestRange(RangeRequest {
            key,
            ..Default::default()
        });
        let [success, failure] = [put, read].map(|request| {
            vec![RequestOp {
                request: Some(request),
            }]
        });

        TxnRequest {
            compare: vec![compare],
            success,
            failure,
        }
    }

    /// Learns an object's revision from the response to [`Objects::write`].
    pub(crate) fn written(&self, index: u64, response: &UnaryResponse) -> Check {
        let (revision, check) = if response.succeeded {
            (response.revision, Check::Right)
        } else {
            (response.found, Check::Conflict)
        };
        self.revision(index).store(revision, Ordering::Relaxed);
        check
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the revision that the next write of object 1 expects.
    fn compared(objects: &Objects) -> Option<TargetUnion> {
        objects.write(1, 0).compare[0].target_union.clone()
    }

    #[test]
    fn objects_are_updated_at_their_known_revision() {
        let pods = Objects::new("/registry/pods/", 3, 100..=200);
        assert_eq!(compared(&pods), Some(TargetUnion::ModRevision(0)));

        let success = UnaryResponse {
            revision: 8,
            succeeded: true,
            ..UnaryResponse::default()
        };
        assert_eq!(pods.written(1, &success), Check::Right);
        assert_eq!(compared(&pods), Some(TargetUnion::ModRevision(8)));

        let conflict = UnaryResponse {
            revision: 12,
            found: 9,
            ..UnaryResponse::default()
        };
        assert_eq!(pods.written(1, &conflict), Check::Conflict);
        assert_eq!(
            compared(&pods),
            Some(TargetUnion::ModRevision(9)),
            "the revision of the object, not of the store"
        );
    }
}
