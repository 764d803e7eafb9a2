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
pub(super) struct Responses {
    body: Body,
    /// The part of the last frame that was not moved to `received` yet.
    frame: Bytes,
    /// Bytes that have not been taken.
    received: BytesMut,
    /// Number of bytes of the current response that have not been taken.
    left: usize,
    has_ended: bool,
    pub(super) account: MemoryAccount,
    /// Charge for the most that `frame` and `received` have held since both were last empty.
    charge: Charge,
}

impl Responses {
    /// Starts a call.
    ///
    /// # Errors
    /// Returns the status of a call that was refused.
    pub(super) async fn of(grpc: Grpc, request: Request<Body>) -> Result<Responses, Status> {
        let account = call::account(request.extensions());
        let response = grpc.call(request).await;
        // A call without responses may have its status in the headers.
        let has_ended = checked(response.headers())?;
        let frame = Bytes::new();
        let received = BytesMut::new();
        let charge = account.for_response();
        Ok(Responses {
            body: response.into_body(),
            frame,
            received,
            left: 0,
            has_ended,
            account,
            charge,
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
                    Err(truncated())
                };
            }
        }
    }

    /// Like [`Responses::next_length`], and makes that response the current one. The previous one must have been taken.
    pub(super) async fn begin(&mut self) -> Result<Option<usize>, Status> {
        let Some(length) = self.next_length().await? else {
            return Ok(None);
        };
        self.received.advance(PREFIX_BYTES);
        self.left = length;
        Ok(Some(length))
    }

    /// Appends the next piece of the current response to `json`. Returns whether that completes it.
    ///
    /// # Errors
    /// Returns the status of a failed call.
    pub(super) async fn convert(
        &mut self,
        writer: &mut PieceWriter,
        json: &mut Vec<u8>,
    ) -> Result<bool, Status> {
        let enough = json.len() + PIECE_BYTES;
        loop {
            let used = writer.push(&self.received, json).map_err(|_| malformed())?;
            self.received.advance(used);
            self.left -= used;
            if writer.is_complete() || json.len() >= enough {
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
        while self.left > 0 {
            if let Some(length) = to_json::field_length(&self.received).map_err(|_| malformed())? {
                self.left = self.left.checked_sub(length).ok_or_else(malformed)?;
                message
                    .merge(self.received.split_to(length).freeze())
                    .map_err(|_| malformed())?;
                return Ok(true);
            }
            self.receive_more().await?;
        }
        Ok(false)
    }

    /// Waits for more bytes of a response.
    async fn receive_more(&mut self) -> Result<(), Status> {
        if self.receive().await? {
            Ok(())
        } else {
            Err(truncated())
        }
    }

    /// Waits for more bytes. Returns false at the end of a successful call.
    async fn receive(&mut self) -> Result<bool, Status> {
        while self.frame.is_empty() {
            self.frame = Bytes::new();
            if self.received.is_empty() {
                // An idle stream holds no memory.
                self.received = BytesMut::new();
                self.charge.set(0);
            }
            if self.has_ended {
                return Ok(false);
            }
            let Some(frame) = self.body.frame().await else {
                return Err(truncated());
            };
            match frame
                .map_err(|error| Status::from_error(error.into()))?
                .into_data()
            {
                Ok(data) => self.frame = data,
                Err(frame) => self.has_ended = frame.trailers_ref().map_or(Ok(false), checked)?,
            }
        }
        self.charge.set(
            self.charge
                .bytes()
                .max(self.received.len() + self.frame.len()),
        );
        let piece = self.frame.split_to(self.frame.len().min(PIECE_BYTES));
        self.received.extend_from_slice(&piece);
        Ok(true)
    }
}

/// Returns whether `headers` have a status.
///
/// # Errors
/// Returns the status unless it is OK.
fn checked(headers: &HeaderMap) -> Result<bool, Status> {
    match Status::from_header_map(headers) {
        Some(status) if status.code() == Code::Ok => Ok(true),
        Some(status) => Err(status),
        None => Ok(false),
    }
}

fn truncated() -> Status {
    Status::internal("the service ended the call without a status")
}

fn malformed() -> Status {
    Status::internal("the service returned an invalid response")
}
