//! Responses without local events: replies to requests, cancellations by the server, and gaps.

use stentor_proto::etcdserverpb::WatchResponse;
use stentor_proto::etcdserverpb::watch_response::GapPart;
use stentor_proto::mvccpb::Event;
use stentor_proto::{EtcdError, Revision};

use crate::engine::HeaderFn;

/// The watch id of responses that belong to no watcher.
pub(super) const NO_WATCHER: i64 = -1;

/// A response that carries no local events and waits to be sent.
pub(super) enum Reply {
    Created {
        id: i64,
        revision: Revision,
    },
    Refused {
        revision: Revision,
        reason: String,
    },
    Canceled {
        id: i64,
        revision: Revision,
    },
    /// Cancelled by the server, because compaction removed events that the watcher needs.
    Compacted {
        id: i64,
        compacted: Revision,
    },
    /// Cancelled by the server, because the client has lost the permission.
    Revoked {
        id: i64,
        revision: Revision,
        reason: EtcdError,
    },
    /// Cancelled by the server, because events that the watcher needs can't be read.
    Failed {
        id: i64,
        revision: Revision,
        reason: String,
    },
    /// The `Begin` or `End` marker of a gap, or some of its net changes.
    Gap {
        id: i64,
        part: GapPart,
        revision: Revision,
        events: Vec<Event>,
    },
    /// A progress notification.
    Progress {
        id: i64,
        revision: Revision,
    },
}

/// Formats an error like gRPC's library for Go. etcd sends missing permissions in this form, and its client compares
/// the whole text to find out whether it needs a new token.
pub(super) fn grpc_text(error: EtcdError) -> String {
    format!("rpc error: code = {:?} desc = {error}", error.code())
}

/// Returns a response that has only a header.
pub(super) fn empty_response(header: &HeaderFn, revision: Revision) -> WatchResponse {
    WatchResponse {
        header: Some(header(revision)),
        ..Default::default()
    }
}

impl Reply {
    pub(super) fn encode(self, header: &HeaderFn) -> WatchResponse {
        match self {
            Reply::Created { id, revision } => WatchResponse {
                watch_id: id,
                created: true,
                ..empty_response(header, revision)
            },
            Reply::Refused { revision, reason } => WatchResponse {
                watch_id: NO_WATCHER,
                created: true,
                canceled: true,
                cancel_reason: reason,
                ..empty_response(header, revision)
            },
            Reply::Gap {
                id,
                part,
                revision,
                events,
            } => WatchResponse {
                watch_id: id,
                gap: part.into(),
                events,
                ..empty_response(header, revision)
            },
            Reply::Progress { id, revision } => WatchResponse {
                watch_id: id,
                ..empty_response(header, revision)
            },
            Reply::Canceled { id, revision } => WatchResponse {
                watch_id: id,
                canceled: true,
                ..empty_response(header, revision)
            },
            // Like etcd, leave the revision out: a client could mistake it for a position to resume from.
            Reply::Compacted { id, compacted } => WatchResponse {
                watch_id: id,
                canceled: true,
                compact_revision: compacted.get(),
                ..empty_response(header, Revision::ZERO)
            },
            Reply::Revoked {
                id,
                revision,
                reason,
            } => WatchResponse {
                watch_id: id,
                canceled: true,
                cancel_reason: grpc_text(reason),
                ..empty_response(header, revision)
            },
            Reply::Failed {
                id,
                revision,
                reason,
            } => WatchResponse {
                watch_id: id,
                canceled: true,
                cancel_reason: reason,
                ..empty_response(header, revision)
            },
        }
    }
}
