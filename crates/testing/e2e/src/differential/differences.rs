//! Known, intentional differences with their reasons. A part of docs/reference/differences.md is generated from this table.

use prost::Message as _;
use stentor_harness::programs::Version;
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::{HashKvResponse, TxnRequest};
use stentor_proto::mvccpb::Event;
use stentor_proto::mvccpb::event::EventType;

use super::auth::AuthRequest;
use super::normalize::for_ranges;
use super::request::Request;
use super::response::ComparedResponse;
use crate::stream::revision_of;

/// etcd's error for a login of a user without a password.
const LOGIN_WITHOUT_PASSWORD: &str =
    "auth: authentication failed, password was given for no password user";

/// Returns the known difference that permits a progress notification requested before a create to arrive after it.
pub(crate) fn late_progress(server: Version) -> Option<&'static KnownDifference> {
    KNOWN
        .iter()
        .find(|known| matches!(known.pattern, Pattern::LateProgress) && known.applies_to(server))
}

/// An accepted difference.
pub(crate) struct KnownDifference {
    /// Name for reports.
    pub(crate) id: &'static str,
    /// Servers between which it occurs.
    pub(crate) between: Between,
    /// Description of the difference.
    pub(crate) what: &'static str,
    /// Justification.
    pub(crate) reason: &'static str,
    /// Pattern that matches the difference.
    pub(crate) pattern: Pattern,
}

/// Servers that differ from each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Between {
    /// An etcd older than this version, and everything newer.
    EtcdBefore(u16, u16, u16),
    /// Any etcd and Stentor.
    EtcdAndStentor,
}

/// Pattern that matches a difference.
#[derive(Clone, Copy)]
pub(crate) enum Pattern {
    /// Normalizes two responses to a request: the reference's, then the other's.
    Response(fn(&Request, &mut ComparedResponse, &mut ComparedResponse)),
    /// Returns whether the difference explains the missing part of an event.
    Part(fn(&ExpectedEvent<'_>, &Event) -> bool),
    /// Returns whether the difference explains that an event is missing.
    Missing(fn(&ExpectedEvent<'_>) -> bool),
    /// Requested progress notifications of this server are unreliable.
    Progress,
    /// A progress notification requested before a watcher was created may arrive afterwards.
    LateProgress,
    /// Watchers continue after their user has lost the permission to read their range.
    KeepsRevoked,
    /// Not reached by the runs, or excluded by their construction.
    NotReached,
}

/// An event that a watcher should receive.
pub(crate) struct ExpectedEvent<'a> {
    /// Expected event.
    pub(crate) expected: &'a Event,
    /// True if the same revision changes the key again.
    pub(crate) changed_again: bool,
    /// The compacted revision when the watcher was created.
    pub(crate) compacted_at_create: i64,
    /// The current compacted revision.
    pub(crate) compacted: i64,
}

impl KnownDifference {
    /// Returns whether servers of these versions may differ in this way.
    pub(crate) fn applies(&self, reference: Version, subject: Version) -> bool {
        match self.between {
            Between::EtcdBefore(major, minor, patch) => {
                let number = (major, minor, patch);
                reference.is_etcd_before(number) && !subject.is_etcd_before(number)
            }
            Between::EtcdAndStentor => !reference.stentor && subject.stentor,
        }
    }

    /// Returns whether this version may cause the difference.
    pub(crate) fn applies_to(&self, server: Version) -> bool {
        match self.between {
            Between::EtcdBefore(major, minor, patch) => {
                server.is_etcd_before((major, minor, patch))
            }
            Between::EtcdAndStentor => !server.stentor,
        }
    }
}

/// etcd 3.6 and later serves HashKV from cached results of its last compactions if possible. At a compacted revision,
/// the response then contains the previous compacted revision. After a compaction at revision 0, a request for the
/// current revision returns the hash of revision 0. The cache may include revisions that were compacted since.
fn hash_cached(request: &Request, left: &mut ComparedResponse, right: &mut ComparedResponse) {
    let Request::HashKv(revision) = request else {
        return;
    };

    if let (ComparedResponse::Failed { text, .. }, ComparedResponse::HashKv(hash))
    | (ComparedResponse::HashKv(hash), ComparedResponse::Failed { text, .. }) = (&*left, &*right)
        && text == EtcdError::Compacted.text()
        && hash.hash_revision == *revision
        && hash.compact_revision <= *revision
    {
        left.clone_from(right);
    }

    let (ComparedResponse::HashKv(left), ComparedResponse::HashKv(right)) = (left, right) else {
        return;
    };
    if *revision == 0 && (left.hash_revision == 0 || right.hash_revision == 0) {
        left.hash_revision = right.hash_revision;
        left.compact_revision = right.compact_revision;
    }
    if left.hash_revision == right.hash_revision && (at_compacted(left) || at_compacted(right)) {
        left.compact_revision = right.compact_revision;
    }
}

/// Returns whether a hash is that of the compacted revision.
fn at_compacted(response: &HashKvResponse) -> bool {
    response.compact_revision == response.hash_revision
}

/// Returns the known difference that explains a missing part of an event.
pub(crate) fn part_missing(
    server: Version,
    replay: &ExpectedEvent<'_>,
    got: &Event,
) -> Option<&'static KnownDifference> {
    let mut excuses = KNOWN.iter().filter(|known| known.applies_to(server));
    excuses.find(|known| matches!(known.pattern, Pattern::Part(explains) if explains(replay, got)))
}

/// Returns the known difference that permits this server to omit an event.
pub(crate) fn may_miss(
    server: Version,
    replay: &ExpectedEvent<'_>,
) -> Option<&'static KnownDifference> {
    let mut excuses = KNOWN.iter().filter(|known| known.applies_to(server));
    excuses.find(|known| matches!(known.pattern, Pattern::Missing(explains) if explains(replay)))
}

/// Returns the known difference that makes this server's progress notifications unreliable.
pub(crate) fn progress_unreliable(server: Version) -> Option<&'static KnownDifference> {
    KNOWN
        .iter()
        .find(|known| matches!(known.pattern, Pattern::Progress) && known.applies_to(server))
}

/// Returns the known difference that makes this server continue watchers after their user has lost the permission.
pub(crate) fn keeps_revoked(server: Version) -> Option<&'static KnownDifference> {
    KNOWN
        .iter()
        .find(|known| matches!(known.pattern, Pattern::KeepsRevoked) && known.applies_to(server))
}

/// Every known difference.
pub(crate) const KNOWN: &[KnownDifference] = &[
    KnownDifference {
        id: "range-stream",
        between: Between::EtcdBefore(3, 7, 0),
        what: "RangeStream returns Unimplemented.",
        reason: "The call is new in etcd 3.7. Clients use Range instead.",
        pattern: Pattern::Response(|request, older, newer| {
            if matches!(request, Request::RangeStream(_))
                && matches!(older, ComparedResponse::Failed { code: 12, .. })
            {
                older.clone_from(newer);
            }
        }),
    },
    KnownDifference {
        id: "keys-only-lease",
        between: Between::EtcdBefore(3, 7, 0),
        what: "The pairs of a Range with keys_only contain their lease.",
        reason: "etcd 3.7 reads only its index for such requests, which doesn't contain leases, unless the result is \
                 sorted by value. Stentor behaves like the newest version.",
        pattern: Pattern::Response(|request, older, newer| {
            for_ranges(request, older, newer, &mut |range, older, newer| {
                if range.keys_only {
                    for (older, newer) in older.kvs.iter_mut().zip(&newer.kvs) {
                        if newer.lease == 0 {
                            older.lease = 0;
                        }
                    }
                }
            });
        }),
    },
    KnownDifference {
        id: "hash-revision",
        between: Between::EtcdBefore(3, 6, 0),
        what: "The response to HashKV has no hash_revision.",
        reason: "The field is new in etcd 3.6.",
        pattern: Pattern::Response(|_, older, newer| {
            if let (ComparedResponse::HashKv(older), ComparedResponse::HashKv(newer)) =
                (older, newer)
                && older.hash_revision == 0
            {
                older.hash_revision = newer.hash_revision;
            }
        }),
    },
    KnownDifference {
        id: "hash-remembered",
        between: Between::EtcdBefore(3, 6, 0),
        what: "HashKV at the compacted revision fails, because the revision was compacted. etcd 3.6 and later return \
               the hash, also for some earlier revisions, with the previous compacted revision as compact_revision.",
        reason: "Since version 3.6, etcd caches the hashes of its last compactions.",
        pattern: Pattern::Response(hash_cached),
    },
    KnownDifference {
        id: "hash-recomputed",
        between: Between::EtcdAndStentor,
        what: "HashKV at the compacted revision: compact_revision is the previous compacted revision in etcd, and the \
               current one in Stentor. etcd also returns hashes of some revisions that were compacted recently, which \
               Stentor refuses. After a compaction at revision 0, a request for the current revision (0) returns the \
               hash of revision 0 in etcd.",
        reason: "etcd returns cached results of earlier compactions, which don't match the request.",
        pattern: Pattern::Response(hash_cached),
    },
    KnownDifference {
        id: "range-stream-target",
        between: Between::EtcdAndStentor,
        what: "RangeStream with a sort target but no sort order: etcd sorts each chunk separately, and continues after \
               the last key of the sorted chunk. It can therefore repeat or omit keys, and the count is wrong. Stentor \
               returns Unimplemented, as both servers do with a sort order.",
        reason: "The combined chunks would not be sorted. Clients use Range instead.",
        pattern: Pattern::Response(|request, etcd, stentor| {
            let is_sorted =
                matches!(request, Request::RangeStream(range) if range.sort_target != 0);
            if is_sorted && matches!(stentor, ComparedResponse::Failed { code: 12, .. }) {
                etcd.clone_from(stentor);
            }
        }),
    },
    KnownDifference {
        id: "hash-header",
        between: Between::EtcdAndStentor,
        what: "The header of a HashKV response contains the hashed revision in Stentor, and the current revision in \
               etcd.",
        reason: "Tools that don't know hash_revision, which is new in etcd 3.6, use the header to compare members.",
        pattern: Pattern::Response(|_, etcd, stentor| {
            if let (ComparedResponse::HashKv(etcd), ComparedResponse::HashKv(stentor)) =
                (etcd, stentor)
                && stentor.header.map(|header| header.revision) == Some(stentor.hash_revision)
            {
                etcd.header = stentor.header;
            }
        }),
    },
    KnownDifference {
        id: "hash-negative",
        between: Between::EtcdAndStentor,
        what: "HashKV at a negative revision returns the hash of the current one. In etcd, hash_revision is the \
               negative number; in Stentor, it is the hashed revision.",
        reason: "Hashes can only be compared if their revision is known.",
        pattern: Pattern::Response(|request, etcd, stentor| {
            if let (
                Request::HashKv(..0),
                ComparedResponse::HashKv(etcd),
                ComparedResponse::HashKv(stentor),
            ) = (request, etcd, stentor)
                && etcd.hash_revision < 0
            {
                etcd.hash_revision = stentor.hash_revision;
            }
        }),
    },
    KnownDifference {
        id: "put-lost-by-compaction",
        between: Between::EtcdAndStentor,
        what: "If a transaction deletes a key and puts it again, and history is then compacted at this revision, etcd \
               also deletes the put, and crashes on the next read of the key. Stentor keeps the put. The test doesn't \
               compact at such revisions.",
        reason: "Acknowledged writes must not be lost.",
        pattern: Pattern::NotReached,
    },
    KnownDifference {
        id: "put-ignoring-deleted",
        between: Between::EtcdAndStentor,
        what: "If a transaction deletes a range without an end (from-key) and then puts a key in it with ignore_value \
               or ignore_lease, etcd accepts the transaction and crashes permanently. The test doesn't send such \
               transactions.",
        reason: "A request must not crash a server.",
        pattern: Pattern::NotReached,
    },
    KnownDifference {
        id: "sort-target",
        between: Between::EtcdBefore(3, 7, 0),
        what: "A Range with count_only and an unknown sort target crashes etcd 3.5.1. The test doesn't send such \
               requests to it.",
        reason: "Newer versions return InvalidSortOption.",
        pattern: Pattern::NotReached,
    },
    KnownDifference {
        id: "negative-start",
        between: Between::EtcdBefore(3, 6, 0),
        what: "A watch with a negative start revision is accepted. The test doesn't send such requests.",
        reason: "It can make other watchers miss events (etcd issue 20693). Newer versions cancel the watch as \
                 compacted.",
        pattern: Pattern::NotReached,
    },
    KnownDifference {
        id: "watch-id-reuse",
        between: Between::EtcdAndStentor,
        what: "If a client chooses a watch id and cancels the watcher, etcd may later assign the same id to another \
               watcher.",
        reason: "Clients may send a cancel request for a watcher that a compaction has already cancelled. This would \
                 cancel the other watcher.",
        pattern: Pattern::NotReached,
    },
    KnownDifference {
        id: "error-codes",
        between: Between::EtcdAndStentor,
        what: "RequestTooManyRequests and MemberNotEnoughStarted have the gRPC code Unknown in etcd. In Stentor, they \
               have the codes ResourceExhausted and FailedPrecondition.",
        reason: "Clients identify errors by their text. The code tells generic tools which kind of error it is.",
        pattern: Pattern::Response(|_, etcd, stentor| {
            let (
                ComparedResponse::Failed { code, text },
                ComparedResponse::Failed {
                    code: newer,
                    text: same,
                },
            ) = (etcd, stentor)
            else {
                return;
            };
            let many = EtcdError::RequestTooManyRequests;
            let few = EtcdError::MemberNotEnoughStarted;
            if text == same && [many.text(), few.text()].contains(&text.as_str()) {
                *code = *newer;
            }
        }),
    },
    KnownDifference {
        id: "sort-order",
        between: Between::EtcdBefore(3, 7, 0),
        what: "A Range with an unknown sort order succeeds with an arbitrary order.",
        reason: "etcd 3.7 returns InvalidSortOption, as it does for an unknown sort target.",
        pattern: Pattern::Response(|request, older, newer| {
            let unknown =
                matches!(request, Request::Range(range) if !(0..=2).contains(&range.sort_order));
            let invalid = EtcdError::InvalidSortOption.text();
            if unknown && matches!(newer, ComparedResponse::Failed { text, .. } if text == invalid)
            {
                older.clone_from(newer);
            }
        }),
    },
    KnownDifference {
        id: "txn-lease-first",
        between: Between::EtcdBefore(3, 7, 0),
        what: "If a put in a transaction uses ignore_value or ignore_lease, and both its key and its lease are \
               missing, the error is about the key.",
        reason: "Newer versions check the lease first, as all versions do for a put outside of a transaction.",
        pattern: Pattern::Response(|request, older, newer| {
            let texts = (
                EtcdError::KeyNotFound.text(),
                EtcdError::LeaseNotFound.text(),
            );
            if let (
                Request::Txn(_),
                ComparedResponse::Failed { text: old, .. },
                ComparedResponse::Failed { text: new, .. },
            ) = (request, &*older, &*newer)
                && (&old[..], &new[..]) == texts
            {
                older.clone_from(newer);
            }
        }),
    },
    KnownDifference {
        id: "txn-puts-first",
        between: Between::EtcdBefore(3, 7, 0),
        what: "If several operations of a transaction are invalid, the error is about the first invalid put. It is \
               about a range only if all puts are valid.",
        reason: "etcd 3.7 checks the operations in their order.",
        pattern: Pattern::Response(|request, older, newer| {
            let of_put = [
                EtcdError::KeyNotFound.text(),
                EtcdError::LeaseNotFound.text(),
            ];
            let of_range = [EtcdError::Compacted.text(), EtcdError::FutureRev.text()];
            if let (
                Request::Txn(_),
                ComparedResponse::Failed { text: old, .. },
                ComparedResponse::Failed { text: new, .. },
            ) = (request, &*older, &*newer)
                && of_put.contains(&&old[..])
                && of_range.contains(&&new[..])
            {
                older.clone_from(newer);
            }
        }),
    },
    KnownDifference {
        id: "progress-order",
        between: Between::EtcdBefore(3, 5, 8),
        what: "A requested progress notification can overtake events, or arrive while a watcher is catching up.",
        reason: "This is etcd issue 15220, fixed in 3.5.8 and 3.4.25: a notification for a revision means that all \
                 events up to it were delivered.",
        pattern: Pattern::Progress,
    },
    KnownDifference {
        id: "late-note",
        between: Between::EtcdAndStentor,
        what: "If a client requests progress and then creates a watcher, etcd may send the progress notification after \
               the created response, with a revision below the watcher's start.",
        reason: "A notification must not move a watcher back before its start.",
        pattern: Pattern::LateProgress,
    },
    KnownDifference {
        id: "prev-kv-compacted",
        between: Between::EtcdAndStentor,
        what: "If compaction has removed the previous pair of a replayed event, etcd omits prev_kv. Stentor keeps the \
               pair, or cancels the watcher as compacted, unless the history came from etcd without it.",
        reason: "With prev_kv, a missing previous pair means that the key was created. Kubernetes fails in this case.",
        pattern: Pattern::Part(|replay, got| {
            let before = revision_of(replay.expected) - 1;
            before < replay.compacted && got.prev_kv.is_none() && got.kv == replay.expected.kv
        }),
    },
    KnownDifference {
        id: "changed-twice-compacted",
        between: Between::EtcdAndStentor,
        what: "If a transaction changes a key twice, and history is compacted at this revision, a watch from there \
               receives only the second change from etcd, and both from Stentor.",
        reason: "A replay from the compacted revision must be complete. In etcd, the result depends on the time of the \
                 request.",
        pattern: Pattern::Missing(|replay| {
            replay.changed_again && revision_of(replay.expected) == replay.compacted_at_create
        }),
    },
    KnownDifference {
        id: "login-without-password",
        between: Between::EtcdAndStentor,
        what: "The login of a user without a password fails with an error of its own in etcd, and with the error for a \
               wrong password in Stentor.",
        reason: "The error must not tell who exists.",
        pattern: Pattern::Response(|request, etcd, stentor| {
            if matches!(request, Request::Auth(AuthRequest::Authenticate(_)))
                && matches!(etcd, ComparedResponse::Failed { text, .. } if text == LOGIN_WITHOUT_PASSWORD)
                && matches!(stentor, ComparedResponse::Failed { text, .. } if text == EtcdError::AuthFailed.text())
            {
                etcd.clone_from(stentor);
            }
        }),
    },
    KnownDifference {
        id: "password-for-user-without",
        between: Between::EtcdAndStentor,
        what: "If a user was created without a password, etcd reports success for a new password, and doesn't set it. \
               Stentor refuses the request.",
        reason: "Success must mean that the password works.",
        pattern: Pattern::NotReached,
    },
    KnownDifference {
        id: "watch-survives",
        between: Between::EtcdAndStentor,
        what: "etcd cancels every watch that starts below the compacted revision. Stentor accepts it if it still has \
               all its events, except from revision 1. `--watch-survives-compaction=false` \
               restores etcd's behaviour, and the test uses it.",
        reason: "A watcher that has lost no event need not list its keys again.",
        pattern: Pattern::NotReached,
    },
    KnownDifference {
        id: "watch-revoked",
        between: Between::EtcdAndStentor,
        what: "If a user loses the permission to read the range of a watcher, etcd continues to send events. Stentor \
               cancels the watcher with the error `permission denied`. If the user is deleted, the stream ends with \
               `Unavailable`.",
        reason: "Revoked permissions must take effect. In etcd, they last as long as the stream.",
        pattern: Pattern::KeepsRevoked,
    },
    KnownDifference {
        id: "permission-twice",
        between: Between::EtcdAndStentor,
        what: "If a role has two permissions that start at the same key, and one of them is granted again with another \
               access, etcd may keep the old access as well. Stentor replaces it.",
        reason: "An administrator who reduces a permission expects that the old one is gone.",
        pattern: Pattern::NotReached,
    },
    KnownDifference {
        id: "empty-range-permission",
        between: Between::EtcdAndStentor,
        what: "Whether a user may send a request for an empty range (its end is not above its start) depends in etcd on \
               the order in which permissions were granted. In Stentor, it needs the permission for the start.",
        reason: "The same permissions must have the same effect.",
        pattern: Pattern::NotReached,
    },
    KnownDifference {
        id: "empty-txn",
        between: Between::EtcdAndStentor,
        what: "With authentication enabled, etcd serves a transaction without compares and operations even if the client \
               has no valid token. Stentor refuses it.",
        reason: "Every transaction needs a user.",
        pattern: Pattern::Response(|request, etcd, stentor| {
            let refusals = [EtcdError::InvalidAuthToken, EtcdError::UserEmpty];
            if matches!(request, Request::Txn(txn) if *txn == TxnRequest::default())
                && matches!(stentor, ComparedResponse::Failed { text, .. } if refusals.iter().any(|error| text == error.text()))
            {
                etcd.clone_from(stentor);
            }
        }),
    },
    KnownDifference {
        id: "refused-before-size",
        between: Between::EtcdAndStentor,
        what: "A write that is too large and not permitted fails with `request is too large` in etcd, and with the error \
               about the permission in Stentor. Above 4 KiB, a missing user also comes before any other error.",
        reason: "Stentor checks permissions before it proposes a write.",
        pattern: Pattern::Response(|request, etcd, stentor| {
            fn is(response: &ComparedResponse, error: EtcdError) -> bool {
                matches!(response, ComparedResponse::Failed { text, .. } if text == error.text())
            }
            let has_no_user =
                is(stentor, EtcdError::InvalidAuthToken) || is(stentor, EtcdError::UserEmpty);
            let is_refused = has_no_user || is(stentor, EtcdError::PermissionDenied);
            let bytes = match request {
                Request::Put(put) => put.encoded_len(),
                Request::Txn(txn) => txn.encoded_len(),
                _ => 0,
            };
            if is(etcd, EtcdError::RequestTooLarge) && is_refused
                || matches!(etcd, ComparedResponse::Failed { .. }) && has_no_user && bytes > 4 << 10
            {
                etcd.clone_from(stentor);
            }
        }),
    },
    KnownDifference {
        id: "tombstone-compacted",
        between: Between::EtcdBefore(3, 6, 0),
        what: "A watch from the compacted revision misses the deletes of that revision. If history is compacted again \
               while a watcher is catching up, it may also miss deletes up to the new compacted revision, or receive \
               them late.",
        reason: "These are etcd issues 18089 and 19179, fixed in newer versions: a replay from the compacted revision \
                 must be complete.",
        pattern: Pattern::Missing(|replay| {
            let compacted = replay.compacted_at_create..=replay.compacted;
            replay.expected.r#type == EventType::Delete as i32
                && compacted.contains(&revision_of(replay.expected))
        }),
    },
];
