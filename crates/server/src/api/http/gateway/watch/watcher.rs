//! Decodes the responses of a watch call one event at a time, since a revision may be huge.

use stentor_proto::Revision;
use stentor_proto::etcdserverpb::watch_response::GapPart;
use stentor_proto::etcdserverpb::{ResponseHeader, WatchResponse};
use stentor_proto::mvccpb::Event;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use super::{call_ended_status, revision};
use crate::api::http::gateway::responses::CallResponses;

/// Item of a [`WatchReader`].
pub(super) enum WatchItem {
    Event(Event),
    /// History was compacted. The events up to the next `Reached` are net changes, with at most one event for each key.
    Gap,
    /// All changes up to this revision have been returned.
    Reached(Revision),
    /// The watcher was cancelled because history was compacted at this revision, and net changes aren't available
    /// either.
    Compacted(Revision),
}

/// A watch call with one watcher.
pub(super) struct WatchReader {
    responses: CallResponses,
    /// The fields of the current response that have arrived, with at most one event. `None` between two responses.
    response: Option<WatchResponse>,
    /// The revision of the last event, until that revision is known to be complete.
    unfinished_revision: Option<Revision>,
    is_in_gap: bool,
    /// The revision before the first one that is watched.
    after: Revision,
    /// The revision at which the watcher has caught up.
    target: Revision,
    /// Ends the call's progress requests once `target` is reached.
    caught_up: CancellationToken,
    /// The header of the last response. A relay's cluster id changes if its source is replaced.
    pub(super) header: ResponseHeader,
}

impl WatchReader {
    /// Wraps a call on which [`CallResponses::begin`] has returned the first response.
    pub(super) fn new(
        responses: CallResponses,
        after: Revision,
        target: Revision,
        caught_up: CancellationToken,
    ) -> WatchReader {
        WatchReader {
            responses,
            response: Some(WatchResponse::default()),
            unfinished_revision: None,
            is_in_gap: false,
            after,
            target,
            caught_up,
            header: ResponseHeader::default(),
        }
    }

    /// Waits for the next item.
    ///
    /// # Errors
    /// Returns the status with which the call ended, or the reason why the watcher was cancelled.
    pub(super) async fn next(&mut self) -> Result<WatchItem, Status> {
        loop {
            let mut response = self.read_to_event().await?;
            let item = match response.events.pop() {
                Some(event) => Some(self.take_event(event, response)),
                None => self.finish(&response)?,
            };

            if let Some(item) = item {
                if matches!(item, WatchItem::Reached(reached) if reached >= self.target) {
                    self.caught_up.cancel();
                }
                return Ok(item);
            }
        }
    }

    /// Reads a response up to its next event, or else to its end.
    async fn read_to_event(&mut self) -> Result<WatchResponse, Status> {
        if self.response.is_none() {
            self.responses
                .begin()
                .await?
                .ok_or_else(call_ended_status)?;
        }

        let mut response = self.response.take().unwrap_or_default();
        while response.events.is_empty() && self.responses.merge_field(&mut response).await? {}
        self.header = response.header.unwrap_or_default();
        Ok(response)
    }

    /// Returns the event as an item. If the event starts a new revision, returns `Reached` for the previous revision
    /// instead, and puts the event back for the next call.
    fn take_event(&mut self, event: Event, response: WatchResponse) -> WatchItem {
        let response = self.response.insert(response);
        if self.is_in_gap {
            return WatchItem::Event(event);
        }

        let event_revision = revision(event.kv.as_ref().map_or(0, |pair| pair.mod_revision));
        match self.unfinished_revision.replace(event_revision) {
            Some(previous) if previous != event_revision => {
                response.events.push(event);
                WatchItem::Reached(previous)
            }
            _ => WatchItem::Event(event),
        }
    }

    /// Handles the end of a response, after all its events were returned.
    fn finish(&mut self, response: &WatchResponse) -> Result<Option<WatchItem>, Status> {
        if response.canceled {
            return match response.compact_revision {
                0 => Err(cancellation_status(&response.cancel_reason)),
                compacted => Ok(Some(WatchItem::Compacted(revision(compacted)))),
            };
        }
        if response.created {
            return Ok(Some(WatchItem::Reached(self.after)));
        }

        self.is_in_gap = matches!(response.gap(), GapPart::Begin | GapPart::Changes);
        // Prefer the revision of the last event. The header of a response with events carries the store's revision,
        // which may be ahead of events that are still to come.
        let header_revision = revision(response.header.unwrap_or_default().revision);
        let reached = self.unfinished_revision.take().unwrap_or(header_revision);
        Ok(match response.gap() {
            GapPart::Begin => Some(WatchItem::Gap),
            GapPart::Changes => None,
            GapPart::End | GapPart::None => Some(WatchItem::Reached(reached)),
        })
    }
}

/// Parses the reason of a cancellation, `rpc error: code = CODE desc = MESSAGE`, into a status.
fn cancellation_status(reason: &str) -> Status {
    let status = reason
        .strip_prefix("rpc error: code = ")
        .and_then(|status| status.split_once(" desc = "));
    let (code, message) = status.unwrap_or(("", reason));

    let code = match code {
        "PermissionDenied" => Code::PermissionDenied,
        "Unauthenticated" => Code::Unauthenticated,
        "InvalidArgument" => Code::InvalidArgument,
        "ResourceExhausted" => Code::ResourceExhausted,
        // The query was checked before, so another member or a later attempt may succeed.
        _ => Code::Unavailable,
    };
    Status::new(code, message)
}
