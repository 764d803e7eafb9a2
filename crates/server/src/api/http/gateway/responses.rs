//! Receives the responses of a call piece by piece, so that a large one is never in memory as a whole.

use axum::body::Body;
use bytes::{Buf as _, Bytes, BytesMut};
use http::{HeaderMap, Request};
use http_body_util::BodyExt as _;
use prost::Message;
use stentor_proto::grpc::framing::{PREFIX_BYTES, Prefix};
use stentor_proto::json::to_json::{self, PieceWriter};
use stentor_transport::{Charge, MemoryAccount};
use tonic::{Code, Status};

use super::call::{self, Grpc};

/// Approximate size in bytes of the pieces in which responses are converted.
pub(super) const PIECE_BYTES: usize = 32 << 10;

/// The responses of a call. Dropping it cancels the call. All methods are cancel safe.
#[derive(Debug)]
pub(super) struct CallResponses {
    body: Body,
    /// The part of the last frame that was not moved to `received` yet.
    frame: Bytes,
    /// Bytes that were received but not consumed yet.
    received: BytesMut,
    /// Number of bytes of the current response that were not consumed yet.
    remaining_bytes: usize,
    has_ended: bool,
    pub(super) account: MemoryAccount,
    /// Memory charge for the peak size of `frame` and `received` since both were last empty.
    charge: Charge,
}

impl CallResponses {
    /// Starts a call.
    ///
    /// # Errors
    /// Returns the status of a call that was refused.
    pub(super) async fn of(grpc: Grpc, request: Request<Body>) -> Result<CallResponses, Status> {
        let account = call::account(request.extensions());
        let response = grpc.call(request).await;
        // A call without responses may have its status in the headers.
        let has_ended = has_status(response.headers())?;

        Ok(CallResponses {
            body: response.into_body(),
            frame: Bytes::new(),
            received: BytesMut::new(),
            remaining_bytes: 0,
            has_ended,
            charge: account.for_response(),
            account,
        })
    }

    /// Waits until the next response begins. Returns its length in bytes, or `None` at the end of a successful call.
    ///
    /// # Errors
    /// Returns the status of a failed call.
    pub(super) async fn next_length(&mut self) -> Result<Option<usize>, Status> {
        loop {
            if let Some(prefix) = Prefix::read(&self.received) {
                return Ok(Some(prefix.length));
            }
            if !self.receive().await? {
                return if self.received.is_empty() {
                    Ok(None)
                } else {
                    Err(truncated_call_status())
                };
            }
        }
    }

    /// Like [`CallResponses::next_length`], but also consumes the length prefix, which makes the response the current
    /// one. The previous response must have been consumed completely.
    pub(super) async fn begin(&mut self) -> Result<Option<usize>, Status> {
        let Some(length) = self.next_length().await? else {
            return Ok(None);
        };

        self.received.advance(PREFIX_BYTES);
        self.remaining_bytes = length;
        Ok(Some(length))
    }

    /// Converts the next piece of the current response, and appends it to `json`. Returns true if the response is now
    /// complete.
    ///
    /// # Errors
    /// Returns the status of a failed call.
    pub(super) async fn convert(
        &mut self,
        writer: &mut PieceWriter,
        json: &mut Vec<u8>,
    ) -> Result<bool, Status> {
        let target_length = json.len() + PIECE_BYTES;
        loop {
            let consumed_bytes = writer
                .push(&self.received, json)
                .map_err(|_| malformed_response_status())?;
            self.received.advance(consumed_bytes);
            self.remaining_bytes -= consumed_bytes;

            if writer.is_complete() || json.len() >= target_length {
                return Ok(writer.is_complete());
            }
            self.receive_more().await?;
        }
    }

    /// Decodes the next field of the current response into `message`. Returns false if there is none.
    ///
    /// # Errors
    /// Returns the status of a failed call.
    pub(super) async fn merge_field(&mut self, message: &mut impl Message) -> Result<bool, Status> {
        while self.remaining_bytes > 0 {
            if let Some(length) =
                to_json::field_length(&self.received).map_err(|_| malformed_response_status())?
            {
                self.remaining_bytes = self
                    .remaining_bytes
                    .checked_sub(length)
                    .ok_or_else(malformed_response_status)?;
                let field = self.received.split_to(length).freeze();
                message
                    .merge(field)
                    .map_err(|_| malformed_response_status())?;
                return Ok(true);
            }
            self.receive_more().await?;
        }
        Ok(false)
    }

    /// Waits for more bytes in the middle of a response, where the end of the call is an error.
    async fn receive_more(&mut self) -> Result<(), Status> {
        if self.receive().await? {
            Ok(())
        } else {
            Err(truncated_call_status())
        }
    }

    /// Appends up to [`PIECE_BYTES`] to `received`, waiting for a frame if necessary. Returns false at the end of a
    /// successful call.
    async fn receive(&mut self) -> Result<bool, Status> {
        while self.frame.is_empty() {
            // Empty buffers can still own an allocation. Replace them, so that an idle stream holds no memory.
            self.frame = Bytes::new();
            if self.received.is_empty() {
                self.received = BytesMut::new();
                self.charge.set(0);
            }

            if self.has_ended {
                return Ok(false);
            }
            let Some(frame) = self.body.frame().await else {
                return Err(truncated_call_status());
            };

            let frame = frame.map_err(|error| Status::from_error(error.into()))?;
            match frame.trailers_ref() {
                Some(trailers) => self.has_ended = has_status(trailers)?,
                None => self.frame = frame.into_data().unwrap_or_default(),
            }
        }

        let held_bytes = self.received.len() + self.frame.len();
        self.charge.set(self.charge.bytes().max(held_bytes));

        let piece = self.frame.split_to(self.frame.len().min(PIECE_BYTES));
        self.received.extend_from_slice(&piece);
        Ok(true)
    }
}

/// Returns whether `headers` have a status.
///
/// # Errors
/// Returns the status unless it is OK.
fn has_status(headers: &HeaderMap) -> Result<bool, Status> {
    match Status::from_header_map(headers) {
        Some(status) if status.code() == Code::Ok => Ok(true),
        Some(status) => Err(status),
        None => Ok(false),
    }
}

fn truncated_call_status() -> Status {
    Status::internal("the service ended the call without a status")
}

fn malformed_response_status() -> Status {
    Status::internal("the service returned an invalid response")
}
