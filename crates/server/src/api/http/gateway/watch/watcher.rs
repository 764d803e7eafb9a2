//! Decodes the responses of a watch call one event at a time, since a revision may be huge.

use stentor_proto::Revision;
use stentor_proto::etcdserverpb::WatchResponse;
use stentor_proto::etcdserverpb::watch_response::GapPart;
use stentor_proto::mvccpb::Event;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use super::{ended, revision};
use crate::api::http::gateway::responses::Responses;

/// Item of a [`Watcher`].
pub(super) enum WatchItem {
    Event(Event),
    /// The events up to the next `Reached` are net changes.
    Gap,
    /// No change up to this revision is missing.
    Reached(Revision),
    /// The watcher was cancelled, since not even its net changes are known.
    Compacted,
}

/// A watch call with one watcher.
pub(super) struct Watcher {
    responses: Responses,
    /// The fields of the current response that have arrived, with at most one event. `None` between two responses.
    response: Option<WatchResponse>,
    /// The revision of the last event, until that revision is known to be complete.
    unfinished: Option<Revision>,
    is_in_gap: bool,
    /// The revision before its start.
    after: Revision,
    target: Revision,
    /// Ends the call's progress requests once `target` is reached.
    caught_up: CancellationToken,
    /// The cluster of the last response. That of a relay changes with its source.
    pub(super) cluster_id: u64,
}

impl Watcher {
    /// Takes a call whose first response has begun.
    pub(super) fn new(
        responses: Responses,
        after: Revision,
        target: Revision,
        caught_up: CancellationToken,
    ) -> Watcher {
        Watcher {
            responses,
            response: Some(WatchResponse::default()),
            unfinished: None,
            is_in_gap: false,
            after,
            target,
            caught_up,
            cluster_id: 0,
        }
    }

    /// Waits for the next item.
    ///
    /// # Errors
    /// Returns the status with which the call has ended, or the reason for which the watcher was cancelled.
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
            self.responses.begin().await?.ok_or_else(ended)?;
        }

        let mut response = self.response.take().unwrap_or_default();
        while response.events.is_empty() && self.responses.merge_field(&mut response).await? {}
        self.cluster_id = response.header.unwrap_or_default().cluster_id;
        Ok(response)
    }

    /// Returns the event, unless the end of the previous revision has to be reported first.
    fn take_event(&mut self, event: Event, response: WatchResponse) -> WatchItem {
        let response = self.response.insert(response);
        if self.is_in_gap {
            return WatchItem::Event(event);
        }

        let changed = revision(event.kv.as_ref().map_or(0, |pair| pair.mod_revision));
        match self.unfinished.replace(changed) {
            Some(previous) if previous != changed => {
                response.events.push(event);
                WatchItem::Reached(previous)
            }
            _ => WatchItem::Event(event),
        }
    }

    /// Returns what a complete response says apart from its events.
    fn finish(&mut self, response: &WatchResponse) -> Result<Option<WatchItem>, Status> {
        if response.canceled {
            return match response.compact_revision {
                0 => Err(refusal(&response.cancel_reason)),
                _ => Ok(Some(WatchItem::Compacted)),
            };
        }
        if response.created {
            return Ok(Some(WatchItem::Reached(self.after)));
        }

        self.is_in_gap = matches!(response.gap(), GapPart::Begin | GapPart::Changes);
        // The header of a response with events has the store's revision, which may be ahead of events still to come.
        let in_header = revision(response.header.unwrap_or_default().revision);
        let reached = self.unfinished.take().unwrap_or(in_header);
        Ok(match response.gap() {
            GapPart::Begin => Some(WatchItem::Gap),
            GapPart::Changes => None,
            GapPart::End | GapPart::None => Some(WatchItem::Reached(reached)),
        })
    }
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
        "InvalidArgument" => Code::InvalidArgument,
        "ResourceExhausted" => Code::ResourceExhausted,
        // The query was checked before, so another member or a later attempt may succeed.
        _ => Code::Unavailable,
    };
    Status::new(code, message)
}
