//! Receives the changes of a range, revision by revision.

use std::collections::VecDeque;

use axum::body::Body;
use http::request::Parts;
use http::{HeaderName, HeaderValue};
use prost::Message as _;
use stentor_proto::KeyInterval;
use stentor_proto::etcdserverpb::watch_request::RequestUnion;
use stentor_proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use stentor_proto::grpc::framing;
use stentor_proto::mvccpb::Event;
use tonic::{Code, Status};

use crate::api::http::gateway::call::{self, Grpc};
use crate::api::http::gateway::responses::Responses;

const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// Metadata key with which clients require a member that has a leader.
const HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");

/// Item of [`Changes`].
#[derive(Debug, PartialEq)]
pub(super) enum ChangesItem {
    /// This revision has changes in the range, which [`Changes::event`] returns.
    Changed(i64),
    /// There are no further changes up to this revision.
    Position(i64),
    /// The changes from the revision `wanted` until before `available` are compacted. The watch continues with
    /// `available`.
    Compacted { wanted: i64, available: i64 },
}

/// A watch that continues after a compaction.
pub(super) struct Changes {
    grpc: Grpc,
    /// The HTTP request, for the metadata of the calls.
    request: Parts,
    range: KeyInterval,
    /// First revision that has not been received; 0 for the next one.
    next: i64,
    responses: Option<Responses>,
    /// The fields of the current response that have arrived, with at most one event, since a revision may be huge.
    response: WatchResponse,
    /// True if events were taken from `response`.
    had_events: bool,
    pending: VecDeque<ChangesItem>,
}

impl Changes {
    pub(super) fn new(grpc: Grpc, request: Parts, range: KeyInterval, start: i64) -> Changes {
        Changes {
            grpc,
            request,
            range,
            next: start,
            responses: None,
            response: WatchResponse::default(),
            had_events: false,
            pending: VecDeque::new(),
        }
    }

    /// Creates the watcher, unless there is one.
    ///
    /// # Errors
    /// Returns the status of the call, or the reason for which the watcher was refused.
    pub(super) async fn open(&mut self) -> Result<(), Status> {
        if self.responses.is_some() {
            return Ok(());
        }
        let (key, range_end) = self.range.to_wire();
        let create = WatchCreateRequest {
            key,
            range_end,
            start_revision: self.next,
            progress_notify: true,
            ..Default::default()
        };
        let request = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        };
        let mut message = Vec::new();
        framing::append(&mut message, |to| request.encode(to))
            .map_err(|error| Status::internal(error.to_string()))?;
        let mut request = call::request(self.request.clone(), WATCH, Body::from(message))?;
        // A member without a leader would be silent.
        request
            .headers_mut()
            .insert(HAS_LEADER, HeaderValue::from_static("true"));
        let mut responses = Responses::of(self.grpc.clone(), request).await?;
        let mut created = WatchResponse::default();
        responses.begin().await?.ok_or_else(ended)?;
        while responses.merge_field(&mut created).await? {}
        if created.canceled {
            return self.receive(created);
        }
        if self.next == 0 {
            // Without an id, a browser would lose the changes while it reconnects for the first time.
            let now = created.header.unwrap_or_default().revision;
            self.next = now + 1;
            self.pending.push_back(ChangesItem::Position(now));
        }
        self.responses = Some(responses);
        Ok(())
    }

    /// Waits for the next item. Cancel safe.
    ///
    /// # Errors
    /// Returns the status with which the watch has ended.
    pub(super) async fn next(&mut self) -> Result<ChangesItem, Status> {
        loop {
            if let Some(item) = self.pending.pop_front() {
                return Ok(item);
            }
            self.open().await?;
            if let Some(revision) = self.next_revision().await? {
                self.next = revision + 1;
                self.had_events = true;
                return Ok(ChangesItem::Changed(revision));
            }
            let response = std::mem::take(&mut self.response);
            if response.header.is_some() || response.canceled {
                self.receive(response)?;
            } else if let Some(responses) = &mut self.responses {
                responses.begin().await?.ok_or_else(ended)?;
            }
        }
    }

    /// Returns the next event of the revision that [`Changes::next`] has announced, or `None` after its last one.
    ///
    /// # Errors
    /// Returns the status with which the watch has ended.
    pub(super) async fn event(&mut self) -> Result<Option<Event>, Status> {
        let is_same = self.next_revision().await? == Some(self.next - 1);
        Ok(self.response.events.pop_if(|_| is_same))
    }

    /// Returns the revision of the next event in the current response, or `None` at its end.
    async fn next_revision(&mut self) -> Result<Option<i64>, Status> {
        while self.response.events.is_empty()
            && let Some(responses) = &mut self.responses
            && responses.merge_field(&mut self.response).await?
        {}
        Ok(self
            .response
            .events
            .first()
            .map(|event| event.kv.as_ref().map_or(0, |pair| pair.mod_revision)))
    }

    /// Processes a complete response, whose events were taken.
    fn receive(&mut self, response: WatchResponse) -> Result<(), Status> {
        if response.canceled {
            self.responses = None;
            if response.compact_revision == 0 {
                return Err(refusal(&response.cancel_reason));
            }
            let wanted = self.next;
            let available = response.compact_revision;
            self.next = available;
            self.pending
                .push_back(ChangesItem::Compacted { wanted, available });
        }
        let position = response.header.unwrap_or_default().revision;
        // Only a response without events reports progress. The header of others has the store's revision, which may be
        // ahead of events that are still to come.
        if !std::mem::take(&mut self.had_events) && !response.canceled && position >= self.next {
            self.next = position + 1;
            self.pending.push_back(ChangesItem::Position(position));
        }
        Ok(())
    }
}

fn ended() -> Status {
    Status::unavailable("the watch has ended")
}

/// Returns the status that the server has written into the reason of a cancellation.
fn refusal(reason: &str) -> Status {
    let status = reason
        .strip_prefix("rpc error: code = ")
        .and_then(|status| status.split_once(" desc = "));
    let (code, message) = status.unwrap_or(("", reason));
    let code = match code {
        "PermissionDenied" => Code::PermissionDenied,
        "Unauthenticated" => Code::Unauthenticated,
        "Unavailable" => Code::Unavailable,
        _ => Code::InvalidArgument,
    };
    Status::new(code, message)
}
