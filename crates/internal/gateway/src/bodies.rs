//! Reads the bodies of requests, and limits the memory that they use.

use std::sync::Arc;

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use http_body::Body as _;
use http_body_util::BodyExt as _;
use tokio::sync::Semaphore;
use tonic::Status;

/// Memory for incomplete bodies of all requests together, in bytes. At least eight bodies of the maximum size must fit,
/// so a high limit for messages increases it.
const UNFINISHED_BYTES: usize = 256 << 20;

/// Unit in which this memory is counted.
const PAGE_BYTES: usize = 4 << 10;

/// Maximum size of a body, relative to that of a message. Base64 takes a third more than the bytes it encodes; names,
/// escapes and white space take the rest.
const JSON_FACTOR: usize = 4;

/// Limits common to all requests.
#[derive(Clone, Debug)]
pub(crate) struct BodyLimits {
    pub(crate) max_bytes: usize,
    /// Free pages for incomplete bodies.
    pages: Arc<Semaphore>,
}

impl BodyLimits {
    /// Creates limits for services that accept messages of up to `max_message_bytes`.
    pub(crate) fn new(max_message_bytes: usize) -> BodyLimits {
        let max_bytes = max_message_bytes.saturating_mul(JSON_FACTOR);
        let pages = UNFINISHED_BYTES.max(max_bytes.saturating_mul(8)) / PAGE_BYTES;
        BodyLimits { max_bytes, pages: Arc::new(Semaphore::new(pages.min(Semaphore::MAX_PERMITS))) }
    }

    /// Reads a body to its end.
    ///
    /// # Errors
    /// Fails if the body is too large, if too many other bodies are incomplete, or if the client has left.
    pub(crate) async fn read(&self, mut body: Body) -> Result<Bytes, Status> {
        let mut whole = BytesMut::new();
        let mut held = Vec::new();
        let mut held_pages = 0;
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| Status::from_error(error.into()))?;
            let Ok(data) = frame.into_data() else { continue };
            let length = whole.len() + data.len();
            if length > self.max_bytes {
                let max = self.max_bytes;
                return Err(Status::resource_exhausted(format!("the body is larger than {max} bytes")));
            }
            if whole.is_empty() && body.is_end_stream() {
                return Ok(data);
            }
            let missing = length.div_ceil(PAGE_BYTES).saturating_sub(held_pages);
            if missing > 0 {
                let pages = u32::try_from(missing).unwrap_or(u32::MAX);
                held.push(self.pages.try_acquire_many(pages).map_err(|_| {
                    Status::resource_exhausted(
                        "too many partially received requests: send fewer large requests at the same time",
                    )
                })?);
                held_pages += missing;
            }
            whole.extend_from_slice(&data);
        }
        Ok(whole.freeze())
    }
}
